"""The coordinator's records of placement groups, bundles, slots, workers and nodes.

The records form a tree:

    Group               a placement group
      Bundle            one of its bundles, which Ray places on a node
        Slot            the place for one rank
          member        the worker that is a rank of the live generation, if any
          spare         the worker that waits to become a rank of the next generation, if any
          predecessors  killed workers whose processes may not have exited yet

After almost every event, the transition functions ask questions such as "how many bundles are usable?". `ClusterState`
maintains counters for these questions, so that it can answer them without scanning all slots. Other modules
may set the descriptive fields of the records directly, but any change that affects the state of a bundle must go
through `ClusterState`.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raylaunch._internal.core.protocol.commands import Assignment, Process, Promote
from raylaunch._internal.core.protocol.events import WorkerReady
from raylaunch._internal.failures.endings import Ending, Failure
from raylaunch._internal.text import short_id

#: The id of a bundle's placement group, and the bundle's index in that placement group.
BundleKey = tuple[int, int]

#: The sort position of GPUs that are identified by a UUID. It is larger than any GPU index.
_UUID_POSITION = 1 << 30


class WorkerState(str, enum.Enum):
    """The states of a worker."""

    STARTING = "starting"  # The worker was requested, but its process hasn't reported yet.
    WARMING = "warming"  # The process is importing modules.
    READY = "ready"  # The worker is a spare that can be promoted.
    JOINING = "joining"  # The worker was promoted. It loads train_fn and joins the process group.
    RUNNING = "running"  # The worker is executing train_fn.
    RETURNED = "returned"  # train_fn has returned, but the driver hasn't fetched the return value yet.
    COLLECTED = "collected"  # The driver has fetched the return value.
    DYING = "dying"  # The coordinator has ordered the worker to be killed, but the process may still exist.
    GONE = "gone"  # The process has exited.


#: After this many consecutive failed starts, the node is excluded. Before the first generation, the run fails instead.
MAX_FAILED_STARTS = 3
#: The states of a spare that isn't ready yet.
PREPARING_STATES = (WorkerState.STARTING, WorkerState.WARMING)
#: The states of a rank that hasn't returned yet.
BUSY_STATES = (WorkerState.JOINING, WorkerState.RUNNING)
#: The states of a rank of the live generation.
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
    """Whether a bundle could be part of the next generation."""

    PENDING = "pending"  # Ray hasn't placed the bundle yet, or the bundle was lost with its node.
    BLOCKED = "blocked"  # The bundle's node is draining, unhealthy, unreachable or possibly lost.
    STARTING = "starting"  # At least one slot has no ready spare yet.
    USABLE = "usable"  # Every slot has a ready spare.


@dataclass(slots=True, eq=False)
class Worker:
    """One worker process, from `StartWorker` until its exit is confirmed."""

    id: int
    slot: Slot
    state: WorkerState = WorkerState.STARTING
    node: str = ""
    node_name: str = ""
    host: str = ""
    #: See the fields of `WorkerStarted` with the same names.
    hostname: str = ""
    master_addr: str = ""
    has_master_addr: bool = False
    process: Process | None = None
    #: When the worker's start times out, as `timeouts.start` requires.
    start_deadline: float = 0.0
    #: The port of the worker's TCPStore.
    port: int = 0
    #: The GPUs that Ray has assigned to the worker's actor. See `WorkerStarted.own_devices`.
    own_devices: tuple[str, ...] = ()
    #: The generation into which the worker was promoted. Generations count from 1, so this is 0 for a spare.
    generation: int = 0
    rank: int | None = None
    local_rank: int | None = None
    #: Whether the worker runs the user's health check before it reports that it is ready.
    runs_health_check: bool = False
    #: A `WorkerReady` event that arrived before `WorkerStarted`, and is handled after it.
    deferred_ready: WorkerReady | None = None
    #: The command that promoted the worker.
    promotion: Promote | None = None
    #: The rank assignment with which this spare performs its early imports, if any. See `decisions/spares.py`.
    imported_as: Assignment | None = None
    #: The fields of `imported_as` on which the imported libraries depend. See `WorkerReady.pinned`.
    pinned: tuple[str, ...] = ()

    def failure(self, ending: Ending, state: WorkerState, at: float, *, node_name: str = "") -> Failure:
        """Return a `Failure` with this worker's rank, node and process. `state` is the state in which it failed."""
        node_id = self.node or self.slot.bundle.node
        node_name = node_name or self.node_name
        return Failure(
            ending=ending,
            rank=self.rank,
            local_rank=self.local_rank,
            node_id=node_id,
            address=self.host,
            hostname="" if node_name == short_id(node_id) else node_name.partition("/")[0],
            pid=ending.pid or (self.process.pid if self.process else 0),
            generation=self.generation,
            _phase=FAILURE_PHASES.get(state, ""),
            _monotonic_time=at,
            _node_name=node_name,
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
    #: The worker whose start failed most recently, and its failure. This is cleared when a spare becomes ready.
    last_failed_start: tuple[Worker, Failure] | None = None
    #: Whether no health check has passed since the bundle came to its node, or since a rank failed in this slot.
    needs_health_check: bool = False
    #: When to retry a failed start, or when the current start times out. None if no start is pending.
    due_at: float | None = None

    @property
    def exhausted(self) -> bool:
        return self.failed_starts >= MAX_FAILED_STARTS


@dataclass(slots=True, eq=False)
class Bundle:
    """One bundle of a placement group. The run gains or loses all slots of a bundle together."""

    group: Group
    index: int
    placed: bool = False
    node: str = ""
    devices: tuple[str, ...] = ()
    #: The node's GPUs in the order of the CUDA_VISIBLE_DEVICES with which Ray was started, if that was set.
    device_order: tuple[str, ...] = ()
    slots: list[Slot] = field(default_factory=list)
    state: BundleState = BundleState.PENDING

    @property
    def key(self) -> BundleKey:
        return self.group.id, self.index

    def require_health_check(self) -> None:
        """Require a health check before the bundle's next rank. One slot suffices, because a check sees all GPUs."""
        self.slots[0].needs_health_check = True

    def device_key(self, device: str) -> tuple[int, str]:
        """Return a key that sorts the node's GPUs by `device_order` if possible, and otherwise by index or UUID."""
        if device in self.device_order:
            return self.device_order.index(device), ""
        if device.isdigit():
            return int(device), ""
        return _UUID_POSITION, device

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
    #: True for the minimum group, and false for a growth group, which has exactly one bundle.
    minimum: bool
    bundles: list[Bundle] = field(default_factory=list)
    #: When Ray last placed the group.
    placed_at: float = -math.inf


@dataclass(slots=True, eq=False)
class Node:
    """One Ray node that the run uses or has used."""

    id: str
    #: The number of nodes that the run had seen before this node.
    order: int
    #: The position in the order of the ranks that the node's launcher has requested, or None for any position.
    requested_rank: int | None = None
    #: The number of CPUs that the node's processes may use, or None if the number is unknown.
    cpus: int | None = None
    draining: bool = False
    #: When the drain was announced.
    draining_since: float = 0.0
    #: When a draining node will terminate, or None if the time is unknown.
    terminates_at: float | None = None
    #: The number of checkpoints that were requested because this node is draining.
    requested_saves: int = 0
    #: Whether Ray has declared the node dead.
    lost: bool = False
    #: Whether the node has stopped answering, and may be lost.
    suspect: bool = False
    #: Why no rank may start on the node, or None if the node is healthy.
    unhealthy_reason: str | None = None
    #: When the node's latest exclusion expires.
    unhealthy_until: float = 0.0
    #: How many times the node has been excluded.
    exclusions: int = 0
    bundles: dict[BundleKey, Bundle] = field(default_factory=dict)

    @property
    def accepts_ranks(self) -> bool:
        """Whether new ranks may start on the node."""
        return not (self.draining or self.lost or self.unhealthy_reason)

    @property
    def occupied(self) -> bool:
        """Whether a rank of the live generation runs on the node."""
        return any(bundle.occupied for bundle in self.bundles.values())

    @property
    def may_have_ranks(self) -> bool:
        """Whether the node has a live rank, or a killed rank whose exit isn't confirmed."""
        return self.occupied or any(worker.generation for slot in self.slots() for worker in slot.predecessors)

    def slots(self) -> list[Slot]:
        return [slot for bundle in self.bundles.values() for slot in bundle.slots]


class Outage(NamedTuple):
    """The state of a node that doesn't answer. See `decisions/outages.py`."""

    #: When the node counts as reachable again, unless another event arrives.
    ends_at: float
    #: When the run gives up the node, whose workers have exited by then.
    deadline: float
    #: Whether ranks may be running on the node, where no command can reach them.
    cuts_off_ranks: bool


class _SlotTimer(NamedTuple):
    """An entry in the heap of `Slot.due_at` times. It is obsolete if the slot's `due_at` has changed since."""

    at: float
    #: Breaks ties between equal times, because slots can't be compared.
    sequence_number: int
    slot: Slot


class ClusterState:
    """All placement groups, workers and nodes of a run, with indexes and counters for frequent queries."""

    def __init__(self, slots_per_bundle: int) -> None:
        self.slots_per_bundle = slots_per_bundle
        self.groups: dict[int, Group] = {}
        #: All workers whose processes may exist, by id.
        self.workers: dict[int, Worker] = {}
        self.nodes: dict[str, Node] = {}
        #: See `NodesFound.names`.
        self.node_names: dict[str, str] = {}
        #: The highest ids that have been assigned so far.
        self.last_worker = 0
        self.last_group = 0

        self.usable_bundles: dict[BundleKey, Bundle] = {}
        self.draining_nodes: set[str] = set()
        self.unhealthy_nodes: set[str] = set()
        #: The silent nodes that the run has given up, but that Ray still counts as alive. See `decisions/outages.py`.
        self.abandoned_nodes: set[str] = set()
        #: The outages of the nodes that were recently reported as unreachable, by node id.
        self.outages: dict[str, Outage] = {}
        #: When the outage of a node with ranks was last reported, and when the user was last told.
        #: `decisions/outages.py` sets these fields.
        self.outage_seen_at = -math.inf
        self.outage_logged_at = -math.inf
        #: All nodes that Ray has declared dead. A delayed `BundlesPlaced` event may still refer to them.
        self.dead_nodes: set[str] = set()
        #: Whether the run's nodes or their health have changed since the last call of `clear_nodes_changed`.
        self.nodes_changed = False

        #: The number of bundles in each state.
        self.bundle_states: Counter[BundleState] = Counter()
        #: Like `bundle_states`, but counting only the bundles without ranks. The run can grow into these bundles.
        self.unoccupied: Counter[BundleState] = Counter()
        #: The number of pending bundles in the minimum group.
        self.minimum_pending = 0
        #: The values of `state` and `occupied` under which each bundle is currently counted. When a bundle changes,
        #: `refresh` uses them to find the counters that it must decrement.
        self._counted: dict[BundleKey, tuple[BundleState, bool]] = {}

        self._timers: list[_SlotTimer] = []
        self._timer_count = 0

    # -- groups and bundles ------------------------------------------------------------------------------------------

    def add_group(self, bundles: int, *, minimum: bool) -> Group:
        self.last_group += 1
        group = Group(self.last_group, minimum)
        for index in range(bundles):
            bundle = Bundle(group, index)
            bundle.slots = [Slot(bundle, number) for number in range(self.slots_per_bundle)]
            group.bundles.append(bundle)
            bundle.require_health_check()
            self.refresh(bundle)
        self.groups[group.id] = group
        return group

    def remove_group(self, group: Group) -> None:
        """Remove a placement group. Its workers must already have been killed."""
        for bundle in group.bundles:
            self._move(bundle, "")
            for slot in bundle.slots:
                slot.due_at = None
            key = bundle.key
            state, occupied = self._counted.pop(key)
            self._count(bundle, state, occupied, change=-1)
            self.usable_bundles.pop(key, None)
        del self.groups[group.id]

    def place(self, bundle: Bundle, node: str) -> None:
        self._move(bundle, node)
        bundle.placed = True
        self.refresh(bundle)

    def mark_lost(self, bundle: Bundle) -> None:
        """Record that the bundle was lost with its node. Ray keeps trying to place it again."""
        self._move(bundle, "")
        bundle.placed = False
        self.refresh(bundle)

    def _move(self, bundle: Bundle, node: str) -> None:
        """Move a bundle to the given node's record. An empty node id only removes the bundle from its current node."""
        key = bundle.key
        if bundle.node != node:
            self.nodes_changed = True
            if bundle.node:
                bundle.require_health_check()
        if bundle.node and bundle.node in self.nodes:
            self.nodes[bundle.node].bundles.pop(key, None)
        bundle.node = node
        if node:
            self.node(node).bundles[key] = bundle

    def refresh(self, bundle: Bundle) -> None:
        """Recompute a bundle's state and update the counters, after the bundle or its workers have changed."""
        key = bundle.key
        counted_as = self._counted.get(key)
        state = self._state_of(bundle)
        occupied = bundle.occupied
        bundle.state = state
        if counted_as == (state, occupied):
            return

        if counted_as is not None:
            previous_state, was_occupied = counted_as
            self._count(bundle, previous_state, was_occupied, change=-1)
        self._count(bundle, state, occupied, change=1)
        self._counted[key] = (state, occupied)
        if state is BundleState.USABLE:
            self.usable_bundles[key] = bundle
        else:
            self.usable_bundles.pop(key, None)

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
        if node is not None and (not node.accepts_ranks or node.id in self.outages):
            return BundleState.BLOCKED

        for slot in bundle.slots:  # A plain loop is faster than all(), and this runs for most events.
            if slot.spare is None or slot.spare.state is not WorkerState.READY:
                break
        else:
            return BundleState.USABLE

        if node is not None and node.suspect:
            return BundleState.BLOCKED
        return BundleState.STARTING

    def bundles(self) -> Iterator[Bundle]:
        for group in self.groups.values():
            yield from group.bundles

    def growth_bundles(self) -> list[Bundle]:
        """Return the single bundle of each growth group, whether it is placed or pending."""
        return [group.bundles[0] for group in self.groups.values() if not group.minimum]

    def slots(self) -> Iterator[Slot]:
        for bundle in self.bundles():
            yield from bundle.slots

    @property
    def growth_pending(self) -> int:
        return self.bundle_states[BundleState.PENDING] - self.minimum_pending

    @property
    def reserved(self) -> int:
        """The number of bundles that Ray has reserved for the run."""
        return self.requested - self.bundle_states[BundleState.PENDING]

    @property
    def requested(self) -> int:
        """The number of bundles that the run has requested. This includes both reserved and pending bundles."""
        return len(self._counted)

    # -- nodes -------------------------------------------------------------------------------------------------------

    def node(self, node: str) -> Node:
        """Return the record of the node with the given id, creating the record if necessary."""
        if node not in self.nodes:
            self.nodes[node] = Node(node, order=len(self.nodes))
        return self.nodes[node]

    def name_of(self, node: str) -> str:
        """Return the name by which messages refer to the node with the given id."""
        return self.node_names.get(node) or short_id(node)

    @property
    def leaving_nodes(self) -> set[str]:
        """The ids of the nodes that Ray is expected to declare dead."""
        return self.draining_nodes | self.abandoned_nodes

    @property
    def nodes_to_replace(self) -> set[str]:
        """The ids of the nodes that the run can't use, although Ray leaves the run's bundles there."""
        return self.leaving_nodes | self.unhealthy_nodes

    def mark_nodes_changed(self) -> None:
        self.nodes_changed = True

    def clear_nodes_changed(self) -> None:
        """Reset `nodes_changed`. The caller has just updated the constraints for growth groups."""
        self.nodes_changed = False

    def set_suspect(self, node: str, *, suspect: bool) -> None:
        record = self.nodes.get(node)
        if record is not None and record.suspect != suspect:
            record.suspect = suspect
            self._refresh_bundles(record)
        if not suspect and node in self.abandoned_nodes:
            self.abandoned_nodes.remove(node)
            self.nodes_changed = True

    def abandon(self, node: Node) -> None:
        """Have the bundles of a suspect node replaced, for as long as the node stays suspect."""
        if node.id not in self.abandoned_nodes:
            self.abandoned_nodes.add(node.id)
            self.nodes_changed = True

    def set_outage(self, node: Node, outage: Outage) -> None:
        """Keep the bundles of a node out of new generations until `end_outage` is called."""
        self.outages[node.id] = outage
        self._refresh_bundles(node)

    def end_outage(self, node: Node) -> None:
        del self.outages[node.id]
        if not self.outages:
            self.outage_logged_at = -math.inf
        self.refresh_node(node)

    def set_unhealthy(self, node: Node, reason: str, *, until: float) -> None:
        """Prevent ranks from starting on a node until the given time."""
        node.unhealthy_reason = reason
        node.unhealthy_until = until
        self.unhealthy_nodes.add(node.id)
        self.refresh_node(node)

    def set_healthy(self, node: Node) -> None:
        node.unhealthy_reason = None
        self.unhealthy_nodes.discard(node.id)
        self.refresh_node(node)

    def refresh_node(self, node: Node) -> None:
        """Recompute the state of every bundle on a node, after its health has changed."""
        self.nodes_changed = True
        self._refresh_bundles(node)

    def _refresh_bundles(self, node: Node) -> None:
        for bundle in list(node.bundles.values()):
            self.refresh(bundle)

    # -- workers -----------------------------------------------------------------------------------------------------

    def add_worker(self, slot: Slot, *, deadline: float) -> Worker:
        """Add a spare to a slot that doesn't have a spare. The start times out at `deadline`."""
        assert slot.spare is None, f"slot {slot.index} of bundle {slot.bundle.index} already has a spare"
        self.last_worker += 1
        worker = Worker(self.last_worker, slot, start_deadline=deadline)
        self.workers[worker.id] = worker
        slot.spare = worker
        self.set_due(slot, deadline)
        self.refresh(slot.bundle)
        return worker

    def set_state(self, worker: Worker, state: WorkerState) -> None:
        begins_warming = worker.state is WorkerState.STARTING and state is WorkerState.WARMING
        remains_member = worker.state in MEMBER_STATES and state in MEMBER_STATES
        affects_bundle = not (begins_warming or remains_member)
        self._set_state(worker, state)
        if affects_bundle and worker.slot.bundle.group.id in self.groups:
            self.refresh(worker.slot.bundle)

    def set_states(self, workers: Sequence[Worker], state: WorkerState) -> None:
        """Set the state of several workers. Each bundle is recomputed once."""
        for worker in workers:
            self._set_state(worker, state)
        for bundle in dict.fromkeys(worker.slot.bundle for worker in workers):
            if bundle.group.id in self.groups:
                self.refresh(bundle)

    def _set_state(self, worker: Worker, state: WorkerState) -> None:
        """Set a worker's state and its role in its slot, without recomputing the state of the bundle."""
        slot = worker.slot
        worker.state = state
        if slot.spare is worker and state is not WorkerState.WARMING:
            slot.due_at = None
        if state in MEMBER_STATES:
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
        """Forget a slot's earlier workers, after its new rank has verified that their processes have exited."""
        for worker in slot.predecessors:
            self.workers.pop(worker.id, None)
        slot.predecessors.clear()

    def set_due(self, slot: Slot, at: float) -> None:
        """Set a slot's timer, either to retry a failed start or to time out the current start."""
        slot.due_at = at
        self._timer_count += 1
        heapq.heappush(self._timers, _SlotTimer(at, self._timer_count, slot))

    def pop_due_slots(self, now: float) -> list[Slot]:
        """Return the slots whose timers have expired, and clear those timers."""
        due_slots = []
        while self._timers and self._timers[0].at <= now:
            timer = heapq.heappop(self._timers)
            if timer.slot.due_at == timer.at:
                timer.slot.due_at = None
                due_slots.append(timer.slot)
        return due_slots

    def next_due_time(self) -> float | None:
        """Return when the next timer of a slot expires, or None if no timer is set."""
        while self._timers:
            timer = self._timers[0]
            if timer.slot.due_at == timer.at:
                return timer.at
            heapq.heappop(self._timers)
        return None
