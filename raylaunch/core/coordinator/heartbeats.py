"""Tracks each worker's last heartbeat. This state lives in the coordinator's actor and isn't journaled.

A worker sends its heartbeat to its node's agent (`rank/heartbeat.py`). The agent sends one heartbeat for all of its
workers (`node/rank_requests.py`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from raylaunch.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch.options import Timeouts

#: A node's heartbeat interval grows by this many seconds per node. A heartbeat takes the coordinator about 1 ms of
#: CPU time (Ray 2.60), so all of them together use less than a fifth of a core.
SECONDS_PER_NODE = 0.0075
#: The lower bound of the heartbeat interval, in seconds.
MIN_INTERVAL = 1.0
#: Workers in these states send no heartbeats.
_WITHOUT_HEARTBEATS = frozenset({WorkerState.STARTING, WorkerState.DYING})


class HeartbeatMonitor:
    """Records heartbeats and detects timeouts. Times are from the coordinator's monotonic clock."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        self._thresholds = sorted((timeouts.lease, timeouts.unresponsive))
        self._last_seen: dict[int, float] = {}
        self._polled_at = math.inf
        self._reported: dict[int, int] = {}  # worker -> the number of thresholds already reported

    def record(self, workers: list[int], now: float) -> None:
        """Record a heartbeat of these workers."""
        for worker in workers:
            self._last_seen[worker] = now
            self._reported.pop(worker, None)

    def interval(self, nodes: int) -> float:
        """Return the heartbeat interval of a run on this many nodes, in seconds: at most a quarter of the lease."""
        return min(
            max(MIN_INTERVAL, nodes * SECONDS_PER_NODE), self._timeouts.lease / 4, self._timeouts.unresponsive / 4
        )

    def poll_interval(self, nodes: int) -> float:
        """Return the interval between two calls of `silent`, in seconds."""
        return min(max(0.5, self.interval(nodes) / 2), self._thresholds[0] / 4)

    def silent(self, workers: Mapping[int, Worker], now: float) -> list[tuple[int, float]]:
        """Return `(worker, seconds)` for workers whose silence has newly exceeded `lease` or `unresponsive`.

        If this process was suspended, by `docker pause` for example, the nodes may have been too. All timeouts then
        restart.
        """
        if now - self._polled_at > self._thresholds[0] / 2:
            self.record(list(self._last_seen), now)
        self._polled_at = now
        self._last_seen = {
            worker: self._last_seen.get(worker, now)
            for worker, record in workers.items()
            if record.state not in _WITHOUT_HEARTBEATS
        }
        found = []
        for worker in [worker for worker, at in self._last_seen.items() if now - at >= self._thresholds[0]]:
            seconds = now - self._last_seen[worker]
            passed = sum(seconds >= threshold for threshold in self._thresholds)
            if passed > self._reported.get(worker, 0):
                self._reported[worker] = passed
                found.append((worker, seconds))
        return found

    def last_seen_by_node(self, workers: Mapping[int, Worker]) -> dict[str, float]:
        """Return the time of the last heartbeat from each node that has workers."""
        last_seen: dict[str, float] = {}
        for worker, at in self._last_seen.items():
            record = workers.get(worker)
            if record is not None and record.state not in _WITHOUT_HEARTBEATS and at >= last_seen.get(record.node, at):
                last_seen[record.node] = at
        last_seen.pop("", None)  # a worker's node isn't known before its process has started
        return last_seen
