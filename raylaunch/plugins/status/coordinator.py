"""A run's externally visible status, which the driver publishes (`plugins/status/driver.py`).

`raylaunch status --json` prints its fields, so their names and meanings are stable. All times are in seconds since the
epoch.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from raylaunch.core.coordinator.generation import Shortage
from raylaunch.core.coordinator.hooks import CoordinatorHooks
from raylaunch.core.coordinator.recovery import is_setting_up
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.costs import Costs, Saved
from raylaunch.plugins.hangs.coordinator import Idleness


class Activity(str, enum.Enum):
    """What a run is doing, as users see it."""

    IDLE = "idle"  # a launcher without a run
    WAITING = "waiting"  # for resources
    STARTING = "starting"
    SETTING_UP = "setting-up"  # the program has started again, and has made no step yet
    TRAINING = "training"
    SAVING = "saving"  # the ranks save a checkpoint and leave, because the group changes
    RE_FORMING = "re-forming"
    STOPPING = "stopping"
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "stopped"
    DIED = "died"  # its driver has died


#: A run in one of these states has ended.
ENDED = frozenset({Activity.FINISHED, Activity.FAILED, Activity.STOPPED, Activity.DIED})


@dataclass(frozen=True)
class NodeRanks:
    """The ranks of one node: `count` ranks from `first` on."""

    node: str
    host: str
    first: int
    count: int


@dataclass(frozen=True)
class IdleRanks:
    """Ranks that are idle at the same place, such as `all_reduce (train.py:40)`."""

    ranks: tuple[int, ...]
    place: str
    #: Whether they wait for a collective.
    waits: bool
    #: The longest idle time among them.
    seconds: float


@dataclass(frozen=True)
class FailedRank:
    """The rank that caused a failure, and the generation that it belonged to."""

    generation: int
    rank: int
    node: str


@dataclass(frozen=True)
class StatusMessage:
    """A message for the user."""

    time: float
    text: str


@dataclass(frozen=True)
class RunStatus:
    """The status of one run."""

    run: str
    state: Activity
    #: The world size of the live generation, or after the run of the last one; and its bounds.
    ranks: int
    min_ranks: int
    max_ranks: int
    #: The number of the newest generation, and when all of its ranks had joined; 0: not yet.
    generation: int
    formed: float
    #: The failure that preceded this generation, or "".
    cause: str
    #: The rank that caused the last failure; None: none has failed.
    failed: FailedRank | None
    #: The total number of restarts, the number since the last progress, and the limit for the latter.
    restarts: int
    restarts_used: int
    max_restarts: int
    #: The last step that was reported or counted, and when; -1 and 0: none.
    step: int
    step_time: float
    #: 0: not known.
    total_steps: int
    #: The average throughput of the newest generation; 0: unknown.
    steps_per_second: float
    costs: Costs
    #: Ranks that have been idle for a minute or more.
    idle: tuple[IdleRanks, ...]
    #: The newest messages for the user, oldest first.
    messages: tuple[StatusMessage, ...]
    nodes: tuple[NodeRanks, ...]
    #: When the run was requested.
    started: float
    #: Where the ranks are if all are idle, so that the run may hang; otherwise "".
    hang: str = ""
    #: Whether `step` counts from the last restart, because it isn't known which step the program has loaded.
    step_is_relative: bool = False
    #: What the program's `State` has saved; None: it has none.
    saved: Saved | None = None
    # The driver fills in the rest.
    #: The metrics of the last `Context.report`, with NaN and the infinities as strings, and its rank; -1: none.
    metrics: dict[str, Any] = field(default_factory=dict)
    metrics_rank: int = -1
    #: When this status was written.
    written: float = 0.0
    #: The name of the launcher that the run belongs to. Otherwise the run's id.
    launcher: str = ""
    #: The journal's path, on the driver's node. Its folder has the same path as those of the ranks' output.
    journal: str = ""
    #: The driver's node, host, process and user.
    driver_node: str = ""
    driver_host: str = ""
    driver_pid: int = 0
    driver_user: str = ""


def hooks() -> CoordinatorHooks[CoordinatorState]:
    """Return this plugin's hooks for the coordinator."""
    return CoordinatorHooks(run_status=status_of)


def status_of(state: CoordinatorState, epoch: float) -> RunStatus:
    """Return a run's status. `epoch` is the offset from event times to seconds since the epoch."""
    recoveries = state.run.incidents.recoveries
    recovery = recoveries[-1] if recoveries and recoveries[-1].generation == state.generation.number else None
    bounds, steps = state.spec.bounds, state.run.progress.steps.report
    begun = state.generation.number >= state.run.first_generation  # otherwise it belongs to the launcher's previous run
    return RunStatus(
        run=state.spec.run_id,
        state=_activity(state),
        ranks=len(state.generation.members),
        min_ranks=bounds.min_workers,
        max_ranks=bounds.max_workers,
        generation=state.generation.number if begun else 0,
        formed=0.0 if state.generation.formed_at is None else state.generation.formed_at + epoch,
        cause="" if recovery is None else recovery.describe(),
        failed=_failed(state),
        restarts=state.run.restarts.total,
        restarts_used=state.run.restarts.used,
        max_restarts=state.spec.max_restarts,
        step=-1 if steps is None else steps.step,
        step_time=0.0 if steps is None else steps.at + epoch,
        total_steps=state.run.progress.total_steps,
        steps_per_second=(steps.step - steps.first) / steps.seconds if steps is not None and steps.seconds else 0.0,
        costs=state.run.costs(state.now),
        idle=_idle(state),
        messages=tuple([StatusMessage(at + epoch, text) for at, text in state.run.messages]),
        nodes=_nodes(state),
        started=state.run.requested_at + epoch,
        hang=state.generation.plugins.get(Idleness).hang,
        step_is_relative=state.run.progress.steps.is_relative,
        saved=state.run.progress.steps.saved(),
    )


def _activity(state: CoordinatorState) -> Activity:
    if state.phase is Phase.RUNNING:
        if state.generation.exit_request is not None:
            return Activity.SAVING
        return Activity.SETTING_UP if is_setting_up(state) else Activity.TRAINING
    if state.phase is Phase.STOPPING:
        return Activity.STOPPING
    if state.phase in (Phase.SETTLING, Phase.HELD, Phase.DONE):
        return Activity.FAILED
    if state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.CAPACITY:
        return Activity.WAITING
    earlier = state.generation.number - state.run.first_generation + (state.phase is not Phase.FORMING)
    return Activity.RE_FORMING if earlier else Activity.STARTING


def _failed(state: CoordinatorState) -> FailedRank | None:
    if state.run.incidents.newest is None or not state.run.incidents.newest.failures:
        return None
    _, cause = state.run.incidents.newest.cause()
    return None if cause.rank is None else FailedRank(cause.generation, cause.rank, cause.node)


def _idle(state: CoordinatorState) -> tuple[IdleRanks, ...]:
    ranks: dict[tuple[str, bool], list[int]] = defaultdict(list)
    seconds: dict[tuple[str, bool], float] = defaultdict(float)
    reports = state.generation.plugins.get(Idleness).reports
    for rank, number in state.generation.members.items():
        if (report := reports.get(number)) is not None:
            place = report.place, report.waits
            ranks[place].append(rank)
            seconds[place] = max(seconds[place], report.seconds + state.now - report.at)
    return tuple([IdleRanks(tuple(ranks[place]), *place, seconds[place]) for place in ranks])


def _nodes(state: CoordinatorState) -> tuple[NodeRanks, ...]:
    """Return the nodes of the live generation. The ranks of a node are contiguous."""
    ranks: dict[tuple[str, str], list[int]] = defaultdict(list)
    for rank, number in state.generation.members.items():
        worker = state.cluster.workers.get(number)
        if worker is not None:
            ranks[worker.node, worker.host].append(rank)
    return tuple([NodeRanks(*where, some[0], len(some)) for where, some in ranks.items()])
