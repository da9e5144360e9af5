"""A rank's requests to its node's agent, over a Unix socket. The agent's side is `node/rank_requests.py`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

#: The name of the node agent's socket, in the folder RAYLAUNCH_AGENT.
AGENT_SOCKET = "agent.sock"
#: Asks whether the generation with this number is the live one.
IS_CURRENT = "is_current"
#: Carries a worker's number. The agent replies when the coordinator has confirmed it.
HEARTBEAT = "heartbeat"
#: Carries a message for the user.
NOTICE = "notice"
#: Carries the `text` and the `topic` of a message. The user sees only the first message on a topic.
NOTICE_ONCE = "notice_once"
#: Carry the name and the path of a memfd that the agent is to hold, and the names of those that it is to release.
KEEP_SNAPSHOT, DROP_SNAPSHOTS = "keep_snapshot", "drop_snapshots"
#: The folder with links to those memfds, next to the socket.
SNAPSHOTS = "snapshots"


@contextlib.contextmanager
def agent_connection(directory: str, seconds: float | None) -> Iterator[Callable[[str], bool]]:
    """Connect to the node's agent. Yields a function that sends a request, and returns the boolean reply.

    `seconds`: the timeout for each reply, or None. Raises OSError.
    """
    import socket  # keeps `import raylaunch` fast

    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
        connection.settimeout(seconds)
        folder = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            connection.connect(f"/proc/self/fd/{folder}/{AGENT_SOCKET}")  # a socket's path is limited to 107 bytes
        finally:
            os.close(folder)

        def ask(request: str) -> bool:
            connection.sendall(f"{request}\n".encode())
            return replies.readline() == b"yes\n"

        yield ask


def ask_agent(directory: str, request: str, seconds: float | None) -> bool:
    """Send a request to the node's agent. Return its reply, or False on an error or after `seconds`.

    None: no timeout. 0: send the request without waiting for the reply.
    """
    with contextlib.suppress(OSError), agent_connection(directory, seconds) as ask:
        return ask(request)
    return False
