"""Watches the program's steps for the guards of `guards.py`, calls these guards, and warns about what costs time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from torch.optim.optimizer import register_optimizer_step_post_hook

from raylaunch._client import Client
from raylaunch._deadlines import Deadline
from raylaunch._internal.private_apis import torch_private
from raylaunch.state._checks.entries.outline import Outline
from raylaunch.state._checks.updates.gradients import PendingGradients
from raylaunch.state._checks.updates.omissions import OmissionCheck
from raylaunch.state._checks.updates.partial_batches import PartialBatches
from raylaunch.state._checks.updates.unused_state import UnusedStateCheck, cancel_all_checks
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.objects import optimizers_of
from raylaunch.state._format import NO_LOOP
from raylaunch.state._loop.guards import Guard, Guards, LoopView
from raylaunch.state._loop.save_points import FIRST_STEPS
from raylaunch.state._loop.status import LoopStatus
from raylaunch.state._run.messages import Messages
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
        self,
        status: LoopStatus,
        *,
        guards: Guards,
        contents: StateContents,
        sources: Sequence[Source],
        messages: Messages,
        rank: int,
        url: str | None,
    ) -> None:
        self._status = status
        self._guards = guards
        self._contents = contents
        self._sources = sources
        self._messages = messages
        is_new_training = status.position.loop == NO_LOOP
        self._pending_gradients = PendingGradients(rank=rank)
        #: Whether the entries had an optimizer when the loop began.
        self.has_optimizer = False
        self.partial_batches = PartialBatches(sources, messages=messages)
        self.omissions = OmissionCheck(
            [contents.entries, contents.per_rank],
            messages=messages,
            is_enabled=not contents.is_driven,  # An integration saves the schedulers in its own entry.
            searches=rank == 0 and is_new_run() and is_new_training,
            after_update=self.partial_batches.after_update,
        )
        self._view = LoopView(
            status=status, contents=contents, omissions=self.omissions, url=url, is_new_training=is_new_training
        )
        self.unused_state = UnusedStateCheck(contents, messages=messages)
        if not messages.is_first_start:  # A resumed program may skip the loop or the call that it has used to save.
            cancel_all_checks()
        #: The loaders to which a shrink would give more batches in a step, until the program asks for that number.
        self.unprepared_sources: set[Source] = set()
        self._optimizer_hook: RemovableHandle | None = None
        #: When the warning about a missing path is due, or None if no such warning is pending.
        self._path_warning_at: Deadline | None = None

    def _call(self, guards: Sequence[Guard]) -> None:
        for guard in guards:
            for refusal in guard(self._view):
                record = refusal.record or Messages.refuse_mistake
                record(self._messages, refusal.name, refusal.text, harmless_if=refusal.harmless_if)

    def check_set_up(self, traversal: EntryTraversal, *, own_totals: frozenset[int]) -> None:
        """Check the result of the set-up. For `own_totals`, see `LoopView`."""
        stateful_objects = list(traversal.stateful.values())
        self.has_optimizer = any(map(optimizers_of, stateful_objects))
        self._pending_gradients.register(stateful_objects)
        # A trained parameter that is in no entry has been refused or accepted at the first start.
        self._view.unsaved_parameters = [
            (key, parameter)
            for key, parameter in traversal.unsaved_parameters()
            if self._messages.is_first_start or not parameter.requires_grad
        ]
        self._view.own_totals = own_totals
        self._view.stateful = traversal.stateful
        self._call(self._guards.loop_begins)
        self._view.stateful = {}  # The loop may replace these objects, and must be able to free them.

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
            self._view.outline = Outline(self._contents.traverse_afresh())

    def end_prologue(self) -> None:
        self._call(self._guards.prologue_ends)
        self._view.outline = None

    def begin_step(self) -> None:
        self._call(self._guards.step_begins)

    def end_batch(self) -> None:
        self._call(self._guards.batch_ends)

    def finish_step(self) -> None:
        """Check the current step, before it is counted."""
        if not self.omissions.has_updated_entries:
            self.omissions.watch_gradient(self._pending_gradients)
        self.omissions.finish_step(may_save_position=bool(self._sources or self._contents.per_rank))

        step = self._status.position.step
        if step == self._status.resumed_step > 0:  # The program may have asked for its shard during this step.
            self._warn_about_plain_shards()
        if self._view.is_new_training and step == self._status.resumed_step and is_new_run():
            self._call(self._guards.first_step_ends)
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
