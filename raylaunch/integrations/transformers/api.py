"""The public function `train`."""

from __future__ import annotations

import collections
import os
from collections.abc import Collection
from typing import Any

from transformers import TrainerCallback

from raylaunch.context import get_context
from raylaunch.errors import CheckpointError, StateUsageError
from raylaunch.integrations.transformers.fallback import train_with_checkpoints, warn_about_fallback
from raylaunch.integrations.transformers.resume import UnsupportedError, train_with_state
from raylaunch.integrations.transformers.support import has_adapters

#: The default of `path`, which selects a folder in Trainer's `output_dir`.
IN_OUTPUT_DIR = "<in output_dir>"
#: The name of that folder. `push_to_hub` leaves out names that begin with an underscore.
_FOLDER = "_raylaunch"
#: The number of trainings that this process has finished, by `output_dir`.
_finished_trainings: collections.Counter[str] = collections.Counter()


def train(
    trainer: Any,
    resume_from_checkpoint: str | os.PathLike[str] | bool | None = None,
    *,
    path: str | os.PathLike[str] | None = IN_OUTPUT_DIR,
    skip_frozen: Collection[str] | None = None,
    save_every: float = 600,
    keep: int = 3,
    overhead: float = 0.03,
    **options: Any,
) -> Any:
    """Call `trainer.train()`, take snapshots between its steps, and resume by itself. All ranks call this function.

        trainer = Trainer(model, args, train_dataset=dataset)
        train(trainer)
        trainer.save_model()

    A failure costs about one step, and a planned change costs none. At another world size, the function adapts
    `gradient_accumulation_steps`, so that the global batch stays the same. It returns only when training is complete.
    Where State can't be used, as with DeepSpeed or FSDP, it warns and resumes from Trainer's checkpoints.

    Args:
        trainer: A `transformers.Trainer`, or an instance of a subclass.
        resume_from_checkpoint: A checkpoint of Trainer, or True for the newest complete one in `output_dir`, if there
            is any. It is the starting point unless State has something newer.
        path: The `path` of the `State`. The default is the folder `_raylaunch` in `output_dir`, which all nodes must
            then share. With None, snapshots are kept only in memory.
        skip_frozen: `["model"]` leaves the frozen parameters out of the snapshots, and `[]` saves them. By default,
            they are left out if the model is a PEFT model.
        save_every: The time between two checkpoints of State, in seconds.
        keep: The number of State's checkpoints to keep.
        overhead: The share of the training time for which snapshots may block training, from 0 to 1.
        options: Keyword arguments of `trainer.train`, such as `ignore_keys_for_eval`.

    Returns:
        The `TrainOutput` of `trainer.train`.

    Raises:
        PlannedExit: Training is interrupted for a planned change or a stop, after everything has been saved.
        StateUsageError: An argument is invalid, or the world size doesn't divide the batches of a step.
        StateError: The saved state doesn't fit the program, or its newest checkpoint is damaged.
        CheckpointError: `path` can't be used.
    """
    _check_world_size(trainer)
    if options.get("trial") is not None:
        raise StateUsageError("train() can't resume a trial of a hyperparameter search. Call trainer.train() for it")
    trainer.pop_callback(_EvaluationProgress)
    trainer.add_callback(_EvaluationProgress())  # It stays, because `evaluate` often follows the training.

    output_dir = os.path.abspath(trainer.args.output_dir)
    earlier_trainings = _finished_trainings[output_dir]
    has_default_path = path == IN_OUTPUT_DIR
    if has_default_path:
        name = f"{_FOLDER}-{earlier_trainings + 1}" if earlier_trainings else _FOLDER
        path = os.path.join(output_dir, name)
    if skip_frozen is None:
        skip_frozen = ["model"] if has_adapters(trainer.model) else []
    state_options = {
        "path": path,
        "skip_frozen": skip_frozen,
        "save_every": save_every,
        "keep": keep,
        "overhead": overhead,
    }

    problem = ""
    try:
        output = train_with_state(trainer, resume_from_checkpoint, state_options=state_options, options=options)
    except UnsupportedError as error:
        problem = str(error)  # Training inside of this clause would add this error to each traceback.
    except CheckpointError as error:
        if not has_default_path:
            raise
        raise CheckpointError(
            f"{error}. train() saves in output_dir by default. Pass path=... with a folder that all nodes share or a"
            " URL, or path=None to keep snapshots only in memory"
        ) from error
    if problem:
        if earlier_trainings and not resume_from_checkpoint:
            raise StateUsageError(
                f"this program has already trained in {output_dir}. The new training would resume from those"
                f" checkpoints, because {problem}. Give each training its own output_dir"
            )
        warn_about_fallback(problem, trainer.args)
        output = train_with_checkpoints(trainer, resume_from_checkpoint, options=options)
    _finished_trainings[output_dir] += 1
    return output


class _EvaluationProgress(TrainerCallback):  # type: ignore[misc]
    """Keeps a long evaluation from counting as a hang."""

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        get_context().progress()

    on_substep_end = on_prediction_step


def _check_world_size(trainer: Any) -> None:
    world_size = get_context().world_size
    if trainer.args.world_size != world_size:
        raise StateUsageError(
            f"Trainer sees {trainer.args.world_size} processes, but the launcher's world size is {world_size}, so the"
            " ranks wouldn't share the samples. Start them with raylaunch or torchrun, and on CPUs pass use_cpu=True"
        )
