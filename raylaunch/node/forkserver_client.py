"""The agent's connection to the node's forkserver: opens a store, and starts a rank's process.

Each worker that runs a command has one. The other side is `forkserver.py`. When the connection ends, the store and the
rank's process are ended.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import socket
import threading
import time
from dataclasses import asdict
from typing import Any

from raylaunch.coordinator.commands import Process
from raylaunch.errors import Ending, RaylaunchError
from raylaunch.node.forkserver_supervisor import SOCKET
from raylaunch.node.processes import ending_from_status
from raylaunch.rank.fork import ForkOrder

#: How long to wait for the forkserver's socket, in seconds. The forkserver listens before it imports, but may be
#: restarting.
CONNECT_SECONDS = 60.0
#: How often to look for the socket of a forkserver that is starting, in seconds.
_LOOK_SECONDS = 0.02


class ForkserverError(RaylaunchError):
    """The forkserver can't be reached, or a request failed."""


class ForkserverGoneError(ForkserverError):
    """The connection has ended, because the forkserver or the worker's store has ended."""


class ForkserverClient:
    """One connection. Call its methods from one thread; `stop` and `hang_up` from any thread."""

    def __init__(self, directory: str) -> None:
        """See `connect`."""
        self._connection = connect(directory)
        self._answers: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self._answers_kept: list[dict[str, Any]] = []
        self._thread = threading.Thread(target=self._read, name="raylaunch-forkserver", daemon=True)
        self._thread.start()

    def open_store(self, host: str, port: int = 0) -> tuple[Process, int]:
        """Start a process that holds a store. Returns the process and the store's port.

        `port`: 0 for any free port. Raises `ForkserverError`.
        """
        answer = self._ask({"do": "store", "host": host, "port": port})
        return Process(answer["pid"], answer["started"]), answer["port"]

    def prepare(self) -> None:
        """Start the process that `start` turns into the rank. Raises `ForkserverError`."""
        self._ask({"do": "prepare"})

    def start(self, order: ForkOrder) -> int:
        """Turn the prepared process into the rank, and return its pid, or 0 if it was stopped before. Call it once.

        Older ranks of the node must end first. Raises `ForkserverError`.
        """
        answer = self._ask({"do": "run", "order": asdict(order)})
        if "status" in answer:  # it was stopped before it started
            self._answers_kept.append(answer)
            return 0
        return int(answer["pid"])

    def wait(self) -> Ending:
        """Wait for the end of the rank's process. Returns how it ended.

        Raises `ForkserverError` if the worker was ended.
        """
        answer = self._answers_kept.pop() if self._answers_kept else self._answer()
        return ending_from_status(answer["status"])

    def stop(self, seconds: float) -> None:
        """Send SIGTERM to the rank's session, and SIGKILL after `seconds`."""
        self._send({"do": "stop", "seconds": seconds})

    def hang_up(self) -> None:
        """End the connection. Pending calls raise `ForkserverGoneError`."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection. The forkserver then ends the store and the rank's session."""
        self.hang_up()
        self._thread.join()
        self._connection.close()

    def _ask(self, message: dict[str, Any]) -> dict[str, Any]:
        self._send(message)
        return self._answer()

    def _answer(self) -> dict[str, Any]:
        answer = self._answers.get()
        if "gone" in answer:
            raise ForkserverGoneError(answer["gone"])
        if "failed" in answer:
            raise ForkserverError(answer["failed"])
        return answer

    def _send(self, message: dict[str, Any]) -> None:
        with contextlib.suppress(OSError):  # the connection has ended: `_read` notices that
            self._connection.sendall(json.dumps(message).encode() + b"\n")

    def _read(self) -> None:
        with contextlib.suppress(OSError), self._connection.makefile("rb") as lines:
            for line in lines:
                self._answers.put(json.loads(line))
        self._answers.put({"gone": "the connection to the node's forkserver has ended"})


def connect(directory: str) -> socket.socket:
    """Connect to the forkserver of this run folder, which may still be starting. Raises `ForkserverGoneError`."""
    until = time.monotonic() + CONNECT_SECONDS
    connection = socket.socket(socket.AF_UNIX)
    while True:
        with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):  # no forkserver listens yet
            folder = os.open(directory, os.O_PATH)
            try:
                connection.connect(f"/proc/self/fd/{folder}/{SOCKET}")  # a socket's path can have at most 107 bytes
            finally:
                os.close(folder)
            return connection
        if time.monotonic() > until:
            connection.close()
            raise ForkserverGoneError(f"the node's forkserver didn't start in {CONNECT_SECONDS:g} s")
        time.sleep(_LOOK_SECONDS)
