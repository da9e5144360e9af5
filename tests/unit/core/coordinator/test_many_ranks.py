"""The coordinator's work grows in proportion to the number of ranks. The tests count the lines that it executes."""

from __future__ import annotations

import sys
from collections.abc import Iterable

import pytest

from raylaunch._internal.core.coordinator.observer import ObservedCoordinator
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.specs import make_spec

RANKS_PER_NODE = 8
LOST_PEER = Ending(EndKind.RAISED, error_type="RuntimeError", _cause=Cause.LOST_PEER)
OWN_ERROR = Ending(EndKind.RAISED, error_type="ValueError")


class LargeRun:
    """A run whose bundles are placed, and whose workers are starting."""

    def __init__(self, ranks: int, max_restarts: int | str = 3) -> None:
        self.coordinator = ObservedCoordinator()
        self.nodes = {worker: f"node{(worker - 1) // RANKS_PER_NODE}" for worker in range(1, ranks + 1)}
        spec = make_spec(num_workers=ranks, max_restarts=max_restarts)
        self.coordinator.handle(e.RunRequested(at=0.0, spec=spec))
        self.coordinator.handle(e.BundlesPlaced(at=0.0, group=1, nodes=tuple(self.nodes.values())))

    def launch(self, at: float) -> int:
        events: list[e.Event] = []
        for worker, node in self.nodes.items():
            events.append(
                e.WorkerStarted(at=at, worker=worker, node=node, host=node, pid=worker, pid_started=1, versions={})
            )
            events.append(e.WorkerReady(at=at, worker=worker, port=1234))
        events.extend(e.WorkerJoined(at=at, worker=worker, generation=1) for worker in self.nodes)
        lines = self.count_lines(events)
        assert self.coordinator.phase is Phase.RUNNING
        return lines

    def fail_all(self, ending: Ending) -> int:
        self.launch(at=1.0)
        lines = self.count_lines(
            e.WorkerFailed(at=2.0, worker=worker, generation=1, ending=ending) for worker in self.nodes
        )
        assert len(self.coordinator.run.incidents.newest.failures) == len(self.nodes)
        return lines

    def count_lines(self, events: Iterable[e.Event]) -> int:
        lines = 0

        def count(*_):
            nonlocal lines
            lines += 1
            return count

        earlier_tracer = sys.gettrace()
        sys.settrace(count)
        try:
            for event in events:
                self.coordinator.handle(event)
        finally:
            sys.settrace(earlier_tracer)
        return lines


@pytest.mark.parametrize("seconds", [1.0, 12.0, 20.0])
def test_a_launch_takes_linear_work_whenever_its_workers_start(seconds: float):
    assert LargeRun(160).launch(at=seconds) < 4.4 * LargeRun(40).launch(at=seconds)


@pytest.mark.slow
@pytest.mark.parametrize("ending", [LOST_PEER, OWN_ERROR], ids=["lost peer", "own error"])
@pytest.mark.parametrize("max_restarts", ["auto", 3])
def test_the_failure_of_all_ranks_takes_linear_work(ending: Ending, max_restarts: int | str):
    small, large = (LargeRun(ranks, max_restarts).fail_all(ending) for ranks in (40, 160))
    assert large < 4.4 * small
