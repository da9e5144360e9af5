"""Decides whether a run continues after a failure, and after which delay.

All rules depend on progress. A run makes progress when its program reports a new highest step. The step at which
the run begins doesn't count. If the program has never reported a step, a generation that has run for
`PROGRESS_SECONDS` counts as progress too.

1. `max_restarts` limits the number of restarts. The count is reset whenever the program reports a new highest step.
   Running time alone never resets the count.
2. After several consecutive failures without progress, the next generation is delayed. A file system or a network that
   the ranks need may be overloaded or restarting.

`decisions/failures.py` calls `RestartPolicy.charge` once for each incident. Five kinds of failure never reach the
policy:

- A failure on a draining node isn't counted, because the node's loss was announced.
- A fatal error ends the run regardless of the limits. The exception is a node that turns out to be unable to run a
  rank after the first generation. That node is excluded, and the incident is counted as usual.
- A grown generation that fails before its first step makes the run return to the size that has worked.
- An early typo ends the run at once, and an error that returns can end the run before the limit. See
  `repeated_errors.py`.
- A spare that fails interrupts no training. `decisions/startup_failures.py` limits how often the spare is replaced.
"""

from __future__ import annotations

import math
import zlib

from raylaunch._internal.core.coordinator.repeated_errors import ErrorHistory
from raylaunch._internal.core.protocol.events import StepReached

#: If the program reports no steps, a generation that has run for this many seconds counts as progress.
PROGRESS_SECONDS = 30.0
#: If the program reports no steps, only generations shorter than this cause a backoff.
SHORT_GENERATION_SECONDS = 2.0
#: The longest backoff after 1, 2, 3, ... consecutive generations have failed without progress.
BACKOFF_SECONDS = (0.0, 0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0)


class RestartPolicy:
    """Counts the failures and restarts of one run, and applies the rules in the module's docstring."""

    def __init__(self, *, max_restarts: int = 0, retry_repeated_exceptions: bool = False) -> None:
        self._max_restarts = max_restarts
        #: The number of restarts in the whole run.
        self.total = 0
        #: The number of restarts before the generation that reached the highest step. These restarts are forgiven.
        self.before_progress = 0
        #: The number of consecutive generations that have failed without progress.
        self.failures_without_progress = 0
        #: The time from the first step to the end, summed over the generations that have ended.
        self.trained_seconds = 0.0
        #: The time of the last progress.
        self.progress_at = -math.inf
        #: The event of the highest step, or None if the program hasn't reported a step.
        self._highest_event: StepReached | None = None
        #: The value of `total` when each recent generation began. Three are kept, because steps may be reported late.
        self._total_at_start: dict[int, int] = {}
        self.errors = ErrorHistory(retry_repeated_exceptions=retry_repeated_exceptions)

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

    def record_running_time(self, *, formed_at: float, now: float, trained_seconds: float) -> None:
        """Record the end of a generation that has run since `formed_at`, which may count as progress."""
        self.trained_seconds += trained_seconds
        if self._highest_event is None and now >= formed_at + PROGRESS_SECONDS:
            self._record_progress(now)
            # A program may load its model for minutes, and then meet the same bug in its first steps.
            if trained_seconds >= PROGRESS_SECONDS:
                self.errors.record_long_training(max(self._total_at_start, default=0))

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
        """Return the delay in seconds before the next generation.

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
