"""Runs a `Trainer` on a `State`, from the newest starting point.

Trainer takes its position from a checkpoint folder, before any callback runs. So `train` first looks at the saved
step, and gives Trainer a temporary folder that contains only that step. A callback then creates the State, which loads
the tensors and everything else. The callback takes snapshots at the beginning of a step or an epoch, when the log, the
evaluation and the checkpoint of the last step are done.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping
from typing import Any

from transformers import TrainerState

from raylaunch.errors import StateUsageError
from raylaunch.integrations.common import prefers_state, warn_once
from raylaunch.integrations.transformers import support
from raylaunch.integrations.transformers.checkpoints import find_checkpoint, require_checkpoint
from raylaunch.integrations.transformers.contents import PROGRESS_KEY, Start, TrainerProgress
from raylaunch.integrations.transformers.data import SampleOrder, StepLayout, adapted_accumulation
from raylaunch.integrations.transformers.snapshots import StateCallback
from raylaunch.integrations.transformers.support import replaced, skipping_finished_training
from raylaunch.state import State


class UnsupportedError(Exception):
    """State can't serve this Trainer, for the reason in the message."""


def train_with_state(
    trainer: Any, requested: Any, *, state_options: Mapping[str, Any], options: Mapping[str, Any]
) -> Any:
    """Train, and return the `TrainOutput`. Raises `UnsupportedError` before training if State can't serve.

    Args:
        trainer: The Trainer.
        requested: The user's `resume_from_checkpoint`.
        state_options: The keyword arguments of `State`.
        options: The keyword arguments of `trainer.train`.
    """
    if problem := support.problem_of_trainer(trainer):
        raise UnsupportedError(problem)
    args = trainer.args
    start = _find_start(args, requested, state_options["path"])
    first = start.layout
    current = StepLayout.of(args)

    # With group_by_length, the order of the samples depends on the product of the batch size and the accumulation.
    first_accumulation = max(1, first.batch_size * first.accumulation // current.batch_size)
    with replaced(args, gradient_accumulation_steps=first_accumulation):
        loader = trainer.get_train_dataloader()
    if problem := support.problem_of_loader(loader, current.batch_size):
        raise UnsupportedError(problem)
    if start.progress is None and start.checkpoint is None:
        require_checkpoint(requested, args.output_dir)
    accumulation = adapted_accumulation(first, current)
    order = SampleOrder(loader, first=first, current=current, even_batches=trainer.accelerator.even_batches)
    callback = StateCallback(trainer, start=start, order=order, state_options=state_options)

    with contextlib.ExitStack() as stack:
        folder = None
        if start.progress is not None:
            folder = stack.enter_context(_folder_with_position(trainer, start.progress))
        elif start.checkpoint is not None:
            folder = start.checkpoint.path
            is_stopped = start.checkpoint.is_stopped_early and requested is True
            stack.enter_context(skipping_finished_training(trainer, start.checkpoint.step, is_stopped=is_stopped))
            if args.ignore_data_skip:
                warn_once("ignore_data_skip has no effect: finished batches are skipped at no cost", topic="data skip")
        stack.enter_context(replaced(args, gradient_accumulation_steps=accumulation, ignore_data_skip=False))
        stack.enter_context(_handing_over(trainer, loader))
        # As the first callback, it restores the state before the others see it, and saves it before they change it.
        trainer.callback_handler.callbacks.insert(0, callback)
        stack.callback(trainer.remove_callback, callback)
        stack.enter_context(callback.resources)
        output = trainer.train(resume_from_checkpoint=folder, **options)
        callback.finish(trainer.state)  # A subclass may have kept the summary from `on_log`.
    if callback.train_loss is not None:
        output.metrics["train_loss"] = callback.train_loss
        output = output._replace(training_loss=callback.train_loss)
    return output


def _find_start(args: Any, requested: Any, path: Any) -> Start:
    checkpoint = find_checkpoint(requested, args.output_dir)
    saved = State.peek(path)
    if saved is None:
        layout = StepLayout.of(args)
        return Start(layout=layout if checkpoint is None else checkpoint.first_layout(layout), checkpoint=checkpoint)
    if PROGRESS_KEY not in saved.values:
        raise StateUsageError(f"{path} has the State of another program. Pass another path to train()")
    progress = TrainerProgress.unpickle(saved.values[PROGRESS_KEY])
    if checkpoint is None or prefers_state(saved, checkpoint.step):
        return Start(layout=progress.layout, progress=progress, in_memory=saved.in_memory)
    return Start(layout=checkpoint.layout or progress.layout, checkpoint=checkpoint)


def _handing_over(trainer: Any, loader: Any) -> contextlib.AbstractContextManager[None]:
    """Make Trainer train with this loader. A callback that asks for a loader later gets a new one, as usual."""
    original = trainer.get_train_dataloader
    unused = [loader]
    return replaced(trainer, get_train_dataloader=lambda: unused.pop() if unused else original())


@contextlib.contextmanager
def _folder_with_position(trainer: Any, progress: TrainerProgress) -> Iterator[str]:
    """Yield a checkpoint from which Trainer computes its epoch and the batches to skip, and loads nothing else."""
    args = trainer.args
    position = TrainerState(
        global_step=progress.step,
        best_model_checkpoint=progress.fields["best_model_checkpoint"],  # Trainer checks that it still exists.
        num_input_tokens_seen=progress.fields["num_input_tokens_seen"],  # The speed counts only later tokens.
        # Trainer warns if these values differ from its arguments.
        train_batch_size=args.train_batch_size,
        logging_steps=args.logging_steps,
        eval_steps=args.eval_steps,
        save_steps=args.save_steps,
    )
    with (
        tempfile.TemporaryDirectory() as folder,
        replaced(args, eval_on_start=False),
        replaced(trainer, _load_from_checkpoint=lambda *_, **__: None),
        skipping_finished_training(trainer, progress.step, is_stopped=progress.is_stopped()),
    ):
        position.save_to_json(os.path.join(folder, support.STATE_FILE))
        yield folder
