"""Detects workers that have stopped sending heartbeats, and nodes that are unreachable.

The coordinator's actor uses these classes. They depend on the clock and the network, so they aren't part of the state
machine, and their state isn't journaled.

Each worker sends heartbeats to its node's agent (`rank/worker_process.py`). The agent combines them into one heartbeat
for the coordinator (`node/rank_requests.py`).

A heartbeat can remain overdue after a network outage has ended. Heartbeats travel over Ray's existing connections,
on which TCP backs off exponentially. In one measurement, an outage of 8 s delayed the data by 12.6 s. So the node is
probed with a new TCP connection to the port of its raylet, which Ray requires to be open to all nodes.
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

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch._internal.core.protocol.events import HeartbeatMissed, NodeUnreachable
from raylaunch._internal.options.timeouts import Timeouts, silent_worker_seconds

#: The heartbeat interval is this many seconds times the number of nodes, within the bounds that
#: `HeartbeatMonitor.interval` applies. A heartbeat takes the coordinator about 1 ms of CPU time (Ray 2.60), so all of
#: them together use less than a fifth of a core.
SECONDS_PER_NODE = 0.0075
#: The lower bound of the heartbeat interval, in seconds.
MIN_INTERVAL = 1.0
#: A node that accepts connections is reported once its heartbeat has been overdue for this many seconds.
SILENT_NODE_SECONDS = 10.0
#: The connect timeout in seconds. A node's kernel accepts connections even if all its processes are busy.
CONNECT_TIMEOUT = 0.5
#: How long `Reachability.check` may wait for connections, in seconds.
LONGEST_PROBE_SECONDS = 2 * CONNECT_TIMEOUT
#: Workers in these states send no heartbeats.
_WITHOUT_HEARTBEATS = frozenset({WorkerState.STARTING, WorkerState.DYING})


class HeartbeatMonitor:
    """Records heartbeats and detects timeouts. Times are from the coordinator's monotonic clock."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._shortest_timeout = silent_worker_seconds(timeouts)
        self._thresholds = (self._shortest_timeout, timeouts.unresponsive)
        #: For each worker, the seconds for which its node has sent heartbeats without that worker.
        self._silent_seconds: dict[int, float] = {}
        #: The time of the last heartbeat from each node on which a worker's process may exist. The delays of later
        #: polls are added to that time.
        self.last_seen: dict[str, float] = {}
        self._polled_at = math.inf

    def record(self, node: str, workers: list[int], now: float) -> None:
        self.last_seen[node] = now
        self._silent_seconds.update(dict.fromkeys(workers, 0.0))

    def interval(self, nodes: int) -> float:
        """Return the heartbeat interval in seconds for a run with the given number of nodes."""
        preferred_interval = max(MIN_INTERVAL, nodes * SECONDS_PER_NODE)
        return min(preferred_interval, self._shortest_timeout / 4)

    def poll_interval(self, nodes: int) -> float:
        """Return the interval in seconds between two calls of `poll_silent_workers`."""
        preferred_interval = max(0.5, self.interval(nodes) / 2)
        return min(preferred_interval, self._shortest_timeout / 4)

    def poll_silent_workers(self, workers: Mapping[int, Worker], now: float) -> list[HeartbeatMissed]:
        """Return the workers whose silence has newly exceeded `silent_worker_seconds` or `timeouts.unresponsive`.

        A worker's silence doesn't count while its whole node is silent, because an outage has a limit of its own.

        The time by which this poll is late counts against no worker and no node. The driver or the coordinator was
        busy or suspended then, so heartbeats may be waiting in Ray's queue.
        """
        # A node is tracked until the exit of its workers is confirmed. A starting worker has no node yet.
        nodes = {worker.node for worker in workers.values() if worker.node}
        elapsed = max(0.0, now - self._polled_at)
        self._polled_at = now
        punctual_seconds = min(self.poll_interval(len(nodes)) + LONGEST_PROBE_SECONDS, self._shortest_timeout / 2)
        own_delay = max(0.0, elapsed - punctual_seconds)
        elapsed -= own_delay
        self.last_seen = {node: min(now, self.last_seen.get(node, now) + own_delay) for node in nodes}
        cutoff = now - 2 * self.interval(len(nodes))

        earlier_seconds = self._silent_seconds
        self._silent_seconds = {}
        silent_workers = []
        for worker_id, worker in workers.items():
            if worker.state in _WITHOUT_HEARTBEATS:
                continue
            before = earlier_seconds.get(worker_id, 0.0)
            is_node_silent = self.last_seen[worker.node] < cutoff
            seconds = before if is_node_silent else before + elapsed
            self._silent_seconds[worker_id] = seconds
            if any(before < limit <= seconds for limit in self._thresholds):
                silent_workers.append(HeartbeatMissed(worker=worker_id, silent=seconds))
        return silent_workers


#: The maximum number of attempts at the first connection to a node. The network may be down briefly.
CONNECT_ATTEMPTS = 10

#: A raylet's host and port.
Address = tuple[str, int]


def raylet_addresses() -> dict[str, Address]:
    """Return the address of each node's raylet, by node id."""
    import ray  # Imported late, so that unit tests can use this module without Ray.

    return {node["NodeID"]: (node["NodeManagerAddress"], node["NodeManagerPort"]) for node in ray.nodes()}


def connect(addresses: Sequence[Address]) -> list[int]:
    """Try a TCP connection to each address, concurrently. Return an errno for each address, which is 0 on success."""
    errors = [errno.ETIMEDOUT] * len(addresses)
    with contextlib.ExitStack() as stack:
        poller = select.poll()
        pending_by_fd = {}
        for index, address in enumerate(addresses):
            family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
            connection = stack.enter_context(socket.socket(family))
            connection.setblocking(False)
            error = connection.connect_ex(address)
            if error == errno.EINPROGRESS:
                poller.register(connection, select.POLLOUT)
                pending_by_fd[connection.fileno()] = (index, connection)
            else:
                errors[index] = error

        # A busy process may need seconds to open a thousand sockets, and the last one must get the whole timeout too.
        deadline = Deadline(CONNECT_TIMEOUT)
        while pending_by_fd:
            # Poll even after the deadline, because a connection may have completed while this process wasn't running.
            poll_events = poller.poll(deadline.remaining * 1000)
            if not poll_events:
                break
            for fd, _ in poll_events:
                poller.unregister(fd)
                index, connection = pending_by_fd.pop(fd)
                errors[index] = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return errors


class Reachability:
    """Tracks which of a run's nodes are unreachable, and for how long."""

    def __init__(self) -> None:
        #: The addresses of the nodes that have accepted a connection before. Only these nodes can be reported as
        #: unreachable, because a firewall may block all probes of the other nodes.
        self._addresses: dict[str, Address] = {}
        #: The number of attempts at a first connection to each node.
        self._attempts: Counter[str] = Counter()
        #: When a node first failed to accept a connection, in seconds of the monotonic clock.
        self._failed_at: dict[str, float] = {}

    def check(self, overdue_seconds: Mapping[str, float], suspects: Collection[str]) -> list[NodeUnreachable]:
        """Probe the nodes that are overdue or suspect, and return the nodes that don't answer.

        This also makes a first connection to each new node. It waits for at most `LONGEST_PROBE_SECONDS`.

        Args:
            overdue_seconds: How long ago the heartbeat of each node was due. A negative value means that it isn't due.
            suspects: Further nodes to probe.
        """
        overdue_nodes = {node for node, seconds in overdue_seconds.items() if seconds > 0}
        other_nodes = {*overdue_seconds, *suspects} - overdue_nodes
        new_nodes = [node for node in other_nodes if self._needs_first_connection(node)]
        if new_nodes:
            self._make_first_connections(new_nodes)

        probed_nodes = [node for node in overdue_nodes.union(suspects) if node in self._addresses]
        started_at = time.monotonic()
        errors = connect([self._addresses[node] for node in probed_nodes])
        error_by_node = dict(zip(probed_nodes, errors, strict=True))
        now = time.monotonic()
        started_at = max(started_at, now - CONNECT_TIMEOUT)  # If the probe took longer, this process was slow.
        self._failed_at = {node: self._failed_at.get(node, started_at) for node in probed_nodes if error_by_node[node]}

        unreachable_nodes = [
            NodeUnreachable(node=node, seconds=now - failed_at, refused=error_by_node[node] == errno.ECONNREFUSED)
            for node, failed_at in self._failed_at.items()
        ]
        for node, seconds in overdue_seconds.items():
            if seconds >= SILENT_NODE_SECONDS and node not in self._failed_at:
                unreachable_nodes.append(NodeUnreachable(node=node, seconds=seconds, accepted=True))
        return unreachable_nodes

    def _needs_first_connection(self, node: str) -> bool:
        return node not in self._addresses and self._attempts[node] < CONNECT_ATTEMPTS

    def _make_first_connections(self, nodes: Collection[str]) -> None:
        """Try to connect to new nodes, and remember the addresses of the nodes that accept the connection."""
        addresses = raylet_addresses()
        listed_nodes = [node for node in nodes if node in addresses]
        errors = connect([addresses[node] for node in listed_nodes])
        for node, error in zip(listed_nodes, errors, strict=True):
            if not error:
                self._addresses[node] = addresses[node]
        self._attempts.update(nodes)
