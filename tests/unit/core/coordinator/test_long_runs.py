"""A run that fails hundreds of times: the coordinator's state must not grow."""

from __future__ import annotations

import pickle

from raylaunch._internal.core.coordinator.machine import Coordinator
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.specs import make_spec

SIGKILL = Ending(EndKind.SIGNALED, signal=9)


class LongRun:
    """Answers every command at once. `Scenario` would keep and check all earlier decisions."""

    def __init__(self, ranks: int = 2) -> None:
        self.coordinator = Coordinator()
        self.now = 0.0
        spec = make_spec(num_workers=ranks, run_id="long", max_restarts=-1)
        self.send(e.RunRequested(at=0.0, spec=spec))
        self.send(e.ClusterMeasured(at=0.0, nodes=1, enough=True, growth=e.Growth.NONE))

    def send(self, event: e.Event) -> None:
        for command in self.coordinator.handle(event).commands:
            for answer in self.answers(command):
                self.send(answer)

    def answers(self, command: c.Command) -> list[e.Event]:
        now = self.now
        if isinstance(command, c.RequestBundles):
            return [e.BundlesPlaced(at=now, group=command.group, nodes=("a",) * command.bundles)]
        if isinstance(command, c.StartWorker):
            number = command.worker
            return [
                e.WorkerStarted(
                    at=now, worker=number, node="a", host="10.0.0.1", pid=number, pid_started=1, versions={}
                ),
                e.WorkerReady(at=now, worker=number, port=1234),
            ]
        if isinstance(command, c.Promote):
            return [
                e.WorkerJoined(at=now, worker=worker, generation=command.first.generation) for worker in command.workers
            ]
        if isinstance(command, c.KillWorkers):
            return [e.WorkerLost(at=now, worker=worker, ending=SIGKILL, killed=True) for worker in command.workers]
        return []

    def fail(self, times: int) -> None:
        """Let the spares start, and then a rank fail, so many times."""
        for _ in range(times):
            for seconds in (1.0, 40.0):
                self.now += seconds
                self.send(e.Tick(at=self.now))
            self.send(
                e.WorkerLost(at=self.now, worker=self.coordinator.generation.members[0], ending=SIGKILL, killed=False)
            )


def size(coordinator: Coordinator) -> int:
    """Return the size of the state without the list of recoveries, which grows: the result contains it."""
    recoveries, coordinator.run.incidents.recoveries = coordinator.run.incidents.recoveries, []
    state = pickle.dumps(coordinator)
    coordinator.run.incidents.recoveries = recoveries
    return len(state)


def test_nothing_grows_with_the_generations():
    generations = 500
    run = LongRun()
    run.fail(10)
    few = size(run.coordinator)
    run.fail(generations - 10)
    assert run.coordinator.generation.number == generations + 1
    assert size(run.coordinator) <= few + 100


def test_a_recovery_has_no_record_per_rank():
    sizes = []
    for ranks in (2, 100):
        run = LongRun(ranks)
        run.fail(10)
        settled = run.coordinator.run.incidents.recoveries[:-1]
        sizes.append(len(pickle.dumps(settled)))
    assert sizes[1] <= sizes[0] + 100
