"""Controls one experiment of `scenarios.py` through its events."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from benchmarks.experiment import Experiment, Failed, kill
from benchmarks.gpu import events
from benchmarks.gpu.events import Event, named, steps_of
from benchmarks.gpu.figures import first_seconds
from benchmarks.gpu.settings import Settings
from benchmarks.peers import Order
from benchmarks.scenarios import ENVIRONMENTS
from raylaunch._internal.core.system import pidfds

#: With these variables, NCCL, gloo and torchrun need neither a network nor a host name that resolves.
LOOPBACK = {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo", "PET_LOCAL_ADDR": "127.0.0.1"}
#: State's warning if it lacks the memory for snapshots. Training continues.
NO_SNAPSHOTS = "no more snapshots are taken"


class Trial:
    """A running experiment with one rank. Each wait raises `Failed` at its time limit, or at an unplanned restart."""

    def __init__(self, experiment: Experiment, order: Order, settings: Settings) -> None:
        self.experiment = experiment
        self.order = order
        self.settings = settings
        self._generation = 0

    def events(self) -> list[Event]:
        return events.read(self.order.folder)

    def steps(self) -> list[Event]:
        """Return the finished steps of the current rank."""
        return steps_of(self.events(), generation=self._generation)

    def wait_until(self, what: str, condition: Callable[[], object], *, more_seconds: float = 0) -> None:
        def look() -> bool | None:
            if NO_SNAPSHOTS in output_of(self.order.folder):
                events.note(self.order.folder, "snapshots ended")
                raise Failed(f"{what}: State lacks the memory for snapshots")
            if len(named(self.events(), "process")) > self._generation + 1:
                raise Failed(f"{what}: the rank has failed")
            return bool(condition()) or None

        self.experiment.wait_for(what, look, self.settings.patience_seconds + more_seconds)

    def wait_for_event(self, name: str) -> None:
        self.wait_until(f"the event {name!r}", lambda: named(self.events(), name))

    def train(self, seconds: float) -> None:
        """Wait until the current rank has trained for this long after its first step."""
        self.wait_until("the first step", self.steps)
        self.wait_until(f"{seconds:g} s of steps", lambda: first_seconds(self.steps(), seconds), more_seconds=seconds)

    def recover(self) -> None:
        """Kill the rank, and wait for its successor's first step."""
        pid = self.steps()[-1]["pid"]
        with awaiting_exits([pid], seconds=self.settings.patience_seconds):
            events.note(self.order.folder, "killed", at=kill([pid]))
        events.note(self.order.folder, "exit")
        self._generation += 1
        self.wait_until("a step after the kill", self.steps)
        if self.steps()[0]["step"] == 0:
            raise Failed("the training began at step 0 again")


@contextlib.contextmanager
def launched(*, peer: str, launcher: str, program: str, settings: Settings, folder: str) -> Iterator[Trial]:
    """Launch a program of `benchmarks.programs.llama` through a module of `benchmarks.peers`."""
    use_gpu = settings.hardware != "cpu"
    order = Order(
        folder, launcher, ranks=1, program=f"llama.{program}", use_gpu=use_gpu, settings=dataclasses.asdict(settings)
    )
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    variables = ENVIRONMENTS[launcher] | LOOPBACK | {"CUDA_VISIBLE_DEVICES": first_gpu if use_gpu else ""}
    with Experiment(f"benchmarks.peers.{peer}", order, variables) as experiment:
        try:
            yield Trial(experiment, order, settings)
        finally:
            if (called_at := experiment.read("called")) is not None:
                events.note(folder, "called", at=called_at)
            # The next experiment must not start while these processes are still releasing their memory.
            with awaiting_exits(experiment.processes(), seconds=settings.patience_seconds):
                experiment.close()


@contextlib.contextmanager
def awaiting_exits(pids: Iterable[int], *, seconds: float) -> Iterator[None]:
    """After the block, wait until all threads of these processes have ended, and so have released the GPU."""
    with contextlib.ExitStack() as stack:
        descriptors = {}
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                descriptors[pid] = pidfds.open_pidfd(pid)
                stack.callback(pidfds.close_pidfd, descriptors[pid])
        yield
        deadline = time.monotonic() + seconds
        for pid, descriptor in descriptors.items():
            if not pidfds.wait_for_pidfd(descriptor, max(0, deadline - time.monotonic())):
                raise Failed(f"the exit of the killed process {pid}: not within {seconds:g} s")


def output_of(folder: str) -> str:
    return Path(folder, "output.txt").read_text(encoding="utf-8", errors="replace")
