"""Records where the loop of a State is. All parts of the loop read and update this record."""

from __future__ import annotations

import enum
import sys

from raylaunch._internal.failures.errors import PlannedExit, StateError
from raylaunch.state._format import NO_LOOP, Position


class LoopPhase(enum.Enum):
    """The phases of a loop in one process."""

    SETTING_UP = enum.auto()
    RUNNING = enum.auto()
    #: The program has exited the loop through `break` or an exception.
    EXITED_EARLY = enum.auto()
    COMPLETE = enum.auto()
    #: The loop has raised an error, so the state isn't saved again.
    FAILED = enum.auto()
    CLOSED = enum.auto()


class EpochSection(enum.Enum):
    """The section of an epoch's body that is running: before, inside or after the loop over the loader."""

    PROLOGUE = enum.auto()
    BATCHES = enum.auto()
    EPILOGUE = enum.auto()


class LoopStatus:
    """The position that is saved, and the facts that hold only in this process."""

    # An iterator may be closed after the interpreter has set this module's globals, including `sys`, to None.
    is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self, position: Position) -> None:
        self.position = position
        self.resumed_step = position.step
        #: The step at which a new training begins, or 0 after a resume.
        self.first_step = position.step if position.loop == NO_LOOP else 0
        self.phase = LoopPhase.SETTING_UP
        self.epoch_section = EpochSection.EPILOGUE
        #: The kind of loop that this process has started. In contrast, `position.loop` may come from the saved state.
        self.kind = NO_LOOP
        self.total = 0
        self.planned_steps: int | None = None
        self.has_planned_exit = False
        #: Whether an exception has ended the program's `for` statement. None means that no end has been seen.
        self.is_left_by_exception: bool | None = None
        #: The exception that was already being handled when the loop started, if any.
        self.outer_exception: BaseException | None = None

    @property
    def count(self) -> int:
        """The number of finished steps or epochs, in the unit of `total`."""
        return self.position.step if self.kind == "steps" else self.position.epoch

    @property
    def is_beyond_total(self) -> bool:
        """Whether the training has finished more steps, or has begun more epochs, than `total`."""
        return self.count + (self.kind == "epochs" and self.position.samples > 0) > self.total

    @property
    def only_loads(self) -> bool:
        """Whether the program has started a loop with the total 0, which leaves the path as it is."""
        return self.kind != NO_LOOP and self.total == 0

    @property
    def remaining(self) -> int:
        """The number of steps or epochs that the loop has yet to finish."""
        return 0 if self.position.completed_total == self.total else max(0, self.total - self.count)

    @property
    def is_setting_up(self) -> bool:
        return self.phase is LoopPhase.SETTING_UP

    @property
    def is_unfinished(self) -> bool:
        return self.phase in (LoopPhase.RUNNING, LoopPhase.EXITED_EARLY)

    def advise_larger_total(self) -> str:
        return f"pass a larger total than {max(self.count, self.total)} to state.{self.kind}"

    def was_ended_by_exception(self) -> bool:
        """Return whether an exception is known to have ended the loop."""
        is_handled = self.phase is LoopPhase.EXITED_EARLY and self.is_handling_exception()
        return self.phase is LoopPhase.FAILED or is_handled or (self.is_unfinished and bool(self.is_left_by_exception))

    def is_handling_exception(self) -> bool:
        """Return whether the caller is handling an exception that was raised after the loop started."""
        return sys.exc_info()[1] not in (None, self.outer_exception)

    def reraise_planned_exit(self) -> None:
        """Raise `PlannedExit` again if the loop has raised it before and the program has caught it."""
        if self.has_planned_exit:
            raise PlannedExit

    def require_open(self) -> None:
        self.reraise_planned_exit()
        if self.phase is LoopPhase.CLOSED:
            raise StateError("this State has been closed. Move this call into its `with` block")
