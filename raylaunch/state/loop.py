"""The training loop of a `State`: it counts steps, epochs and samples, and saves the state between two steps.

A snapshot is only correct at a *boundary*: a point from which the program continues in the same way, whether it gets
there by the loop or by a new start. The loop's iterators run at exactly these points.

- In `steps`, the beginning of each iteration is a boundary.
- In `epochs`, the beginning of each epoch is a boundary. The beginning of each later step is a boundary too.
  There is no boundary between an epoch's last step and the code at its end. So that code takes effect exactly once.

Steps are counted by iterations and batches, so all ranks have the same boundaries without any communication.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import sys
import weakref
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch import torch_private
from raylaunch.context import STEPS_LIMIT, Context
from raylaunch.errors import PlannedExit, StateError, StateUsageError
from raylaunch.state.contents import Contents
from raylaunch.state.data import BatchSource, DataOrder
from raylaunch.state.generators import derive_seed, get_generators, reseed_generators, set_generators
from raylaunch.state.messages import Messages
from raylaunch.state.pace import Meter
from raylaunch.state.peers import Peers
from raylaunch.state.saver import START_ANEW, Saver
from raylaunch.state.tree import Structure

#: How long a rank waits for the others to leave the loop or to call `save`, in seconds. It is long enough for one rank
#: to write a log or a small model first.
MEETING_SECONDS = 120.0


@dataclass(frozen=True, kw_only=True)
class Position:
    """A boundary of the training loop. It is saved with each snapshot."""

    #: "steps" or "epochs", or "" if no loop has begun.
    loop: str = ""
    #: The number of finished steps and epochs, and the number of samples that the current epoch has used.
    step: int = 0
    epoch: int = 0
    samples: int = 0
    order: DataOrder | None = None
    #: The total of the loop, once the loop is complete.
    completed_total: int | None = None
    #: The number of calls of `save`, between which the program may have changed the entries.
    saves: int = 0
    #: The random generators at the beginning of the current epoch.
    epoch_generators: dict[str, Any] | None = field(default=None, compare=False)


class LoopPhase(enum.Enum):
    """The phases of a loop in one process."""

    SETTING_UP = enum.auto()
    RUNNING = enum.auto()
    #: The program has left the loop, by `break` or by an exception.
    LEFT = enum.auto()
    COMPLETE = enum.auto()
    #: The loop has raised an error, so the state isn't saved again.
    FAILED = enum.auto()
    CLOSED = enum.auto()


class EpochPart(enum.Enum):
    """The parts of an epoch's body, relative to the loop over the loader."""

    ABOVE = enum.auto()
    INSIDE = enum.auto()
    BELOW = enum.auto()


@dataclass
class StepRecord:
    """What has happened since the last boundary."""

    has_optimized: bool = False
    samples: int = 0

    def after_optimizer_step(self, _optimizer: object) -> None:
        """Record the step of an optimizer."""
        self.has_optimized = True


class Loop:
    """The loop of one State. `State` and `Loader` document its methods."""

    def __init__(
        self,
        saved: Structure | None,
        *,
        first_step: int,
        contents: Contents,
        saver: Saver,
        peers: Peers,
        context: Context,
        meter: Meter,
        messages: Messages,
        at_boundary: Callable[[Position], None] | None,
    ) -> None:
        self.position: Position = Position(step=first_step) if saved is None else saved.position
        #: Whether a `with` block will call `close`.
        self.is_in_with_block = False
        self._contents = contents
        self._saver = saver
        self._peers = peers
        self._context = context
        self._meter = meter
        self._messages = messages
        self._at_boundary = at_boundary
        self._saved_generators = saved.generators if saved is not None and self.position.loop else None
        self._is_resized = saved is not None and saved.world_size != peers.size
        if self._is_resized:
            self.position = replace(self.position, epoch_generators=None)

        self._phase = LoopPhase.SETTING_UP
        self._kind = ""
        self._total = 0
        self._planned_steps: int | None = None
        self._source: BatchSource | None = None
        self._endless_batches: Iterator[Any] | None = None
        self._epoch_part = EpochPart.BELOW
        #: After a resume in the middle of an epoch: the generators and the small values at the resumed step.
        self._resumed_generators: dict[str, Any] | None = None
        self._resumed_values: dict[str, Any] = {}
        self._record = StepRecord()
        self._optimizer_hook: Any = None
        #: If `save` has been called since the last boundary, its timeout.
        self._requested_save: float | None = None
        self._has_planned_exit = False
        self._outer_exception: BaseException | None = None
        self._unsaved_warning: weakref.finalize[Any, Any] | None = None

    def raise_planned_exit_again(self) -> None:
        """Raise `PlannedExit` if the program has swallowed it."""
        if self._has_planned_exit:
            raise PlannedExit

    # -- the loader --------------------------------------------------------------------------------------------------

    def attach(self, source: BatchSource) -> None:
        """Make a source of batches the loop's loader. All ranks call this method."""
        self._require_open()
        if self._source is not None:
            raise StateUsageError(
                "this State already has a loader. Create the loader once, before the loop, and use a plain DataLoader"
                " for evaluation"
            )
        if self._phase is not LoopPhase.SETTING_UP:
            raise StateUsageError("state.loader must be called before the loop begins")
        first, *others = self._peers.gather(source.order)
        for rank, order in enumerate(others, 1):
            if order != first:
                raise StateUsageError(
                    f"the loaders of rank 0 and rank {rank} differ: {_changes(first, order)}. Give state.loader the"
                    " whole data set and the same seed on all ranks; it divides the samples itself"
                )
        saved = self.position.order
        if saved is not None and saved != source.order:
            is_reordered = (saved.length, saved.shuffle, saved.seed) != (first.length, first.shuffle, first.seed)
            consequence = (
                "The order of the samples changes, so the current epoch may repeat or skip some"
                if is_reordered
                else "The data continues at the same sample, but a step now has another number of samples"
            )
            self._messages.warn(f"the loader differs from the saved one: {_changes(saved, first)}. {consequence}")
        self._source = source
        self.position = replace(self.position, order=source.order)

    def next_batch(self) -> Any:
        """Return the next batch of `Loader.endless`."""
        self._require_open()
        if self._kind == "epochs":
            raise StateUsageError("endless() belongs to state.steps. Inside state.epochs, iterate the loader itself")
        if self._phase is not LoopPhase.RUNNING:
            raise StateUsageError(
                "a batch was taken outside of the loop over state.steps, so a resume couldn't repeat it. Call next() in"
                " the loop's body, or put state.steps first in zip(). Use a plain DataLoader for other purposes"
            )
        assert self._source is not None
        if self._endless_batches is None:
            position = self.position
            self._endless_batches = self._source.start(epoch=position.epoch, samples=position.samples, count=None)
        self._record.samples += self._source.order.global_batch_size  # A batch that fails to load is used up too.
        return next(self._endless_batches)

    def epoch_batches(self) -> Iterator[tuple[int, Any]]:
        """Return the remaining batches of the current epoch, each with its index."""
        self._require_open()
        if self._kind != "epochs" or self._phase is not LoopPhase.RUNNING:
            raise StateUsageError(
                "the loader can only be iterated inside of a loop over state.epochs. With state.steps, take the batches"
                " from loader.endless(). Use a plain DataLoader for other purposes"
            )
        if self._epoch_part is not EpochPart.ABOVE:
            raise StateUsageError("the loader can only be iterated once in an epoch. Evaluate with a plain DataLoader")
        self._epoch_part = EpochPart.INSIDE
        return self._epoch_batches()

    def _epoch_batches(self) -> Iterator[tuple[int, Any]]:
        assert self._source is not None
        self._rejoin_resumed_epoch()
        order = self._source.order
        epoch = self.position.epoch
        count = order.batches_left(self.position.samples)
        batches = self._source.start(epoch=epoch, samples=self.position.samples, count=count)
        first_index = order.batches_left(0) - count
        for index in range(first_index, first_index + count):
            if index > first_index and index % order.batches_per_step == 0:
                self._boundary()
            batch = next(batches)
            self._record.samples += order.global_batch_size
            self._record.has_optimized = False  # The optimizer must step after the last batch of a step.
            try:
                yield index, batch
            except GeneratorExit:
                if self._phase is LoopPhase.RUNNING and self.position.epoch == epoch:
                    self._settle_interrupted_step()
                raise
            if (index + 1) % order.batches_per_step == 0:
                self._finish_step()
        self._epoch_part = EpochPart.BELOW

    # -- the loops ---------------------------------------------------------------------------------------------------

    def start(self, kind: str, total: int) -> Iterator[int]:
        """Return the iterator of `State.steps` or `State.epochs`."""
        self._require_open()
        if self._kind:
            raise StateUsageError(
                f"this State already has a loop over state.{self._kind}, and a resume couldn't tell two loops apart."
                " Use one loop and choose the phase by its number, or state.epochs with state.loader, or another State"
            )
        if self.position.loop not in ("", kind):
            raise StateError(f"the saved training used state.{self.position.loop}, and not state.{kind}. {START_ANEW}")
        if kind == "epochs" and self.position.step and not self.position.loop:
            raise StateUsageError("first_step doesn't determine an epoch. Use it with state.steps")
        self._kind = kind
        self._total = total
        return self._run()

    def start_open_ended(self, expected_total: int | None) -> Iterator[int]:
        """Return the iterator of `DrivenState.steps_until_closed`."""
        self.position = replace(self.position, completed_total=None)
        self._planned_steps = expected_total
        return self.start("steps", STEPS_LIMIT)

    def _run(self) -> Iterator[int]:
        self._begin()
        try:
            finished = self.position.step if self._kind == "steps" else self.position.epoch
            if self.position.completed_total == self._total or finished > self._total:
                self._messages.warn(
                    f"the training is already complete, after {finished} {self._kind}, so the loop is skipped. To train"
                    f" longer, pass a larger total than {max(finished, self._total)} to state.{self._kind}"
                )
            else:
                self.position = replace(self.position, completed_total=None)
                yield from self._steps() if self._kind == "steps" else self._epochs()
            self._complete()
        except GeneratorExit:
            self._after_leaving()
            raise
        except BaseException:
            self._phase = LoopPhase.FAILED
            raise
        finally:
            self._optimizer_hook.remove()

    def _begin(self) -> None:
        self._require_open()
        steps = self._total
        if self._kind == "epochs":
            steps = self._total * self._steps_per_epoch()
        if steps < STEPS_LIMIT:
            self._planned_steps = steps
        self._restore_generators()  # Only now, because the program's set-up may draw random numbers.
        self.position = replace(self.position, loop=self._kind)
        self._phase = LoopPhase.RUNNING
        self._outer_exception = sys.exc_info()[1]
        hook = torch_private.hidden_from_dynamo(self._record.after_optimizer_step)
        self._optimizer_hook = register_optimizer_step_post_hook(hook)
        self._meter.begin(self.position.step, self._planned_steps)

    def _steps_per_epoch(self) -> int:
        if self._source is None:
            raise StateUsageError(
                "state.epochs counts the batches of state.loader, so call that before the loop. For other sources of"
                " data, use state.steps"
            )
        order = self._source.order
        if not order.steps_left(0):
            raise StateUsageError(
                f"the data set has {order.length} samples, but one step needs"
                f" {order.global_batch_size * order.batches_per_step}. Choose a smaller global_batch_size"
            )
        return order.steps_left(0)

    def _restore_generators(self) -> None:
        if self._saved_generators is None:
            return
        if self._is_resized:
            reseed_generators(derive_seed(self._saved_generators["torch"], self.position.step))
        else:
            set_generators(self._saved_generators)

    def _steps(self) -> Iterator[int]:
        while self.position.step < self._total:
            self._boundary()
            yield self.position.step
            self._finish_step()

    def _epochs(self) -> Iterator[int]:
        while self.position.epoch < self._total:
            self._boundary()
            if self.position.samples:
                self._replay_start_of_epoch()
            else:
                self.position = replace(self.position, epoch_generators=get_generators())
            self._epoch_part = EpochPart.ABOVE
            yield self.position.epoch
            if self._epoch_part is EpochPart.ABOVE:
                raise StateUsageError(
                    f"epoch {self.position.epoch} hasn't iterated the State's loader, so its steps weren't counted."
                    " Write `for index, batch in loader`, or use state.steps with other sources of data"
                )
            self._settle_interrupted_step()
            self._finish_epoch()

    def _replay_start_of_epoch(self) -> None:
        """Prepare for the code above the inner loop, which runs a second time after a resume in the middle."""
        self._resumed_generators = get_generators()
        self._resumed_values = self._contents.small_values()
        if self.position.epoch_generators is not None:
            set_generators(self.position.epoch_generators)

    def _rejoin_resumed_epoch(self) -> None:
        if self._resumed_generators is None:
            return
        set_generators(self._resumed_generators)
        self._resumed_generators = None
        if changed := self._contents.small_values().items() ^ self._resumed_values.items():
            self._messages.warn(
                f"the code above the loop over the loader has run again after the resume, and has changed"
                f" {min(changed)[0]}. Move such code, as a reset of sums or scheduler.step(), to the end of the epoch"
            )

    def _boundary(self) -> None:
        """Save the state if that is due, and leave the loop before a planned change."""
        self._require_open()
        try:
            self._contents.seed_loaders(self.position.step)
            if self._requested_save is not None:
                self._meet("call state.save()", self._requested_save)
                self._requested_save = None
                self._save_between_steps()
            self._saver.save_if_due(self.position.step, self.position)
        except BaseException:
            self._phase = LoopPhase.FAILED
            raise
        if self._at_boundary is not None:
            self._at_boundary(self.position)
        if not self._context.between_steps(self.position.step, self._planned_steps, save=self._save_between_steps):
            self._has_planned_exit = True
            raise PlannedExit

    def _save_between_steps(self) -> None:
        with self._meter.blocking():  # An outage of the storage must not turn this into a failure.
            self._saver.save_now(self.position.step, self.position, must_succeed=False)

    def _finish_step(self) -> None:
        self._require_open()
        if not self._record.has_optimized:
            self._contents.warn_about_pending_gradients()
        epoch = self.position.epoch
        samples = self.position.samples + self._record.samples
        if self._kind == "steps" and self._source is not None:
            finished_epochs, samples = divmod(samples, self._source.order.length)
            epoch += finished_epochs
        self.position = replace(self.position, step=self.position.step + 1, epoch=epoch, samples=samples)
        self._record.has_optimized = False
        self._record.samples = 0
        self._contents.has_stepped = True
        self._meter.stepped()

    def _settle_interrupted_step(self) -> None:
        """Decide about the step that the program has left by `break`. It counts if an optimizer has stepped in it."""
        is_in_step = self._kind == "steps" or self._epoch_part is EpochPart.INSIDE
        if is_in_step and self._record.has_optimized:
            self._finish_step()
        self._record.samples = 0
        self._contents.has_stepped = True

    def _finish_epoch(self) -> None:
        self.position = replace(self.position, epoch=self.position.epoch + 1, samples=0, epoch_generators=None)
        self._epoch_part = EpochPart.ABOVE

    # -- the end -----------------------------------------------------------------------------------------------------

    def _complete(self) -> None:
        if self.position.completed_total is None:
            self.position = replace(self.position, completed_total=self._total)
        self._context.progress(self.position.step)
        self._requested_save = None
        self._saver.save_now(self.position.step, self.position, must_succeed=True)
        self._phase = LoopPhase.COMPLETE
        if self._at_boundary is not None:
            self._at_boundary(self.position)

    def _after_leaving(self) -> None:
        """Handle the end of the loop's iterator. It can't tell `break` from an exception, so nothing is saved here."""
        if self._phase is not LoopPhase.RUNNING or self._has_planned_exit:
            return
        self._phase = LoopPhase.LEFT
        self._settle_interrupted_step()
        with contextlib.suppress(RuntimeError, ValueError):  # A peer may have died, or the groups may be destroyed.
            self._peers.announce(self.position.step)
        self._saver.wait_briefly()
        if self._saver.has_storage and self._peers.rank == 0 and not self.is_in_with_block:
            self._unsaved_warning = weakref.finalize(self, _warn_about_unsaved_steps, self.position.step)

    def _complete_after_break(self, timeout: float) -> None:
        """Complete a loop that the program has left by `break`. An epoch counts if its inner loop has begun."""
        self._settle_interrupted_step()
        if self._kind == "epochs" and self._epoch_part is not EpochPart.ABOVE:
            self._finish_epoch()
        self._meet("leave the loop", timeout)
        self._complete()

    def _meet(self, action: str, timeout: float) -> None:
        """Raise an error unless the other ranks do the same at this step. A collective would wait for them forever."""
        if not self._peers.is_usable():
            raise StateUsageError(
                "the process group was destroyed before the State was saved. Destroy it after close()"
            )
        step = self.position.step
        try:
            other_step = self._peers.meet(step, timeout)
        except TimeoutError:
            problem = f"another rank hasn't done so within {timeout:g} s"
        else:
            problem = "" if other_step == step else f"another rank does so at step {other_step}"
        if problem:
            raise StateUsageError(
                f"rank {self._peers.rank} wants to {action} at step {step}, but {problem}. All ranks must do that"
                " together: base the decision on a value that is all-reduced or broadcast. If the other rank is only"
                " busy, call dist.barrier() first, or pass a longer timeout to close or save"
            )

    def save(self, timeout: float) -> None:
        """See `State.save`."""
        self._require_open()
        if not self._saver.has_storage and self._at_boundary is None:
            self._messages.warn_once("save() writes no checkpoint, because the State has no path", topic="save")
        self.position = replace(self.position, saves=self.position.saves + 1)
        if self._is_interrupted():
            self._messages.warn("save() writes nothing after an exception in the loop, because a step may be half done")
        elif self._phase is LoopPhase.RUNNING:
            self._requested_save = timeout
        elif self._phase is LoopPhase.LEFT:
            self._complete_after_break(timeout)
            self._cancel_unsaved_warning()
        else:
            self._meet("call state.save()", timeout)
            generators = get_generators()
            if self._phase is LoopPhase.SETTING_UP:
                self._restore_generators()
            self._saver.save_now(self.position.step, self.position, must_succeed=True)
            set_generators(generators)

    def close(self, timeout: float) -> None:
        """See `State.close`."""
        self.raise_planned_exit_again()
        if self._phase is LoopPhase.CLOSED:
            return
        is_unfinished = self._phase in (LoopPhase.RUNNING, LoopPhase.LEFT)
        if self._is_interrupted() or (is_unfinished and self._is_handling_exception()):
            self._messages.warn("close() saves nothing after an exception in the loop, because a step may be half done")
            self.abort()
            return
        try:
            if is_unfinished:
                self._complete_after_break(timeout)
        finally:
            self.abort()
        self._saver.release_groups()

    def abort(self) -> None:
        """Close the State without saving. The process groups stay, because other ranks may be using them."""
        if self._phase is LoopPhase.RUNNING and not self._has_planned_exit:
            self._saver.wait_briefly()
        if self._requested_save is not None:
            self._messages.warn("save() has written nothing, because the program has ended before the end of the step")
        self._phase = LoopPhase.CLOSED
        self._endless_batches = None  # This ends the loader's workers.
        self._source = None
        if self._optimizer_hook is not None:
            self._optimizer_hook.remove()
        self._cancel_unsaved_warning()
        self._saver.release_threads()

    def _cancel_unsaved_warning(self) -> None:
        if self._unsaved_warning is not None:
            self._unsaved_warning.detach()

    def _is_interrupted(self) -> bool:
        """Return whether an exception is known to have ended the loop."""
        return self._phase is LoopPhase.FAILED or (self._phase is LoopPhase.LEFT and self._is_handling_exception())

    def _is_handling_exception(self) -> bool:
        """Return whether the caller is in a `finally` or `except` clause, for an exception newer than the loop."""
        return sys.exc_info()[1] not in (None, self._outer_exception)

    def _require_open(self) -> None:
        self.raise_planned_exit_again()
        if self._phase is LoopPhase.CLOSED:
            raise StateUsageError("this State has been closed. Move this call into its `with` block")


def _changes(before: DataOrder, after: DataOrder) -> str:
    values = asdict(after)
    return ", ".join(
        f"{name} {value} and {values[name]}" for name, value in asdict(before).items() if value != values[name]
    )


def _warn_about_unsaved_steps(step: int) -> None:
    logging.getLogger("raylaunch").warning(
        "State: the loop was left at step %d, and the steps since the last checkpoint weren't saved. To save them after"
        " a break, use `with raylaunch.State(...) as state`, or call state.close()",
        step,
    )
