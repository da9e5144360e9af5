"""The training loop of a `State`, which counts steps, epochs and samples, and saves the state between steps.

The public classes `State` and `Loader` delegate to `TrainingLoop`, in the thread that runs the user's training code.

State can save the program's objects, but not its call stack. A restarted program runs its setup code and then enters
the loop from the top. Saving is therefore correct only at a *boundary*: a point from which the program behaves the same
whether it arrived there from the previous iteration or from a restart. The loop's iterators regain control at exactly
these points. In `State.steps`, the start of each iteration is a boundary. `State.epochs` has two kinds::

    for epoch in state.epochs(90):      # a boundary before each epoch
        ...                             # the epoch's prologue
        for index, batch in loader:     # a boundary before each step except the first
            train_step(batch)
        scheduler.step()                # the epoch's epilogue

There is no boundary between an epoch's last step and its epilogue. A saved state that includes the last step also
includes the epilogue, so the epilogue takes effect exactly once. The prologue is different: after a resume in the
middle of an epoch, the program has to run it again to reach the inner loop. The loop replays the prologue with the same
random numbers as the first time, and then undoes its changes to the entries.

Steps are counted by iterations and batches, so all ranks reach the same boundaries without communicating. At each
boundary, the loop lets the `Saver` take a snapshot if one is due, and checks for a notice from the coordinator. If the
notice asks the ranks to exit, the loop saves the state and raises `PlannedExit`.

A loop that runs to its end writes a final checkpoint. If the program exits the loop early, the iterator can't raise an
error, so it only notes whether an exception was the cause (see `_unwinding.py`). `close` or `save` then saves a break.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import logging
import sys
import time
import weakref
from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch._client import STEPS_LIMIT, Client, CostMeter, StateAction, can_resize, world_sizes
from raylaunch._context import Context
from raylaunch._internal.failures.errors import PlannedExit, StateError
from raylaunch._internal.private_apis import torch_private
from raylaunch.state._data.batches import BatchSource
from raylaunch.state._entries.contents import StateContents
from raylaunch.state._entries.generators import (
    derive_seed,
    get_generator_states,
    reseed_generators,
    set_generator_states,
)
from raylaunch.state._entries.omissions import OmissionCheck
from raylaunch.state._entries.replay import EntryBackup, get_entry_generators, set_entry_generators
from raylaunch.state._format import NO_LOOP, LoaderPosition, Position, Structure
from raylaunch.state._messages import FRESH_START_ADVICE, Messages, announce_long_wait, announce_wait_between_steps
from raylaunch.state._peers import GROUP_TIMEOUT, PeerGroup
from raylaunch.state._retention import Kind
from raylaunch.state._run_link import RunLink, is_first_generation, is_restart
from raylaunch.state._saver import Saver
from raylaunch.state._unused import UnusedStateCheck, cancel_all_checks
from raylaunch.state._unwinding import is_in_comprehension, is_unwinding

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

    from raylaunch.state._data.shards import ShardSource

    Source = BatchSource | ShardSource

#: How long a rank waits for the other ranks to break out of the loop or to call `save`, in seconds. This leaves enough
#: time for one rank to write a log or a small model first.
PEER_TIMEOUT = 120.0
#: A loop without a path warns after this time, in seconds. A shorter training has too little to lose.
PATH_WARNING_SECONDS = 60.0
#: A refusal within this many steps saves nothing. The mistake has spoiled these steps, and the corrected program would
#: continue from them.
FIRST_STEPS = 5
ONLY_IN_MEMORY_MESSAGE = (
    "the state is kept only in memory. It is lost when the run ends, or when a drain or a failure removes all nodes"
    " that hold some part of it"
)
PAUSE_ADVICE = "To leave and continue in the next run, call only state.pause(), without a break or an exit"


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


class _SizedIterator:
    """The iterator of a loop, with the length from which a progress bar takes its total."""

    def __init__(self, numbers: Generator[int], *, length: int, loop: TrainingLoop) -> None:
        self._numbers = numbers
        self._length = length
        self._loop = loop
        self.close = numbers.close

    def __iter__(self) -> Iterator[int]:
        # This generator ends with the `for` statement, even if a variable or a progress bar keeps the loop's alive.
        has_begun_in_comprehension = is_in_comprehension()
        try:
            for number in self._numbers:  # noqa: UP028 - `yield from` would close the loop's generator too
                yield number
        except GeneratorExit:
            if not self._loop.is_finalizing():
                has_outlived_comprehension = has_begun_in_comprehension and not is_in_comprehension()
                self._loop.is_left_by_exception = is_unwinding() or (None if has_outlived_comprehension else False)
            raise

    def __next__(self) -> int:
        return next(self._numbers)

    def __len__(self) -> int:
        return min(self._length, sys.maxsize)


class TrainingLoop:
    """Implements the loop of one State. The docstrings of `State` and `Loader` describe the public behavior."""

    # An iterator may be closed after the interpreter has set this module's globals, including `sys`, to None.
    is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(
        self,
        saved: Structure | None,
        *,
        first_step: int,
        contents: StateContents,
        saver: Saver,
        peers: PeerGroup,
        context: Context,
        meter: CostMeter,
        messages: Messages,
        run_link: RunLink,
    ) -> None:
        self.position: Position = Position(step=first_step) if saved is None else saved.position
        #: Whether a `with` block will call `close`.
        self.is_in_with_block = False
        #: Whether an exception has ended the program's `for` statement. None means that no end has been seen.
        self.is_left_by_exception: bool | None = None
        self._contents = contents
        self._saver = saver
        self._peers = peers
        self._context = context
        self._meter = meter
        self._messages = messages
        self._run_link = run_link
        has_saved_loop = self.position.loop != NO_LOOP
        self._saved_generators = saved.generators if saved is not None and has_saved_loop else None
        self._resumed_step = self.position.step
        self._is_resized = saved is not None and saved.world_size != peers.size
        self._largest_world_size = max(0 if saved is None else saved.world_size, world_sizes()[-1])
        if self._is_resized:
            self.position = replace(self.position, epoch_generators=None)

        self._phase = LoopPhase.SETTING_UP
        #: The kind of loop that this process has started. In contrast, `position.loop` may come from the saved state.
        self._kind = NO_LOOP
        self._total = 0
        self._planned_steps: int | None = None
        #: The sources of the loaders, in the order of their creation. The first one defines the epochs and the steps.
        self.sources: list[Source] = []
        #: The further loaders that the program has begun to iterate in the current epoch.
        self._iterated_sources: set[Source] = set()
        #: The `batches` of `Steps` that the program has begun to iterate, but whose last batch it hasn't taken.
        self.unfinished_batches: set[object] = set()
        self._epoch_section = EpochSection.EPILOGUE
        #: While an epoch's prologue is replayed, this holds the global generators and the entries from before that.
        self._before_replay: tuple[dict[str, Any], EntryBackup] | None = None
        self._optimizer_hook: RemovableHandle | None = None
        self.omission_check = OmissionCheck(
            [contents.entries, contents.per_rank],
            messages=messages,
            finds_schedulers=peers.rank == 0 and is_first_generation(),
        )
        self.unused_check = UnusedStateCheck(contents, messages=messages)
        if has_saved_loop and is_restart():  # The program has used the loop, and may now skip it.
            cancel_all_checks()
        #: Whether a call of `save` is deferred to the next boundary.
        self._has_deferred_save = False
        #: Whether training waits for the write of the deferred save.
        self._waits_for_save = False
        #: Whether the next requested save is that of `pause`.
        self._is_pausing = False
        self._has_planned_exit = False
        #: The exception that was already being handled when the loop started, if any.
        self._outer_exception: BaseException | None = None
        self._unsaved_warning: weakref.finalize[Any, Any] | None = None
        #: The monotonic time at which the warning about a missing path is due, or None if no such warning is pending.
        self._path_warning_at: float | None = None

    @property
    def is_setting_up(self) -> bool:
        return self._phase is LoopPhase.SETTING_UP

    @property
    def peers(self) -> PeerGroup:
        return self._peers

    @property
    def messages(self) -> Messages:
        return self._messages

    def reraise_planned_exit(self) -> None:
        """Raise `PlannedExit` again if the loop has raised it before and the program has caught it."""
        if self._has_planned_exit:
            raise PlannedExit

    # -- the loader --------------------------------------------------------------------------------------------------

    def attach(self, source: Source) -> None:
        """Register the source of a loader's batches, and restore its position. All ranks must call this method."""
        self._require_open()
        if self._phase is not LoopPhase.SETTING_UP:
            raise StateError("state.loader must be called before the loop begins")

        position = self.position
        saved = dict(enumerate(position.loaders))
        if not saved and position.order is not None:
            saved[0] = LoaderPosition(
                order=position.order, epoch=position.epoch, items=position.samples, last_length=position.order.length
            )
        saved_position = saved.get(len(self.sources))
        if saved_position is not None and saved_position.order.id_column != source.order.id_column:
            raise StateError(
                f"the saved loader had id_column={saved_position.order.id_column!r}, so its position means nothing to a"
                f" loader with id_column={source.order.id_column!r}. {FRESH_START_ADVICE}"
            )
        with announce_long_wait("call state.loader()", rank=self._peers.rank):
            source.restore(saved_position, is_new_run=is_first_generation())
            if len(set(self._peers.gather(source.batches_per_step))) > 1:
                raise StateError("the ranks' loaders differ. Pass the same micro_batch_size on all ranks")
        self.sources.append(source)

    def next_batch(self, source: Source) -> Any:
        """Return the next batch of `Loader.endless`."""
        self._require_open()
        if self._kind == "epochs" and source is self.sources[0]:
            raise StateError(
                "the first loader defines the epochs, so its endless() belongs to state.steps. Inside state.epochs,"
                " iterate the loader itself"
            )
        if self._phase is not LoopPhase.RUNNING:
            raise StateError(
                "a batch was taken outside of the loop over state.steps, so a resume couldn't repeat it. Call next() in"
                " the loop's body, or put state.steps first in zip(). Use a plain DataLoader for other purposes"
            )
        self._reject_batch_in_prologue()
        return source.take_endless_batch()

    def epoch_batches(self, source: Source) -> Generator[tuple[int, Any]]:
        """Return a loader's remaining batches of the current epoch, each with its index."""
        self._require_open()
        if self._kind != "epochs" or self._phase is not LoopPhase.RUNNING:
            raise StateError(
                "the loader can only be iterated inside of a loop over state.epochs. With state.steps, take the batches"
                " from loader.endless(). Use a plain DataLoader for other purposes"
            )
        if source is not self.sources[0]:
            return self._further_batches(source)
        if self._epoch_section is not EpochSection.PROLOGUE:
            raise StateError("the loader can only be iterated once in an epoch. Evaluate with a plain DataLoader")
        self._epoch_section = EpochSection.BATCHES
        return self._epoch_batches(source)

    def _further_batches(self, source: Source) -> Generator[tuple[int, Any]]:
        """Yield the batches of a loader other than the first. They count no steps, and begin anew in each epoch."""
        self._reject_batch_in_prologue()
        advice = "Take its batches from endless()"
        if source in self._iterated_sources:
            raise StateError(f"another loader can only be iterated once in an epoch. {advice}")
        self._iterated_sources.add(source)

        epoch = self.position.epoch
        is_read_in_steps = self._epoch_section is EpochSection.BATCHES
        first_step = self.position.step
        for index in source.batch_indices(epoch):
            yield index, source.take_batch()
            self._require_open()
            if self.position.epoch != epoch:
                raise StateError(f"the iterator of another loader has outlived its epoch. {advice}")
        # `itertools.cycle` would now repeat the batches from its own memory, which a resume loses.
        if is_read_in_steps and self.position.step > first_step:
            raise StateError(
                f"another loader has ended before the first loader. {advice}, or create the shorter loader first"
            )

    def _reject_batch_in_prologue(self) -> None:
        if self._epoch_section is EpochSection.PROLOGUE:
            raise StateError(
                "another loader was read before the first loader, so a resume would skip a batch. Read it inside or"
                " below the loop over the loader that was created first, or put that loader first in zip()"
            )

    def _epoch_batches(self, source: Source) -> Generator[tuple[int, Any]]:
        self._end_prologue_replay()
        epoch = self.position.epoch

        for count, index in enumerate(source.batch_indices(epoch)):
            starts_step = index % source.batches_per_step == 0
            if starts_step and count > 0:
                self._handle_boundary()
            batch = source.take_batch()
            # The optimizer must step after the last batch of a step.
            self.omission_check.optimizer_has_stepped = False
            self.omission_check.has_updated_entries = False
            try:
                yield index, batch
            except GeneratorExit:
                if not self.is_finalizing() and self._phase is LoopPhase.RUNNING and self.position.epoch == epoch:
                    self._count_or_discard_interrupted_step()
                raise
            ends_step = (index + 1) % source.batches_per_step == 0
            if ends_step:
                self._finish_step()
            elif self.omission_check.has_updated_entries:
                self._messages.refuse_mistake(
                    "gradients",
                    "an optimizer has stepped in the middle of a global batch, so its batch size depends on the world"
                    " size. Accumulate the gradients, and step only if (index + 1) % loader.batches_per_step == 0",
                    harmless_if="that optimizer should step for each micro-batch",
                )
        self._epoch_section = EpochSection.EPILOGUE

    # -- the loops ---------------------------------------------------------------------------------------------------

    def start(self, kind: str, total: int) -> Iterator[int]:
        """Return the iterator of `State.steps` or `State.epochs`."""
        self._require_open()
        if self._kind != NO_LOOP:
            raise StateError(
                f"this State already has a loop over state.{self._kind}, and a resume couldn't tell two loops apart."
                " Use one loop and choose the phase by its number, or state.epochs with state.loader, or another State"
            )
        if self.position.loop not in (NO_LOOP, kind):
            raise StateError(
                f"the saved training run used state.{self.position.loop}, and not state.{kind}. {FRESH_START_ADVICE}"
            )
        uses_first_step = self.position.step > 0 and self.position.loop == NO_LOOP
        if kind == "epochs" and uses_first_step:
            raise StateError("first_step doesn't determine an epoch. Use it with state.steps")

        cancel_all_checks()
        self._kind = kind
        self._total = total
        progress = self.position.step if kind == "steps" else self.position.epoch
        length = 0 if self.position.completed_total == total else max(0, total - progress)
        return _SizedIterator(self._run(), length=length, loop=self)

    def start_open_ended(self, expected_total: int | None) -> Iterator[int]:
        """Return the iterator of `DrivenState.steps_until_closed`."""
        self.position = replace(self.position, completed_total=None)
        self._planned_steps = expected_total
        return self.start("steps", STEPS_LIMIT)

    def _run(self) -> Generator[int]:
        """Yield the remaining step or epoch numbers, and record how the loop ends."""
        self._begin()
        try:
            progress = self.position.step if self._kind == "steps" else self.position.epoch
            if self.position.completed_total == self._total or progress > self._total:
                if self.position.has_unseen_exit and not is_restart():
                    self._messages.refuse_mistake(
                        "break",
                        f"the saved loop was left after {progress} {self._kind}, and State couldn't see whether by a"
                        " break or by an exception, because a variable or a comprehension held its iterator. To"
                        f" continue the training, pass a larger total than {max(progress, self._total)} to"
                        f" state.{self._kind}",
                        harmless_if="the training is complete and the loop should be skipped",
                    )
                    self._refuse_mistakes()
                path_advice = ". To begin a new training run, choose another path" if self._saver.has_storage else ""
                self._messages.warn(
                    f"the training is already complete, after {progress} {self._kind}, so the loop is skipped"
                    f"{path_advice}. To train longer, pass a larger total than {max(progress, self._total)} to"
                    f" state.{self._kind}"
                )
            else:
                self.position = replace(self.position, completed_total=None, has_unseen_exit=False)
                if self._kind == "steps":
                    yield from self._steps()
                else:
                    yield from self._epochs()
                # A rank with a larger total is still training, and its collectives wouldn't match the final save.
                # A different step is no error here, because the neighbor may have left the loop with an exception.
                with announce_long_wait("finish the loop", rank=self._peers.rank):
                    self._peers.exchange_step(self.position.step, GROUP_TIMEOUT)
            self._complete()
        except GeneratorExit:
            self._handle_early_exit()
            raise
        except BaseException:
            self._phase = LoopPhase.FAILED
            raise
        finally:
            if self._optimizer_hook is not None:
                self._optimizer_hook.remove()
            self.omission_check.close()
            self._peers.on_long_wait = None

    def _begin(self) -> None:
        self._require_open()
        for new_source in self.sources[len(self.position.loaders) :]:
            new_source.adopt_program_seeds()  # The program may have set its seeds after it has created the loader.
            self.position = replace(self.position, loaders=(*self.position.loaders, new_source.position))

        steps = self._total
        if self._kind == "epochs":
            steps = self._total * (self._steps_per_epoch() or STEPS_LIMIT)
        if steps < STEPS_LIMIT:
            self._planned_steps = steps

        self._contents.finish_set_up()
        if can_resize():
            self._contents.reject_training_in_per_rank()  # The constructor hasn't seen the late entries.
        self.save_after_exception()
        self._refuse_mistakes()

        self._run_link.begin_loop(has_resumed=self.position.loop != NO_LOOP)
        # Restore the generators here instead of in the constructor of `State`, because the program may draw random
        # numbers between creating the State and starting the loop.
        self._restore_generators()
        self.position = replace(self.position, loop=self._kind)
        self._phase = LoopPhase.RUNNING
        self._outer_exception = sys.exc_info()[1]
        if not self._contents.is_driven:  # A framework gives all ranks the same number of steps.
            self._peers.on_long_wait = functools.partial(announce_wait_between_steps, self._peers.rank)
        # The global hook must not keep this object alive.
        hook = torch_private.hidden_from_dynamo(self.omission_check.after_optimizer_step)
        self._optimizer_hook = register_optimizer_step_post_hook(hook)
        self._meter.begin(self.position.step, self._planned_steps, has_storage=self._saver.has_storage)
        if not self._saver.has_storage:
            self._path_warning_at = time.monotonic() + PATH_WARNING_SECONDS

    def _steps_per_epoch(self) -> int | None:
        if not self.sources:
            raise StateError(
                "state.epochs counts the batches of state.loader, so call that before the loop. For other sources of"
                " data, use state.steps"
            )
        return self.sources[0].steps_per_epoch()

    def _restore_generators(self) -> None:
        if self._saved_generators is None:
            return
        if self._is_resized:
            reseed_generators(derive_seed(self._saved_generators["torch"], self.position.step))
        else:
            set_generator_states(self._saved_generators)

    def _steps(self) -> Iterator[int]:
        while self.position.step < self._total:
            self._handle_boundary()
            yield self.position.step
            self._finish_step()

    def _epochs(self) -> Iterator[int]:
        while self.position.epoch < self._total:
            self._handle_boundary()
            if self.position.samples:
                self._begin_prologue_replay()
            else:
                self.position = replace(
                    self.position,
                    epoch_generators=get_generator_states(),
                    epoch_entry_generators=get_entry_generators(self._contents.entries | self._contents.per_rank),
                )
            self._epoch_section = EpochSection.PROLOGUE
            self.sources[0].announce_epoch(self.position.epoch)
            yield self.position.epoch

            if self._epoch_section is EpochSection.PROLOGUE:
                raise StateError(
                    f"epoch {self.position.epoch} hasn't iterated the State's loader, so its steps weren't counted."
                    " Write `for index, batch in loader`, or use state.steps with other sources of data"
                )
            self._reject_pause_with_skipped_batches()
            self._count_or_discard_interrupted_step()
            self._finish_epoch()

    def _begin_prologue_replay(self) -> None:
        """Prepare to run an epoch's prologue a second time, after a resume in the middle of the epoch."""
        contents = self._contents
        backup = EntryBackup(contents, peers=self._peers, local_world_size=self._context.local_world_size)
        self._before_replay = (get_generator_states(), backup)
        if self.position.epoch_generators is not None:
            set_generator_states(self.position.epoch_generators)
        restored_entries = contents.entries if self._is_resized else contents.entries | contents.per_rank
        set_entry_generators(restored_entries, self.position.epoch_entry_generators or {})

    def _end_prologue_replay(self) -> None:
        """If a prologue was replayed, undo its effect on the global generators and on the entries."""
        if self._before_replay is None:
            return
        generators, backup = self._before_replay
        self._before_replay = None
        backup.undo_changes(self._messages)
        set_generator_states(generators)

    def _handle_boundary(self) -> None:
        """Save the state if a save is due, and raise `PlannedExit` if a notice asks the ranks to exit."""
        self._require_open()
        self.is_left_by_exception = None  # The program may continue with the same iterator.
        try:
            self._contents.loaders.seed(self.position.step)
            self._saver.save_if_due(
                self.position.step, self.position, is_requested=self._has_deferred_save, refuse=self._refuse_mistakes
            )
            if self._has_deferred_save:
                self._has_deferred_save = False
                if not self._saver.is_requested_on_all_ranks():
                    self._refuse_lone_call(self._describe_save(), problem="another rank hasn't done so")
                self._refuse_mistakes()
                is_pausing, waits = self._peers.maximum([self._is_pausing, self._waits_for_save])
                self._waits_for_save = False
                if is_pausing:
                    self._save_and_exit()
                if waits or not self._saver.has_storage:
                    self._save_between_steps(with_snapshot=not self._saver.has_storage)
                else:
                    self._saver.save_in_background(self.position.step, self.position)
        except BaseException:
            self._phase = LoopPhase.FAILED
            raise

        if not self._saver.between_steps(self.position.step, self._planned_steps, save=self._save_between_steps):
            self._has_planned_exit = True
            raise PlannedExit

    def _refuse_mistakes(self) -> None:
        """Save the sound steps and raise `StateError`, if any rank has noticed a mistake. This is a collective."""
        refusals = self._peers.gather_texts(self._messages.refusal)
        if not refusals:
            return
        has_trained = self.position.step > self._resumed_step + FIRST_STEPS
        if self._saver.has_storage and (has_trained or self._saver.has_loaded_unwritten_steps):
            self._save_outside_loop(must_succeed=False)
        self._saver.wait_briefly()
        self._phase = LoopPhase.FAILED
        raise StateError(refusals[0])

    def _save_between_steps(self, *, with_snapshot: bool = True) -> None:
        """Save the state immediately. A storage outage causes only a warning, so that it doesn't fail the rank."""
        # The notice of a stop may not have reached all ranks yet.
        is_final, precedes_exit = map(bool, self._peers.maximum([Client().is_stopping(), Client().is_asked_to_exit()]))
        with self._meter.blocking():
            self._saver.save_now(
                self.position.step,
                self.position,
                must_succeed=False,
                with_snapshot=with_snapshot,
                is_final=is_final,
                precedes_exit=precedes_exit,
            )

    def _finish_step(self) -> None:
        self._require_open()
        if self.unfinished_batches:
            self.unfinished_batches.clear()
            self._messages.refuse_mistake(
                "gradients",
                "the loop over a step's batches has ended early, so the step's samples depend on the world size. Move"
                " the break below that loop. If you zip the batches of two loaders, create the one with more first",
                harmless_if="a step may omit some of its batches",
            )
        if not self.omission_check.has_updated_entries:
            parameters = self._contents.warn_about_pending_gradients()
            if not (is_restart() or self._contents.is_driven):
                self.omission_check.watch_gradient(parameters)
        self.omission_check.finish_step()
        if self.position.step == self._resumed_step > 0:  # The program may have asked for its shard during this step.
            self._warn_about_plain_shards()
        if self.position.step == 0 and not (is_restart() or self._contents.is_driven):
            self._refuse_half_read_shards()

        self.position = replace(self.position, step=self.position.step + 1)
        self._record_loader_positions()
        if self._planned_steps is not None and self.position.step > self._planned_steps:
            self._planned_steps = 0  # The epochs have grown. A total of 0 is shown as unknown.

        self._contents.has_stepped = True
        self._meter.record_step()
        if self._path_warning_at is not None and time.monotonic() >= self._path_warning_at:
            self._warn_about_missing_path()

    def _warn_about_missing_path(self) -> None:
        self._path_warning_at = None
        consequence = ONLY_IN_MEMORY_MESSAGE if Client().memory else "nothing is saved"
        self._messages.warn_once_per_run(
            f"without a path, {consequence}. To write checkpoints, pass path", topic="path"
        )

    def _refuse_half_read_shards(self) -> None:
        """Refuse a plain shard whose loop continues in the next step. A validation ends its loop within the step."""
        for name in Client().half_read_shards():
            self._messages.refuse_mistake(
                "plain_shard",
                f"the steps read the dataset {name!r} without state.loader, so each resume would begin its epoch again,"
                " repeating some rows and missing others. Use state.loader(shard, global_batch_size, id_column=...)",
                harmless_if="rows may repeat after a resume",
            )

    def _warn_about_plain_shards(self) -> None:
        advice = (
            "" if self._contents.is_driven else " To train each row once, use state.loader(shard, ..., id_column=...)."
        )
        for name in Client().plain_shards():
            self._messages.warn_once_per_run(
                f"the dataset {name!r} begins again, although the training resumes.{advice} A validation set needs no"
                " change",
                topic=f"shard {name}",
            )

    def _count_or_discard_interrupted_step(self) -> None:
        """Handle a `break` in the middle of a step. The step counts as finished only if an optimizer has stepped."""
        is_in_step = self._kind == "steps" or self._epoch_section is EpochSection.BATCHES
        if is_in_step and self.omission_check.optimizer_has_stepped:
            self._finish_step()
        self._contents.has_stepped = True

    def _finish_epoch(self) -> None:
        self._require_open()
        self.sources[0].move_to_epoch(self.position.epoch + 1)
        self._record_loader_positions()
        self._iterated_sources.clear()
        self.position = replace(self.position, epoch_generators=None, epoch_entry_generators=None)
        self._epoch_section = EpochSection.PROLOGUE

    def _record_loader_positions(self) -> None:
        loaders = tuple(source.finish_step() for source in self.sources)
        if loaders:
            self.position = replace(self.position, loaders=loaders, epoch=loaders[0].epoch, samples=loaders[0].items)

    # -- the end -----------------------------------------------------------------------------------------------------

    def _complete(self) -> None:
        """Mark the loop as complete, and write the final checkpoint."""
        self._refuse_mistakes()
        if self.position.completed_total is None:
            self.position = replace(self.position, completed_total=self._total)
        self._context.progress(self.position.step)
        self._has_deferred_save = False
        self._saver.save_now(self.position.step, self.position, must_succeed=True, is_final=True)
        self.free_snapshots()
        self._phase = LoopPhase.COMPLETE
        self._is_pausing = False
        self._run_link.announce(StateAction.COMPLETED)

    def free_snapshots(self) -> None:
        self._saver.free_snapshots(self.position)

    def _handle_early_exit(self) -> None:
        """Handle an early exit from the loop. Nothing is saved, because the cause may be an exception in mid-step."""
        # An iterator in a variable, as in `bar = tqdm(state.steps(n))`, may live until the interpreter shuts down.
        # Nothing can be saved by then, and communication would abort the process (torch 2.13).
        if self.is_finalizing() or self._phase is not LoopPhase.RUNNING or self._has_planned_exit:
            return

        self._phase = LoopPhase.EXITED_EARLY
        self._count_or_discard_interrupted_step()
        with contextlib.suppress(RuntimeError, ValueError):  # A peer may have died, or the groups may be destroyed.
            self._peers.start_step_exchange(self.position.step)
        self._saver.wait_briefly()
        if self._saver.has_storage and self._peers.rank == 0 and not self.is_in_with_block:
            # An exception's traceback keeps the loop alive until it is known whether the program has failed.
            self._unsaved_warning = weakref.finalize(self, _warn_about_unsaved_steps, self.position.step)

    def _complete_after_break(self, timeout: float) -> None:
        """Complete a loop that the program has left by `break`.

        The current epoch counts as finished if the program has started to iterate over the loader in that epoch.
        """
        self._reject_pause_with_skipped_batches()
        self._count_or_discard_interrupted_step()
        if self._kind == "epochs" and self._epoch_section is not EpochSection.PROLOGUE:
            self._finish_epoch()
        self._require_same_step("leave the loop", timeout)
        self._end_prologue_replay()  # The program may have left a replayed prologue.
        if self._is_pausing:
            self._messages.warn(
                "after a break, the resume may not be exact: the last step counts only if an optimizer has stepped, and"
                f" the code below the break is skipped. {PAUSE_ADVICE}"
            )
            self._save_and_exit()
        if self._has_deferred_save:
            self._messages.warn(f"a break marks the training as complete, even after save(). {PAUSE_ADVICE}")
        has_unseen_exit = self.is_left_by_exception is None and not self._contents.is_driven
        self.position = replace(self.position, has_unseen_exit=has_unseen_exit)
        self._complete()

    def _require_same_step(self, action: str, timeout: float) -> None:
        """Raise `StateError` unless the other ranks take the same action at this step.

        The ranks form a ring, and each rank waits only for its neighbors. Without this check, a rank that saves on its
        own would hang in a collective. `action` is used in the message.
        """
        if not self._peers.is_usable():
            raise StateError("the process group was destroyed before the State was saved. Destroy it after close()")

        step = self.position.step
        try:
            with announce_long_wait(action, rank=self._peers.rank):
                other_step = self._peers.exchange_step(step, timeout)
        except TimeoutError:
            problem = (
                f"another rank hasn't done so within {timeout:g} s. If the other rank is only busy, call dist.barrier()"
                " first, or pass a longer timeout to close or save"
            )
        except RuntimeError as error:
            if self._phase is not LoopPhase.COMPLETE:
                raise
            # The cause marks this error as collateral, so the run still recovers if the other rank has died.
            raise StateError(f"all ranks must {action} together, but another rank has left: {error!r}") from error
        else:
            if other_step == step:
                return
            problem = f"another rank does so at step {other_step}"
        self._refuse_lone_call(action, problem=problem)

    def _refuse_lone_call(self, action: str, *, problem: str) -> NoReturn:
        raise StateError(
            f"rank {self._peers.rank} wants to {action} at step {self.position.step}, but {problem}. All ranks must do"
            " that together: remove any `if rank == 0`, and base the decision on a value that is all-reduced or"
            " broadcast"
        )

    def save(self, timeout: float, *, kind: Kind, wait: bool = True) -> None:
        """Implement `State.save`: write a checkpoint now or, inside the loop, at the next boundary."""
        self._require_open()
        cancel_all_checks()
        if not self._saver.has_storage:
            self._messages.refuse_mistake(
                "save",
                "save() can't write a checkpoint, because the State has no path. Pass path to State",
                harmless_if="this run needs no checkpoint",
            )
        self.position = replace(self.position, saves=self.position.saves + 1)
        self._saver.request(kind)

        if self._was_ended_by_exception():
            self._messages.warn("save() writes nothing after an exception in the loop, because a step may be half done")
        elif self._phase is LoopPhase.RUNNING:
            self._has_deferred_save = True
            self._waits_for_save |= wait
        elif self._phase is LoopPhase.EXITED_EARLY:
            self._complete_after_break(timeout)
            self._cancel_unsaved_warning()
        else:
            self._require_same_step(self._describe_save(), timeout)
            self._refuse_mistakes()
            if self._is_pausing:
                self._save_and_exit()
            self._save_outside_loop(must_succeed=True)

    def save_before_update(self) -> None:
        self.position = replace(self.position, saves=self.position.saves + 1)
        self._saver.request("requested")
        self._save_outside_loop(must_succeed=True)

    def expect_continuation(self) -> None:
        self._saver.final_kind = "requested"

    def _describe_save(self) -> str:
        return "call state.pause()" if self._is_pausing else "call state.save()"

    def pause(self, timeout: float) -> None:
        """Implement `State.pause`, which is a `save` that is followed by an exit."""
        self._require_open()
        if not self._saver.has_storage:
            raise StateError("pause() can't save the training for the next run. Give the State a path")
        if self._was_ended_by_exception():
            raise StateError("pause() can't save after an exception in the loop, because a step may be half done")
        self._is_pausing = True
        self.save(timeout, kind="regular")  # A job that is requeued often must not displace the requested checkpoints.

    def _reject_pause_with_skipped_batches(self) -> None:
        if self._is_pausing and self._epoch_section is EpochSection.BATCHES:
            raise StateError(
                "pause() has saved nothing, because the program has left the loop over the loader, and the next run"
                f" would skip the rest of the epoch. {PAUSE_ADVICE}. If your epochs end early on purpose, call pause()"
                " above the loop over the loader"
            )

    def _save_and_exit(self) -> NoReturn:
        """Carry out a pause. The end of the run frees the snapshots, so the checkpoint must succeed."""
        self._has_deferred_save = False
        self._context.progress(self.position.step)
        self._save_outside_loop(must_succeed=True, is_pause=True)
        self._cancel_unsaved_warning()
        self._messages.warn(f"paused after {self.position.step} steps. To continue, run the program with the same path")
        self._peers.barrier()  # The first message starts the timeout of the stop.
        self._run_link.announce(StateAction.PAUSED)
        self._has_planned_exit = True
        raise PlannedExit

    def save_after_exception(self) -> None:
        """Write the loaded snapshot as a checkpoint if an exception has caused the restart.

        The program may raise again, even before its loop. That can end the run, which frees the snapshots. So the
        constructor of `State` calls this method. With late entries, the checkpoint has to wait until the loop starts.

        If the run would survive the exception's return, a regular checkpoint at the first boundary is enough.
        """
        is_due = self._saver.has_loaded_unwritten_steps and Client().follows_exception
        if is_due and not self._peers.is_true_on_any_rank(bool(self._contents.missing_names())):
            self._saver.has_loaded_unwritten_steps = False
            if Client().may_save_in_background and self.position.completed_total is None:
                self._saver.needs_checkpoint = True
            else:
                self._save_outside_loop(must_succeed=False)

    def _save_outside_loop(self, *, must_succeed: bool, is_pause: bool = False) -> None:
        self._contents.require_all_entries()
        # Before the loop starts, the saved generator states haven't been applied yet. Apply them temporarily, so that
        # the new checkpoint preserves them.
        generators = get_generator_states()
        if self._phase is LoopPhase.SETTING_UP:
            self._restore_generators()
        is_final = is_pause or self.position.completed_total is not None
        self._saver.save_now(self.position.step, self.position, must_succeed=must_succeed, is_final=is_final)
        if self.position.completed_total is not None:
            self.free_snapshots()
        set_generator_states(generators)

    def close(self, timeout: float) -> None:
        """Implement `State.close`: save a loop that was exited by `break`, and release all resources."""
        self.reraise_planned_exit()
        if self._phase is LoopPhase.CLOSED:
            return

        is_unfinished = self._phase in (LoopPhase.RUNNING, LoopPhase.EXITED_EARLY)
        if self._was_ended_by_exception() or (is_unfinished and self._is_handling_exception()):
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
        """Close the State without saving. Keep the process groups, because other ranks may still be using them."""
        if self.is_finalizing():  # The `with` block is in a generator that has lived until the interpreter's end.
            return
        self._explain_out_of_memory(sys.exc_info()[1])
        if self._phase is LoopPhase.RUNNING and not self._has_planned_exit:
            self._saver.wait_briefly()
        if self._has_deferred_save:
            method = "pause()" if self._is_pausing else "save()"
            advice = f". {PAUSE_ADVICE}" if isinstance(sys.exc_info()[1], SystemExit) else ""
            self._messages.warn(
                f"{method} has written nothing, because the program has ended before the end of the step{advice}"
            )

        self._phase = LoopPhase.CLOSED
        while self.sources:
            self.sources.pop().close()
        if self._optimizer_hook is not None:
            self._optimizer_hook.remove()
        self.unused_check.cancel()
        self._cancel_unsaved_warning()
        self._saver.release_threads()

    def _explain_out_of_memory(self, error: BaseException | None) -> None:
        """Add advice to the message of an error, if the loader's batches may have grown because the run has shrunk."""
        has_shrunk = self._peers.size < self._largest_world_size
        if isinstance(error, torch.OutOfMemoryError) and has_shrunk and self.sources:
            # The advice comes first, because a run's error shows only the beginning of torch's long message.
            message = (
                f"with {self._peers.size} instead of {self._largest_world_size} ranks, each rank's batch may have"
                f" grown, so pass or lower state.loader's micro_batch_size. {error}"
            )
            error.args = (message,)

    def _cancel_unsaved_warning(self) -> None:
        if self._unsaved_warning is not None:
            self._unsaved_warning.detach()

    def _was_ended_by_exception(self) -> bool:
        """Return whether an exception is known to have ended the loop."""
        is_unfinished = self._phase in (LoopPhase.RUNNING, LoopPhase.EXITED_EARLY)
        is_handled = self._phase is LoopPhase.EXITED_EARLY and self._is_handling_exception()
        return self._phase is LoopPhase.FAILED or is_handled or (is_unfinished and bool(self.is_left_by_exception))

    def _is_handling_exception(self) -> bool:
        """Return whether the caller is handling an exception that was raised after the loop started."""
        return sys.exc_info()[1] not in (None, self._outer_exception)

    def _require_open(self) -> None:
        self.reraise_planned_exit()
        if self._phase is LoopPhase.CLOSED:
            raise StateError("this State has been closed. Move this call into its `with` block")


def _warn_about_unsaved_steps(step: int) -> None:
    has_failed = hasattr(sys, "last_type") and not hasattr(sys, "ps1")  # An interactive session survives its errors.
    if has_failed:
        return
    logging.getLogger("raylaunch").warning(
        "State: the loop was left at step %d, and the steps since the last checkpoint weren't saved. To save them after"
        " a break, use `with raylaunch.State(...) as state`, or call state.close(). %s",
        step,
        PAUSE_ADVICE,
    )
