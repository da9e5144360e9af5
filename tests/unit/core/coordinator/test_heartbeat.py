"""The coordinator's side of the heartbeat: which workers are silent, and the interval. No test waits."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.cluster_state import Bundle, Group, Slot, Worker, WorkerState
from raylaunch._internal.core.coordinator.liveness import SILENT_NODE_SECONDS, HeartbeatMonitor
from raylaunch._internal.options.timeouts import Timeouts


class Node:
    """Node "a" with two workers, and a monitor that polls once per second."""

    def __init__(self, state: WorkerState = WorkerState.RUNNING) -> None:
        slot = Slot(Bundle(Group(1, True), 0), 0)
        self.workers = {number: Worker(number, slot, state, node="a") for number in (1, 2)}
        self.monitor = HeartbeatMonitor(Timeouts(unresponsive=100))
        self.now = 0.0
        self.monitor.poll_silent_workers(self.workers, self.now)

    def pass_time(self, seconds: int, *, alive: list[int] | None) -> list[tuple[int, float]]:
        """Return the reported workers and their silences. If `alive` is None, the whole node is silent."""
        events = []
        for _ in range(seconds):
            if alive is not None:
                self.monitor.record("a", alive, self.now)
            self.now += 1
            events += self.monitor.poll_silent_workers(self.workers, self.now)
        return [(event.worker, event.silent) for event in events]


def test_a_silent_worker_is_reported_twice():
    node = Node()
    assert node.pass_time(200, alive=[2]) == [(1, 30), (1, 100)]
    assert node.pass_time(1, alive=[1, 2]) == []
    assert node.pass_time(40, alive=[2]) == [(1, 30)]


def test_an_outage_of_the_node_is_not_blamed_on_its_workers():
    node = Node()
    assert node.pass_time(1, alive=[1, 2]) == []
    assert node.pass_time(400, alive=None) == []
    assert node.pass_time(5, alive=[]) == []
    assert node.monitor.last_seen == {"a": node.now - 1}


def test_a_pause_of_the_whole_run_costs_nothing():
    """After `docker pause` the coordinator may look before the nodes can send anything."""
    node = Node()
    node.now += 1000
    assert node.pass_time(1, alive=None) == []
    assert node.now - node.monitor.last_seen["a"] <= 1.5  # This is the longest time between two punctual polls.


@pytest.mark.parametrize("delay", [5, 14, 60])
def test_late_polls_find_only_a_node_that_stays_silent(delay: int):
    """A busy coordinator may poll twice before it reads a heartbeat that is waiting in Ray's queue."""
    node = Node()

    def silence_after_late_polls(polls: int) -> float:
        for _ in range(polls):
            node.now += delay
            assert node.pass_time(1, alive=None) == []
        return node.now - node.monitor.last_seen["a"]

    assert silence_after_late_polls(2) < SILENT_NODE_SECONDS
    assert silence_after_late_polls(6) > SILENT_NODE_SECONDS + node.monitor.interval(1)


def test_a_late_poll_doesnt_use_up_even_a_short_timeout():
    node = Node()
    monitor = HeartbeatMonitor(Timeouts(unresponsive=2))
    monitor.poll_silent_workers(node.workers, 0.0)
    monitor.record("a", [1, 2], 10.0)
    assert monitor.poll_silent_workers(node.workers, 10.0) == []


def test_killed_workers_are_not_missed_but_their_node_is():
    node = Node(WorkerState.DYING)
    assert node.pass_time(200, alive=[]) == []
    assert node.monitor.last_seen.keys() == {"a"}


@pytest.mark.parametrize(
    ("nodes", "unresponsive", "seconds"), [(0, 300, 1.0), (400, 300, 3.0), (10_000, 300, 7.5), (1, 4, 0.5)]
)
def test_large_runs_send_fewer_heartbeats(nodes: int, unresponsive: float, seconds: float):
    assert HeartbeatMonitor(Timeouts(unresponsive=unresponsive)).interval(nodes) == pytest.approx(seconds)
