"""Saves and resumes with Trainer's own checkpoints. `train` uses this module if State doesn't support a program.

There are no snapshots in this mode, so a failure loses all steps since the last checkpoint. A planned change loses no
steps, because a callback makes Trainer write a checkpoint before the ranks exit.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import Any

from transformers import TrainerCallback

from raylaunch.context import get_context
from raylaunch.errors import PlannedExit
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.transformers.checkpoints import find_checkpoint, record_layout, reject_missing_checkpoint
from raylaunch.integrations.transformers.contents import restore_callbacks
from raylaunch.integrations.transformers.data import StepLayout, adapted_accumulation
from raylaunch.integrations.transformers.support import (
    missing_attributes,
    override_attributes,
    skip_training_if_finished,
)


def train_with_checkpoints(trainer: Any, requested: Any, *, options: Mapping[str, Any]) -> Any:
    """Train from the requested checkpoint or from the latest checkpoint in `output_dir`, whichever is newer."""
    args = trainer.args
    newest_checkpoint = find_checkpoint(requested=True, output_dir=args.output_dir)
    candidates = [find_checkpoint(requested, args.output_dir), newest_checkpoint]
    checkpoint = max(filter(None, candidates), key=lambda candidate: candidate.step, default=None)
    if checkpoint is None:
        reject_missing_checkpoint(requested, args.output_dir)

    current_layout = StepLayout.from_arguments(args)
    initial_layout = current_layout
    accumulation = current_layout.accumulation
    if _can_adapt_accumulation(trainer):
        if checkpoint is not None:
            initial_layout = checkpoint.initial_layout(current_layout)
        accumulation = adapted_accumulation(initial_layout, current_layout)

    # Only checkpoints written under `train` record a layout. Any other checkpoint is loaded as Trainer would load it.
    is_from_raylaunch = checkpoint is not None and checkpoint.layout is not None
    restores_callbacks = is_from_raylaunch and not missing_attributes(trainer, "callback_handler.callbacks")
    callback = _FallbackCallback(trainer, layout=initial_layout, restores_callbacks=restores_callbacks)

    with contextlib.ExitStack() as stack:
        stack.enter_context(override_attributes(args, gradient_accumulation_steps=accumulation))
        if is_from_raylaunch:
            stack.enter_context(override_attributes(args, eval_on_start=False))
        if checkpoint is not None:
            warn_once(f"continuing from {checkpoint.path}", topic=checkpoint.path)
            if not missing_attributes(trainer, "set_initial_training_values"):
                is_stopped = checkpoint.is_stopped_early and checkpoint == newest_checkpoint
                stack.enter_context(skip_training_if_finished(trainer, checkpoint.step, is_stopped=is_stopped))

        trainer.add_callback(callback)
        stack.callback(trainer.remove_callback, callback)
        checkpoint_path = None if checkpoint is None else checkpoint.path
        return trainer.train(resume_from_checkpoint=checkpoint_path, **options)


def _can_adapt_accumulation(trainer: Any) -> bool:
    """Return whether changing `gradient_accumulation_steps` can compensate for a change of the world size."""
    args = trainer.args
    ranks_share_a_batch = args.parallelism_config is not None or args.accelerator_config.split_batches
    # DeepSpeed has already copied the accumulation into its own configuration.
    return not ranks_share_a_batch and not getattr(trainer, "is_deepspeed_enabled", False)


def warn_about_fallback(reason: str, args: Any) -> None:
    """Warn once that State can't be used, and explain what a failure will cost."""
    if args.save_strategy == "no":
        interval = "save_strategy is 'no', so there is one only after a planned change"
    elif args.save_strategy == "steps":
        interval = f"save_steps is {args.save_steps:g}"
    else:
        interval = f"save_strategy is {args.save_strategy.value!r}"

    optimizer_note = " With save_only_model, the optimizer and the schedule begin anew." if args.save_only_model else ""
    warn_once(
        f"no snapshots are taken, because {reason}. Training resumes from Trainer's checkpoints in"
        f" {os.path.abspath(args.output_dir)} instead. A failure costs all steps since the last checkpoint"
        f" ({interval}), and samples may be repeated or skipped after a resume.{optimizer_note}",
        topic="fallback",
    )


class _FallbackCallback(TrainerCallback):  # type: ignore[misc]
    """Reports steps. Before a planned change, it makes Trainer save a checkpoint, and then raises `PlannedExit`."""

    def __init__(self, trainer: Any, *, layout: StepLayout, restores_callbacks: bool) -> None:
        self._trainer = trainer
        self._layout = layout
        self._restores_callbacks = restores_callbacks
        self._save_strategy = trainer.args.save_strategy
        self._must_exit = False

    def on_train_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Record the layout, and restore the callbacks' states, such as the patience counter of early stopping."""
        record_layout(state, self._layout)
        if self._restores_callbacks:
            restore_callbacks(self._trainer, state.stateful_callbacks)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step, and request a checkpoint if one is needed. Trainer writes it after this hook returns."""

        def save() -> None:
            control.should_save = True
            # With the strategy "best", an evaluation could cancel the request. `on_save` restores the strategy.
            if args.save_strategy == "best":
                args.save_strategy = type(args.save_strategy)("steps")

        if state.global_step < state.max_steps:
            should_continue = get_context().between_steps(state.global_step, state.max_steps, save)
            self._must_exit = not should_continue
        else:
            get_context().progress(state.global_step)

    def on_save(self, args: Any, *_: Any, **__: Any) -> None:
        """Restore the user's save strategy, and wait until all ranks have written their files."""
        args.save_strategy = self._save_strategy
        self._trainer.accelerator.wait_for_everyone()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        """Exit if requested. By now, Trainer has finished logging, evaluating and saving the previous step or epoch."""
        if self._must_exit:
            raise PlannedExit

    on_epoch_begin = on_step_begin
