"""A run's status, for people who look at it from outside. The driver publishes it (`driver/status_publisher.py`).

`raylaunch status --json` prints its fields, so their names and meanings are stable. All times are in seconds since the
epoch.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from dataclasses import dataclass

from raylaunch.coordinator.costs import Costs
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.run_state import RunState


class Activity(str, enum.Enum):
    """What a run is doing, as users see it."""

    IDLE = "idle"  # a launcher without a run
    WAITING = "waiting"  # for room in the cluster
    STARTING = "starting"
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
    #: Whether they wait there for other ranks.
    waits: bool
    #: The longest time that one of them has been there, in seconds.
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
    #: The number of ranks that train or are forming a group, and the bounds. After the run's end: of the last group.
    ranks: int
    min_ranks: int
    max_ranks: int
    #: The number of the newest group, and when all of its ranks had joined it; 0: they haven't yet.
    generation: int
    formed: float
    #: The failure after which it was formed; "": it followed none.
    cause: str
    #: The rank that caused the last failure; None: none has failed.
    failed: FailedRank | None
    #: All failures that were followed by a restart, those since the last progress, and how many of these are allowed.
    restarts: int
    restarts_used: int
    max_restarts: int
    #: The last step that the program has reported, and when; -1 and 0: none.
    step: int
    step_time: float
    #: 0: not known.
    total_steps: int
    #: The average speed of the newest group; 0: not known.
    steps_per_second: float
    costs: Costs
    #: Ranks in which nothing has moved for a minute or more, although others work.
    idle: tuple[IdleRanks, ...]
    #: The newest messages for the user, oldest first.
    messages: tuple[StatusMessage, ...]
    nodes: tuple[NodeRanks, ...]
    #: When the run was requested.
    started: float
    # The driver fills in the rest.
    #: When this status was written.
    written: float = 0.0
    #: The name of the launcher that the run belongs to. Otherwise the run's id.
    launcher: str = ""
    #: The journal's path, on the driver's node. Its folder has the same path as those of the ranks' output.
    journal: str = ""
    #: The driver's node, host and process.
    driver_node: str = ""
    driver_host: str = ""
    driver_pid: int = 0


def status_of(c: RunState, epoch: float) -> RunStatus:
    """Return a run's status. `epoch`: what to add to the times of events, to get seconds since the epoch."""
    recovery = c.recoveries[-1] if c.recoveries and c.recoveries[-1].generation == c.generation else None
    bounds, steps = c.spec.bounds, c.reported
    begun = c.generation in c.restarts_before  # otherwise it belongs to the launcher's previous run
    return RunStatus(
        run=c.spec.run_id,
        state=_activity(c),
        ranks=len(c.members),
        min_ranks=bounds.min_workers,
        max_ranks=bounds.max_workers,
        generation=c.generation if begun else 0,
        formed=c.formed_at + epoch if begun and c.formed_at >= c.promoted_at else 0.0,
        cause="" if recovery is None else recovery.describe(),
        failed=_failed(c),
        restarts=c.restarts,
        restarts_used=c.restarts - c.forgiven,
        max_restarts=c.spec.max_restarts,
        step=-1 if steps is None else steps.step,
        step_time=0.0 if steps is None else steps.at + epoch,
        total_steps=c.total_steps,
        steps_per_second=(steps.step - steps.first) / steps.seconds if steps is not None and steps.seconds else 0.0,
        costs=c.costs,
        idle=_idle(c),
        messages=tuple([StatusMessage(at + epoch, text) for at, text in c.told]),
        nodes=_nodes(c),
        started=c.requested_at + epoch,
    )


def _activity(c: RunState) -> Activity:
    if c.phase is Phase.RUNNING:
        return Activity.TRAINING if c.leaving is None else Activity.SAVING
    if c.phase is Phase.STOPPING:
        return Activity.STOPPING
    if c.phase in (Phase.SETTLING, Phase.HELD, Phase.DONE):
        return Activity.FAILED
    if c.phase is Phase.RENDEZVOUS and c.gathering.short_of == "room":
        return Activity.WAITING
    earlier = len(c.restarts_before) - (c.phase is Phase.FORMING)
    return Activity.RE_FORMING if earlier else Activity.STARTING


def _failed(c: RunState) -> FailedRank | None:
    if c.incident is None or not c.incident.failures:
        return None
    _, cause = c.incident.cause()
    return None if cause.rank is None else FailedRank(cause.generation, cause.rank, cause.node)


def _idle(c: RunState) -> tuple[IdleRanks, ...]:
    ranks: dict[tuple[str, bool], list[int]] = defaultdict(list)
    seconds: dict[tuple[str, bool], float] = defaultdict(float)
    for rank, number in c.members.items():
        if (report := c.idle.get(number)) is not None:
            place = report.place, report.waits
            ranks[place].append(rank)
            seconds[place] = max(seconds[place], report.seconds + c.now - report.at)
    return tuple([IdleRanks(tuple(ranks[place]), *place, seconds[place]) for place in ranks])


def _nodes(c: RunState) -> tuple[NodeRanks, ...]:
    """Return the nodes of the live generation. The ranks of a node follow one another."""
    ranks: dict[tuple[str, str], list[int]] = defaultdict(list)
    for rank, number in c.members.items():
        worker = c.cluster.workers.get(number)
        if worker is not None:
            ranks[worker.node, worker.host].append(rank)
    return tuple([NodeRanks(*where, some[0], len(some)) for where, some in ranks.items()])
