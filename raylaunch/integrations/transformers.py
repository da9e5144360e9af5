"""`train`: runs the `Trainer` of Hugging Face Transformers on `raylaunch.State`.

Trainer takes its position from a checkpoint folder, before any callback runs. So `train` first looks at the saved
step, and gives Trainer a temporary folder that contains only that step. A callback then creates the State, which loads
the tensors and everything else. The callback takes snapshots at the beginning of a step or an epoch, when the log, the
evaluation and the checkpoint of the last step are done.
"""

from __future__ import annotations

import collections
import contextlib
import inspect
import os
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from transformers import Trainer, TrainerCallback, TrainerState

from raylaunch.context import get_context
from raylaunch.errors import CheckpointError, StateUsageError
from raylaunch.integrations import transformers_checkpoints as checkpoints
from raylaunch.integrations.common import missing_names, prefers_state, warn_once
from raylaunch.integrations.transformers_data import Layout, SampleOrder, adapted_accumulation, loader_problem
from raylaunch.integrations.transformers_snapshots import PROGRESS_KEY, OlderStateError, Progress, Snapshots
from raylaunch.state import State

# -- the undocumented names on which the integration relies ----------------------------------------------------------

#: Attributes of Trainer. If one is missing, `train` falls back to Trainer's checkpoints.
_NAMES = (
    "_load_from_checkpoint",
    "accelerator.even_batches",
    "accelerator.parallelism_config",
    "accelerator.scaler",
    "accelerator.use_seedable_sampler",
    "callback_handler.callbacks",
    "is_deepspeed_enabled",
    "is_fsdp_enabled",
    "set_initial_training_values",
    "state.compute_steps",
)
#: Trainer's sums since its last log. They exist only during training, so a missing one causes only a warning.
_SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos")
#: The sums of TRL's trainers. Some of these trainers don't have both.
_TRL_SUMS = ("_metrics", "_total_train_tokens")
#: A subclass that overrides one of these methods restores more than State knows about, or has another loop.
_RESUMING_METHODS = (
    "_inner_training_loop",
    "_run_epoch",
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_load_rng_state",
    "_load_scaler",
    "_load_callback_state",
)
# The attributes of Accelerate's loaders (`batch_sampler`, `base_dataloader`) are used only for the classes that
# `loader_problem` accepts.

# --------------------------------------------------------------------------------------------------------------------

#: The folder of the State in `output_dir`. `push_to_hub` leaves out names that begin with an underscore.
_FOLDER = "_raylaunch"
_STATE_OPTIONS = ("save_every", "keep", "overhead", "skip_frozen")
#: The number of trainings that this process has finished, by `output_dir`.
_finished_trainings: collections.Counter[str] = collections.Counter()


def train(trainer: Any, resume_from_checkpoint: Any = None, *, path: Any = ..., **options: Any) -> Any:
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
        options: `save_every`, `keep`, `overhead` and `skip_frozen` are passed to `State`, in which the model has the
            name "model". All other options, such as `ignore_keys_for_eval`, are passed to `trainer.train`.

    Returns:
        The `TrainOutput` of `trainer.train`.

    Raises:
        PlannedExit: Training is interrupted for a planned change or a stop, after everything has been saved.
        StateUsageError: An argument is invalid, or the world size doesn't divide the batches of a step.
        StateError: The saved state doesn't fit the program.
        CheckpointError: `path` can't be used.
    """
    state_options = {name: options.pop(name) for name in _STATE_OPTIONS if name in options}
    _check_arguments(trainer, options)
    trainer.pop_callback(_EvaluationProgress)
    trainer.add_callback(_EvaluationProgress())  # It stays, because `evaluate` often follows the training.

    output_dir = os.path.abspath(trainer.args.output_dir)
    earlier_trainings = _finished_trainings[output_dir]
    state_options["path"] = path
    if path is ...:
        name = f"{_FOLDER}-{earlier_trainings + 1}" if earlier_trainings else _FOLDER
        state_options["path"] = os.path.join(output_dir, name)

    problem = ""
    try:
        with _advice_about_default_path() if path is ... else contextlib.nullcontext():
            output = _train_with_state(trainer, resume_from_checkpoint, state_options, options)
    except _UnsupportedError as error:
        problem = str(error)
    if problem:
        if earlier_trainings and not resume_from_checkpoint:
            raise StateUsageError(
                f"this program has already trained in {output_dir}. The new training would resume from those"
                f" checkpoints, because {problem}. Give each training its own output_dir"
            )
        checkpoints.warn_about_fallback(problem, trainer.args)
        output = _train_with_checkpoints(trainer, resume_from_checkpoint, options)
    _finished_trainings[output_dir] += 1
    return output


class _UnsupportedError(Exception):
    """State can't serve this Trainer, for the reason in the message."""


class _EvaluationProgress(TrainerCallback):  # type: ignore[misc]
    """Keeps a long evaluation from counting as a hang."""

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        get_context().progress()

    on_substep_end = on_prediction_step


def _check_arguments(trainer: Any, options: Mapping[str, Any]) -> None:
    world_size = get_context().world_size
    if trainer.args.world_size != world_size:
        raise StateUsageError(
            f"Trainer sees {trainer.args.world_size} processes, but the launcher's world size is {world_size}, so the"
            " ranks wouldn't share the samples. Start them with raylaunch or torchrun, and on CPUs pass use_cpu=True"
        )
    if options.get("trial") is not None:
        raise StateUsageError("train() can't resume a trial of a hyperparameter search. Call trainer.train() for it")
    try:
        inspect.signature(trainer.train).bind_partial(**options)
    except TypeError as error:
        raise StateUsageError(f"train() takes {', '.join(_STATE_OPTIONS)} and Trainer's options, but {error}") from None


@contextlib.contextmanager
def _advice_about_default_path() -> Iterator[None]:
    try:
        yield
    except CheckpointError as error:
        raise CheckpointError(
            f"{error}. train() saves in output_dir by default. Pass path=... with a folder that all nodes share or a"
            " URL, or path=None to keep snapshots only in memory"
        ) from error


@contextlib.contextmanager
def _replaced(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an object, or hide its methods, until the end of the block."""
    own_values = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            del vars(owner)[name]
        vars(owner).update(own_values)


def _trainer_problem(trainer: Any) -> str:
    """Return why State can't serve a Trainer, or an empty string. The loader is examined later."""
    if missing := missing_names(dict.fromkeys(_NAMES, trainer)):
        return f"this version of Transformers or Accelerate lacks Trainer's {', '.join(missing)}"
    args = trainer.args
    tensors = [value for value in trainer.model.state_dict().values() if isinstance(value, torch.Tensor)]
    has_special_tensors = any(type(tensor) is not torch.Tensor or tensor.is_quantized for tensor in tensors)
    overridden = [
        name for name in _RESUMING_METHODS if getattr(type(trainer), name, None) is not getattr(Trainer, name, None)
    ]
    problems = {
        "State can't save DeepSpeed's engine": trainer.is_deepspeed_enabled,
        "State can't save Trainer's FSDP": trainer.is_fsdp_enabled,
        "State can't save Trainer's model parallelism": trainer.accelerator.parallelism_config is not None,
        "the model is quantized or sharded": has_special_tensors or getattr(trainer.model, "is_quantized", False),
        "a layer-wise optimizer has no state dict": "layerwise" in args.optim,
        "auto_find_batch_size changes the samples of a step": args.auto_find_batch_size,
        "batches may arrive in any order": args.dataloader_num_workers and not args.dataloader_in_order,
        "the order of the samples isn't seeded": not trainer.accelerator.use_seedable_sampler,
        f"{type(trainer).__name__} overrides {', '.join(overridden)}": overridden,
    }
    return next((problem for problem, applies in problems.items() if applies), "")


@contextlib.contextmanager
def _skipping_finished_training(trainer: Any, step: int, *, is_stopped: bool) -> Iterator[None]:
    """Give Trainer no epochs if a resumed training is over. Within an epoch, it would make at least one more step."""
    original = trainer.set_initial_training_values

    def initial_values(*arguments: Any, **keywords: Any) -> tuple[Any, ...]:
        epochs, *others, max_steps = original(*arguments, **keywords)
        return (0 if is_stopped or step >= max_steps else epochs, *others, max_steps)

    if is_stopped:
        warn_once(
            f"a callback has already ended this training at step {step}, so no further step is made. To train again,"
            " choose another output_dir",
            topic=f"stopped in {trainer.args.output_dir}",
        )
    with _replaced(trainer, set_initial_training_values=initial_values):
        yield


# -- with Trainer's checkpoints --------------------------------------------------------------------------------------


def _train_with_checkpoints(trainer: Any, requested: Any, options: Mapping[str, Any]) -> Any:
    args = trainer.args
    found = [checkpoints.find_checkpoint(wanted, args.output_dir) for wanted in (requested, True)]
    checkpoint = max(filter(None, found), key=lambda candidate: candidate.step, default=None)
    if checkpoint is None:
        checkpoints.require_checkpoint(requested, args.output_dir)
    current = Layout.of(args)
    saved_layout = None if checkpoint is None else checkpoint.layout
    first = saved_layout or current
    # DeepSpeed's configuration already has the accumulation. With model parallelism, several ranks share a batch.
    has_fixed_accumulation = getattr(trainer, "is_deepspeed_enabled", False) or args.parallelism_config is not None
    accumulation = current.accumulation if has_fixed_accumulation else adapted_accumulation(first, current)

    missing = missing_names(dict.fromkeys(_NAMES, trainer))
    restores_callbacks = saved_layout is not None and "callback_handler.callbacks" not in missing
    callback = checkpoints.CheckpointSteps(trainer, layout=first, restores_callbacks=restores_callbacks)
    with contextlib.ExitStack() as stack:
        stack.enter_context(_replaced(args, gradient_accumulation_steps=accumulation))
        if checkpoint is not None:
            warn_once(f"continuing from {checkpoint.path}", topic=checkpoint.path)
            stack.enter_context(_replaced(args, eval_on_start=args.eval_on_start and saved_layout is None))
            if "set_initial_training_values" not in missing:
                is_stopped = checkpoint.is_stopped_early and checkpoint == found[1]
                stack.enter_context(_skipping_finished_training(trainer, checkpoint.step, is_stopped=is_stopped))
        trainer.add_callback(callback)
        stack.callback(trainer.remove_callback, callback)
        return trainer.train(resume_from_checkpoint=None if checkpoint is None else checkpoint.path, **options)


# -- with State ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class _Start:
    """Where training begins: at the saved progress, or else at the user's checkpoint, or else at step 0."""

    progress: Progress | None
    checkpoint: checkpoints.Checkpoint | None
    #: The user's `resume_from_checkpoint`.
    requested: Any
    #: The layout with which the training has begun.
    layout: Layout


def _train_with_state(
    trainer: Any, requested: Any, state_options: Mapping[str, Any], options: Mapping[str, Any]
) -> Any:
    if problem := _trainer_problem(trainer):
        raise _UnsupportedError(problem)
    start = _find_start(trainer, requested, state_options["path"])
    try:
        return _train_from(trainer, start, state_options, options)
    except OlderStateError as error:
        if state_options["path"] is None:  # Only a new process can create this State again.
            raise
        start = replace(start, progress=error.progress)
    if (hook := getattr(trainer, "neftune_hook_handle", None)) is not None:
        hook.remove()  # `trainer.train` adds the hook again.
    return _train_from(trainer, start, state_options, options)


def _find_start(trainer: Any, requested: Any, path: Any) -> _Start:
    checkpoint = checkpoints.find_checkpoint(requested, trainer.args.output_dir)
    saved = State.peek(path)
    progress = None
    layout = Layout.of(trainer.args)
    if saved is not None:
        if PROGRESS_KEY not in saved.values:
            raise StateUsageError(f"{path} has the State of another program. Pass another path to train()")
        progress = Progress.unpickle(saved.values[PROGRESS_KEY])
        layout = progress.layout
    if checkpoint is not None and not prefers_state(saved, checkpoint.step):
        progress = None
        if checkpoint.layout is not None:
            layout = checkpoint.layout
        elif saved is None:
            layout = _guess_layout(trainer, checkpoint)
    return _Start(progress=progress, checkpoint=checkpoint, requested=requested, layout=layout)


def _train_from(trainer: Any, start: _Start, state_options: Mapping[str, Any], options: Mapping[str, Any]) -> Any:
    args = trainer.args
    progress = start.progress
    checkpoint = start.checkpoint if progress is None else None
    first = start.layout
    current = Layout.of(args)

    # With group_by_length, the order of the samples depends on the product of the batch size and the accumulation.
    first_accumulation = max(1, first.batch_size * first.accumulation // current.batch_size)
    with _replaced(args, gradient_accumulation_steps=first_accumulation):
        loader = trainer.get_train_dataloader()
    if problem := loader_problem(loader, current.batch_size):
        raise _UnsupportedError(problem)
    if progress is None and checkpoint is None:
        checkpoints.require_checkpoint(start.requested, args.output_dir)
    accumulation = adapted_accumulation(first, current)
    callback = Snapshots(
        trainer,
        expected=progress,
        checkpoint=checkpoint,
        layout=first,
        order=SampleOrder(loader, first=first, current=current, even_batches=trainer.accelerator.even_batches),
        sums=_names_of_sums(trainer),
        state_options=state_options,
    )

    with contextlib.ExitStack() as stack:
        folder = None
        if progress is not None:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            _write_position(folder, progress, args)
            stack.enter_context(_replaced(args, eval_on_start=False))
            stack.enter_context(_replaced(trainer, _load_from_checkpoint=lambda *_, **__: None))
            stack.enter_context(_skipping_finished_training(trainer, progress.step, is_stopped=progress.is_stopped()))
        elif checkpoint is not None:
            folder = checkpoint.path
            is_stopped = checkpoint.is_stopped_early and start.requested is True
            stack.enter_context(_skipping_finished_training(trainer, checkpoint.step, is_stopped=is_stopped))
            if args.ignore_data_skip:
                warn_once("ignore_data_skip has no effect: finished batches are skipped at no cost", topic="data skip")
        stack.enter_context(_replaced(args, gradient_accumulation_steps=accumulation, ignore_data_skip=False))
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


def _handing_over(trainer: Any, loader: Any) -> contextlib.AbstractContextManager[None]:
    """Make Trainer train with this loader. A callback that asks for a loader later gets a new one, as usual."""
    original = trainer.get_train_dataloader
    unused = [loader]
    return _replaced(trainer, get_train_dataloader=lambda: unused.pop() if unused else original())


def _names_of_sums(trainer: Any) -> list[str]:
    is_from_trl = any(cls.__module__.startswith("trl.") for cls in type(trainer).__mro__)
    return [*_SUMS, *(name for name in _TRL_SUMS if is_from_trl and hasattr(trainer, name))]


def _guess_layout(trainer: Any, checkpoint: checkpoints.Checkpoint) -> Layout:
    """Return the layout of a checkpoint of plain `trainer.train()`, which records no accumulation."""
    current = Layout.of(trainer.args)
    if not (checkpoint.world_size and checkpoint.step and hasattr(trainer.train_dataset, "__len__")):
        return current
    # Either the program's accumulation is still the old one, or the user has already adapted it to this world size.
    global_batch_size = len(trainer.train_dataset) * checkpoint.epoch / checkpoint.step
    candidates = (current, replace(current, world_size=checkpoint.world_size))
    return min(candidates, key=lambda layout: abs(layout.global_batch_size - global_batch_size))


def _write_position(folder: str, progress: Progress, args: Any) -> None:
    """Write the file from which Trainer computes its epoch, and the number of batches to skip."""
    position = TrainerState(
        global_step=progress.step,
        best_model_checkpoint=progress.fields["best_model_checkpoint"],  # Trainer checks that it still exists.
        # Trainer warns if these values differ from its arguments.
        train_batch_size=args.train_batch_size,
        logging_steps=args.logging_steps,
        eval_steps=args.eval_steps,
        save_steps=args.save_steps,
    )
    position.save_to_json(os.path.join(folder, "trainer_state.json"))
