"""pdb for a process without a terminal, and the command that connects a terminal to it.

    python -m raylaunch.elastic.remote_pdb /tmp/raylaunch-debug-...  # on the process's machine

The debugger listens on a socket in a folder that only its user can enter.
"""

from __future__ import annotations

import contextlib
import os
import pdb  # noqa: T100 - this is the debugger
import socket
import sys
import tempfile
import threading
from collections.abc import Callable
from types import FrameType
from typing import IO, Any

from raylaunch.protocol.linux import is_own_user


def on_the_terminal(frame: FrameType) -> None:
    """Stop in this frame, with pdb on this process's terminal."""
    pdb.Pdb().set_trace(frame)


def on_a_remote_terminal(
    frame: FrameType, *, name: str, timeout: float, log: Callable[[str], None], on_continue: Callable[[], None]
) -> None:
    """Stop in this frame as soon as a terminal attaches. Continue if none does.

    Args:
        frame: where to stop.
        name: the name of this process in messages.
        timeout: how long to wait for a terminal, in seconds.
        log: called with a text that explains how to attach.
        on_continue: called when the program continues.
    """
    folder = tempfile.mkdtemp(prefix="raylaunch-debug-")
    path = os.path.join(folder, "pdb")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            listener.bind(path)
            listener.listen(1)
            listener.settimeout(timeout)
            text = (
                f"{name} has stopped at {frame.f_code.co_filename}:{frame.f_lineno}; attach on {socket.gethostname()}"
                f" within {timeout:g} s: {sys.executable} -m raylaunch.elastic.remote_pdb {path}"
            )
            print(f"raylaunch: {text}", file=sys.stderr, flush=True)  # noqa: T201 - the process's own log
            log(text)
            while not is_own_user(connection := listener.accept()[0]):
                connection.close()
    except TimeoutError:
        print(f"raylaunch: no debugger has attached; {name} continues", file=sys.stderr, flush=True)  # noqa: T201
        on_continue()
        return
    finally:
        with contextlib.suppress(OSError):
            os.unlink(path)
            os.rmdir(folder)
    connection.settimeout(None)
    _RemotePdb(connection, on_continue).set_trace(frame)


class _RemotePdb(pdb.Pdb):
    """pdb on a connection. Calls `on_continue` when the program continues."""

    def __init__(self, connection: socket.socket, on_continue: Callable[[], None]) -> None:
        # Two files: a single one for reading and writing would lose what it has read ahead.
        stdin, stdout = connection.makefile("r"), connection.makefile("w", buffering=1)
        super().__init__(stdin=stdin, stdout=stdout, nosigint=True)
        self.use_rawinput = False
        self.prompt = "(Pdb) "
        self._connection = connection
        self._streams: tuple[IO[str], ...] = (stdin, stdout)
        self._on_continue = on_continue

    def interaction(self, *where: Any) -> None:
        try:
            super().interaction(*where)
        except OSError:  # the terminal has disconnected
            self.set_quit()

    def set_continue(self) -> None:
        super().set_continue()
        self._on_continue()  # the program may need its peers before it reaches the next breakpoint
        if not self.breaks:
            self._disconnect()

    def set_quit(self) -> None:
        """Handle `q`: let the program continue, instead of ending all ranks."""
        self.clear_all_breaks()
        self.set_continue()

    def _disconnect(self) -> None:
        for stream in self._streams:
            with contextlib.suppress(OSError, ValueError):  # the terminal may have disconnected
                stream.close()
        self._connection.close()


def attach(path: str) -> int:
    """Connect this terminal to a waiting debugger, until the program continues."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        try:
            connection.connect(path)
        except OSError as error:
            print(f"no debugger is waiting at {path}: {error}", file=sys.stderr)  # noqa: T201 - a command
            return 1

        def forward_stdin() -> None:
            with contextlib.suppress(OSError):
                for line in sys.stdin:
                    connection.sendall(line.encode())
                connection.shutdown(socket.SHUT_WR)

        threading.Thread(target=forward_stdin, daemon=True).start()
        while data := connection.recv(4096):
            sys.stdout.write(data.decode(errors="replace"))
            sys.stdout.flush()
    return 0


if __name__ == "__main__":
    sys.exit(attach(sys.argv[1]) if len(sys.argv) == 2 else "usage: python -m raylaunch.elastic.remote_pdb PATH")
