"""Defines the status of a run, and computes it in the coordinator whenever the driver asks (`driver.py`).

`raylaunch status --json` prints the fields of these classes, so their names and meanings must stay stable. All points
in time are in seconds since the epoch.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import Any

from raylaunch._internal.core.coordinator.decisions.exclusion import stays_reserved
from raylaunch._internal.core.coordinator.decisions.recovery import is_setting_up
from raylaunch._internal.core.coordinator.decisions.stopping import is_job_stop
from raylaunch._internal.core.coordinator.generation import Shortage
from raylaunch._internal.core.coordinator.hooks import CoordinatorHooks
from raylaunch._internal.core.coordinator.run import Saved
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.plugins.hangs.coordinator import Idleness
from raylaunch._internal.text import plural, shorten_for_json
from raylaunch._result import Costs
from raylaunch._version import __version__

#: The published JSON uses these values for a missing step and a missing rank.
NO_STEP = -1
NO_RANK = -1
#: The status shortens a message or a place in the code that takes more than this many bytes as JSON.
MAX_MESSAGE_BYTES = 10_000
MAX_PLACE_BYTES = 1000
#: Once there are this many groups of idle ranks, the remaining places are merged.
MAX_IDLE_GROUPS = 50


class Activity(str, enum.Enum):
    """The state of a run as it is shown to users."""

    WAITING = "waiting"  # The run is waiting for resources.
    STARTING = "starting"
    SETTING_UP = "setting-up"  # The program has been restarted, and hasn't taken a step yet.
    TRAINING = "training"
    SAVING = "saving"  # The ranks are saving their state and exiting for a planned change.
    RE_FORMING = "re-forming"
    STOPPING = "stopping"
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "stopped"
    DIED = "died"  # The driver died before it could publish an outcome.
    UNKNOWN = "unknown"  # A later release has published a state that this release doesn't have.


#: A run in one of these states has ended.
ENDED = frozenset({Activity.FINISHED, Activity.FAILED, Activity.STOPPED, Activity.DIED})


@dataclass(frozen=True)
class NodeRanks:
    """The ranks of one node, which are `range(first, first + count)`."""

    node_id: str
    address: str
    first: int
    count: int
    #: The name by which messages refer to the node.
    name: str = ""


@dataclass(frozen=True)
class IdleRanks:
    """Ranks that are idle at the same place, such as `all_reduce (train.py:40)`."""

    ranks: tuple[int, ...]
    place: str
    #: Whether these ranks are waiting in a collective.
    waits: bool
    #: The longest idle time of any of these ranks.
    seconds: float


@dataclass(frozen=True)
class FailedRank:
    """The rank that caused a failure, and the generation that it belonged to."""

    generation: int
    rank: int
    node_id: str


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
    #: The world size of the current generation. After the run has ended, this is the last world size.
    ranks: int
    min_ranks: int
    max_ranks: int
    #: The number of the latest generation, or 0 before the first generation.
    generation: int
    #: The time at which all ranks of that generation had joined, or 0 if they haven't joined yet.
    formed: float
    #: A description of the failure that led to this generation. It is empty if there was no such failure.
    cause: str
    #: The rank that caused the latest failure, or None if no rank did.
    failed: FailedRank | None
    #: The total number of restarts.
    restart_count: int
    #: The number of restarts since the run last made progress. Only these restarts count against `max_restarts`.
    restarts_used: int
    max_restarts: int
    #: The latest step that the program reported or that raylaunch counted, or `NO_STEP`.
    step: int
    #: The time of that step, or 0 if there is no step.
    step_time: float
    #: The number of steps that the program plans to take, or 0 if the number is unknown.
    total_steps: int
    #: The average throughput of the latest generation, or 0 if the throughput is unknown.
    steps_per_second: float
    costs: Costs
    #: The ranks that have been idle for at least the hang timeout.
    idle: tuple[IdleRanks, ...]
    #: The latest messages for the user, oldest first.
    messages: tuple[StatusMessage, ...]
    nodes: tuple[NodeRanks, ...]
    #: The time at which the run was requested.
    started: float
    #: A description of the suspected hang. It is empty unless all ranks are idle.
    hang: str = ""
    #: Whether `step` counts from the last restart, because the step at which the program resumed is unknown.
    step_is_relative: bool = False
    #: The latest snapshot and checkpoint of the program's `State`, or None if the program uses no `State`.
    saved: Saved | None = None
    #: The names of the excluded nodes that stay reserved, because they belong to the minimum group.
    excluded_reserved_nodes: tuple[str, ...] = ()
    #: The version of raylaunch that has started the run. It is empty for the early builds, which recorded none.
    version: str = ""
    #: The seconds that Ray allows for the stop, if `ray job stop` has stopped the run. Otherwise None.
    job_stop_seconds: float | None = None

    # The driver fills in the remaining fields.

    #: The latest value of each metric from `Context.report`. Large values, NaN and the infinities become strings.
    metrics: dict[str, Any] = field(default_factory=dict)
    #: The rank that has reported last.
    metrics_rank: int = NO_RANK
    #: The time at which this status was published.
    written: float = 0.0
    #: The journal's path on the driver's node. The ranks' logs are under the same log directory on their own nodes.
    journal: str = ""
    driver_node_id: str = ""
    driver_address: str = ""
    driver_pid: int = 0
    driver_user: str = ""
    #: The submission id of the Ray job whose entry point has started the run. It is empty outside a Ray job.
    ray_job: str = ""
    #: See `facts.Identified`.
    command: str = ""
    commit: str = ""
    #: The latest messages of State, the integrations and the nodes, oldest first.
    warnings: tuple[StatusMessage, ...] = ()


def hooks() -> CoordinatorHooks[CoordinatorState]:
    return CoordinatorHooks(run_status=status_of)


def status_of(state: CoordinatorState, epoch: float) -> RunStatus:
    """Return a run's status.

    Events are timed with a monotonic clock, but the status contains wall-clock times. `epoch` is the offset between the
    two clocks, `time.time() - time.monotonic()`.
    """
    recoveries = state.run.incidents.recoveries
    preceding_failure = ""
    if recoveries and recoveries[-1].generation == state.generation.number:
        preceding_failure = recoveries[-1].describe()

    steps = state.run.progress.steps.latest
    steps_per_second = 0.0
    if steps is not None and steps.seconds:
        steps_per_second = (steps.step - steps.first) / steps.seconds

    bounds = state.spec.bounds
    stop = state.run.stop
    is_stopped_by_job = stop is not None and any(is_job_stop(state, source) for source in stop.sources)
    return RunStatus(
        run=state.spec.run_id,
        state=_activity(state),
        ranks=len(state.generation.members),
        min_ranks=bounds.min_workers,
        max_ranks=bounds.max_workers,
        generation=state.generation.number,
        formed=0.0 if state.generation.formed_at is None else state.generation.formed_at + epoch,
        cause=shorten_for_json(preceding_failure, MAX_MESSAGE_BYTES),
        failed=_failed_rank(state),
        restart_count=state.run.restarts.total,
        restarts_used=state.run.restarts.used,
        max_restarts=state.spec.max_restarts,
        step=NO_STEP if steps is None else steps.step,
        step_time=0.0 if steps is None else steps.at + epoch,
        total_steps=state.run.progress.total_steps,
        steps_per_second=steps_per_second,
        costs=state.run.costs(state.now),
        idle=_idle_ranks(state),
        messages=tuple(
            StatusMessage(time=at + epoch, text=shorten_for_json(text, MAX_MESSAGE_BYTES))
            for at, text in state.run.messages
        ),
        nodes=_node_ranks(state),
        started=state.run.requested_at + epoch,
        hang=shorten_for_json(state.generation.plugins.get(Idleness).hang, MAX_MESSAGE_BYTES),
        step_is_relative=state.run.progress.steps.is_relative,
        saved=state.run.progress.steps.saved(),
        excluded_reserved_nodes=_excluded_reserved_nodes(state),
        version=__version__,
        job_stop_seconds=state.spec.stop_limits.job_seconds if is_stopped_by_job else None,
    )


def without_driver(status: RunStatus) -> RunStatus:
    """Return the final status of a run whose driver is gone, given the last status that the driver has published."""
    if status.state in ENDED:
        return status
    # `ray job stop` kills a driver that is still waiting for its ranks.
    is_killed_by_job_stop = status.state is Activity.STOPPING and status.job_stop_seconds is not None
    return replace(status, state=Activity.STOPPED if is_killed_by_job_stop else Activity.DIED)


def describe_job_stop(status: RunStatus) -> str:
    """Say what `ray job stop` has cost a run, or return an empty string if that command hasn't ended the run."""
    if status.state is not Activity.STOPPED or status.job_stop_seconds is None:
        return ""
    if status.saved is None or not status.saved.steps_since_checkpoint:
        return "by `ray job stop`"
    return (
        f"by `ray job stop`, which lost {plural(status.saved.steps_since_checkpoint, 'step')}. If a save needs more"
        f" than {status.job_stop_seconds:g} s, raise RAY_JOB_STOP_WAIT_TIME_S"
    )


def _activity(state: CoordinatorState) -> Activity:
    """Translate the coordinator's phase into the state that users see. The driver sets the final state of a run."""
    if state.phase is Phase.RUNNING:
        if state.generation.exit_request is not None:
            return Activity.SAVING
        return Activity.SETTING_UP if is_setting_up(state) else Activity.TRAINING
    if state.phase is Phase.STOPPING:
        return Activity.STOPPING
    if state.phase in (Phase.SETTLING, Phase.DONE):
        return Activity.FAILED
    if state.phase is Phase.RENDEZVOUS and state.rendezvous.shortage is Shortage.CAPACITY:
        return Activity.WAITING

    earlier_generations = state.generation.number - 1
    if state.phase is not Phase.FORMING:
        earlier_generations += 1  # The upcoming generation hasn't been numbered yet.
    return Activity.RE_FORMING if earlier_generations else Activity.STARTING


def _failed_rank(state: CoordinatorState) -> FailedRank | None:
    """Return the rank that caused the latest incident, or None if no rank did."""
    if state.run.incidents.newest is None or not state.run.incidents.newest.failures:
        return None
    _, root_cause = state.run.incidents.newest.root_cause()
    if root_cause.rank is None:
        return None
    return FailedRank(generation=root_cause.generation, rank=root_cause.rank, node_id=root_cause.node_id)


def _idle_ranks(state: CoordinatorState) -> tuple[IdleRanks, ...]:
    ranks: dict[tuple[str, bool], list[int]] = defaultdict(list)
    seconds: dict[tuple[str, bool], float] = defaultdict(float)
    idle_events = state.generation.plugins.get(Idleness).idle_events
    for rank, worker_id in state.generation.members.items():
        event = idle_events.get(worker_id)
        if event is not None:
            key = (shorten_for_json(event.place, MAX_PLACE_BYTES), event.waits)
            if key not in ranks and len(ranks) >= MAX_IDLE_GROUPS:
                key = ("other places", event.waits)
            ranks[key].append(rank)
            seconds[key] = max(seconds[key], event.seconds + state.now - event.at)
    return tuple(
        IdleRanks(ranks=tuple(ranks[place, waits]), place=place, waits=waits, seconds=seconds[place, waits])
        for place, waits in ranks
    )


def _excluded_reserved_nodes(state: CoordinatorState) -> tuple[str, ...]:
    nodes = [state.cluster.nodes[node_id] for node_id in sorted(state.cluster.unhealthy_nodes)]
    return tuple(state.cluster.name_of(node.id) for node in nodes if stays_reserved(state, node))


def _node_ranks(state: CoordinatorState) -> tuple[NodeRanks, ...]:
    """Return the nodes of the live generation. The ranks of a node are contiguous."""
    ranks: dict[tuple[str, str], list[int]] = defaultdict(list)
    for rank, worker_id in state.generation.members.items():
        worker = state.cluster.workers.get(worker_id)
        if worker is not None:
            ranks[worker.node, worker.host].append(rank)
    return tuple(
        NodeRanks(
            node_id=node, address=host, first=node_ranks[0], count=len(node_ranks), name=state.cluster.name_of(node)
        )
        for (node, host), node_ranks in ranks.items()
    )
