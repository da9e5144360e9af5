"""State that lasts for one generation, or for the rendezvous before it."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field

from raylaunch.core.coordinator.hooks import PluginState

#: A long wait is logged after this many seconds, and then at doubling intervals.
FIRST_REMINDER_SECONDS = 10.0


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
        self.due_at = now + FIRST_REMINDER_SECONDS * 2**self.count
        return True


class Shortage(enum.Enum):
    """Why a rendezvous has less than the minimum."""

    ROOM = enum.auto()  # too few usable bundles; limited by `timeouts.placement`
    READY_WORKERS = enum.auto()  # enough bundles, but their workers are starting; limited by `timeouts.start`


class Rendezvous:
    """The wait for enough ready spares to form a generation."""

    def __init__(self, began_at: float, expected: int = 0) -> None:
        #: In the future during a backoff.
        self.began_at = began_at
        #: After a planned change, the number of bundles to wait for so that the group doesn't shrink. Further bundles
        #: get only `timeouts.last_call`, because training is interrupted.
        self.expected = expected
        #: When the minimum became ready, or None while it isn't.
        self.minimum_ready_at: float | None = None
        self.shortage: Shortage | None = None
        self.shortage_began_at = 0.0
        #: The accumulated seconds of each kind of shortage, without the current period.
        self._waited = dict.fromkeys(Shortage, 0.0)
        #: Whether all groups were released and requested again during this shortage of bundles.
        self.renewed = False
        #: Ray's error message, if it has rejected the minimum group.
        self.refusal = ""
        self.growth_requested_at = -math.inf
        self.reminder = Reminder(began_at + FIRST_REMINDER_SECONDS)
        self._last_start_failure = ""

    def expect(self, bundles: int) -> None:
        """Wait for at least this many bundles."""
        self.expected = max(self.expected, bundles)

    def reach_minimum(self, now: float) -> float:
        """Record that the minimum is ready, and return when it became ready."""
        if self.minimum_ready_at is None:
            self.record_shortage(None, now)
            self.minimum_ready_at = now
        return self.minimum_ready_at

    def record_shortage(self, shortage: Shortage | None, now: float) -> float:
        """Record that less than the minimum is ready, and return the total duration of this kind of shortage.

        None stops the clock: no group is requested, so the time counts against no timeout.
        """
        self.minimum_ready_at = None
        if shortage is not self.shortage:
            if self.shortage is not None:
                self._waited[self.shortage] += now - self.shortage_began_at
            self.shortage, self.shortage_began_at = shortage, now
        if shortage is Shortage.READY_WORKERS:  # a later shortage of bundles counts from zero
            self._waited[Shortage.ROOM], self.renewed = 0.0, False
        return 0.0 if shortage is None else self._waited[shortage] + now - self.shortage_began_at

    def restart_start_timeout(self, now: float) -> None:
        """Give new workers the full `timeouts.start`."""
        self._waited[Shortage.READY_WORKERS], self.shortage_began_at = 0.0, now

    def record_renewal(self, now: float) -> None:
        """Record that all groups were released, to be requested again."""
        self.renewed = True
        self.record_shortage(None, now)

    def record_refusal(self, message: str) -> None:
        """Record why the minimum's group is gone."""
        self.refusal = message

    def record_growth_request(self, now: float) -> None:
        """Record that bundles above the minimum were requested."""
        self.growth_requested_at = now

    def record_start_failure(self, description: str) -> bool:
        """Record why a worker failed to start, and return whether the reason differs from the last one."""
        previous, self._last_start_failure = self._last_start_failure, description
        return description != previous

    def remind_now(self, now: float) -> None:
        """Restart the reminders, with the first one due now."""
        self.reminder = Reminder(now)


@dataclass(slots=True, eq=False)
class PlannedChange:
    """A change of the running group, for growth or a drain, that waits for spares."""

    reason: str
    #: The spares that were starting in occupied slots when the change was planned, and may still be.
    awaited: set[int]
    #: The end of the batching window, in which further new bundles can join the same restart.
    batch_until: float
    #: When to stop waiting for `awaited`. A drain then proceeds without them, leaving the ranks half of the node's
    #: remaining time to save. Before growth they are replaced.
    deadline: float


@dataclass(slots=True, eq=False)
class Leaving:
    """A request that the ranks save and exit. Owned by `graceful_exit.py`."""

    reason: str
    #: The seconds between SIGTERM and SIGKILL if the program ignores notices.
    grace: float
    #: When the ranks are killed. None: no limit yet.
    deadline: float | None = None


@dataclass(slots=True, eq=False)
class Generation:
    """One process group, from the promotion of its ranks until it is fenced."""

    #: 0 before the first generation.
    number: int = 0
    world_size: int = 0
    num_nodes: int = 0
    promoted_at: float = 0.0
    #: When all ranks had joined, or None.
    formed_at: float | None = None
    #: When a rank first finished a step, or None. It may be known before `formed_at`, or after the generation's end.
    first_step_at: float | None = None

    # The remaining fields apply only while the generation is live.
    #: Worker ids by rank.
    members: dict[int, int] = field(default_factory=dict)
    #: For the wait until all ranks have joined, and then for the first step.
    reminder: Reminder = field(default_factory=lambda: Reminder(math.inf))
    #: The number of ranks that have joined, and the number whose return values the driver has collected.
    joined: int = 0
    collected: int = 0
    #: The earliest time at which `spares.py` looks for missing spares again. None: no spare is missing.
    spares_due_at: float | None = None
    plan: PlannedChange | None = None
    leaving: Leaving | None = None
    ignores_notices: bool = False
    plugins: PluginState = field(default_factory=PluginState)
    _warnings: set[str] = field(default_factory=set)

    @property
    def exiting(self) -> bool:
        """Whether the ranks are expected to exit, in which case an exit isn't a failure."""
        return self.leaving is not None and self.leaving.deadline is not None

    def ended(self) -> Generation:
        """Return what remains of this generation after it is fenced."""
        times = self.promoted_at, self.formed_at, self.first_step_at
        return Generation(self.number, self.world_size, self.num_nodes, *times)

    def record_joined(self) -> None:
        """Count a rank that has joined the process group."""
        self.joined += 1

    def record_formed(self, now: float) -> None:
        """Record that all ranks have joined."""
        self.formed_at, self.reminder = now, Reminder(now + FIRST_REMINDER_SECONDS)

    def record_first_step(self, at: float) -> None:
        """Record that the program has set itself up, and trains."""
        self.first_step_at = at

    def record_collected(self) -> None:
        """Count a return value that the driver has received."""
        self.collected += 1

    def record_ignored_notice(self) -> bool:
        """Record that the program ignores notices, and return whether that is new."""
        known, self.ignores_notices = self.ignores_notices, True
        return not known

    def first_warning(self, topic: str) -> bool:
        """Return True once per topic, so that a warning isn't repeated within a generation."""
        first = topic not in self._warnings
        self._warnings.add(topic)
        return first

    def schedule_spares(self, at: float | None) -> None:
        """Set `spares_due_at`."""
        self.spares_due_at = at

    def plan_change(self, plan: PlannedChange | None) -> None:
        """Set or drop the planned change."""
        self.plan = plan

    def begin_leaving(self, reason: str, grace: float) -> Leaving:
        """Record that the ranks are asked to leave."""
        self.leaving = Leaving(reason, grace)
        return self.leaving

    def cancel_change(self) -> None:
        """Drop the planned change and the request to leave, so that both are decided again."""
        self.plan = self.leaving = None
