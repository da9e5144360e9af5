"""Groups, bundles, slots, workers and nodes of a run, with counters that make every query O(1).

    group 1──n bundle 1──unit slot 1──1 spare   (a worker without a rank)
                                  1──1 member  (the worker that is a rank of the live generation)

`ClusterState` only stores facts; `transitions.py` makes the decisions. Bundle states and their counts are updated
incrementally, so the cost per event doesn't depend on the number of slots.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from raylaunch.core.protocol.commands import Assignment, Process, Promote
from raylaunch.core.protocol.events import WorkerReady
from raylaunch.errors import Ending, Failure

#: A bundle's group id and its index in that group.
BundleKey = tuple[int, int]


class WorkerState(str, enum.Enum):
    """The states of a worker."""

    STARTING = "starting"  # requested; its process is not known yet
    WARMING = "warming"  # its process runs and imports modules
    READY = "ready"  # a warm spare
    SILENT = "silent"  # a spare that didn't answer the ping
    JOINING = "joining"  # promoted: loads train_fn and joins the process group
    RUNNING = "running"  # in train_fn
    RETURNED = "returned"  # train_fn returned; the worker still holds its value
    COLLECTED = "collected"  # the driver has its value
    DYING = "dying"  # killed by the run; its process may still exist
    GONE = "gone"


#: After this many consecutive failed starts, the node is excluded. Before the first generation, the run fails instead.
MAX_FAILED_STARTS = 3
#: A worker in one of these states holds a rank of the live generation.
MEMBER_STATES = frozenset({WorkerState.JOINING, WorkerState.RUNNING, WorkerState.RETURNED, WorkerState.COLLECTED})

#: `Failure.phase` for each state in which a worker can fail.
FAILURE_PHASES = {
    WorkerState.STARTING: "starting",
    WorkerState.WARMING: "starting",
    WorkerState.JOINING: "forming",
    WorkerState.RUNNING: "running",
    WorkerState.RETURNED: "its value was fetched",
}


class BundleState(str, enum.Enum):
    """Whether a bundle can be used."""

    PENDING = "pending"  # not reserved: never placed, or lost with its node
    BLOCKED = "blocked"  # reserved, but its node is draining or suspect, or one of its spares is silent
    STARTING = "starting"  # reserved; its workers are starting
    USABLE = "usable"  # every slot has a ready spare


@dataclass(slots=True, eq=False)
class Worker:
    """One worker process, from `StartWorker` until its exit is confirmed."""

    id: int
    slot: Slot
    state: WorkerState = WorkerState.STARTING
    node: str = ""
    host: str = ""
    process: Process | None = None
    port: int = 0
    own_devices: tuple[str, ...] = ()  # see `WorkerStarted.own_devices`
    generation: int = 0
    rank: int | None = None
    local_rank: int | None = None
    ping: int = 0  # the number of its outstanding ping; 0: none
    silent_since: float = 0.0
    runs_health_check: bool = False  # whether it runs the health check before it is ready
    early_ready: WorkerReady | None = None  # a WorkerReady that arrived before WorkerStarted
    promotion: Promote | None = None
    imported_as: Assignment | None = None  # of the rank whose imports it repeats (`spares.py`)
    pinned: tuple[str, ...] = ()  # see `WorkerReady.pinned`

    def failure(self, ending: Ending, state: WorkerState, at: float) -> Failure:
        """Return a `Failure` with this worker's rank, node and process. `state` is the state in which it failed."""
        return Failure(
            ending=ending,
            rank=self.rank,
            local_rank=self.local_rank,
            node=self.node or self.slot.bundle.node,
            host=self.host,
            pid=ending.pid or (self.process.pid if self.process else 0),
            generation=self.generation,
            phase=FAILURE_PHASES.get(state, ""),
            at=at,
        )


@dataclass(slots=True, eq=False)
class Slot:
    """The resources of one rank within a bundle."""

    bundle: Bundle
    index: int
    spare: Worker | None = None
    member: Worker | None = None
    #: Earlier workers of this slot whose processes may still exist.
    predecessors: list[Worker] = field(default_factory=list)
    #: The number of consecutive failed starts.
    failed_starts: int = 0
    #: The last failed start. Cleared when a spare becomes ready.
    failed: tuple[Worker, Failure] | None = None
    #: Whether a rank has failed here and no health check has passed since.
    needs_health_check: bool = False
    #: The last generation in which a spare failed here while it imported early.
    import_failed_in: int = 0
    #: When to retry a failed start, or when the current start times out. None: neither is pending.
    due_at: float | None = None

    @property
    def exhausted(self) -> bool:
        """Whether the slot has reached `MAX_FAILED_STARTS`."""
        return self.failed_starts >= MAX_FAILED_STARTS


@dataclass(slots=True, eq=False)
class Bundle:
    """One bundle of a placement group: the slots that the run gains or loses together."""

    group: Group
    index: int
    placed: bool = False
    node: str = ""
    devices: tuple[str, ...] = ()
    device_order: tuple[str, ...] = ()  # see `WorkerStarted.device_order`
    slots: list[Slot] = field(default_factory=list)
    state: BundleState = BundleState.PENDING

    @property
    def key(self) -> BundleKey:
        """Identifies the bundle within the run."""
        return self.group.id, self.index

    def device_key(self, device: str) -> tuple[int, str]:
        """Return the sort key of a GPU of the bundle's node: its position in the node's mask, or else its index."""
        if device in self.device_order:
            return self.device_order.index(device), ""
        return (int(device), "") if device.isdigit() else (1 << 30, device)

    @property
    def occupied(self) -> bool:
        """Whether any slot holds a rank of the live generation."""
        for slot in self.slots:  # noqa: SIM110 - a plain loop is faster, and this runs for every event
            if slot.member is not None:
                return True
        return False


@dataclass(slots=True, eq=False)
class Group:
    """One placement group."""

    id: int
    minimum: bool
    bundles: list[Bundle] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class Node:
    """One Ray node that the run uses or has used."""

    id: str
    order: int  # position in the order in which the run first used its nodes
    #: See `WorkerStarted.cpus`.
    cpus: int | None = None
    draining: bool = False
    #: When a draining node terminates; None: unknown.
    ends_at: float | None = None
    #: The number of checkpoints requested because of this node's drain.
    saves: int = 0
    lost: bool = False
    suspect: bool = False
    unhealthy: str = ""  # why no rank may start there, such as wrong versions; "": ranks may start
    unhealthy_until: float = math.inf
    exclusions: int = 0  # how often it has been excluded for repeated failures
    bundles: dict[BundleKey, Bundle] = field(default_factory=dict)


class ClusterState:
    """All groups, workers and nodes of a run. Its methods keep the counters up to date."""

    def __init__(self, unit: int) -> None:
        self.unit = unit
        self.groups: dict[int, Group] = {}
        self.workers: dict[int, Worker] = {}  # all that are not GONE
        self.nodes: dict[str, Node] = {}
        #: All nodes that Ray has declared dead. A delayed `BundlesPlaced` may still name them.
        self.dead: set[str] = set()
        self.usable: dict[BundleKey, Bundle] = {}
        self.bundle_states: Counter[BundleState] = Counter()
        #: The number of bundles without ranks in each state. Growth can use these.
        self.unoccupied: Counter[BundleState] = Counter()
        self.silent: dict[int, Worker] = {}
        self.draining: set[str] = set()
        self.unhealthy: set[str] = set()
        #: Whether the set of the run's nodes, or their health, has changed. See `clear_nodes_changed`.
        self.nodes_changed = False
        #: Number of bundles of the minimum group that are not reserved.
        self.minimum_pending = 0
        self._due: list[tuple[float, int, Slot]] = []
        self._due_seq = 0  # tie-breaker for slots that are due at the same time
        self.last_worker = 0
        self.last_group = 0
        self._counted: dict[BundleKey, tuple[BundleState, bool]] = {}

    # -- groups and bundles ------------------------------------------------------------------------------------------

    def add_group(self, bundles: int, *, minimum: bool) -> Group:
        """Add a group whose bundles are not placed yet."""
        self.last_group += 1
        group = Group(self.last_group, minimum)
        for index in range(bundles):
            bundle = Bundle(group, index)
            bundle.slots = [Slot(bundle, number) for number in range(self.unit)]
            group.bundles.append(bundle)
            self.refresh(bundle)
        self.groups[group.id] = group
        return group

    def remove_group(self, group: Group) -> None:
        """Remove a group. Its workers must already have been killed."""
        for bundle in group.bundles:
            self._move(bundle, "")
            for slot in bundle.slots:
                slot.due_at = None
            key = bundle.key
            state, occupied = self._counted.pop(key)
            self._count(bundle, state, occupied, -1)
            self.usable.pop(key, None)
        del self.groups[group.id]

    def place(self, bundle: Bundle, node: str) -> None:
        """Record that Ray has reserved the bundle on `node`."""
        self._move(bundle, node)
        bundle.placed = True
        self.refresh(bundle)

    def lose(self, bundle: Bundle) -> None:
        """Record that the bundle was lost with its node. Ray keeps trying to place it again."""
        self._move(bundle, "")
        bundle.placed = False
        self.refresh(bundle)

    def _move(self, bundle: Bundle, node: str) -> None:
        key = bundle.key
        self.nodes_changed = self.nodes_changed or bundle.node != node
        if bundle.node and bundle.node in self.nodes:
            self.nodes[bundle.node].bundles.pop(key, None)
        bundle.node = node
        if node:
            self.node(node).bundles[key] = bundle

    def refresh(self, bundle: Bundle) -> None:
        """Recompute a bundle's state after something in it has changed."""
        key = bundle.key
        old = self._counted.get(key)
        state = self._state_of(bundle)
        occupied = bundle.occupied
        bundle.state = state
        if old == (state, occupied):
            return
        if old is not None:
            self._count(bundle, *old, -1)
        self._count(bundle, state, occupied, 1)
        self._counted[key] = (state, occupied)
        if state is BundleState.USABLE:
            self.usable[key] = bundle
        else:
            self.usable.pop(key, None)

    def _count(self, bundle: Bundle, state: BundleState, occupied: bool, change: int) -> None:
        self.bundle_states[state] += change
        if state is BundleState.PENDING and bundle.group.minimum:
            self.minimum_pending += change
        if not occupied:
            self.unoccupied[state] += change

    def _state_of(self, bundle: Bundle) -> BundleState:
        if not bundle.placed:
            return BundleState.PENDING
        node = self.nodes.get(bundle.node)
        if node is not None and (node.draining or node.lost or node.unhealthy):
            return BundleState.BLOCKED
        for slot in bundle.slots:  # a plain loop is faster, and this runs for most events
            if slot.spare is None or slot.spare.state is not WorkerState.READY:
                break
        else:
            return BundleState.USABLE
        silent = self.silent and any(slot.spare is not None and slot.spare.id in self.silent for slot in bundle.slots)
        if silent or (node is not None and node.suspect):
            return BundleState.BLOCKED
        return BundleState.STARTING

    def bundles(self) -> Iterator[Bundle]:
        """Iterate over the bundles of all groups."""
        for group in self.groups.values():
            yield from group.bundles

    @property
    def reserved(self) -> int:
        """The number of bundles that Ray has reserved for the run."""
        return self.requested - self.bundle_states[BundleState.PENDING]

    @property
    def requested(self) -> int:
        """The number of bundles that the run has requested, reserved or pending."""
        return len(self._counted)

    # -- nodes -------------------------------------------------------------------------------------------------------

    def node(self, node: str) -> Node:
        """Return the node's record; create it if there is none."""
        if node not in self.nodes:
            self.nodes[node] = Node(node, order=len(self.nodes))
        return self.nodes[node]

    def clear_nodes_changed(self) -> None:
        """Record that the growth requests reflect the current nodes."""
        self.nodes_changed = False

    def suspect(self, node: str, suspect: bool) -> None:
        """Mark a node as possibly lost, or clear the mark."""
        record = self.nodes.get(node)
        if record is not None and record.suspect != suspect:
            record.suspect = suspect
            self._refresh_bundles(record)

    def set_unhealthy(self, node: Node, why: str, until: float = math.inf) -> None:
        """Mark a node as unhealthy until the given time. An empty `why` marks it as healthy."""
        node.unhealthy, node.unhealthy_until = why, until
        (self.unhealthy.add if why else self.unhealthy.discard)(node.id)
        self.refresh_node(node)

    def refresh_node(self, node: Node) -> None:
        """Recompute the state of every bundle on a node, after its health has changed."""
        self.nodes_changed = True
        self._refresh_bundles(node)

    def _refresh_bundles(self, node: Node) -> None:
        for bundle in list(node.bundles.values()):
            self.refresh(bundle)

    # -- workers -----------------------------------------------------------------------------------------------------

    def add_worker(self, slot: Slot, *, until: float) -> Worker:
        """Add a spare to a slot that has none. `until` is the deadline for its start."""
        assert slot.spare is None, f"slot {slot.index} of bundle {slot.bundle.index} already has a spare"
        self.last_worker += 1
        worker = Worker(self.last_worker, slot)
        self.workers[worker.id] = worker
        slot.spare = worker
        self.set_due(slot, until)
        self.refresh(slot.bundle)
        return worker

    def set_state(self, worker: Worker, state: WorkerState) -> None:
        """Set a worker's state and update its slot."""
        started = state is WorkerState.WARMING and worker.state is WorkerState.STARTING
        same_role = started or (state in MEMBER_STATES and worker.state in MEMBER_STATES)
        self._set_state(worker, state)
        if not same_role and worker.slot.bundle.group.id in self.groups:
            self.refresh(worker.slot.bundle)

    def set_states(self, workers: Sequence[Worker], state: WorkerState) -> None:
        """Set the state of several workers. Each bundle is recomputed once."""
        for worker in workers:
            self._set_state(worker, state)
        for bundle in dict.fromkeys(worker.slot.bundle for worker in workers):
            if bundle.group.id in self.groups:
                self.refresh(bundle)

    def _set_state(self, worker: Worker, state: WorkerState) -> None:
        slot = worker.slot
        worker.state = state
        self.silent.pop(worker.id, None)
        if slot.spare is worker and state is not WorkerState.WARMING:
            slot.due_at = None
        if state is WorkerState.SILENT:
            self.silent[worker.id] = worker
        elif state in MEMBER_STATES:
            if slot.spare is worker:
                slot.spare = None
            slot.member = worker
        elif state in (WorkerState.DYING, WorkerState.GONE):
            if slot.spare is worker:
                slot.spare = None
            if slot.member is worker:
                slot.member = None
            if state is WorkerState.DYING and worker.process is not None:
                slot.predecessors.append(worker)
            if state is WorkerState.GONE:
                self.workers.pop(worker.id, None)
                if worker in slot.predecessors:
                    slot.predecessors.remove(worker)

    def forget_predecessors(self, slot: Slot) -> None:
        """Drop the slot's earlier workers: its new worker has verified that their processes have exited."""
        for worker in slot.predecessors:
            self.workers.pop(worker.id, None)
        slot.predecessors.clear()

    def set_due(self, slot: Slot, at: float) -> None:
        """Schedule the retry of a failed start, or the timeout of the current one."""
        slot.due_at = at
        self._due_seq += 1
        heapq.heappush(self._due, (at, self._due_seq, slot))

    def due_slots(self, now: float) -> list[Slot]:
        """Return the slots that are due, and remove them from the schedule."""
        due = []
        while self._due and self._due[0][0] <= now:
            at, _, slot = heapq.heappop(self._due)
            if slot.due_at == at:  # otherwise it was rescheduled or cancelled
                slot.due_at = None
                due.append(slot)
        return due

    def next_due(self) -> float | None:
        """Return when the next slot is due, or None."""
        while self._due and self._due[0][2].due_at != self._due[0][0]:
            heapq.heappop(self._due)
        return self._due[0][0] if self._due else None
