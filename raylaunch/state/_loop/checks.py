"""Notices and records mistakes in the program's steps. `SavePoints.refuse_mistakes` raises the error on all ranks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch._client import Client
from raylaunch._context import get_context
from raylaunch._deadlines import Deadline
from raylaunch._internal.private_apis import torch_private
from raylaunch.state._checks.entries.outline import Outline
from raylaunch.state._checks.updates.omissions import OmissionCheck
from raylaunch.state._checks.updates.partial_batches import PartialBatches
from raylaunch.state._checks.updates.unused_state import UnusedStateCheck, cancel_all_checks
from raylaunch.state._format import NO_LOOP
from raylaunch.state._loop.save_points import FIRST_STEPS
from raylaunch.state._loop.status import LoopStatus
from raylaunch.state._run.messages import FRESH_START_ADVICE, Messages
from raylaunch.state._run.run_link import is_new_run
from raylaunch.state._saving.contents import StateContents

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

    from raylaunch.state._loop.loaders import Source

#: A loop without a path warns after this time, in seconds. A shorter training has too little to lose.
PATH_WARNING_SECONDS = 60.0
ONLY_IN_MEMORY_MESSAGE = (
    "the state is kept only in memory. It is lost when the run ends, or when a drain or a failure removes all nodes"
    " that hold some part of it"
)


class StepChecks:
    """Watches the optimizers, the batches and the shards of one rank. No check communicates with other ranks."""

    def __init__(
        self, status: LoopStatus, *, contents: StateContents, sources: Sequence[Source], messages: Messages, rank: int
    ) -> None:
        self._status = status
        self._contents = contents
        self._sources = sources
        self._messages = messages
        self._is_new_training = status.position.loop == NO_LOOP
        self.partial_batches = PartialBatches(sources, messages=messages)
        self.omissions = OmissionCheck(
            [contents.entries, contents.per_rank],
            messages=messages,
            is_enabled=not contents.is_driven,  # An integration saves the schedulers in its own entry.
            searches=rank == 0 and is_new_run() and self._is_new_training,
            after_update=self.partial_batches.after_update,
        )
        self.unused_state = UnusedStateCheck(contents, messages=messages)
        if not messages.is_first_start:  # A resumed program may skip the loop or the call that it has used to save.
            cancel_all_checks()
        #: The loaders to which a shrink would give more batches in a step, until the program asks for that number.
        self.unprepared_sources: set[Source] = set()
        #: The structure of the entries before the first epoch's prologue, while that prologue runs.
        self._outline: Outline | None = None
        self._optimizer_hook: RemovableHandle | None = None
        #: When the warning about a missing path is due, or None if no such warning is pending.
        self._path_warning_at: Deadline | None = None

    def check_total(self, *, own_totals: frozenset[int]) -> None:
        """Refuse a total that the saved training has exceeded, unless the program only loads or repeats its stages.

        Record a total that leaves steps to make. `own_totals` has the totals of this process's loops on the same path,
        including the present loop.
        """
        status = self._status
        position = status.position
        is_stage = status.total in position.stage_totals and status.total == max(own_totals)
        # Skipping this loop would complete a training that has yet to reach any of its totals.
        cuts_short = position.completed_total is None and status.total not in position.stage_totals
        may_refuse = (is_new_run() or cuts_short) and not (self._is_new_training or is_stage)
        if status.total > 0 and status.is_beyond_total and may_refuse:
            self._messages.refuse_mistake(
                "total",
                f"the saved training run, with {position.step} steps, is beyond state.{status.kind}({status.total})."
                f" {FRESH_START_ADVICE}",
                harmless_if="the longer training's result is wanted",
            )
        if status.remaining and self._messages.refusal is None:  # A refusal may still save the position.
            status.position = replace(
                position,
                total=status.total,
                total_world_size=get_context().world_size,
                total_run_id=get_context().run_id,
                stage_totals=own_totals,
            )

    def begin(self, *, has_storage: bool) -> None:
        self.omissions.begin()
        # The global hook must not keep this object alive.
        hook = torch_private.hidden_from_dynamo(self.omissions.after_optimizer_step)
        self._optimizer_hook = register_optimizer_step_post_hook(hook)
        if not has_storage:
            self._path_warning_at = Deadline(PATH_WARNING_SECONDS)

    def close(self) -> None:
        """Remove the loop's hooks."""
        if self._optimizer_hook is not None:
            self._optimizer_hook.remove()
        self.omissions.close()
        self.unprepared_sources.clear()

    def begin_prologue(self) -> None:
        self._contents.classes.rebuilt.clear()
        is_first_epoch = self._status.position.step == self._status.first_step
        if self._messages.is_first_start and is_first_epoch and not self._contents.set_up_may_adapt:
            self._outline = Outline(self._contents.traverse_afresh())

    def end_prologue(self) -> None:
        """Refuse a first prologue that has changed the structure, which would otherwise end the first resume."""
        key = self._outline and self._outline.first_difference(Outline(self._contents.traverse_afresh()))
        self._outline = None
        if key:
            self._messages.refuse_mistake(
                "epoch_start",
                f"the code above the loop over the loader has changed the structure of an entry, at {key}, so the saved"
                " state wouldn't fit after a resume. Make this change before you create the State",
                harmless_if="the set-up rebuilds the saved structure, and a resume doesn't repeat the change",
            )

    def refuse_update_inside_step(self) -> None:
        """Check a micro-batch that isn't the last one of its step."""
        if self.omissions.has_updated_entries:
            self._messages.refuse_mistake(
                "gradients",
                "an optimizer has stepped in the middle of a global batch, so its batch size depends on the world"
                " size. Accumulate the gradients, and step only if (index + 1) % loader.batches_per_step == 0",
                harmless_if="that optimizer should step for each micro-batch",
            )

    def finish_step(self) -> None:
        """Check the current step, before it is counted."""
        if not self.omissions.has_updated_entries:
            self.omissions.watch_gradient(self._contents.pending_gradients)
        self.omissions.finish_step(may_save_position=bool(self._sources or self._contents.per_rank))

        step = self._status.position.step
        if step == self._status.resumed_step > 0:  # The program may have asked for its shard during this step.
            self._warn_about_plain_shards()
        is_first_step = self._is_new_training and step == self._status.resumed_step
        if is_first_step and is_new_run() and not self._contents.is_driven:
            self._refuse_half_read_shards()
            self._warn_about_shrink()
        if step + 1 >= self._status.resumed_step + FIRST_STEPS:
            self._messages.is_first_start = False
        if self._path_warning_at is not None and self._path_warning_at.has_passed:
            self._warn_about_missing_path()

    def _warn_about_shrink(self) -> None:
        """Announce the refusal that a shrink may bring. It isn't certain, because a program may count by itself."""
        if self.unprepared_sources:
            self._messages.warn_about_mistake(
                "gradients",
                "after a shrink, micro_batch_size gives a step more batches, but the program hasn't read"
                " loader.batches_per_step. An update in the middle of these batches would end the run. Take the batches"
                " from loader.steps(), or step only after loader.batches_per_step batches",
                harmless_if="the program computes that number from the world size",
                subject="shrink",
            )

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
