"""TCP connections between a run's driver, its coordinator and its node agents, for messages that are sent often.

A Ray call takes each side about 0.5 ms of CPU time (2.60), a message here a tenth of that. Everything also works by Ray
calls alone, because a firewall may block these connections.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import pickle
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raylaunch.protocol.linux import TCP_USER_TIMEOUT

#: How long connecting may take, in seconds.
CONNECT_SECONDS = 5.0
#: A connection whose other side doesn't answer is closed after about this many seconds.
SILENT_SECONDS = 20
#: How many processes may connect at the same moment.
CALLERS = 4096
_SIZE_BYTES = 8


@dataclass(frozen=True)
class Door:
    """Where a process accepts connections. They must begin with the secret, because unpickling can run any code."""

    host: str
    port: int
    secret: bytes


class TcpConnection(asyncio.Protocol):
    """One connection.

    `received(connection, message)` is called for each message, and `closed(connection)` once, at the end. `calls`:
    whether this side has opened the connection. It sends the secret first.
    """

    def __init__(
        self,
        secret: bytes,
        received: Callable[[TcpConnection, Any], None],
        closed: Callable[[TcpConnection], None],
        *,
        calls: bool,
    ) -> None:
        self._secret = secret
        self._received = received
        self._closed = closed
        self._calls = calls
        self._trusted = calls
        self._buffer = bytearray()
        self._transport: asyncio.Transport

    def send(self, message: Any) -> None:
        """Send a message. It is lost if the connection breaks."""
        data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
        self._transport.write(len(data).to_bytes(_SIZE_BYTES, "big") + data)

    def is_open(self) -> bool:
        """Return whether messages can be sent."""
        return not self._transport.is_closing()

    def close(self) -> None:
        """Close the connection at once."""
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called by asyncio."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        found: socket.socket = transport.get_extra_info("socket")
        found.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, SILENT_SECONDS // 4)
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, SILENT_SECONDS // 4)
        found.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, SILENT_SECONDS * 1000)
        if self._calls:
            transport.write(self._secret)

    def data_received(self, data: bytes) -> None:
        """Called by asyncio."""
        self._buffer += data
        if not self._trusted:
            size = len(self._secret)
            if len(self._buffer) < size:
                return None
            if not hmac.compare_digest(self._buffer[:size], self._secret):
                return self.close()
            del self._buffer[:size]
            self._trusted = True
        while len(self._buffer) >= _SIZE_BYTES:
            end = _SIZE_BYTES + int.from_bytes(self._buffer[:_SIZE_BYTES], "big")
            if len(self._buffer) < end:
                return None
            message = pickle.loads(self._buffer[_SIZE_BYTES:end])  # noqa: S301 - the sender knows the secret
            del self._buffer[:end]
            self._received(self, message)
        return None

    def connection_lost(self, _: Exception | None) -> None:
        """Called by asyncio."""
        self._closed(self)


async def listen(
    host: str, received: Callable[[TcpConnection, Any], None], closed: Callable[[TcpConnection], None]
) -> tuple[Door, asyncio.Server] | None:
    """Accept connections on this address. Returns None if Ray encrypts its calls, as these connections are not."""
    if os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true"):
        return None
    secret = secrets.token_bytes(32)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        lambda: TcpConnection(secret, received, closed, calls=False), host, 0, backlog=CALLERS
    )
    return Door(host, server.sockets[0].getsockname()[1], secret), server


async def connect(
    door: Door, received: Callable[[TcpConnection, Any], None], closed: Callable[[TcpConnection], None]
) -> TcpConnection:
    """Open a connection. Raises OSError."""
    loop = asyncio.get_running_loop()
    connecting = loop.create_connection(
        lambda: TcpConnection(door.secret, received, closed, calls=True), door.host, door.port
    )
    try:
        _, connection = await asyncio.wait_for(connecting, CONNECT_SECONDS)
    except asyncio.TimeoutError as error:  # not an OSError in Python 3.10
        raise TimeoutError(f"{door.host}:{door.port} doesn't answer") from error
    return connection
