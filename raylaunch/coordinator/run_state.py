"""The state of a run, and the methods by which handlers and transitions add commands, reasons and wake-up times.

The run's slots, workers and nodes are in `cluster_state.py`.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from raylaunch.coordinator import root_cause
from raylaunch.coordinator.cluster_state import ClusterState, Group, Slot, Worker, WorkerState
from raylaunch.coordinator.commands import (
    Command,
    KillWorkers,
    Level,
    Outcome,
    ReleaseBundles,
    RequestBundles,
    StartWorker,
    Tell,
)
from raylaunch.coordinator.costs import Costs, StepCount
from raylaunch.coordinator.events import ClusterMeasured, RankIdle, StepReached
from raylaunch.coordinator.phase import LIVE_PHASES, Phase
from raylaunch.coordinator.ranks import RankOrder
from raylaunch.options import RunSpec


@dataclass(slots=True, eq=False)
class Gathering:
    """The state of one rendezvous."""

    #: When it began or, after a pause, will begin.
    since: float
    #: Since when the minimum has been ready; None: it isn't ready.
    min_since: float | None = None
    #: What it is short of ("room", "ready workers" or ""), since when, and for how long in total before.
    short_of: str = ""
    short_since: float = 0.0
    spent: dict[str, float] = field(default_factory=lambda: {"room": 0.0, "ready workers": 0.0})
    renewed: bool = False
    #: When to request the minimum's group again; None: it is requested.
    ask_at: float | None = None
    #: Ray's message if it refused a group.
    refusal: str = ""
    last_growth_asked: float = float("-inf")
    tell_at: float = 0.0
    told: int = 0
    #: The last reason for a failed start that the user was told.
    told_failure: str = ""
    #: After a planned change: how many bundles to wait for, so that the group doesn't get smaller. For other bundles it
    #: waits only `timeouts.last_call`, because training is interrupted.
    expected: int = 0


@dataclass(slots=True, eq=False)
class PlannedChange:
    """A planned change of the running group."""

    reason: str
    #: Spares to wait for: those that were starting in occupied slots when the plan was made.
    awaited: set[int]
    #: Until when to wait for new bundles.
    together: float
    #: When to stop waiting. A draining node is then left without these spares, so that the ranks have half of the time
    #: until its end to save. Before growth, they are replaced.
    latest: float


@dataclass(slots=True, eq=False)
class Leaving:
    """The ranks have been asked to leave."""

    reason: str
    #: How many seconds they have after SIGTERM if their program ignores notices.
    grace: float
    #: When they are killed; None: they have as long as they need.
    until: float | None = None


class RunState:
    """The state of one run, or of a launcher with several runs."""

    def __init__(self) -> None:
        self.phase = Phase.NEW
        self.now = float("-inf")
        self.spec: RunSpec
        self.cluster: ClusterState
        #: Whether the groups are kept for a launcher when a run ends.
        self.held = False
        #: The number of the newest generation; 0 before the first. In a launcher it continues from run to run.
        self.generation = 0
        #: Worker ids of the live generation, by rank; empty if there is none.
        self.members: dict[int, int] = {}
        self.rank_order = RankOrder()
        self.requested_at = 0.0
        self.formed_at = 0.0
        self.promoted_at = 0.0
        self.others_waiting = False
        #: The waiting placement groups of other jobs and runs.
        self.others: tuple[str, ...] = ()
        self.measured: ClusterMeasured | None = None
        self.gathering = Gathering(0.0)
        #: The nodes that pending growth bundles must avoid, and the only nodes that they may use.
        self.growth_nodes: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
        self.plan: PlannedChange | None = None
        self.leaving: Leaving | None = None
        self.notices = 0
        #: Whether a rank of the live generation has ignored a notice.
        self.ignores_notices = False
        self.spares_due: float | None = None
        self.ping = 0
        #: The nodes that haven't answered the ping, with the spare that was asked.
        self.unanswered: dict[str, int] = {}
        self.ping_until = 0.0
        #: Whether to ping the spares before the next rendezvous: a generation ended, perhaps because a node was lost.
        self.ping_owed = False
        self.silence_told: set[int] = set()
        #: The last reports of idle ranks, by worker id. Empty after a rank has returned: something has moved.
        self.idle: dict[int, RankIdle] = {}
        #: The phases that the last event has led to, in order.
        self.entered: list[Phase] = []
        self._out: list[Command] = []
        self._reasons: list[str] = []
        #: Whether the last event has changed nothing that decisions depend on.
        self.nothing_new = False
        self._wake: float | None = None
        self._wake_asked: float | None = None
        self.forget_run()

    def forget_run(self) -> None:
        """Reset everything that belongs to a single run."""
        #: The last generation of a launcher's earlier runs.
        self.earlier_generation = self.generation
        self.world_size = 0
        self.joined = 0
        self.collected = 0
        self.num_nodes = 0
        self.restarts = 0
        #: The restarts before each of the last generations.
        self.restarts_before: dict[int, int] = {}
        #: The highest step that training has reached, and the restarts before the generation that has reached it.
        self.highest_step, self.forgiven = -1, 0
        self.total_steps = 0
        #: The last report. After a failure its step may be lower than the highest one.
        self.reported: StepReached | None = None
        self.steps = StepCount()
        #: When training last made progress, and how many generations in a row have failed without any.
        self.progress_at, self.fruitless = float("-inf"), 0
        #: The nodes of the root causes since then.
        self.blamed: list[str] = []
        self.incident: root_cause.Incident | None = None  # the newest
        #: The incidents whose cause isn't settled yet, the newest last.
        self.open_incidents: list[root_cause.Incident] = []
        #: The incidents since the last generation that formed.
        self.recovering: list[root_cause.Incident] = []
        self.recoveries: list[root_cause.Recovered] = []
        #: The last messages for the user, with their times.
        self.told: deque[tuple[float, str]] = deque(maxlen=10)
        #: Where generations were ended because they hung, since the last progress: the reported step, and the
        #: number of steps after it.
        self.hung_at: set[tuple[int, int]] = set()
        #: The last such generation.
        self.hung_in = 0
        #: The last generation that hung and was left alone. The user knows that.
        self.left_alone = 0
        self.stop_until = 0.0
        #: Why the ranks were asked to save a checkpoint ("": they weren't), and until when new groups are asked, too.
        self.save_asked, self.save_until = "", 0.0
        #: Why the run ends, and how.
        self.verdict, self.outcome = "", Outcome.FAILED

    def is_current(self, generation: int) -> bool:
        """Return whether a generation is the live one, which may commit checkpoints."""
        return generation == self.generation and bool(self.members) and self.phase in LIVE_PHASES

    @property
    def ranks_end(self) -> bool:
        """Whether the ranks are about to end by themselves, so that their ends are no failures."""
        return self.leaving is not None and self.leaving.until is not None

    @property
    def costs(self) -> Costs:
        """What the run has cost so far."""
        seconds = self.now - self.requested_at
        lost: dict[int, float] = {}  # the same generation may follow several failures
        for one in self.recoveries:
            lost[one.generation] = max(one.seconds, lost.get(one.generation, 0.0))
        goodput = min(1.0, self.steps.productive / seconds) if self.highest_step >= 0 and seconds else None
        return Costs(seconds, len(self.recoveries), sum(lost.values()), self.steps.repeated, goodput)

    def suspects(self) -> set[str]:
        """Return nodes whose loss may have ended a generation. The actor checks if they can be reached."""
        return {node for incident in self.open_incidents for node in incident.suspects()}

    def made_progress(self) -> None:
        """Record that training has made progress."""
        self.progress_at, self.fruitless, self.blamed = self.now, 0, []
        self.outcome = Outcome.FAILED  # the run may be about to end with NO_PROGRESS, which no longer applies

    # -- output ------------------------------------------------------------------------------------------------------

    def command(self, command: Command) -> None:
        """Add a command to the decision."""
        self._out.append(command)

    def because(self, reason: str) -> None:
        """Add a sentence to the decision's reason."""
        self._reasons.append(reason)

    def ignore(self, why: str) -> None:
        """Record why an event changes nothing. There is nothing to decide then."""
        self.because(f"late: {why}")
        self.nothing_new = True

    def tell(self, text: str, level: Level = Level.INFO, *, shortage: bool = False) -> None:
        """Log a message for the user, and add it to the decision's reason."""
        self.because(text)
        self.told.append((self.now, text))
        self.command(Tell(text, level, shortage))

    def wake(self, at: float) -> None:
        """Request a `Tick` at this time or earlier."""
        if self._wake is None or at < self._wake:
            self._wake = at

    def enter(self, phase: Phase) -> None:
        """Change the phase. `Coordinator.handle` checks that `TABLE` allows it."""
        self.entered.append(phase)
        self.phase = phase

    # -- groups and workers ------------------------------------------------------------------------------------------

    def request_group(
        self, bundles: int, *, minimum: bool, avoid: tuple[str, ...] = (), only: tuple[str, ...] = ()
    ) -> None:
        """Request a placement group."""
        group = self.cluster.add_group(bundles, minimum=minimum)
        self.command(RequestBundles(group.id, bundles, minimum, avoid, only))

    def release_groups(self, groups: list[Group]) -> None:
        """Kill the workers in these groups, and release the groups."""
        if not groups:
            return
        workers = [
            w for group in groups for bundle in group.bundles for slot in bundle.slots for w in _workers_in(slot)
        ]
        self.kill(workers)
        for group in groups:
            self.cluster.remove_group(group)
        self.command(ReleaseBundles(tuple(group.id for group in groups)))

    def start_worker(self, slot: Slot) -> None:
        """Start a spare in a slot without one."""
        worker, bundle = self.cluster.add_worker(slot, until=self.now + self.spec.timeouts.start), slot.bundle
        node = bundle.node if bundle.placed else ""
        worker.checks = slot.unchecked and not bundle.occupied  # not on GPUs that ranks use
        before = [old for other in bundle.slots for old in other.predecessors] if worker.checks else []
        earlier = tuple(old.process for old in before if old.process is not None)
        spare = self.phase not in (Phase.RENDEZVOUS, Phase.PINGING)
        rank, world_size = self.rank_order.rank_of(slot)
        self.command(StartWorker(worker.id, *bundle.key, node, worker.checks, earlier, spare, rank, world_size))

    def kill(self, workers: list[Worker], *, ask: bool = False) -> None:
        """Kill workers. With `ask`, they may still report why others failed; all other events from them are late."""
        alive = [worker for worker in workers if worker.state not in (WorkerState.DYING, WorkerState.GONE)]
        if alive:
            self.cluster.set_states(alive, WorkerState.DYING)
            killed = {worker.id for worker in alive}
            self.unanswered = {node: spare for node, spare in self.unanswered.items() if spare not in killed}
            self.command(KillWorkers(tuple(worker.id for worker in alive), ask))


def _workers_in(slot: Slot) -> list[Worker]:
    return [worker for worker in (slot.spare, slot.member) if worker is not None]
