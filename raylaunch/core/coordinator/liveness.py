"""Detects silent workers and unreachable nodes. This state lives in the coordinator's actor and isn't journaled.

A worker sends its heartbeat to its node's agent (`rank/worker_process.py`). The agent sends one heartbeat for
all of its workers (`node/rank_requests.py`).

Nodes are probed with TCP connections to their raylet's port, which Ray requires to be open to all nodes.
An overdue heartbeat isn't enough evidence: it uses Ray's existing connections, on which TCP backs off exponentially.
After a network outage of 8 s, data arrived 12.6 s after the outage began.
"""

from __future__ import annotations

import contextlib
import errno
import math
import select
import socket
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

import ray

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


#: The connect timeout in seconds. A node's kernel accepts connections even if all its processes are busy.
CONNECT_TIMEOUT = 0.5

#: The number of attempts at a first connection to a node. The network may be down during the first ones.
CONNECT_ATTEMPTS = 10

#: A raylet's host and port.
Address = tuple[str, int]


def raylet_addresses() -> dict[str, Address]:
    """Return the address of each node's raylet, by node id."""
    return {node["NodeID"]: (node["NodeManagerAddress"], node["NodeManagerPort"]) for node in ray.nodes()}


def connect(addresses: Sequence[Address]) -> list[int]:
    """Connect to all addresses concurrently. Return 0 or an errno for each."""
    errors = [errno.ETIMEDOUT] * len(addresses)
    until = time.monotonic() + CONNECT_TIMEOUT
    with contextlib.ExitStack() as opened:
        poller, waiting = select.poll(), {}
        for index, address in enumerate(addresses):
            family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
            connection = opened.enter_context(socket.socket(family))
            connection.setblocking(False)
            error = connection.connect_ex(address)
            if error == errno.EINPROGRESS:
                poller.register(connection, select.POLLOUT)
                waiting[connection.fileno()] = index, connection
            else:
                errors[index] = error
        # Poll once more after the deadline: a connection may have completed while this process wasn't scheduled.
        while waiting and (ready := poller.poll(max(0.0, until - time.monotonic()) * 1000)):
            for number, _ in ready:
                poller.unregister(number)
                index, connection = waiting.pop(number)
                errors[index] = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return errors


class Reachability:
    """Tracks which of a run's nodes are unreachable, and for how long."""

    def __init__(self) -> None:
        #: Addresses of the nodes that have accepted a connection before. Only these are probed: a firewall may block
        #: the others.
        self._addresses: dict[str, Address] = {}
        #: The number of attempts at a first connection to each node.
        self._attempts: Counter[str] = Counter()
        #: When a node first failed to accept a connection, in seconds of the monotonic clock.
        self._failed_at: dict[str, float] = {}

    def check(self, nodes: Collection[str], late: Collection[str]) -> list[tuple[str, float, bool]]:
        """Probe new nodes, and the `late` ones, whose heartbeat is overdue.

        Returns `(node, seconds, refused)` for each late node that is unreachable. Blocks for at most twice
        `CONNECT_TIMEOUT`.
        """
        new = [
            node
            for node in nodes
            if node not in self._addresses and node not in late and self._attempts[node] < CONNECT_ATTEMPTS
        ]
        if new:
            self._connect_first(new)
        late = [node for node in late if node in self._addresses]
        started = time.monotonic()
        errors = dict(zip(late, connect([self._addresses[node] for node in late]), strict=True))
        self._failed_at = {node: self._failed_at.get(node, started) for node in late if errors[node]}
        now = time.monotonic()
        return [(node, now - at, errors[node] == errno.ECONNREFUSED) for node, at in self._failed_at.items()]

    def _connect_first(self, nodes: Collection[str]) -> None:
        addresses = raylet_addresses()
        new = [node for node in nodes if node in addresses]
        errors = connect([addresses[node] for node in new])
        self._addresses.update({node: addresses[node] for node, error in zip(new, errors, strict=True) if not error})
        self._attempts.update(nodes)
