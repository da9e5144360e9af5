"""The coordinator's side of the heartbeat: which workers are silent, and the interval. No test waits."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.cluster_state import Bundle, Group, Slot, Worker, WorkerState
from raylaunch._internal.core.coordinator.liveness import HeartbeatMonitor
from raylaunch._internal.options import Timeouts


def workers(**states: WorkerState) -> dict[int, Worker]:
    slot = Slot(Bundle(Group(1, True), 0), 0)
    return {n: Worker(n, slot, state) for n, state in enumerate(states.values(), 1)}


class Monitor(HeartbeatMonitor):
    """Looks for silent workers every two seconds, as the coordinator's actor does."""

    looked_at = 0.0

    def poll_silent_workers(self, workers, now):
        while self.looked_at + 2 < now:
            self.looked_at += 2
            assert super().poll_silent_workers(workers, self.looked_at) == []
        self.looked_at = now
        return [(event.worker, event.silent) for event in super().poll_silent_workers(workers, now)]


def test_silence_is_reported_at_lease_and_limit():
    heartbeats = Monitor(Timeouts(lease=10, unresponsive=60))
    present = workers(one=WorkerState.RUNNING, other=WorkerState.RUNNING)
    heartbeats.record([1, 2], 0.0)
    assert heartbeats.poll_silent_workers(present, 9.0) == []
    heartbeats.record([2], 9.0)
    assert heartbeats.poll_silent_workers(present, 11.0) == [(1, 11.0)]
    assert heartbeats.poll_silent_workers(present, 12.0) == []
    heartbeats.record([2], 50.0)
    assert heartbeats.poll_silent_workers(present, 60.0) == [(1, 60.0), (2, 10.0)]
    heartbeats.record([1, 2], 61.0)
    assert heartbeats.poll_silent_workers(present, 70.0) == []
    assert heartbeats.poll_silent_workers(present, 71.0) == [(1, 10.0), (2, 10.0)]


def test_a_workers_clock_begins_when_it_has_started():
    heartbeats = Monitor(Timeouts(lease=10, unresponsive=60))
    assert heartbeats.poll_silent_workers(workers(one=WorkerState.STARTING), 100.0) == []
    assert heartbeats.poll_silent_workers(workers(one=WorkerState.WARMING), 100.0) == []
    assert heartbeats.poll_silent_workers(workers(one=WorkerState.WARMING), 110.0) == [(1, 10.0)]


def test_a_pause_of_the_whole_run_costs_nothing():
    """After `docker pause` the coordinator may look before the nodes can send anything."""
    heartbeats = Monitor(Timeouts(lease=10, unresponsive=60))
    present = workers(one=WorkerState.RUNNING)
    present[1].node = "a"
    heartbeats.record([1], 0.0)
    assert heartbeats.poll_silent_workers(present, 1.0) == []
    heartbeats.looked_at = 1001.0
    assert heartbeats.poll_silent_workers(present, 1001.0) == []
    assert heartbeats.last_seen_by_node(present) == {"a": 1001.0}
    assert heartbeats.poll_silent_workers(present, 1011.0) == [(1, 10.0)]


def test_workers_that_are_being_ended_are_not_missed():
    heartbeats = HeartbeatMonitor(Timeouts(lease=10, unresponsive=60))
    heartbeats.record([1], 0.0)
    assert heartbeats.poll_silent_workers(workers(one=WorkerState.DYING), 100.0) == []


def test_any_worker_proves_that_its_node_lives():
    heartbeats = HeartbeatMonitor(Timeouts())
    present = workers(
        one=WorkerState.RUNNING, two=WorkerState.READY, ended=WorkerState.DYING, queued=WorkerState.STARTING
    )
    for worker, node in ((1, "a"), (2, "a"), (3, "b")):
        present[worker].node = node
    heartbeats.record([1, 2, 3, 4], 1.0)
    heartbeats.record([2], 5.0)
    assert heartbeats.last_seen_by_node(present) == {"a": 5.0}


@pytest.mark.parametrize(
    ("nodes", "lease", "seconds"), [(0, 30, 1.0), (1, 30, 1.0), (400, 30, 3.0), (10_000, 30, 7.5), (1, 2, 0.5)]
)
def test_large_runs_send_fewer_heartbeats(nodes: int, lease: float, seconds: float):
    assert HeartbeatMonitor(Timeouts(lease=lease)).interval(nodes) == pytest.approx(seconds)
