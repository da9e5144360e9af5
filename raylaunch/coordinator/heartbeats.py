"""The time of each worker's last heartbeat. The coordinator's actor has this state; it is not written to the journal.

A worker sends its heartbeat to its node's agent (`rank/heartbeat.py`). The agent sends one heartbeat for all of its
workers (`node/heartbeat_relay.py`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from raylaunch.coordinator.cluster_state import Worker, WorkerState
from raylaunch.options import Timeouts

#: A node's heartbeat interval grows by this many seconds per node. A heartbeat takes the coordinator about 0.5 ms of
#: CPU time (Ray 2.60), so all of them together use less than a tenth of a core.
SECONDS_PER_NODE = 0.0075
#: The shortest interval between two heartbeats, in seconds.
SHORTEST_SECONDS = 1.0
#: Workers in these states send no heartbeats.
_MUTE = frozenset({WorkerState.STARTING, WorkerState.DYING})


class HeartbeatMonitor:
    """Records heartbeats and finds silent workers. Times are of the coordinator's monotonic clock."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        self._thresholds = sorted((timeouts.lease, timeouts.unresponsive))
        self._seen: dict[int, float] = {}
        self._looked_at = math.inf
        self._reported: dict[int, int] = {}  # worker -> how many thresholds of silence have been reported

    def heard(self, workers: list[int], now: float) -> None:
        """Record a heartbeat of these workers."""
        for worker in workers:
            self._seen[worker] = now
            self._reported.pop(worker, None)

    def interval(self, nodes: int) -> float:
        """Return the heartbeat interval of a run on this many nodes, in seconds: at most a quarter of the lease."""
        return min(
            max(SHORTEST_SECONDS, nodes * SECONDS_PER_NODE), self._timeouts.lease / 4, self._timeouts.unresponsive / 4
        )

    def patience(self, nodes: int) -> float:
        """Return how often to look for silent workers, in seconds."""
        return min(max(0.5, self.interval(nodes) / 2), self._thresholds[0] / 4)

    def silent(self, workers: Mapping[int, Worker], now: float) -> list[tuple[int, float]]:
        """Return workers without a heartbeat for `lease` or `unresponsive` seconds, once per limit, with the time.

        If this process was paused, by `docker pause` for example, the nodes may have been paused too. Then all workers
        get the whole time again.
        """
        if now - self._looked_at > self._thresholds[0] / 2:
            self.heard(list(self._seen), now)
        self._looked_at = now
        self._seen = {
            worker: self._seen.get(worker, now) for worker, record in workers.items() if record.state not in _MUTE
        }
        found = []
        for worker in [worker for worker, at in self._seen.items() if now - at >= self._thresholds[0]]:
            seconds = now - self._seen[worker]
            passed = sum(seconds >= threshold for threshold in self._thresholds)
            if passed > self._reported.get(worker, 0):
                self._reported[worker] = passed
                found.append((worker, seconds))
        return found

    def nodes_heard(self, workers: Mapping[int, Worker]) -> dict[str, float]:
        """Return the time of the last heartbeat from each node that has workers."""
        heard: dict[str, float] = {}
        for worker, at in self._seen.items():
            record = workers.get(worker)
            if record is not None and record.state not in _MUTE and at >= heard.get(record.node, at):
                heard[record.node] = at
        heard.pop("", None)  # a worker's node isn't known before its process has started
        return heard
