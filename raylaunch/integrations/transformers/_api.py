"""The public function `train`, which the user's script calls in every rank.

It first tries to train with State (_resume.py), and otherwise uses Trainer's own checkpoints (_fallback.py).
"""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import Any, Literal

from transformers import TrainerCallback

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch._user_paths import local_path
from raylaunch.integrations._attributes import override_attributes
from raylaunch.integrations._calls import call_suffix, record_call, redirect_during_check
from raylaunch.integrations._common import check_state_options
from raylaunch.integrations.transformers._fallback import train_with_checkpoints
from raylaunch.integrations.transformers._old_releases import adapt_old_trainer
from raylaunch.integrations.transformers._resume import train_with_state
from raylaunch.integrations.transformers._support import UnsupportedTrainerError
from raylaunch.state._framework import absolute_path, refuse_relative_path_on_own_disk

#: The subdirectory of `output_dir` for `path="auto"`. The leading underscore keeps `push_to_hub` from uploading it.
_STATE_DIRECTORY = "_raylaunch"

#: The trainers for which a call of `train` is in progress. The patch of `--resume-trainer` does nothing meanwhile.
active_trainers: list[Any] = []


def train(
    trainer: Any,
    resume_from_checkpoint: str | os.PathLike[str] | bool | None = None,
    *,
    path: str | os.PathLike[str] | None = "auto",
    skip_frozen: Collection[str] | Literal["auto"] = "auto",
    save_interval_seconds: float | Literal["auto"] | None = "auto",
    keep: int = 3,
    overhead: float | Literal["every_step", "no_regular_snapshots"] = 0.03,
    hyperparameter_policy: Literal["error", "saved", "program"] = "error",
    check_replicas: bool = True,
    loss_multiplies_by_world_size: bool | None = None,
    ignore_warnings: Collection[str] = (),
    **options: Any,
) -> Any:
    """Run `trainer.train()` with snapshots between steps, and resume automatically after a restart.

    Call this function on all ranks. After a failure, training repeats the steps since the last snapshot. Snapshots
    become rarer while no failure occurs (see `overhead`). After a planned change, such as growth or the drain of a
    node, training repeats no step. If the world size has changed, the function adjusts `gradient_accumulation_steps` to
    keep the global batch size. It returns only when training is complete. A checkpoint that the function can't write
    causes only a warning. So does a state that contains NaN, infinity or a value that can't be pickled. Such a state
    isn't saved, so a restart repeats the steps since the last snapshot.

    If `State` doesn't support the program, as with DeepSpeed, the function warns and falls back to checkpoints in
    Trainer's format. It writes them to `_raylaunch-fallback` in `output_dir`, whatever `save_strategy` and `path` are.

    Args:
        trainer: A `transformers.Trainer`, or an instance of a subclass.
        resume_from_checkpoint: The path of a Trainer checkpoint, or True for the latest complete checkpoint in
            `output_dir`, if any. That checkpoint's path, as from `get_last_checkpoint`, means the same as True. False
            starts from scratch, and raises an error if an earlier run has saved its state in the same place. Passing
            any other path in a new run goes back to that checkpoint, and **deletes the checkpoints that raylaunch has
            written**, even for later steps, which a restart would otherwise load. Trainer's own checkpoints are kept.
            However, if the earlier run was started from the same checkpoint, as when a job is submitted again, its
            progress is kept, and training continues from the latest saved step.
        path: The directory or URL for State's checkpoints. "auto" means `_raylaunch` in `output_dir`, which all nodes
            must then share. If None, the state is kept only in memory. If a process trains several times, each call
            gets its own directory.
        skip_frozen: Pass `["model"]` to leave frozen parameters out of the snapshots, or `[]` to save them. With
            "auto", parameters are left out only for a PEFT model, such as a model with LoRA: the frozen pretrained
            layers, and the frozen token embeddings and output layer unless the vocabulary was resized.
        save_interval_seconds: The interval between periodic checkpoints, or None for no periodic checkpoints. "auto"
            means ten minutes. If training falls back to Trainer's own checkpoints, "auto" instead selects an interval
            that depends on how long a save takes and on how long training has run without a failure.
        keep: How many of the latest regular checkpoints stay, and how many of those that a callback's stop has caused.
            State's checkpoint of a finished training stays in addition. Those of `save_strategy` aren't affected.
        overhead: The largest fraction of the training time that may be spent on snapshots. The values "every_step" and
            "no_regular_snapshots" are also allowed. See `State`.
        hyperparameter_policy: What happens if the optimizer or the schedule differs from the saved training run.
            "error" refuses a difference in a new run. "saved" and "program" choose which values apply. See `State`.
        check_replicas: Pass False if the ranks' copies of the weights may differ by rounding. See `State`.
        loss_multiplies_by_world_size: Whether your own `compute_loss` or `training_step` multiplies by the world
            size, as in `total / num_items_in_batch * world_size`. Another world size keeps the gradient's scale only
            with this fact. With None, a Trainer that has such a method is refused if the size can change or has
            changed.
        ignore_warnings: The names of the mistakes to accept, such as `["resize"]`. Each refusal gives its name.
        options: Keyword arguments for `trainer.train`, such as `ignore_keys_for_eval`.

    Returns:
        The `TrainOutput` of `trainer.train`.

    Raises:
        PlannedExit: The rank must exit for a planned change or a stop, and has saved its state. Don't catch this
            exception.
        StateError: An argument is invalid, the global batch can't be divided evenly among the ranks, or the training
            couldn't resume, as with DeepSpeed at a changing world size. Or the saved state doesn't match the program,
            or its latest checkpoint is damaged.
        CheckpointError: `path` can't be read.

    Example:
        ::

            trainer = Trainer(model, args, train_dataset=dataset)
            train(trainer)
            trainer.save_model()
    """
    _check_world_size(trainer)
    if not isinstance(loss_multiplies_by_world_size, bool | None):
        raise StateError(f"{loss_multiplies_by_world_size=}: must be True, False or None")
    if options.get("trial") is not None:
        raise StateError(
            "train() can't resume a trial of a hyperparameter search. Call trainer.train(), without --resume-trainer"
        )

    # This callback stays installed, because `evaluate` often follows training. Remove any earlier instance first.
    trainer.pop_callback(_EvaluationProgress)
    progress = _EvaluationProgress()
    trainer.callback_handler.callbacks.insert(0, progress)  # Programs find their own callbacks from the list's end.

    state_options = check_state_options(
        path,
        skip_frozen=skip_frozen,
        keep=keep,
        save_interval_seconds=save_interval_seconds,
        overhead=overhead,
        hyperparameter_policy=hyperparameter_policy,
        check_replicas=check_replicas,
        ignore_warnings=ignore_warnings,
    )

    if isinstance(resume_from_checkpoint, (str, os.PathLike)):
        resume_from_checkpoint = local_path(resume_from_checkpoint)
    trainer.args.output_dir = redirect_during_check(trainer.args.output_dir)
    refuse_relative_path_on_own_disk(trainer.args.output_dir if path == "auto" else path)
    default_path = os.path.join(os.path.abspath(trainer.args.output_dir), _STATE_DIRECTORY)
    suffix = call_suffix(default_path)
    # The calls in `output_dir` are counted even with another `path`, because the fallback saves in `output_dir`.
    counted_paths = {default_path}
    if path == "auto":
        path = default_path + suffix
    elif path is not None:
        path = absolute_path(path)
        counted_paths.add(path)
        if call_suffix(path):
            path = os.path.join(path, f"train{call_suffix(path)}")
    state_options["path"] = path

    active_trainers.append(trainer)
    try:
        with adapt_old_trainer(trainer):
            output = _train(
                trainer,
                resume_from_checkpoint,
                suffix=suffix,
                state_options=state_options,
                options=options,
                loss_multiplies_by_world_size=loss_multiplies_by_world_size,
            )
    except BaseException as error:
        for counted_path in counted_paths:
            record_call(counted_path, error=error, has_trained=progress.has_trained)
        raise
    finally:
        active_trainers.remove(trainer)
    for counted_path in counted_paths:
        record_call(counted_path, error=None, has_trained=progress.has_trained)
    return output


def _train(trainer: Any, requested: Any, **arguments: Any) -> Any:
    """Train with State if possible, and otherwise with the fallback. `train_with_state` describes the arguments."""
    try:
        return train_with_state(trainer, requested, **arguments)
    except UnsupportedTrainerError as error:
        # Run the fallback outside this handler, so that this error isn't chained to every later exception.
        reason = str(error)
        overrides = error.overrides
    with override_attributes(trainer, **overrides):
        return train_with_checkpoints(trainer, requested, reason=reason, **arguments)


class _EvaluationProgress(TrainerCallback):  # type: ignore[misc]
    """Reports progress during evaluation and gradient accumulation, so that neither is mistaken for a hang."""

    has_trained = False

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.has_trained = True

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        get_context().progress()

    on_substep_end = on_prediction_step


def _check_world_size(trainer: Any) -> None:
    """Raise `StateError` if Trainer isn't configured for the number of ranks that were launched."""
    world_size = get_context().world_size
    if trainer.args.world_size != world_size:
        raise StateError(
            f"Trainer sees {trainer.args.world_size} processes, but the launcher's world size is {world_size}, so the"
            " ranks wouldn't share the samples. Start them with raylaunch or torchrun, and on CPUs pass use_cpu=True"
        )
