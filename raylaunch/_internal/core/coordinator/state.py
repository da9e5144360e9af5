"""The state of the coordinator, which the handlers and transition functions receive as their first argument.

The state is divided into parts according to how long each part lives:

    part               contents                                     lifetime       defined in
    cluster            placement groups, slots, workers and nodes   the run        cluster_state.py
    rank_order         the rank of each slot                        the run        ranks.py
    placement          the requests to Ray                          the run        this module
    run                progress, restarts, incidents and outcome    the run        run.py
    rendezvous         the timers of the wait for workers           a rendezvous   generation.py
    generation         the ranks, and any planned change            a generation   generation.py
    output             the commands for the driver                  an event       this module

Two rules keep the state consistent:

1. Parts are replaced, never reset. Each rendezvous and each generation is a new object, so no value can leak from its
   predecessor. Beware that a saved reference to `state.generation` is stale after any call that may end the generation.
2. Any module may read a field, but only the methods of its class modify it, unless the class documents an exception.

Plugins store their state in `run.plugins` and `generation.plugins`, so the first rule applies to them too.

The state only records facts. Decisions are made in `decisions/handlers.py`, `decisions/transitions.py` and the modules
that they call.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raylaunch._internal.core.coordinator.cluster_state import ClusterState, Group, Slot, Worker, WorkerState
from raylaunch._internal.core.coordinator.generation import FIRST_REMINDER_SECONDS, Generation, Reminder, Rendezvous
from raylaunch._internal.core.coordinator.hooks import CoordinatorHooks, load_hooks
from raylaunch._internal.core.coordinator.ranks import RankOrder
from raylaunch._internal.core.coordinator.restart_policy import RestartPolicy
from raylaunch._internal.core.coordinator.run import Run
from raylaunch._internal.core.protocol.commands import (
    Command,
    KillWorkers,
    Level,
    Log,
    Process,
    Promote,
    ReleaseBundles,
    RequestBundles,
    StartWorker,
)
from raylaunch._internal.core.protocol.events import ClusterMeasured, OthersWaiting, WaitingRequest
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.options.run_spec import RunSpec

#: The fraction of `timeouts.start` after which a worker without a process may be replaced. The value is chosen: it
#: gives 30 s by default, whereas an actor's process starts in about 2 s. A shorter timeout keeps those 30 s.
FIRST_ATTEMPT_FRACTION = 0.1
MIN_FIRST_ATTEMPT_SECONDS = 30.0
#: Another job's request that returns within this time continues its wait. Ray Train 2.60 withdraws its placement group
#: every minute, and requests the group again.
LAPSE_SECONDS = 4.0
#: The limit of `PlacementState.backoff_factor`, and how long after giving back it returns to 1. The values are chosen.
MAX_BACKOFF_FACTOR = 16
BACKOFF_RESET_SECONDS = 3600.0


class NodeConstraints(NamedTuple):
    """Restrictions on where Ray may place a bundle."""

    #: The ids of the nodes that the bundle must not use.
    avoid: tuple[str, ...] = ()
    #: If this isn't empty, the bundle must use one of these nodes.
    only: tuple[str, ...] = ()
    #: With STRICT_SPREAD, the ids of the nodes that already have a bundle of the run. New requests avoid them too.
    taken: frozenset[str] = frozenset()

    def invalidates(self, earlier: NodeConstraints) -> bool:
        """Return whether the requests with the `earlier` constraints must be withdrawn.

        A newly taken node is no reason. When nodes arrive together, Ray has already placed the other requests on them.
        """
        return self.avoid != earlier.avoid or self.only != earlier.only or not self.taken >= earlier.taken


class Phase(str, enum.Enum):
    """The phase of a run. `machine.TABLE` defines which phase may follow which."""

    NEW = "new"  # No event has arrived yet.
    RENDEZVOUS = "rendezvous"  # The run waits until enough spares are ready.
    FORMING = "forming"  # The promoted workers load train_fn and join the process group.
    RUNNING = "running"  # Every rank is executing train_fn, or has returned from it.
    SETTLING = "settling"  # The run has failed, and waits until the root cause is known.
    STOPPING = "stopping"  # A stop was requested, and the ranks must exit within `RunSpec.stop_limits`.
    DONE = "done"  # All resources are released.


#: Phases with a live generation, which may commit checkpoints.
LIVE_PHASES = frozenset({Phase.FORMING, Phase.RUNNING, Phase.STOPPING})


class Output:
    """Collects the effects of the current event, from which `Coordinator.handle` builds a `Decision`."""

    __slots__ = ("commands", "phases", "reasons", "skips_transitions", "timer")

    def __init__(self) -> None:
        self.commands: list[Command] = []
        self.reasons: list[str] = []
        #: The phases that the event has led to, in order.
        self.phases: list[Phase] = []
        #: The earliest time at which a `Tick` is needed, if any.
        self.timer: float | None = None
        #: Whether to skip the transition function, because the event has changed nothing that it depends on.
        self.skips_transitions = False

    def add(self, command: Command) -> None:
        self.commands.append(command)

    def explain(self, reason: str) -> None:
        """Add a sentence to the decision's reason, which appears only in the journal."""
        self.reasons.append(reason)

    def ignore(self, reason: str) -> None:
        """Mark the event as late, and skip the transition function. The reason appears in the journal."""
        self.explain(f"late: {reason}")
        self.skip_transitions()

    def skip_transitions(self, skip: bool = True) -> None:
        self.skips_transitions = skip

    def wake_at(self, at: float) -> None:
        """Request a `Tick` no later than `at`."""
        if self.timer is None or at < self.timer:
            self.timer = at


class Wait(NamedTuple):
    """The time during which another job's request has waited."""

    request: WaitingRequest
    since: float
    until: float = math.inf


@dataclass(slots=True, eq=False)
class PlacementState:
    """The state of the requests for placement groups, and the latest information about the rest of the cluster."""

    #: When to request the minimum group again, or None if no request is scheduled.
    retry_at: float | None = None
    #: The silent nodes that the latest request for the minimum group avoids. `decisions/scaling.py` sets this field.
    avoided_silent_nodes: set[str] = field(default_factory=set)
    #: The constraints with which the pending growth groups were requested.
    growth_constraints: NodeConstraints = field(default_factory=NodeConstraints)
    #: The latest event on the requests of other jobs and runs.
    others: OthersWaiting = field(default_factory=lambda: OthersWaiting(waiting=False))
    #: The waits of those requests, by a request's name and its position among the requests with that name.
    _waits: dict[tuple[str, int], Wait] = field(default_factory=dict)
    #: When the run last gave resources back.
    gave_back_at: float = -math.inf
    _backoff_factor: int = 1
    #: The most bundles that ranks have used since the run last gave back. Growth up to this size replaces lost nodes.
    kept_bundles: int = 0
    #: The latest measurement of the cluster's size, or None before the first measurement.
    capacity: ClusterMeasured | None = None

    def schedule_retry(self, at: float | None) -> None:
        """Set when to request the minimum group again. Passing None cancels the retry."""
        self.retry_at = at

    def constrain_growth(self, constraints: NodeConstraints) -> None:
        self.growth_constraints = constraints

    def record_others_waiting(self, event: OthersWaiting) -> None:
        self.others = event
        self._waits = {
            key: wait._replace(until=min(wait.until, event.at))
            for key, wait in self._waits.items()
            if event.at < wait.until + LAPSE_SECONDS
        }
        positions: Counter[str] = Counter()
        for request in event.requests:
            positions[request.name] += 1
            key = (request.name, positions[request.name])
            self._waits[key] = Wait(request, since=self._waits[key].since if key in self._waits else event.at)

    def waits(self, now: float, *, with_lapsed: bool) -> list[Wait]:
        """Return the waits of other jobs, the longest first. A *lapsed* request has just vanished, and may return."""
        tolerance = LAPSE_SECONDS if with_lapsed else 0.0
        return [wait for wait in self._waits.values() if now < wait.until + tolerance]

    def backoff_factor(self, now: float) -> int:
        """Return the factor by which giving back has lengthened the waits before growth. See `decisions/sharing.py`."""
        return self._backoff_factor if now < self.gave_back_at + BACKOFF_RESET_SECONDS else 1

    def record_giving_back(self, now: float, *, kept_bundles: int) -> None:
        self._backoff_factor = min(2 * self.backoff_factor(now), MAX_BACKOFF_FACTOR)
        self.gave_back_at = now
        self.kept_bundles = kept_bundles

    def record_size(self, bundles: int) -> None:
        self.kept_bundles = max(self.kept_bundles, bundles)

    def record_capacity(self, event: ClusterMeasured, *, min_units: int) -> None:
        """Record a measurement. `min_units` exceeds the minimum that the driver knows if the run's size is fixed."""
        is_too_small = event.bundles is not None and event.bundles < min_units
        self.capacity = replace(event, enough=False) if is_too_small else event


class CoordinatorState:
    """The state of a run. The module's docstring describes its parts."""

    #: The first event sets these two attributes.
    spec: RunSpec
    cluster: ClusterState

    def __init__(self) -> None:
        self.phase = Phase.NEW
        self.now = -math.inf
        #: The hooks of the plugins in `spec.plugins`.
        self.hooks: tuple[CoordinatorHooks[CoordinatorState], ...] = ()
        self.rank_order = RankOrder()
        self.placement = PlacementState()
        self._notice_count = 0
        self.run = Run()
        self.rendezvous = Rendezvous(began_at=0.0)
        #: The live generation. Between generations, this is a summary of the previous generation.
        self.generation = Generation()
        self.output = Output()

    def is_current(self, generation: int) -> bool:
        """Return whether a generation is the live one, which may commit checkpoints."""
        return generation == self.generation.number and bool(self.generation.members) and self.phase in LIVE_PHASES

    @property
    def awaits_probe(self) -> bool:
        """Whether the coordinator's actor should probe all nodes now, and then report `NodesProbed`."""
        return self.phase is Phase.RENDEZVOUS and self.now < self.rendezvous.probe_deadline

    def members(self) -> list[Worker]:
        """Return the ranks of the live generation in rank order, except for those that are known to have exited."""
        workers = self.cluster.workers
        return [workers[worker] for worker in self.generation.members.values() if worker in workers]

    def fitting_units(self, available: int) -> int:
        """Return how many of the available bundles the next generation can use, without a size that has failed."""
        bounds = self.spec.bounds
        sizes = self.run.sizes
        if self.generation.world_size in sizes.failed:  # The run trains again before it tries another size.
            available = min(available, sizes.latest_working // bounds.unit)
        count = bounds.fitting_units(available)
        while count * bounds.unit in sizes.failed:
            count = bounds.fitting_units(count - 1)
        return count

    # -- lifetimes ---------------------------------------------------------------------------------------------------

    def begin_run(self, spec: RunSpec, *, ray_start_seconds: float, seed: int) -> None:
        """Initialize the state from the first event, and request the minimum group."""
        self.spec = spec
        self.hooks = load_hooks(spec.plugins)
        self.cluster = ClusterState(slots_per_bundle=spec.bounds.unit)
        self.run = Run(
            requested_at=self.now - ray_start_seconds,
            seed=seed,
            restarts=RestartPolicy(max_restarts=spec.max_restarts),
        )
        #: The number of bundles in the minimum group. It stays if `fix_size` raises the run's minimum.
        self.minimum_group_units = spec.bounds.min_units
        self.request_group(self.minimum_group_units, minimum=True)
        self.begin_rendezvous(backoff=0.0, expected_bundles=0)

    def fix_size(self, size: int) -> None:
        """Allow only this world size for the rest of the run."""
        # The default limit for outages depends on the sizes, and the agents keep the value with which they have begun.
        timeouts = replace(self.spec.timeouts, unreachable=self.spec.unreachable_seconds)
        self.spec = replace(self.spec, num_workers=(size, size), world_sizes=None, timeouts=timeouts)
        self.run.sizes.working.add(size)  # A failure must not make the run give up its only size.
        self.run.sizes.failed.discard(size)
        if self.placement.capacity is not None:
            self.placement.record_capacity(self.placement.capacity, min_units=self.spec.bounds.min_units)

    def begin_rendezvous(self, *, backoff: float, expected_bundles: int) -> None:
        """Begin a rendezvous that waits at least `backoff` seconds. See also `Rendezvous.expected_bundles`."""
        self.rendezvous = Rendezvous(began_at=self.now + backoff, expected_bundles=expected_bundles)
        self.enter(Phase.RENDEZVOUS)

    def begin_generation(self, promotions: Sequence[Promote]) -> None:
        """Begin a generation by promoting spares to ranks. `promotions` contains one command per node."""
        number = promotions[0].first.generation
        members = {}
        for command in promotions:
            self.output.add(command)
            for local_rank, worker_id in enumerate(command.workers):
                worker = self.cluster.workers[worker_id]
                worker.generation = number
                worker.rank = command.first.rank + local_rank
                worker.local_rank = local_rank
                worker.promotion = command
                members[worker.rank] = worker_id

        self.generation = Generation(
            number=number,
            world_size=len(members),
            num_nodes=len(promotions),
            promoted_at=self.now,
            members=members,
            reminder=Reminder(due_at=self.now + FIRST_REMINDER_SECONDS),
        )
        self.cluster.set_states(self.members(), WorkerState.JOINING)
        self.run.restarts.begin_generation(number)
        self.enter(Phase.FORMING)

    def end_generation(self, *, ending: Ending | None, kill_delay: float = 0.0) -> None:
        """Fence the live generation and kill its workers. See `kill` for `ending`."""
        members = self.members()
        self.generation = self.generation.summary()
        self.kill(members, ending=ending, delay=kill_delay)

    def poll_time(self, at: float) -> bool:
        """Return whether a time has come. If not, request a `Tick` for that time."""
        if self.now < at:
            self.output.wake_at(at)
        return self.now >= at

    def enter(self, phase: Phase) -> None:
        """Change the phase. `Coordinator.handle` checks the change against `TABLE`."""
        self.output.phases.append(phase)
        self.phase = phase

    # -- commands ----------------------------------------------------------------------------------------------------

    def log(self, text: str, level: Level = Level.INFO, *, shortage: bool = False, summary: str = "") -> None:
        """Log a message for the user, and add it to the run's status and to the decision's reason.

        If `shortage` is true, the driver appends the available and the missing resources to the message. If there is
        a `summary`, the driver logs the summary instead of the text.
        """
        self.output.explain(text)
        self.run.messages.append((self.now, text))
        self.output.add(Log(text=summary or text, level=level, shortage=shortage))

    def next_notice_number(self) -> int:
        self._notice_count += 1
        return self._notice_count

    def request_group(
        self, bundles: int, *, minimum: bool, avoid: tuple[str, ...] = (), only: tuple[str, ...] = ()
    ) -> None:
        """Request a placement group with the given number of bundles. See `NodeConstraints` for `avoid` and `only`."""
        group = self.cluster.add_group(bundles, minimum=minimum)
        self.output.add(
            RequestBundles(group=group.id, bundles=bundles, minimum=minimum, avoid_nodes=avoid, only_nodes=only)
        )

    def release_groups(self, groups: list[Group]) -> None:
        """Kill the workers in the given placement groups, and release the placement groups."""
        if not groups:
            return
        slots = [slot for group in groups for bundle in group.bundles for slot in bundle.slots]
        self.kill([worker for slot in slots for worker in (slot.spare, slot.member) if worker is not None])
        for group in groups:
            self.cluster.remove_group(group)
        self.output.add(ReleaseBundles(groups=tuple(group.id for group in groups)))

    def release_all(self) -> None:
        self.release_groups(list(self.cluster.groups.values()))

    def is_health_check_due(self, slot: Slot) -> bool:
        """Return whether a slot's spare must pass the health check. The check never runs beside the bundle's ranks."""
        return self.spec.health_check and slot.needs_health_check and not slot.bundle.occupied

    def start_worker(self, slot: Slot) -> None:
        """Start a spare in a slot that doesn't have a spare."""
        bundle = slot.bundle
        worker = self.cluster.add_worker(slot, deadline=self.now + self.spec.timeouts.start)

        # A process that hangs before it has reported its pid is invisible to its agent. If the node has already started
        # other processes, a second attempt is better than a long wait. That attempt gets all of `timeouts.start`.
        node_has_started_process = bundle.placed and self.cluster.nodes[bundle.node].cpus is not None
        if node_has_started_process and not slot.failed_starts:
            seconds = max(MIN_FIRST_ATTEMPT_SECONDS, self.spec.timeouts.start * FIRST_ATTEMPT_FRACTION)
            self.cluster.set_due(slot, min(self.now + seconds, worker.start_deadline))

        # The health check needs exclusive use of the bundle's GPUs, so it waits until earlier workers have exited.
        worker.runs_health_check = self.is_health_check_due(slot)
        predecessors: list[Process] = []
        if worker.runs_health_check:
            for bundle_slot in bundle.slots:
                predecessors += [earlier.process for earlier in bundle_slot.predecessors if earlier.process is not None]

        is_needed_now = self.phase is Phase.RENDEZVOUS
        rank, world_size = self.rank_order.rank_and_world_size(slot)
        self.output.add(
            StartWorker(
                worker=worker.id,
                group=bundle.group.id,
                bundle=bundle.index,
                node=bundle.node if bundle.placed else "",
                check=worker.runs_health_check,
                predecessors=tuple(predecessors),
                spare=not is_needed_now,
                rank=rank,
                world_size=world_size,
            )
        )

    def kill(self, workers: list[Worker], *, ending: Ending | None = None, delay: float = 0.0) -> None:
        """Kill the given workers. If a failed rank has ended their generation, `ending` describes that failure."""
        live_workers = [worker for worker in workers if worker.state not in (WorkerState.DYING, WorkerState.GONE)]
        if not live_workers:
            return
        worker_ids = tuple(worker.id for worker in live_workers)
        self.cluster.set_states(live_workers, WorkerState.DYING)
        root_cause_is_unknown = ending is not None and ending._cause.is_collateral
        self.output.add(
            KillWorkers(
                workers=worker_ids, collect_errors=root_cause_is_unknown, after_failure=ending is not None, delay=delay
            )
        )
