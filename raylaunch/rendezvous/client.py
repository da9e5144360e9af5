"""Starts the process that connects a torchrun agent to the rendezvous, and exchanges messages with it."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import subprocess
import sys
import time
from typing import TYPE_CHECKING

from raylaunch.rendezvous.messages import Answer, Connected, Lost

if TYPE_CHECKING:
    from raylaunch.rendezvous.messages import Report


#: Seconds to wait for the process to exit after it has closed the pipe.
EXIT_TIMEOUT = 5.0


class RendezvousLostError(Exception):
    """The connection to the rendezvous is lost permanently."""


class RendezvousClient:
    """The agent's end of a `raylaunch.rendezvous.client_process`. Not thread-safe."""

    def __init__(self, address: str, job: str) -> None:
        self._connection, theirs = multiprocessing.Pipe()
        # With this process's sys.path. Not started as a file or with -m: Ray would add that file's folder to sys.path.
        module = "raylaunch.rendezvous.client_process"
        program = f"import sys; sys.path[:] = {sys.path!r}; from {module} import main; main()"
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", program, str(theirs.fileno()), str(os.getpid()), address, job],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=2,
                start_new_session=True,  # Ctrl-C in a terminal doesn't reach it
            )

    def connected(self, timeout: float) -> str:
        """Wait until the process has connected to Ray. Returns the address by which Ray knows this node."""
        message = self._receive(timeout)
        if message is None:
            self.end(0.0)
            raise RendezvousLostError(f"no connection to Ray within {timeout:g} s")
        assert isinstance(message, Connected), f"the first message is {message}"
        return message.host

    def send(self, report: Report) -> None:
        """Send a report."""
        try:
            self._connection.send(report)
        except OSError:
            raise self._lost() from None

    def answer(self, timeout: float | None = 0.0) -> Answer | None:
        """Return the next answer, or None if `timeout` seconds pass without one. `None` waits without a limit."""
        message = self._receive(timeout)
        assert not isinstance(message, Connected)
        return message

    def end(self, timeout: float) -> bool:
        """Close the connection. Returns whether the process ends in time; otherwise it is killed."""
        deadline = time.monotonic() + timeout
        self._connection.close()
        try:
            self._process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            return False
        return True

    def _receive(self, timeout: float | None) -> Answer | Connected | None:
        try:
            if not self._connection.poll(timeout):
                return None
            message: Answer | Connected | Lost = self._connection.recv()
        except (EOFError, OSError):
            raise self._lost() from None
        if isinstance(message, Lost):
            raise RendezvousLostError(message.reason)
        return message

    def _lost(self) -> RendezvousLostError:
        """Return the error to raise once the process has closed the pipe."""
        with contextlib.suppress(EOFError, OSError):
            while self._connection.poll():
                message = self._connection.recv()
                if isinstance(message, Lost):
                    return RendezvousLostError(message.reason)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_TIMEOUT)
        code = self._process.returncode
        return RendezvousLostError(
            f"its process has ended (exit code {code}): Ray has stopped, or the traceback above names the error"
        )
