"""Recognizes errors that a restart hasn't repaired, so that the run ends instead of repeating the same steps.

Three kinds of error end a run when they return:

- A *bug* is a typo, an exception that doesn't point to the system, or gloo's abort after mismatched collectives. The
  bug has returned if the same exception comes from the same lines, and the run has made no progress in between. An
  exception that only one node has raised may be a fault of that node, so it is left to `decisions/exclusion.py` if the
  run could do without the node.
- A *wasted training* is a long training that ends in an exception, and that the next generation begins anew. It has
  returned if the same lines fail after the same number of steps, as when the final `torch.save` has a wrong path. A
  faulty node would hardly hit the same step twice. After a typo, the number of steps doesn't matter.
- A *divergence* is a NaN or an infinity that `State` has found. State checks only when it saves, so it finds the same
  NaN at different steps, which may look like progress. Before it raises the error, State therefore reports the range of
  steps in which the NaN has arisen. The divergence has returned if two ranges overlap. After the restart, State checks
  each step of the range, so the second error names the exact step.

`retry_repeated_exceptions` disables the first two rules. Scripts and the compatibility interfaces set that option,
because their originals use all restarts.

A generation that follows an exception first writes a checkpoint (`Assignment.follows_exception`). An error counts as
repeated only in a generation that was promoted after the first event, so the run ends only after that checkpoint.
The return of a transient exception doesn't end the run, so training may continue during that checkpoint. If any
exception follows without progress, the next generation waits for the checkpoint.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from raylaunch._internal.causes import Cause, Origin, Remedy
from raylaunch._internal.core.protocol.events import StateUsed, StepReached
from raylaunch.errors import Ending, EndKind, Failure

RETRY_ADVICE = "to retry it, pass retry_repeated_exceptions=True"

_FRAME = re.compile(r'^  File ".*", line \d+', re.MULTILINE)
#: Matches the address in the `repr` of an object, which differs between processes.
_ADDRESS = re.compile(r"0x[0-9a-f]+")


class _Divergence(NamedTuple):
    """The first and the last step in which a NaN may have arisen, and the first generation after its event."""

    first_step: int
    last_step: int
    next_generation: int


class _Bug(NamedTuple):
    """The first generation after a bug, and the nodes on which the bug has occurred."""

    next_generation: int
    nodes: set[str]


class ErrorHistory:
    """The exceptions of one run that may still return."""

    def __init__(self, *, retry_repeated_exceptions: bool) -> None:
        self._retry_repeated_exceptions = retry_repeated_exceptions
        #: The first generation after the latest exception, or None if the run has made progress since then.
        self._generation_after_exception: int | None = None
        #: The generation that has raised all exceptions since the last progress, provided that they were transient.
        self._transient_generation: int | None = None
        #: The bugs since the last progress, by their identities.
        self._bugs: dict[tuple[str, ...], _Bug] = {}
        #: The first generation after each wasted training, by the training's steps and its exception's place.
        self._wasted_trainings: dict[tuple[int | str, ...], int] = {}
        #: Where the first such training has begun. A fine-tune may load an optimizer that has made steps.
        self._initial_step: int | None = None
        self._divergence: _Divergence | None = None
        self._divergence_event: StateUsed | None = None

    @property
    def has_unresolved_exception(self) -> bool:
        """Whether the program has raised an exception, and no later generation has made progress."""
        return self._generation_after_exception is not None

    @property
    def is_first_transient_exception(self) -> bool:
        """Whether the unresolved exception is transient, and no other generation has an unresolved exception."""
        return self.has_unresolved_exception and self._transient_generation is not None

    @property
    def last_suspect_step(self) -> int | None:
        """The last step in which the latest NaN may have arisen, or None if the current loop has had no NaN."""
        return None if self._divergence is None else self._divergence.last_step

    def record_suspect_steps(self, event: StateUsed) -> None:
        """Keep State's event of a NaN. It counts only if a rank then fails, since a program may catch the error."""
        if self._divergence_event is None or event.generation >= self._divergence_event.generation:
            self._divergence_event = event

    def record(
        self,
        failure: Failure,
        *,
        next_generation: int,
        can_replace_node: bool = False,
        long_training: StepReached | None = None,
    ) -> str | None:
        """Record a rank's failure. If the failure repeats an earlier error, return why the run must end.

        Args:
            failure: The failure.
            next_generation: The first generation that is promoted after this event.
            can_replace_node: Whether the run could do without the failed rank's node.
            long_training: The generation's last step if the failure has ended a long training, or else None.
        """
        ending = failure.ending
        cause = ending._cause
        is_mismatch = cause is Cause.MISMATCH
        if not (ending.kind is EndKind.RAISED or is_mismatch) or cause.is_collateral:
            return None

        is_divergence = cause is Cause.DIVERGENCE
        is_transient = cause.remedy is Remedy.RESTART
        if is_transient and failure.generation == self._transient_generation:
            return None  # Another rank has reported the same incident, perhaps before the next generation began.
        is_first = not self.has_unresolved_exception
        self._transient_generation = failure.generation if is_first and is_transient else None
        self._generation_after_exception = next_generation

        event = self._divergence_event
        if is_divergence and event is not None and event.generation == failure.generation:
            divergence = _Divergence(
                first_step=event.first_suspect_step,
                last_step=event.last_suspect_step,
                next_generation=next_generation,
            )
            return self._record_divergence(divergence, generation=failure.generation)

        if is_divergence or self._retry_repeated_exceptions:
            return None

        is_retried_once = cause.remedy is Remedy.END_RUN_OR_RESTART_ONCE
        if long_training is not None and self._initial_step is None:
            self._initial_step = long_training.loaded or 0
        if long_training is not None and (long_training.loaded or 0) == self._initial_step:
            steps = () if is_retried_once else (long_training.step, long_training.since)
            # The message is left out, because it may name a new directory in each generation.
            key = (*steps, ending.error_type, *_FRAME.findall(ending.traceback))
            if failure.generation >= self._wasted_trainings.setdefault(key, next_generation):
                return f"the function has trained twice, and has failed in the same way both times ({RETRY_ADVICE})"

        is_bug = is_retried_once or cause.remedy in (Remedy.RESTART_UNTIL_REPEATED, Remedy.END_RUN_OR_RESTART)
        if not is_bug:
            return None

        # gloo aborts in the background, so the rank and its line may vary for the same mismatch.
        identity = (cause,) if is_mismatch else _identity(ending)
        bug = self._bugs.setdefault(identity, _Bug(next_generation=next_generation, nodes=set()))
        bug.nodes.add(failure.node)
        may_be_bad_node = can_replace_node and len(bug.nodes) == 1 and cause.origin is not Origin.PROGRAM
        if failure.generation < bug.next_generation or may_be_bad_node:
            return None
        event_text = "gloo has aborted in this way" if is_mismatch else "the same line has raised this exception"
        return f"{event_text} twice without progress ({RETRY_ADVICE})"

    def _record_divergence(self, divergence: _Divergence, *, generation: int) -> str | None:
        earlier = self._divergence
        if earlier is None or divergence.first_step > earlier.last_step or divergence.last_step < earlier.first_step:
            self._divergence = divergence
        elif generation >= earlier.next_generation:
            return "the NaN or infinity has returned after a restart from finite values, so a restart can't help"
        return None

    def record_progress(self, generation: int) -> None:
        """Forget the exceptions that preceded a generation, because that generation has reported a new highest step."""
        self._wasted_trainings = {key: first for key, first in self._wasted_trainings.items() if first > generation}
        self.record_long_training(generation)

    def record_long_training(self, generation: int) -> None:
        """Forget the bugs that preceded a generation, which has probably got past them."""
        if self._generation_after_exception is not None and self._generation_after_exception <= generation:
            self._generation_after_exception = None
        self._bugs = {identity: bug for identity, bug in self._bugs.items() if bug.next_generation > generation}

    def record_next_loop(self, generation: int) -> None:
        """Forget a divergence that preceded a generation, whose new loop uses the same step numbers again."""
        if self._divergence is not None and self._divergence.next_generation <= generation:
            self._divergence = None


def _identity(ending: Ending) -> tuple[str, ...]:
    """Return the type, the message and the frames of an exception.

    The innermost frame isn't sufficient, because `nn.Module.__getattr__` raises the AttributeError of every module.
    """
    first_line = ending.message.partition("\n")[0]
    return (ending.error_type, _ADDRESS.sub("", first_line), *_FRAME.findall(ending.traceback))
