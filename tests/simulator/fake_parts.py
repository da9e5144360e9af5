"""The parts of a fake cluster: virtual time, nodes, placement groups, worker processes, generations."""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable
from typing import Any

from raylaunch._internal.core.protocol.events import Event
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind

#: What a worker reports when a peer has gone.
CONNECTION_CLOSED = Ending(
    EndKind.RAISED, error_type="RuntimeError", message="Connection closed by peer", _cause=Cause.LOST_PEER
)
#: What a worker reports when it has waited for its peers in vain.
GROUP_TIMEOUT = Ending(
    EndKind.RAISED, error_type="DistBackendError", message="timed out waiting for peers", _cause=Cause.LOST_PEER
)

#: Endings that can't be taken for a consequence of another's.
KNOWABLE = frozenset({EndKind.SIGNALED, EndKind.EXITED, EndKind.NODE_OUT_OF_MEMORY, EndKind.RAISED})


class FakeNode:
    """One node. `alive` is the truth; Ray learns of a death later."""

    __slots__ = ("alive", "corpses", "cut_at", "doomed", "draining", "free", "frozen", "host", "known_dead", "name")

    def __init__(self, name: str, host: str, free: list[int]) -> None:
        self.name = name
        self.host = host
        self.free = free
        self.alive = True
        self.known_dead = False
        self.draining = False
        self.frozen = False
        #: When its cable was cut, or None if the cable is whole.
        self.cut_at: float | None = None
        #: Workers that were queued on it after its death and before Ray knew.
        self.doomed: list[FakeWorker] = []
        #: Workers that went with it.
        self.corpses: list[FakeWorker] = []

    @property
    def usable(self) -> bool:
        """Whether Ray can place something new here."""
        return self.alive and not self.draining and not self.frozen


class FakeGroup:
    """One placement group; `nodes[i]` is None while bundle i is not placed."""

    __slots__ = ("avoid", "id", "nodes", "only", "placed", "queued", "slots")

    def __init__(self, number: int, bundles: int, avoid: tuple[str, ...], only: tuple[str, ...]) -> None:
        self.id = number
        self.avoid = avoid
        self.only = only
        self.nodes: list[str | None] = [None] * bundles
        self.slots: list[list[int]] = [[] for _ in range(bundles)]
        self.placed = False
        self.queued: list[FakeWorker] = []

    def allows(self, node: str) -> bool:
        """Return whether the group may use a node."""
        return node not in self.avoid and (not self.only or node in self.only)


#: The number of samples that a rank takes at once until the run limits that number.
WHOLE_SHARE = 12


class FakeGeneration:
    """One formed (or forming) group of processes."""

    __slots__ = ("arrived", "broken", "deaths", "members", "micro_batch_size", "number", "true_ending", "world_size")

    def __init__(self, number: int, world_size: int) -> None:
        self.number = number
        self.world_size = world_size
        self.members: list[FakeWorker] = []
        self.micro_batch_size = WHOLE_SHARE
        self.arrived = 0
        self.broken = False
        #: What really ended it, if that can be known.
        self.true_ending: Ending | None = None
        #: How many members have died without being killed by the coordinator.
        self.deaths = 0


class FakeWorker:
    """One worker process; `alive` is the truth.

    States: queued, starting, warming, spare, promoted, joining, running, returned, failed, killed.
    """

    __slots__ = (
        "alive",
        "bundle",
        "checked",
        "cut",
        "exiting",
        "frozen",
        "generation",
        "group",
        "held",
        "hung",
        "id",
        "is_stuck_after_kill",
        "killed",
        "node",
        "pending",
        "state",
        "stubborn",
    )

    def __init__(self, number: int, group: int, bundle: int) -> None:
        self.id = number
        self.group = group
        self.bundle = bundle
        #: Whether the health check runs before it is ready.
        self.checked = False
        self.node = ""
        self.state = "queued"
        self.alive = False
        self.frozen = False
        self.hung = False
        self.cut = False
        #: Whether SIGKILL has reached the process, which is stuck in the kernel. Such a process runs no further code.
        self.is_stuck_after_kill = False
        self.killed = False
        #: Why its process exits, if that takes long. Its sockets are already closed.
        self.exiting: Ending | None = None
        self.stubborn = False
        self.generation: FakeGeneration | None = None
        #: What it sent while it could not be reached, and what it would have done while it was frozen.
        self.held: list[tuple[type[Event], tuple[Any, ...]]] = []
        self.pending: list[tuple[Callable[..., None], tuple[Any, ...]]] = []


class FakeClock:
    """Virtual time, and everything that is scheduled in it."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now = 0.0
        #: (time, order, event class or None, function, arguments): messages to the coordinator, and everything else.
        self.queue: list[tuple[float, int, type[Event] | None, Callable[..., None] | None, tuple[Any, ...]]] = []
        #: Until when messages are late, and until when some arrive twice.
        self.slow_until = 0.0
        self.repeat_until = 0.0
        self._order = 0

    def any(self, low: float, high: float) -> float:
        """Draw a duration between the two."""
        return low + (high - low) * self.rng.random()

    def after(self, delay: float, function: Callable[..., None], *args: Any) -> None:
        """Call a function later, or never if the delay is infinite."""
        if delay == math.inf:
            return
        self._order += 1
        heapq.heappush(self.queue, (self.now + delay, self._order, None, function, args))

    def post(self, delay: float, event: type[Event], *args: Any) -> None:
        """Send the coordinator a message that arrives after `delay`; later, or twice, when the network is bad."""
        if self.now < self.slow_until:
            delay += self.rng.random() * 0.8
        self.post_once(delay, event, *args)
        if self.now < self.repeat_until and self.rng.random() < 0.3:
            self.post_once(delay + self.rng.choice((0.0, 0.01, 1.0, 8.0)), event, *args)

    def post_once(self, delay: float, event: type[Event], *args: Any) -> None:
        """Send the coordinator what the driver loop itself has seen: no network delays or repeats it."""
        self._order += 1
        heapq.heappush(self.queue, (self.now + delay, self._order, event, None, args))

    def pop(self) -> tuple[float, int, type[Event] | None, Callable[..., None] | None, tuple[Any, ...]]:
        """Return the next message or action."""
        return heapq.heappop(self.queue)
