"""Remembers the exceptions since a run's last progress, so that the next generation saves, and a NaN can end the run.

A *divergence* is a NaN or an infinity that `State` has found. State checks only when it saves, so it finds the same NaN
at different steps, which may look like progress. Before it raises the error, State therefore reports the range of steps
in which the NaN has arisen. The divergence has returned if two ranges overlap. After the restart, State checks each
step of the range, so the second error names the exact step.

A generation that follows an exception writes its snapshot as a checkpoint (`Assignment.follows_exception`). After the
first exception, training may continue during that checkpoint. After a second exception or a divergence, the end of the
run is near, so the next generation waits for the checkpoint. A divergence counts as repeated only in a generation that
was promoted after the first event, so the run ends only after that checkpoint.
"""

from __future__ import annotations

from typing import NamedTuple

from raylaunch._internal.core.protocol.events import StateUsed
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import EndKind, Failure


class _Divergence(NamedTuple):
    """The first and the last step in which a NaN may have arisen, and the first generation after its event."""

    first_step: int
    last_step: int
    next_generation: int


class ErrorHistory:
    """The exceptions of one run that may still return."""

    def __init__(self) -> None:
        #: The first generation after the latest exception, or None if the run has made progress since then.
        self._generation_after_exception: int | None = None
        #: The generation that has raised all exceptions since the last progress, unless it has found a divergence.
        self._only_generation: int | None = None
        self._divergence: _Divergence | None = None
        self._divergence_event: StateUsed | None = None

    @property
    def has_unresolved_exception(self) -> bool:
        """Whether the program has raised an exception, and no later generation has made progress."""
        return self._generation_after_exception is not None

    @property
    def is_first_exception(self) -> bool:
        """Whether only one generation has an unresolved exception, and that exception is no divergence."""
        return self.has_unresolved_exception and self._only_generation is not None

    @property
    def last_suspect_step(self) -> int | None:
        """The last step in which the latest NaN may have arisen, or None if the current loop has had no NaN."""
        return None if self._divergence is None else self._divergence.last_step

    def record_suspect_steps(self, event: StateUsed) -> None:
        """Keep State's event of a NaN. It counts only if a rank then fails, since a program may catch the error."""
        if self._divergence_event is None or event.generation >= self._divergence_event.generation:
            self._divergence_event = event

    def record(self, failure: Failure, *, next_generation: int) -> bool:
        """Record a rank's failure, and return whether an earlier divergence has returned.

        Args:
            failure: The failure.
            next_generation: The first generation that is promoted after this event.
        """
        cause = failure.ending._cause
        is_exception = failure.ending.kind is EndKind.RAISED or cause is Cause.MISMATCH
        if not is_exception or cause.is_collateral:
            return False

        is_divergence = cause is Cause.DIVERGENCE
        # Another rank may have reported the same incident, perhaps before the next generation began.
        if is_divergence or failure.generation != self._only_generation:
            is_first = not self.has_unresolved_exception and not is_divergence
            self._only_generation = failure.generation if is_first else None
            self._generation_after_exception = next_generation

        return is_divergence and self._record_divergence(failure.generation, next_generation=next_generation)

    def _record_divergence(self, generation: int, *, next_generation: int) -> bool:
        event = self._divergence_event
        if event is None or event.generation != generation:
            return False
        divergence = _Divergence(
            first_step=event.first_suspect_step, last_step=event.last_suspect_step, next_generation=next_generation
        )
        earlier = self._divergence
        if earlier is None or divergence.first_step > earlier.last_step or divergence.last_step < earlier.first_step:
            self._divergence = divergence
            return False
        return generation >= earlier.next_generation

    def record_progress(self, generation: int) -> None:
        """Forget the exceptions that preceded a generation, because that generation has reported a new highest step."""
        if self._generation_after_exception is not None and self._generation_after_exception <= generation:
            self._generation_after_exception = None

    def record_next_loop(self, generation: int) -> None:
        """Forget a divergence that preceded a generation, whose new loop uses the same step numbers again."""
        if self._divergence is not None and self._divergence.next_generation <= generation:
            self._divergence = None
