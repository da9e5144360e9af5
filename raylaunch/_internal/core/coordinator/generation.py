"""The parts of the coordinator's state that last for one generation, or for the rendezvous that precedes it.

`state.py` creates these objects. `decisions/formation.py` explains the rendezvous, and `decisions/scaling.py` explains
planned changes.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field

from raylaunch._internal.core.coordinator.hooks import PluginState

#: A long wait is logged after this many seconds, and then at doubling intervals.
FIRST_REMINDER_SECONDS = 10.0
#: The intervals double this many times, which makes the longest interval about ten minutes.
MAX_REMINDER_DOUBLINGS = 6
#: How long a rendezvous waits for a probe of the nodes, in seconds. A probe normally takes milliseconds.
PROBE_SECONDS = 3.0


@dataclass(slots=True, eq=False)
class Reminder:
    """Schedules the log messages about a long wait."""

    due_at: float
    count: int = 0

    def fire(self, now: float) -> bool:
        """Return whether a message is due. If so, schedule the next one."""
        if now < self.due_at:
            return False
        self.count += 1
        self.due_at = now + FIRST_REMINDER_SECONDS * 2 ** min(self.count, MAX_REMINDER_DOUBLINGS)
        return True


class Shortage(enum.Enum):
    """The reason why a rendezvous hasn't reached the run's minimum size."""

    #: Too few bundles are placed on healthy nodes. `timeouts.placement` applies.
    CAPACITY = enum.auto()
    #: There are enough bundles, but their workers are still starting. `timeouts.start` applies.
    READY_WORKERS = enum.auto()


class Rendezvous:
    """The wait for enough ready spares to form a generation."""

    def __init__(self, began_at: float, expected_bundles: int = 0) -> None:
        #: When the rendezvous began. During the backoff after a failure, this time lies in the future.
        self.began_at = began_at
        #: The rendezvous waits up to `timeouts.start` for this many bundles to become usable. A planned change sets
        #: this, so that slow workers don't make the run shrink. Bundles beyond this number only get a short *last
        #: call* (see `decisions/formation.py`), because training is paused during the wait.
        self.expected_bundles = expected_bundles
        #: When enough bundles for the minimum size became ready, or None while too few are ready.
        self.minimum_ready_at: float | None = None
        self.shortage: Shortage | None = None
        self.shortage_began_at = 0.0
        #: The seconds spent in each kind of shortage before `shortage_began_at`.
        self._waited_seconds = dict.fromkeys(Shortage, 0.0)
        #: Whether all placement groups were released and requested again during this shortage of capacity.
        self.renewed = False
        #: Whether the run waits for its turn in a busy cluster, for which there is no default timeout.
        self.is_queued = False
        #: How long this shortage of capacity had lasted when the run was last queued. The timeout counts from there.
        self.queued_seconds = 0.0
        #: Ray's error message, if Ray has rejected or removed the minimum group.
        self.refusal: str | None = None
        #: The nodes that their agents have rejected since this rendezvous began. `decisions/exclusion.py` adds them.
        self.rejected_nodes: set[str] = set()
        self.growth_requested_at = -math.inf
        #: Until this time, the rendezvous waits for `NodesProbed`.
        self.probe_deadline = -math.inf
        self.reminder = Reminder(due_at=began_at + FIRST_REMINDER_SECONDS)
        self._last_start_failure: str | None = None

    def expect(self, bundles: int) -> None:
        self.expected_bundles = max(self.expected_bundles, bundles)

    def require_probe(self, now: float) -> None:
        """Wait for a probe of the nodes. Ray takes seconds to report a lost node, whose spares seem ready meanwhile."""
        self.probe_deadline = now + PROBE_SECONDS

    def record_probe(self) -> None:
        self.probe_deadline = -math.inf

    def record_minimum_ready(self, now: float) -> float:
        """Record that enough bundles for the minimum size are ready, and return the time when they became ready."""
        if self.minimum_ready_at is None:
            self.pause_timeouts(now)
            self.minimum_ready_at = now
        return self.minimum_ready_at

    def record_shortage(self, shortage: Shortage, now: float) -> float:
        """Record why too few bundles are ready, and return the total seconds spent in this kind of shortage."""
        self._set_shortage(shortage, now)
        if shortage is Shortage.READY_WORKERS:
            # There is enough capacity now, so a later shortage of capacity gets the full timeout again.
            self._waited_seconds[Shortage.CAPACITY] = 0.0
            self.renewed = False
            self.is_queued = False
            self.queued_seconds = 0.0
        return self._waited_seconds[shortage] + now - self.shortage_began_at

    def record_queueing(self, *, is_queued: bool, elapsed: float) -> None:
        """Record whether the run waits for its turn, `elapsed` seconds into a shortage of capacity."""
        if is_queued or self.is_queued:
            self.queued_seconds = elapsed
        self.is_queued = is_queued

    def pause_timeouts(self, now: float) -> None:
        """Stop counting time against the timeouts until the next call of `record_shortage`."""
        self._set_shortage(None, now)

    def _set_shortage(self, shortage: Shortage | None, now: float) -> None:
        self.minimum_ready_at = None
        if shortage is self.shortage:
            return
        if self.shortage is not None:
            self._waited_seconds[self.shortage] += now - self.shortage_began_at
        self.shortage = shortage
        self.shortage_began_at = now

    def reset_start_timeout(self, now: float) -> None:
        """Give new workers the full `timeouts.start`."""
        self._waited_seconds[Shortage.READY_WORKERS] = 0.0
        self.shortage_began_at = now

    def record_renewal(self, now: float) -> None:
        self.renewed = True
        self.pause_timeouts(now)

    def record_refusal(self, message: str) -> None:
        self.refusal = message

    def record_growth_request(self, now: float) -> None:
        self.growth_requested_at = now

    def record_start_failure(self, description: str) -> bool:
        """Record why a worker failed to start, and return whether the reason differs from the last one."""
        is_new = description != self._last_start_failure
        self._last_start_failure = description
        return is_new

    def remind_now(self, now: float) -> None:
        self.reminder = Reminder(now)


@dataclass(slots=True, eq=False)
class PlannedChange:
    """A restart for growth or for a drain, which is postponed until the spares are ready.

    `decisions/scaling.py` modifies the fields.
    """

    reason: str
    #: The ids of the spares to wait for. These spares share their slots with running ranks, and weren't ready yet when
    #: the change was planned.
    awaited_spares: set[int]
    #: For a while after this time, the change waits for further new bundles, so that one restart can add them all.
    planned_at: float
    #: When to stop waiting for the spares. If a node is draining, the run then restarts anyway. If the run is growing,
    #: it replaces the late spares and plans the change again.
    deadline: float


@dataclass(slots=True, eq=False, kw_only=True)
class Deadline:
    """When ranks that were asked to exit are killed. `decisions/graceful_exit.py` modifies the fields."""

    at: float
    #: The latest time to which a save can postpone `at`.
    latest: float
    #: How long the ranks may still take once no save is to be expected.
    exit_seconds: float
    #: When the user is next told that the run waits for a save.
    reminder_at: float = 0.0

    @classmethod
    def after(cls, now: float, *, exit_seconds: float, save_seconds: float = 0.0) -> Deadline:
        return cls(at=now + exit_seconds, latest=now + max(exit_seconds, save_seconds), exit_seconds=exit_seconds)


@dataclass(slots=True, eq=False)
class ExitRequest:
    """A request that the ranks save a checkpoint and exit. `decisions/graceful_exit.py` modifies it."""

    reason: str
    #: The time between SIGTERM and SIGKILL, if the program ignores notices.
    grace_seconds: float
    #: When the remaining ranks are killed. This is None until a rank has exited or has ignored the notice.
    deadline: Deadline | None = None


@dataclass(slots=True, eq=False)
class RequestedSave:
    """The latest notice that has asked the ranks to save."""

    reason: str
    #: The step of State's newest checkpoint when the notice was sent, or None if no checkpoint was known.
    earlier_checkpoint_step: int | None


@dataclass(slots=True, eq=False)
class Generation:
    """One process group, from the promotion of its ranks until it is fenced."""

    #: Generations count from 1. The number is 0 until the first generation begins.
    number: int = 0
    world_size: int = 0
    num_nodes: int = 0
    promoted_at: float = 0.0
    #: When the last rank joined the process group, or None if some ranks haven't joined.
    formed_at: float | None = None
    #: When a rank first finished a step, or None if no step was reported. The event may arrive before all ranks
    #: are known to have joined, or after the generation has ended.
    first_step_at: float | None = None

    # The remaining fields apply only while the generation is live.
    #: Worker ids by rank.
    members: dict[int, int] = field(default_factory=dict)
    #: Schedules the log messages while the run waits for the ranks to join, and later for their first step.
    reminder: Reminder = field(default_factory=lambda: Reminder(math.inf))
    #: The number of ranks that have joined, and the number whose return values the driver has collected.
    joined: int = 0
    collected: int = 0
    #: Whether a rank has completed its program. Its exit handlers may still be running.
    has_finished_rank: bool = False
    #: The earliest time at which `decisions/spares.py` prepares further spares, or None if no spares are needed.
    spares_due_at: float | None = None
    plan: PlannedChange | None = None
    exit_request: ExitRequest | None = None
    requested_save: RequestedSave | None = None
    #: Whether a rank has received a notice without ever having called `Context.between_steps`.
    ignores_notices: bool = False
    #: The latest `SaveChecked.can_save`, by worker id.
    can_save: dict[int, bool] = field(default_factory=dict)
    #: Whether a rank has failed or was signaled after a request to exit, so that the ranks can't save together.
    is_broken: bool = False
    #: Whether the ranks are known to hang. A plugin sets this field.
    is_hung: bool = False
    plugins: PluginState = field(default_factory=PluginState)
    _warned_topics: set[str] = field(default_factory=set)

    @property
    def exiting(self) -> bool:
        """Whether the ranks are expected to exit, in which case an exit isn't a failure."""
        return self.exit_request is not None and self.exit_request.deadline is not None

    def summary(self) -> Generation:
        """Return a copy with only those fields that remain meaningful after the generation has ended."""
        return Generation(
            number=self.number,
            world_size=self.world_size,
            num_nodes=self.num_nodes,
            promoted_at=self.promoted_at,
            formed_at=self.formed_at,
            first_step_at=self.first_step_at,
        )

    def record_joined(self) -> None:
        self.joined += 1

    def record_formed(self, now: float) -> None:
        self.formed_at = now
        self.reminder = Reminder(due_at=now + FIRST_REMINDER_SECONDS)

    def record_first_step(self, at: float) -> None:
        self.first_step_at = at

    def record_finished_rank(self) -> None:
        self.has_finished_rank = True

    def record_collected(self) -> None:
        self.collected += 1

    def record_requested_save(self, reason: str, *, checkpoint_step: int | None) -> None:
        """Record that the ranks were asked to save, at a time when the newest checkpoint had the given step."""
        self.requested_save = RequestedSave(reason=reason, earlier_checkpoint_step=checkpoint_step)

    def record_ignored_notice(self) -> None:
        self.ignores_notices = True

    def first_warning(self, topic: str) -> bool:
        """Record a warning on the given topic, and return whether it is the first such warning in this generation."""
        is_first = topic not in self._warned_topics
        self._warned_topics.add(topic)
        return is_first

    def schedule_spares(self, at: float | None) -> None:
        """Set when to prepare further spares. Passing None means that no spares are needed."""
        self.spares_due_at = at

    def plan_change(self, plan: PlannedChange) -> None:
        self.plan = plan

    def drop_plan(self) -> None:
        self.plan = None

    def record_exit_request(self, reason: str, *, grace_seconds: float) -> ExitRequest:
        """Record that the ranks are asked to exit, and return the request."""
        self.exit_request = ExitRequest(reason=reason, grace_seconds=grace_seconds)
        return self.exit_request

    def cancel_change(self) -> None:
        """Discard the planned change and the exit request, so that `decisions/scaling.py` decides on both again."""
        self.plan = None
        self.exit_request = None
