"""The client side of the Unix socket through which a worker sends requests to its node's agent.

Unlike a Ray call, the socket works from any thread and from child processes. A request is one line of text that begins
with one of the keywords below, and the reply is a line that means yes or no. The server is `node/rank_requests.py`.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterator

#: The file name of the socket in the agent's directory. The variable RAYLAUNCH_AGENT contains that directory's path.
AGENT_SOCKET = "agent.sock"
#: Snapshots are stored in memfds. This subdirectory of the agent's directory contains links to them.
SNAPSHOTS = "snapshots"
#: How long a rank waits for the agent to accept a message or to check a path, in seconds.
MESSAGE_TIMEOUT = 10.0

#: Asks whether the given generation is still the current generation.
IS_CURRENT = "is_current"
#: Reports that the given worker is alive. The agent replies once the coordinator has confirmed the heartbeat.
HEARTBEAT = "heartbeat"
#: Asks the agent to show a `text` to the user. Of the messages with the same nonempty `topic`, only the first is shown.
SHOW_MESSAGE = "message"
#: Asks the agent to emit a `StateUsed` event with the given fields.
STATE_USED = "state_used"
#: Asks the agent to check, once, that the driver sees a directory. The reply is whether the check is still in progress.
CHECK_PATH = "check_path"
#: Asks whether that check has shown that the driver doesn't see the directory.
IS_PATH_UNSHARED = "is_path_unshared"
#: Asks the agent to keep a snapshot's memfd open. The arguments are the snapshot's name and the memfd's path.
KEEP_SNAPSHOT = "keep_snapshot"
#: Asks the agent to close the memfds of the named snapshots.
DROP_SNAPSHOTS = "drop_snapshots"
#: Asks whether the node's ranks would need more than the given number of bytes to return to their peak of memory.
PEAK_EXCEEDS = "peak_exceeds"


@contextlib.contextmanager
def agent_connection(directory: str, seconds: float | None) -> Iterator[Callable[[str], bool]]:
    """Connect to the node's agent, and yield a function that sends a request and returns the boolean reply.

    Args:
        directory: The agent's directory.
        seconds: The timeout for each reply, or None to wait indefinitely.

    Raises:
        OSError: The connection has failed or timed out.
    """
    import socket  # The import is deferred to keep `import raylaunch` fast.

    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
        connection.settimeout(seconds)
        directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # The path of a socket is limited to 107 bytes. The path through /proc is short for any directory.
            connection.connect(f"/proc/self/fd/{directory_fd}/{AGENT_SOCKET}")
        finally:
            os.close(directory_fd)

        def ask(request: str) -> bool:
            connection.sendall(f"{request}\n".encode())
            return replies.readline() == b"yes\n"

        yield ask


def ask_agent(directory: str, request: str, seconds: float | None) -> bool:
    """Send one request to the node's agent, and return the reply. Return False after an error or a timeout.

    If `seconds` is None, there is no timeout. If it is 0, the request is sent without waiting for the reply.
    """
    with contextlib.suppress(OSError), agent_connection(directory, seconds) as ask:
        return ask(request)
    return False


def show_message(directory: str, text: str, *, topic: str = "", seconds: float = 0.0) -> None:
    """Show a message on the driver's console, unless the run has already shown a message on the given topic.

    The call waits up to `seconds` for the agent's reply.
    """
    message = {"topic": topic, "text": text}
    ask_agent(directory, f"{SHOW_MESSAGE} {json.dumps(message)}", seconds)
