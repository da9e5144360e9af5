"""Probes nodes with TCP connections to their raylet's port, which Ray requires to be open to all nodes.

An overdue heartbeat isn't enough evidence: it uses Ray's existing connections, on which TCP backs off exponentially.
After a network outage of 8 s, data arrived 12.6 s after the outage began.
"""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import time
from collections import Counter
from collections.abc import Collection, Sequence

import ray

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
