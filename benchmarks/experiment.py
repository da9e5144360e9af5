"""Controls one run of one peer: start it, read the files that its ranks write, kill ranks, measure times, clean up.

It works the same for all launchers. `close` always kills every process of the run. They are found by an environment
variable that child processes inherit.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import Any, TypeVar

from benchmarks.peers import Order

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
#: The environment variable that marks the run's processes. raylaunch must not strip it from the ranks.
MARK = "BENCHMARK_EXPERIMENT"
#: How often the files are read, in seconds. The times are in the files, so this doesn't affect accuracy.
POLL_INTERVAL = 0.05

T = TypeVar("T")


class Failed(Exception):  # noqa: N818 - a result, not an error of the benchmark
    """The peer has failed; the message says how."""


@dataclass(frozen=True)
class Note:
    """A rank's record of its first optimizer step. See `benchmarks.programs.train_ddp`."""

    rank: int
    world_size: int
    pid: int
    step: int
    at: float


class Experiment:
    """One run of one peer. Use it in a `with` block.

    Args:
        module: the peer's module in `benchmarks.peers`.
        order: the peer's task.
        environ: environment variables that belong to the peer's settings.
    """

    def __init__(self, module: str, order: Order, environ: dict[str, str]) -> None:
        self.folder = order.folder
        self._mark = uuid.uuid4().hex
        os.makedirs(self.folder)
        order.save()
        # Ray's files, including the one with the address of the machine's newest cluster. The path is short because the
        # length of socket paths is limited.
        self._ray_files = tempfile.mkdtemp(prefix="rlb-")
        inherited = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
        path = os.pathsep.join(filter(None, (ROOT, os.environ.get("PYTHONPATH"))))
        own = {"PYTHONPATH": path, MARK: self._mark, "RAY_TMPDIR": self._ray_files}
        # Read when ray is imported. A late call, after the cluster's end, must not connect to another cluster.
        own["RAY_ENABLE_AUTO_CONNECT"] = "0"
        own["CUDA_VISIBLE_DEVICES"] = ""  # The programs train on CPUs, and every launcher should see the same machine.
        with open(os.path.join(self.folder, "output.txt"), "wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", module, self.folder],
                env={**inherited, **own, **environ},
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    # -- reading results -----------------------------------------------------------------------------------------------

    def read(self, name: str) -> Any:
        """Return the content of `name`.json, or None if there is no such file."""
        try:
            with open(os.path.join(self.folder, f"{name}.json"), encoding="ascii") as file:
                return json.load(file)
        except FileNotFoundError:
            return None

    def wait_for(self, what: str, look: Callable[[], T | None], seconds: float) -> T:
        """Wait until `look` returns a result. Raises `Failed` after `seconds`, or if the run has ended."""
        until = time.monotonic() + seconds
        while True:
            ended = self._process.poll()
            found = look()
            if found is not None:
                return found
            if ended is not None:
                raise Failed(f"{what}: it ended with code {ended} instead")
            if time.monotonic() > until:
                raise Failed(f"{what}: not within {seconds:g} s")
            time.sleep(POLL_INTERVAL)

    def group(self, size: int, after: float = 0.0) -> list[Note] | None:
        """Return the ranks of a complete group of this size whose first steps were after this time, else None."""
        newest: dict[int, Note] = {}
        for name in os.listdir(self.folder):
            if name.startswith("note-") and name.endswith(".json"):
                note = Note(**self.read(name.removesuffix(".json")))
                if note.world_size == size and note.at > max(after, newest[note.rank].at if note.rank in newest else 0):
                    newest[note.rank] = note
        return [newest[rank] for rank in sorted(newest)] if len(newest) == size else None

    def wait_for_group(self, what: str, size: int, seconds: float, after: float = 0.0) -> list[Note]:
        """Wait for a group; see `group`."""
        return self.wait_for(what, lambda: self.group(size, after), seconds)

    def wait_until_armed(self, group: list[Note], seconds: float) -> dict[str, Any]:
        """Wait until the peer reports that it is ready for the loss of one of these ranks."""
        pids = sorted(note.pid for note in group)

        def look() -> dict[str, Any] | None:
            armed: dict[str, Any] | None = self.read("armed")
            return armed if armed and armed["pids"] in (None, pids) else None

        return self.wait_for("everything ready for a loss", look, seconds)

    # -- controlling the run -------------------------------------------------------------------------------------------

    def say(self, name: str) -> None:
        """Create a file that the ranks wait for, such as `go` or `stop`."""
        open(os.path.join(self.folder, name), "w", encoding="ascii").close()

    def end(self, seconds: float) -> None:
        """Let the ranks return, and wait until the launcher exits with 0. Raises `Failed`."""
        self.say("stop")
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise Failed(f"the end: not within {seconds:g} s") from None
        if code:
            raise Failed(f"the end: code {code}")

    def processes(self) -> dict[int, str]:
        """Return the command lines of the run's processes by pid."""
        mark, found = f"{MARK}={self._mark}".encode(), {}
        for name in os.listdir("/proc"):
            with contextlib.suppress(OSError):  # not a process, or one that has just ended
                if name.isdigit() and mark in _contents(f"/proc/{name}/environ").split(b"\0"):
                    found[int(name)] = _contents(f"/proc/{name}/cmdline").replace(b"\0", b" ").decode(errors="replace")
        return found

    def close(self) -> None:
        """Kill every process of the run, and remove Ray's files."""
        while found := self.processes():  # repeated, because processes may be starting
            kill(found)
            time.sleep(0.02)
        self._process.wait()
        shutil.rmtree(self._ray_files, ignore_errors=True)

    def __enter__(self) -> Experiment:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def kill(pids: Any) -> float:
    """Send SIGKILL to these processes. Returns the time just before the first one."""
    now = time.monotonic()
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return now


def tree(pid: int) -> list[int]:
    """Return a process and all its descendants, parents first."""
    found = [pid]
    for task in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError):
            for child in _contents(f"/proc/{pid}/task/{task}/children").split():
                found += tree(int(child))
    return found


def _contents(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
