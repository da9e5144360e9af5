"""The handshake, in which a follower verifies the head, and learns the address of the job's cluster (ADR 41).

Any user's program may listen at the endpoint, and Ray sends its token to any server. A follower therefore exchanges one
line with the head before it contacts Ray. Both lines are signed with the user's secret:

1. The follower sends the endpoint's port and a random *challenge*.
2. The head sends an `Invitation`. The signature also covers the challenge, so a recorded invitation can't be replayed.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system import auth_token
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.job import Endpoint

#: How long each side waits for the other side's line, in seconds. A follower may first wait for its secret's file.
LINE_TIMEOUT = auth_token.FILE_TIMEOUT + 2.0
#: The head keeps only this many of the newest connections open. A process often has only 1,024 file descriptors.
MAX_CONNECTIONS = 128
_MAX_LINE_LENGTH = 4096
_REJECTION = b"raylaunch: wrong token"


class Invitation(NamedTuple):
    """The head's answer to a follower."""

    #: The address of Ray's GCS.
    cluster_address: str
    #: A random text that identifies this start of the job.
    job_nonce: str
    #: The host of the head's endpoint, and the IP address at which the head has received the request.
    hosts: tuple[str, ...] = ()
    #: Why the head's node has failed to start. There is no cluster in that case.
    failure: str = ""
    #: Whether the job is stopping, so that a launcher that arrives now belongs to the next job.
    is_stopping: bool = False


class HandshakeServer:
    """The head's side of the handshake, which runs in background threads.

    Attributes:
        invitation: The answer to the followers, or None until the head's node has started.
        challenges: One challenge for each follower that has asked, from which the head knows how many are coming.
    """

    def __init__(self, secret: str, log: Callable[[str], None]) -> None:
        self.invitation: Invitation | None = None
        self.challenges: set[bytes] = set()
        self._secret = secret
        self._log = log
        self._has_rejected = False
        self._listener: socket.socket | None = None

    def listen(self, endpoint: Endpoint, *, port: int) -> None:
        """Release the previous port, and answer the endpoint's followers at `port`. Raises `OSError`."""
        self.close()
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        self._listener = socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv6)
        threading.Thread(target=self._accept, args=(self._listener, endpoint), daemon=True).start()

    def close(self) -> None:
        if self._listener is not None:
            with contextlib.suppress(OSError), self._listener:
                self._listener.shutdown(socket.SHUT_RDWR)  # Closing alone wouldn't interrupt `accept`.

    def _accept(self, listener: socket.socket, endpoint: Endpoint) -> None:
        """Answer each connection in its own thread.

        At the limit, the oldest connection is dropped. Refusing the newest would let a stranger lock the followers out.
        """
        connections: deque[socket.socket] = deque()
        while listener.fileno() != -1:
            with contextlib.suppress(OSError):
                if len(connections) == MAX_CONNECTIONS:
                    connections.popleft().shutdown(socket.SHUT_RDWR)  # Its thread then closes the connection.
                connection, _ = listener.accept()
                connections.append(connection)
                threading.Thread(target=self._answer, args=(connection, endpoint), daemon=True).start()

    def _answer(self, connection: socket.socket, endpoint: Endpoint) -> None:
        with connection, contextlib.suppress(OSError):
            port, _, request = _read_line(connection).partition(b" ")
            if port != b"%d" % endpoint.port:  # The client is no launcher, or its job only has the same late port.
                return

            challenge = auth_token.verify(request, self._secret, purpose=f"challenge {endpoint.port}")
            if challenge is None:
                if not self._has_rejected:
                    self._has_rejected = True
                    self._log(f"a launcher can't join, because its token is missing or differs. {auth_token.ADVICE}")
                connection.sendall(_REJECTION)
                return

            self.challenges.add(challenge)
            if self.invitation is not None:
                own_address = connection.getsockname()[0].removeprefix("::ffff:")
                answer = json.dumps(self.invitation._replace(hosts=(endpoint.host, own_address))).encode()
                connection.sendall(auth_token.sign(answer, self._secret, purpose=f"invitation {challenge.hex()}"))


def request_invitation(endpoint: Endpoint, challenge: bytes, *, port: int) -> Invitation:
    """Return the verified invitation of the head that listens at `port` of the endpoint's host.

    Raises:
        OSError: No head of this user has answered. A later request may succeed.
        ConfigError: The head has another secret or another endpoint.
    """
    with socket.create_connection((endpoint.host, port), timeout=1.0) as connection:
        peer_address = connection.getpeername()[0]
        secret = auth_token.read_secret()  # A head creates the secret before it listens.
        request = auth_token.sign(challenge, secret, purpose=f"challenge {endpoint.port}")
        connection.sendall(b"%d %s\n" % (endpoint.port, request))
        line = _read_line(connection)

    if line == _REJECTION:
        raise ConfigError(
            f"{socket.gethostname()} doesn't have the token of the head at {endpoint}. {auth_token.ADVICE}. If another"
            " user's job has this port, choose another port"
        )
    answer = auth_token.verify(line, secret, purpose=f"invitation {challenge.hex()}")
    if answer is None:
        raise ConnectionError("the head is still starting, or another program has the port")

    # Another user could forward the request to a different job of this user, whose exit code would mean nothing here.
    invitation = Invitation(*json.loads(answer))
    if {endpoint.host, peer_address}.isdisjoint(invitation.hosts):
        raise ConfigError(
            f"{endpoint} forwards to a head whose endpoint has the host {invitation.hosts[0]}. If that head belongs to"
            " this job, give all launchers the same endpoint, and add --rdzv-conf=is_host=1 on the head"
        )
    return invitation


def _read_line(connection: socket.socket) -> bytes:
    """Read up to a line break or the end of the stream. The timeout covers the whole line, however slowly it comes."""
    deadline = Deadline(LINE_TIMEOUT)
    data = b""
    while b"\n" not in data and len(data) < _MAX_LINE_LENGTH:
        connection.settimeout(deadline.remaining)
        chunk = connection.recv(_MAX_LINE_LENGTH - len(data))
        if not chunk:
            break
        data += chunk
    return data.partition(b"\n")[0]
