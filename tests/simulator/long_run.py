"""A run of any length in virtual time, with steps and checkpoints, written to a journal as the driver does."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylaunch._internal.core.coordinator.journal import Journal
from raylaunch._internal.core.coordinator.observer import ObservedCoordinator
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.options.run_spec import RunSpec
from tests.helpers.specs import make_event
from tests.simulator.fake_cluster import FakeCluster
from tests.simulator.fake_faults import FakeFaults
from tests.simulator.fake_parts import FakeGeneration, FakeWorker
from tests.simulator.schedules import Fault, Schedule

#: How long the ranks load before the first step, and how many seconds a step takes.
LOAD_SECONDS, STEP_SECONDS = 20.0, 1.0
#: When the first step is reported: the agents look at the steps every 10 s.
FIRST_MESSAGE_SECONDS = 10.0
#: How many steps are between two checkpoints.
SAVE_STEPS = 500


class SteppingCluster(FakeCluster):
    """A cluster whose ranks make steps, save checkpoints and begin with the last one."""

    def __init__(self, schedule: Schedule, steps: int, reports: float) -> None:
        super().__init__(schedule, random.Random(1))
        self.steps = steps
        #: How many seconds are between two reports of steps.
        self.reports = reports
        self.saved = 0
        self.began: dict[int, tuple[int, float]] = {}

    def _formed(self, generation: FakeGeneration) -> None:
        if generation.broken:
            return
        for worker in generation.members:
            worker.state = "running"
            self.say(worker, e.WorkerJoined, worker.id, generation.number)
        self.clock.after(LOAD_SECONDS, self._begin_steps, generation)

    def _begin_steps(self, generation: FakeGeneration) -> None:
        self.began[generation.number] = self.saved, self.clock.now
        if not generation.broken:
            self.clock.post_once(0.0, e.FirstStep, generation.number)
        self.clock.after(FIRST_MESSAGE_SECONDS, self._go_on, generation)

    def _go_on(self, generation: FakeGeneration) -> None:
        if generation.broken or any(worker.state != "running" for worker in generation.members):
            return
        if self._report(generation) < self.steps:
            self.clock.after(self.reports, self._go_on, generation)
            return
        for worker in generation.members:
            worker.state = "returned"
            self.say(worker, e.WorkerReturned, worker.id, generation.number)

    def _report(self, generation: FakeGeneration) -> int:
        first, began = self.began.get(generation.number, (0, self.clock.now))
        seconds = self.clock.now - began
        step = min(self.steps, first + int(seconds / STEP_SECONDS))
        if seconds:
            self.saved = step // SAVE_STEPS * SAVE_STEPS
            self.clock.post_once(0.0, e.StepReached, step, generation.number, self.steps, first, seconds)
        return step

    def _leave(self, worker: FakeWorker) -> None:
        if worker.generation is not None and worker.generation.number in self.began:
            self.saved = self._report(worker.generation)
        super()._leave(worker)

    def break_up(self, generation: FakeGeneration, by: FakeWorker | None = None, ending: Ending | None = None) -> None:
        """Report the last step, as the agents do when a rank ends."""
        if not generation.broken:
            self._report(generation)
        super().break_up(generation, by, ending)


def write_long_run(
    folder: str,
    spec: RunSpec,
    nodes: tuple[int, ...],
    faults: Sequence[Fault],
    steps: int,
    *,
    reports: float = 3600.0,
    until: float = float("inf"),
) -> str:
    """Simulate a run, and return the path of its journal. `until`: when its driver is killed."""
    cluster = SteppingCluster(Schedule(spec, nodes, asks=True), steps, reports)
    happen = FakeFaults(cluster, tuple(faults))
    coordinator, book, seq = ObservedCoordinator(), Journal(folder, spec.run_id), 0
    book._queue.maxsize = 0  # Virtual time outruns the thread that writes the file.
    clock = cluster.clock

    def handle(event: Any) -> None:
        nonlocal seq
        seq += 1
        decision = coordinator.handle(event)
        book.record(seq, [event])
        book.record(seq, [decision])
        for command in decision.commands:
            cluster.carry_out(command)
        happen.on_phase(coordinator.phase.name)

    handle(e.RunRequested(at=0.0, spec=spec))
    while coordinator.phase is not Phase.DONE and clock.now < until:
        if cluster.wake is not None and (not clock.queue or cluster.wake <= clock.queue[0][0]):
            clock.now, cluster.wake = cluster.wake, None
            handle(e.Tick(at=clock.now))
            continue
        clock.now, _, event, function, args = clock.pop()
        if event is not None:
            handle(make_event(event, clock.now, *args))
        elif function is not None:
            function(*args)
    book.close()
    path = Path(book.path)
    first, rest = path.read_text().split("\n", 1)
    header = json.loads(first)
    header["header"]["clock"] = 0.0  # the run's clock began with it
    path.write_text(f"{json.dumps(header)}\n{rest}")
    return book.path
