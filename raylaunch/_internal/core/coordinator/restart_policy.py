"""Decides what follows a failure: whether the run continues, on which nodes, and after which delay.

The policy doesn't judge whether an exception is a bug (ADR 60). It has three parts:

1. `decide` applies the remedy of the failure's cause, for a rank or for a spare. Unless `max_restarts` is a number, the
   program's own exception restarts only a program that can resume.
2. `RestartPolicy.charge` counts a restart against `max_restarts`. The count is reset whenever the program reports a new
   highest step. The step at which the run begins doesn't count.
3. `RestartPolicy.backoff` and `RestartPolicy.outage_delay` delay the next generation. A file system or a network that
   the ranks need may be overloaded or restarting.

`decisions/failures.py` charges each incident once. Four kinds of failure aren't charged:

- A failure while a planned change is being prepared, because a free restart was due anyway. Only one such failure
  is free until the next progress, because an error that prevents the change could otherwise return forever.
- A failure on a draining node, because the node's loss was announced.
- A grown generation that fails before its first step. The run returns to the size that has worked.
- A spare that fails, because no training is interrupted. `decisions/startup_failures.py` limits the spare's retries.
"""

from __future__ import annotations

import math
import zlib
from typing import NamedTuple

from raylaunch._internal.core.coordinator.repeated_errors import ErrorHistory
from raylaunch._internal.core.protocol.events import StepReached
from raylaunch._internal.failures.causes import Cause, Origin, Remedy

#: A run counts as new for this many seconds. If the program reports no steps, a generation that has run for this long
#: also resets the backoff.
PROGRESS_SECONDS = 30.0
#: If the program reports no steps, only generations shorter than this cause a backoff.
SHORT_GENERATION_SECONDS = 2.0
#: The longest backoff after 1, 2, 3, ... consecutive generations have failed without progress.
BACKOFF_SECONDS = (0.0, 0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
#: The longer a run has trained, the more an early end costs. So a run waits out an outage for this fraction of its
#: running time, up to a limit. The values are chosen: after an hour, they give 144 s.
PATIENCE_FRACTION = 0.04
MAX_PATIENCE_SECONDS = 300.0
#: The share of that time between two starts, for the first, second and every further restart without progress.
PATIENCE_SHARES = (0.0, 0.25, 1.0)

#: The exceptions of the program. gloo's abort after mismatched collectives is an exception that nothing can catch.
PROGRAM_EXCEPTIONS = (Cause.EXCEPTION, Cause.MISMATCH)
CANNOT_RESUME = (
    "the function isn't restarted, because it has neither saved a State nor reported a step, so it might train from the"
    " beginning and overwrite its files (for restarts, pass max_restarts=3)"
)


class Verdict(NamedTuple):
    """The consequence of a failure. By default, the run restarts, or the spare is replaced."""

    #: Why the run ends, or "" if the run continues.
    end_reason: str = ""
    excludes_node: bool = False


def decide(
    cause: Cause,
    *,
    is_spare: bool,
    is_first_start: bool,
    may_repeat_training: bool = False,
    has_returned: bool = False,
) -> Verdict:
    """Return what follows the failure of a rank or a spare. A restart must also fit into the budget.

    Args:
        cause: The cause of the failure.
        is_spare: Whether the worker had no rank. The last two arguments apply only to ranks.
        is_first_start: Whether the worker belongs to the first generation, or was started for that generation.
        may_repeat_training: Whether the run has neither the user's `max_restarts` nor a program that can resume.
        has_returned: Whether a restart has already failed to repair this divergence. See `ErrorHistory.record`.
    """
    remedy = cause.remedy
    if remedy is Remedy.EXCLUDE_NODE:
        return Verdict(excludes_node=True)
    if remedy is not Remedy.RESTART:
        if is_spare and not is_first_start:  # The same start has worked before, so the cause is probably an outage.
            return Verdict()
        if remedy is Remedy.END_RUN_OR_EXCLUDE_NODE and not is_first_start:
            return Verdict(excludes_node=True)
        reason = "no_restart_on names this exception" if cause is Cause.NO_RESTART else "a restart can't help"
        return Verdict(end_reason=reason)

    if cause is Cause.DIVERGENCE and has_returned:
        reason = "the NaN or infinity has returned after a restart from finite values, so a restart can't help"
        return Verdict(end_reason=reason)

    if may_repeat_training and cause in PROGRAM_EXCEPTIONS:
        return Verdict(end_reason=CANNOT_RESUME)
    return Verdict()


class RestartPolicy:
    """Counts the failures and restarts of one run, for the second and the third part of the policy."""

    def __init__(self, *, max_restarts: int = 0) -> None:
        self._max_restarts = max_restarts
        #: The number of restarts in the whole run.
        self.total = 0
        #: The number of restarts before the generation that reached the highest step. These restarts are forgiven.
        self.before_progress = 0
        #: The number of consecutive generations that have failed without progress.
        self.failures_without_progress = 0
        #: The time from the formation to the end, summed over the generations that have ended.
        self.running_seconds = 0.0
        #: The time of the last progress.
        self.progress_at = -math.inf
        #: The event of the highest step, or None if the program hasn't reported a step.
        self._highest_event: StepReached | None = None
        #: The value of `total` when each recent generation began. Three are kept, because steps may be reported late.
        self._total_at_start: dict[int, int] = {}
        #: The last generation whose failure wasn't charged because of a planned change.
        self.excused_generation: int | None = None
        #: The value of `progress_at` at that failure.
        self._progress_at_excuse: float | None = None
        self.errors = ErrorHistory()

    @property
    def used(self) -> int:
        """The number of restarts that count against `max_restarts`."""
        return self.total - self.before_progress

    def begin_generation(self, generation: int) -> None:
        self._total_at_start[generation] = self.total
        self._total_at_start.pop(generation - 3, None)

    def record_highest_step(self, event: StepReached) -> bool:
        """Record a new highest step, and return whether it is progress, which forgives the earlier restarts."""
        earlier_loop = 0 if self._highest_event is None else self._highest_event.loop
        is_first_event = self._highest_event is None and event.loop == 0
        if event.loop > earlier_loop:
            self.errors.record_next_loop(event.generation)
        self._highest_event = event

        # An agent may miss the last steps of a loop or of a generation. So any later start is progress too, provided
        # that no generation has come that far.
        is_start_of_run = is_first_event and event.step <= (event.loaded or 0)
        if is_start_of_run:
            return False
        self.errors.record_progress(event.generation)
        self.before_progress = self._total_at_start.get(event.generation, self.before_progress)
        self._record_progress(event.at)
        return True

    def record_running_time(self, *, formed_at: float, now: float) -> None:
        """Record the end of a generation that has run since `formed_at`, which may reset the backoff."""
        self.running_seconds += now - formed_at
        if self._highest_event is None and now >= formed_at + PROGRESS_SECONDS:
            self._record_progress(now)

    def excuse(self, generation: int) -> bool:
        """Record a failure during a planned change, and return whether its restart is free."""
        if self._progress_at_excuse == self.progress_at:
            return False
        self._progress_at_excuse = self.progress_at
        self.excused_generation = generation
        return True

    def refusal(self) -> str | None:
        """Return why a failure would end the run now, or None if a restart would follow. This changes nothing."""
        is_limited = self._max_restarts >= 0
        if is_limited and self.used >= self._max_restarts:
            return self._describe_used_restarts()
        return None

    def charge(self, *, promoted_at: float | None) -> str | None:
        """Count a failure. Return why the run must end, or count the restart and return None.

        Args:
            promoted_at: When the ranks of the failing generation were promoted. None if workers have failed to start.
        """
        if promoted_at is not None and self.progress_at <= promoted_at:
            self.failures_without_progress += 1
        refusal = self.refusal()
        if refusal is None:
            self.total += 1
        return refusal

    def backoff(self, *, promoted_at: float, now: float, seed: str) -> float:
        """Return the delay in seconds that keeps a crash loop from overloading the cluster.

        Args:
            promoted_at: When the ranks of the failed generation were promoted.
            now: The current time.
            seed: Determines the jitter, which keeps several runs from restarting at the same moment.
        """
        may_have_trained = self._highest_event is None and now >= promoted_at + SHORT_GENERATION_SECONDS
        if not self.failures_without_progress or may_have_trained:
            return 0.0
        failures = min(self.failures_without_progress, len(BACKOFF_SECONDS))
        max_delay = BACKOFF_SECONDS[failures - 1]
        return max_delay * (0.5 + jitter(seed) / 2)

    def outage_delay(self, cause: Cause, *, generation_seconds: float) -> float:
        """Return the delay in seconds that keeps an outage from using up the restarts of a long run.

        Args:
            cause: The cause of the failure. A killed rank or a lost node doesn't point to an outage.
            generation_seconds: How long the failed generation has lasted. Its attempt counts as a part of the wait.
        """
        if self.running_seconds < PROGRESS_SECONDS or cause.origin is Origin.NODE or not self.used:
            return 0.0
        patience = min(PATIENCE_FRACTION * self.running_seconds, MAX_PATIENCE_SECONDS)
        share = PATIENCE_SHARES[min(self.used, len(PATIENCE_SHARES)) - 1]
        return max(0.0, share * patience - generation_seconds)

    def _record_progress(self, at: float) -> None:
        self.progress_at = at
        self.failures_without_progress = 0

    def _describe_used_restarts(self) -> str:
        if self._max_restarts == 0:
            return "max_restarts=0 allows no restart"
        if self._max_restarts == 1:
            text = "the only restart is used up"
        else:
            text = f"all {self._max_restarts} restarts are used up"

        if self._highest_event is not None:
            text += f" without progress beyond step {self._highest_event.step}"
            if self._highest_event.total:
                text += f"/{self._highest_event.total}"
        return text


def jitter(seed: str) -> float:
    """Return a deterministic jitter in [0, 1). The state machine must not use random numbers."""
    return zlib.crc32(seed.encode()) % 1000 / 1000
