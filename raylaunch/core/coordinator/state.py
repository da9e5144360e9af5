"""The coordinator's state, split by lifetime.

    State                 a launcher, or a single run without one
      cluster             placement groups, bundles, slots, workers, nodes      cluster_state.py
      rank_order          which slot has which rank                             ranks.py
      placement, pings    requests to Ray, liveness checks of spares            this module
      run                 one run: progress, restarts, incidents, outcome       run.py
      rendezvous          the wait for one generation                           generation.py
      generation          one process group: members, planned changes           generation.py
      output              one event: commands, reasons, timer                   this module

Two rules keep it consistent:

1. Nothing is reset. When a lifetime begins, a new object replaces the old one, so no field can leak into the next run
   or generation. Hence a reference to `state.generation` is stale after any call that may end the generation.
2. Anyone may read a field, but only the methods of its class change it, unless the class names another owner.

Plugins keep their own state in `run.plugins` and `generation.plugins`, so the first rule applies to them too.

These objects record facts. The decisions are in `handlers.py`, `transitions.py` and the modules that they call.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from raylaunch.core.coordinator.cluster_state import ClusterState, Group, Slot, Worker, WorkerState
from raylaunch.core.coordinator.generation import FIRST_REMINDER_SECONDS, Generation, Reminder, Rendezvous
from raylaunch.core.coordinator.hooks import CoordinatorHooks, load_hooks
from raylaunch.core.coordinator.ranks import RankOrder
from raylaunch.core.coordinator.restart_policy import RestartPolicy
from raylaunch.core.coordinator.run import Run
from raylaunch.core.protocol.commands import (
    Command,
    KillWorkers,
    Level,
    Log,
    PingWorkers,
    Promote,
    ReleaseBundles,
    RequestBundles,
    StartWorker,
)
from raylaunch.core.protocol.events import ClusterMeasured, OthersWaiting
from raylaunch.options import RunSpec

#: Timeout of a ping in seconds (measured: at most 40 ms), and its increase per node.
PING_SECONDS = 0.15
PING_SECONDS_PER_NODE = 0.001

#: The nodes that a bundle must avoid, and the only nodes that it may use (empty: any).
NodeConstraints = tuple[tuple[str, ...], tuple[str, ...]]


class Phase(str, enum.Enum):
    """The phase of a run, or of a launcher. `machine.TABLE` defines which phase may follow which."""

    NEW = "new"
    HELD = "held"  # a launcher between two runs: it keeps its groups and a warm spare in every slot
    RENDEZVOUS = "rendezvous"  # waiting until enough slots are ready
    PINGING = "pinging"  # checking which spares still answer
    FORMING = "forming"  # promoted workers load train_fn and join the process group
    RUNNING = "running"  # every rank is in train_fn or has returned
    SETTLING = "settling"  # the run has failed, and waits until the root cause is known
    STOPPING = "stopping"  # a stop was requested; the workers have `timeouts.stop` to end
    DONE = "done"


#: Phases with a live generation, which may commit checkpoints.
LIVE_PHASES = frozenset({Phase.FORMING, Phase.RUNNING, Phase.STOPPING})


class Output:
    """The commands, reasons, phase changes and timer that one event produces. They become a `Decision`."""

    __slots__ = ("commands", "phases", "reasons", "skips_transitions", "timer")

    def __init__(self) -> None:
        self.commands: list[Command] = []
        self.reasons: list[str] = []
        #: The phases that the event has led to, in order.
        self.phases: list[Phase] = []
        #: The earliest time at which a `Tick` is needed, if any.
        self.timer: float | None = None
        #: Whether the event can't affect the decisions in `transitions.py`.
        self.skips_transitions = False

    def add(self, command: Command) -> None:
        """Add a command."""
        self.commands.append(command)

    def explain(self, reason: str) -> None:
        """Add a sentence to the decision's reason, which appears only in the journal."""
        self.reasons.append(reason)

    def ignore(self, why: str) -> None:
        """Record why the event is late and has no effect."""
        self.explain(f"late: {why}")
        self.skip_transitions()

    def skip_transitions(self, skip: bool = True) -> None:
        """Set whether the phase's transition function is skipped for this event."""
        self.skips_transitions = skip

    def wake_at(self, at: float) -> None:
        """Request a `Tick` no later than `at`."""
        if self.timer is None or at < self.timer:
            self.timer = at


@dataclass(slots=True, eq=False)
class Placement:
    """What the coordinator requests from Ray's scheduler, and what it knows about the rest of the cluster."""

    #: When to request the minimum group again. None: no request is scheduled.
    retry_at: float | None = None
    #: The constraints with which the pending growth bundles were requested.
    growth_nodes: NodeConstraints = ((), ())
    #: Whether placement groups of other jobs or runs are pending, and their names.
    others_waiting: bool = False
    other_groups: tuple[str, ...] = ()
    capacity: ClusterMeasured | None = None

    def schedule_retry(self, at: float | None) -> None:
        """Set when to request the minimum's group again, or cancel that."""
        self.retry_at = at

    def constrain_growth(self, nodes: NodeConstraints) -> None:
        """Set the constraints for growth bundles."""
        self.growth_nodes = nodes

    def record_others(self, event: OthersWaiting) -> None:
        """Record whether other placement groups are pending."""
        self.others_waiting, self.other_groups = event.waiting, event.groups

    def record_capacity(self, event: ClusterMeasured) -> None:
        """Record the cluster's size."""
        self.capacity = event


@dataclass(slots=True, eq=False)
class Pings:
    """Checks that spares are alive before a rendezvous relies on them. Ray reports a lost node only after seconds."""

    #: Whether the next rendezvous needs a ping, because a lost node may have ended the last generation.
    needed: bool = False
    #: The outstanding pings: one worker id per node.
    unanswered: dict[str, int] = field(default_factory=dict)
    deadline: float = 0.0
    _count: int = 0

    def require(self, needed: bool) -> None:
        """Set whether the next rendezvous needs a ping."""
        self.needed = needed

    def send(self, spares: Sequence[Worker], now: float) -> PingWorkers:
        """Return the command that pings the first of these spares on each node."""
        self._count += 1
        pinged = {spare.node: spare for spare in reversed(spares)}
        for spare in pinged.values():
            spare.ping = self._count
        self.unanswered = {node: spare.id for node, spare in pinged.items()}
        self.deadline = now + PING_SECONDS + len(pinged) * PING_SECONDS_PER_NODE
        return PingWorkers(workers=tuple(self.unanswered.values()), ping=self._count)

    def record_answer(self, spare: Worker) -> None:
        """Record a spare's answer."""
        spare.ping = 0
        self.unanswered.pop(spare.node, None)

    def discard(self, workers: Collection[int]) -> None:
        """Stop waiting for these workers."""
        self.unanswered = {node: spare for node, spare in self.unanswered.items() if spare not in workers}

    def cancel(self) -> None:
        """Stop waiting for all answers."""
        self.unanswered = {}


class CoordinatorState:
    """The state of a launcher or of a single run. The module's docstring describes its parts."""

    #: Set by the first event. A launcher's runs replace the spec, which differs in `run_id` and `max_restarts`.
    spec: RunSpec
    cluster: ClusterState

    def __init__(self) -> None:
        self.phase = Phase.NEW
        self.now = -math.inf
        #: Whether a launcher keeps the placement groups when a run ends.
        self.held = False
        #: The hooks of the plugins that the first event names.
        self.hooks: tuple[CoordinatorHooks[CoordinatorState], ...] = ()
        self.rank_order = RankOrder()
        self.placement = Placement()
        self.pings = Pings()
        self._notices = 0
        self.run = Run()
        self.rendezvous = Rendezvous(0.0)
        #: The live generation, or else the last one.
        self.generation = Generation()
        self.output = Output()

    def is_current(self, generation: int) -> bool:
        """Return whether a generation is the live one, which may commit checkpoints."""
        return generation == self.generation.number and bool(self.generation.members) and self.phase in LIVE_PHASES

    def members(self) -> list[Worker]:
        """Return the workers of the live generation whose processes may exist, in rank order."""
        workers = self.cluster.workers
        return [workers[worker] for worker in self.generation.members.values() if worker in workers]

    # -- lifetimes ---------------------------------------------------------------------------------------------------

    def reserve(self, spec: RunSpec, *, held: bool) -> None:
        """Request the minimum's group, for a launcher (`held`) or for a single run."""
        self.spec, self.held = spec, held
        self.hooks = load_hooks(spec.plugins)
        self.cluster = ClusterState(spec.bounds.unit)
        self.rendezvous = Rendezvous(self.now)
        self.request_group(spec.bounds.min_units, minimum=True)

    def close_launcher(self) -> None:
        """Release the placement groups when the current run ends."""
        self.held = False

    def begin_run(self, spec: RunSpec, *, ray_start_seconds: float) -> None:
        """Begin a run. Of the last generation, only the number remains."""
        self.spec = spec
        self.run = Run(
            requested_at=self.now - ray_start_seconds,
            first_generation=self.generation.number + 1,
            restarts=RestartPolicy(max_restarts=spec.max_restarts, no_progress=spec.no_progress),
        )
        self.generation = Generation(self.generation.number)

    def begin_rendezvous(self, *, backoff: float, expected: int) -> None:
        """Begin a rendezvous that forms no generation for `backoff` seconds. See `Rendezvous.expected`."""
        self.rendezvous = Rendezvous(self.now + backoff, expected)
        self.enter(Phase.RENDEZVOUS)

    def begin_generation(self, promotions: Sequence[Promote]) -> None:
        """Begin a generation: promote spares to ranks."""
        number, members = promotions[0].first.generation, {}
        for command in promotions:
            self.output.add(command)
            for local_rank, worker_id in enumerate(command.workers):
                worker, rank = self.cluster.workers[worker_id], command.first.rank + local_rank
                worker.generation, worker.rank, worker.local_rank = number, rank, local_rank
                worker.promotion = command
                members[rank] = worker_id
        reminder = Reminder(self.now + FIRST_REMINDER_SECONDS)
        self.generation = Generation(
            number, len(members), len(promotions), self.now, members=members, reminder=reminder
        )
        self.cluster.set_states(self.members(), WorkerState.JOINING)
        self.run.restarts.begin_generation(number)
        self.enter(Phase.FORMING)

    def end_generation(self, *, collect_errors: bool) -> None:
        """Fence the live generation and kill its workers. See `KillWorkers` for `collect_errors`."""
        members = self.members()
        self.generation = self.generation.ended()
        self.pings.cancel()
        self.kill(members, collect_errors=collect_errors)

    def enter(self, phase: Phase) -> None:
        """Change the phase. `Coordinator.handle` checks the change against `TABLE`."""
        self.output.phases.append(phase)
        self.phase = phase

    # -- commands ----------------------------------------------------------------------------------------------------

    def log(self, text: str, level: Level = Level.INFO, *, shortage: bool = False) -> None:
        """Log a message. It also appears in the run's status and in the decision's reason."""
        self.output.explain(text)
        self.run.messages.append((self.now, text))
        self.output.add(Log(text=text, level=level, shortage=shortage))

    def next_notice(self) -> int:
        """Return the number for a new `Notify`."""
        self._notices += 1
        return self._notices

    def request_group(
        self, bundles: int, *, minimum: bool, avoid: tuple[str, ...] = (), only: tuple[str, ...] = ()
    ) -> None:
        """Request a placement group."""
        group = self.cluster.add_group(bundles, minimum=minimum)
        self.output.add(
            RequestBundles(group=group.id, bundles=bundles, minimum=minimum, avoid_nodes=avoid, only_nodes=only)
        )

    def release_groups(self, groups: list[Group]) -> None:
        """Kill the workers in these groups, and release the groups."""
        if not groups:
            return
        slots = [slot for group in groups for bundle in group.bundles for slot in bundle.slots]
        self.kill([worker for slot in slots for worker in (slot.spare, slot.member) if worker is not None])
        for group in groups:
            self.cluster.remove_group(group)
        self.output.add(ReleaseBundles(groups=tuple(group.id for group in groups)))

    def release_all(self) -> None:
        """Kill all workers, and release all groups."""
        self.release_groups(list(self.cluster.groups.values()))

    def start_worker(self, slot: Slot) -> None:
        """Start a spare in a slot that has none."""
        worker, bundle = self.cluster.add_worker(slot, until=self.now + self.spec.timeouts.start), slot.bundle
        node = bundle.node if bundle.placed else ""
        worker.runs_health_check = slot.needs_health_check and not bundle.occupied  # not on GPUs that ranks use
        before = [old for other in bundle.slots for old in other.predecessors] if worker.runs_health_check else []
        earlier = tuple(old.process for old in before if old.process is not None)
        spare = self.phase not in (Phase.RENDEZVOUS, Phase.PINGING)
        rank, world_size = self.rank_order.rank_of(slot)
        self.output.add(
            StartWorker(
                worker=worker.id,
                group=bundle.key[0],
                bundle=bundle.key[1],
                node=node,
                check=worker.runs_health_check,
                predecessors=earlier,
                spare=spare,
                rank=rank,
                world_size=world_size,
            )
        )

    def kill(self, workers: list[Worker], *, collect_errors: bool = False) -> None:
        """Kill workers. With `collect_errors` they may first report their errors; other events are ignored."""
        alive = [worker for worker in workers if worker.state not in (WorkerState.DYING, WorkerState.GONE)]
        if alive:
            self.cluster.set_states(alive, WorkerState.DYING)
            self.pings.discard({worker.id for worker in alive})
            self.output.add(KillWorkers(workers=tuple(worker.id for worker in alive), collect_errors=collect_errors))
