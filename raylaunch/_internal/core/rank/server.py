"""The rank's server, which answers its node's requests in hidden threads. `protocol/rank_link.py` has the protocol.

Between requests, the server's only thread sleeps, so it doesn't slow down training. That thread carries out the request
to exit itself, and starts a new thread for any other request. An exit therefore waits behind another request only if
no thread can be started.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from raylaunch._internal.core.protocol.rank_link import MAX_REQUEST_BYTES, Channel, Request, socket_path
from raylaunch._internal.core.system.descriptors import high_descriptor, short_path
from raylaunch._internal.core.system.hidden_threads import start_hidden_thread

#: Receives a request's channel and its arguments. The channel is closed when the handler returns or raises.
Handler = Callable[[Channel, Any], None]
#: How long a handler waits for its client to take an answer, in seconds.
SEND_TIMEOUT = 5.0


def start_server(exit_record: Path, handlers: Mapping[Request, Handler], *, on_exit: Callable[[], None]) -> None:
    """Serve requests for the rest of this process's life. Raise OSError if the socket can't be created."""
    path = socket_path(exit_record)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound_socket, short_path(path) as address:
        bound_socket.bind(address)
        server = socket.socket(fileno=high_descriptor(bound_socket.detach()))
    server.settimeout(None)  # The program may have set a default timeout.
    atexit.register(_remove_socket, path, os.getpid())
    start_hidden_thread(_serve, server, os.fstat(server.fileno()), handlers, on_exit)


def _remove_socket(path: Path, pid: int) -> None:
    """Tell clients that the rank is exiting rather than stuck."""
    if os.getpid() == pid:  # Forked children inherit this exit handler.
        with contextlib.suppress(OSError):  # The file may be gone, or the program may have changed its user.
            path.unlink()


def _serve(
    server: socket.socket, identity: os.stat_result, handlers: Mapping[Request, Handler], on_exit: Callable[[], None]
) -> None:
    # The program may close all descriptors and reuse their numbers. The server then ends, and leaves the number alone.
    with contextlib.suppress(OSError):
        while os.path.samestat(os.fstat(server.fileno()), identity):
            message, descriptors, _, _ = socket.recv_fds(server, MAX_REQUEST_BYTES, 1)
            name, arguments = json.loads(message)
            if name == Request.EXIT:
                on_exit()
            elif descriptors:  # Linux drops the channel if this process has no free descriptor.
                try:
                    start_hidden_thread(_answer, handlers, name, descriptors[0], arguments)
                except RuntimeError:  # The process may have no more threads, or the interpreter is shutting down.
                    _answer(handlers, name, descriptors[0], arguments)  # Without an answer, a hang would go unnoticed.
    server.detach()


def _answer(handlers: Mapping[Request, Handler], name: Request, descriptor: int, arguments: Any) -> None:
    """Call a request's handler. After an error, the client sees the channel close without an answer."""
    with contextlib.suppress(Exception), socket.socket(fileno=descriptor) as connection:
        connection.set_inheritable(False)
        connection.settimeout(SEND_TIMEOUT)
        channel = Channel(connection)
        if not channel.is_closed():  # Requests pile up while C code holds the GIL, and their clients give up.
            handlers[name](channel, arguments)
