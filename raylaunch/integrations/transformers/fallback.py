"""Resumes from Trainer's own checkpoints where State can't serve, and writes a checkpoint before a planned change."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import Any

from transformers import TrainerCallback

from raylaunch.context import get_context
from raylaunch.errors import PlannedExit
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.transformers.checkpoints import find_checkpoint, record_layout, require_checkpoint
from raylaunch.integrations.transformers.contents import restore_callbacks
from raylaunch.integrations.transformers.data import StepLayout, adapted_accumulation
from raylaunch.integrations.transformers.support import lacks, replaced, skipping_finished_training


def train_with_checkpoints(trainer: Any, requested: Any, *, options: Mapping[str, Any]) -> Any:
    """Train from the newer of the requested checkpoint and the newest checkpoint in `output_dir`."""
    args = trainer.args
    newest = find_checkpoint(requested=True, output_dir=args.output_dir)
    candidates = [find_checkpoint(requested, args.output_dir), newest]
    checkpoint = max(filter(None, candidates), key=lambda candidate: candidate.step, default=None)
    if checkpoint is None:
        require_checkpoint(requested, args.output_dir)

    current = StepLayout.of(args)
    first = current
    accumulation = current.accumulation
    if _can_adapt_accumulation(trainer):
        first = current if checkpoint is None else checkpoint.first_layout(current)
        accumulation = adapted_accumulation(first, current)

    # A checkpoint of plain `trainer.train()` is only a starting point, and is loaded as Trainer would load it.
    is_own_checkpoint = checkpoint is not None and checkpoint.layout is not None
    restores_callbacks = is_own_checkpoint and not lacks(trainer, "callback_handler.callbacks")
    callback = _CheckpointSteps(trainer, layout=first, restores_callbacks=restores_callbacks)
    with contextlib.ExitStack() as stack:
        stack.enter_context(replaced(args, gradient_accumulation_steps=accumulation))
        if is_own_checkpoint:
            stack.enter_context(replaced(args, eval_on_start=False))
        if checkpoint is not None:
            warn_once(f"continuing from {checkpoint.path}", topic=checkpoint.path)
            if not lacks(trainer, "set_initial_training_values"):
                is_stopped = checkpoint.is_stopped_early and checkpoint == newest
                stack.enter_context(skipping_finished_training(trainer, checkpoint.step, is_stopped=is_stopped))
        trainer.add_callback(callback)
        stack.callback(trainer.remove_callback, callback)
        return trainer.train(resume_from_checkpoint=None if checkpoint is None else checkpoint.path, **options)


def _can_adapt_accumulation(trainer: Any) -> bool:
    args = trainer.args
    ranks_share_a_batch = args.parallelism_config is not None or args.accelerator_config.split_batches
    # DeepSpeed's configuration already has the accumulation.
    return not ranks_share_a_batch and not getattr(trainer, "is_deepspeed_enabled", False)


def warn_about_fallback(problem: str, args: Any) -> None:
    """Say once why State isn't used, and what follows from that."""
    if args.save_strategy == "no":
        interval = "save_strategy is 'no', so there is one only after a planned change"
    elif args.save_strategy == "steps":
        interval = f"save_steps is {args.save_steps:g}"
    else:
        interval = f"save_strategy is {args.save_strategy.value!r}"
    optimizer = " With save_only_model, the optimizer and the schedule begin anew." if args.save_only_model else ""
    warn_once(
        f"no snapshots are taken, because {problem}. Training resumes from Trainer's checkpoints in"
        f" {os.path.abspath(args.output_dir)} instead. A failure costs all steps since the last checkpoint"
        f" ({interval}), and samples may be repeated or skipped after a resume.{optimizer}",
        topic="fallback",
    )


class _CheckpointSteps(TrainerCallback):  # type: ignore[misc]
    """Reports steps. Before a planned change, it makes Trainer save a checkpoint, and then raises `PlannedExit`."""

    def __init__(self, trainer: Any, *, layout: StepLayout, restores_callbacks: bool) -> None:
        self._trainer = trainer
        self._layout = layout
        self._restores_callbacks = restores_callbacks
        self._save_strategy = trainer.args.save_strategy
        self._must_leave = False

    def on_train_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Restore the callbacks, such as the counter of early stopping."""
        record_layout(state, self._layout)
        if self._restores_callbacks:
            restore_callbacks(self._trainer, state.stateful_callbacks)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step. Trainer saves a requested checkpoint after this call."""

        def save() -> None:
            control.should_save = True
            if args.save_strategy == "best":  # The result of an evaluation would decide whether to save.
                args.save_strategy = type(args.save_strategy)("steps")

        if state.global_step < state.max_steps:
            self._must_leave = not get_context().between_steps(state.global_step, state.max_steps, save)
        else:
            get_context().progress(state.global_step)

    def on_save(self, args: Any, *_: Any, **__: Any) -> None:
        """Wait until all ranks have written their files."""
        args.save_strategy = self._save_strategy
        self._trainer.accelerator.wait_for_everyone()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        """Leave. The log, the evaluation and the checkpoint of the last step, and of its epoch, are done by now."""
        if self._must_leave:
            raise PlannedExit

    on_epoch_begin = on_step_begin
