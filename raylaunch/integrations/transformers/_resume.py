"""Chooses where a `Trainer` resumes, and runs it with a `State`. The public function `train` calls this module.

Trainer reads its position from a checkpoint directory before it calls any callback. But the State can be loaded only in
a callback, because the optimizer doesn't exist earlier. Resuming from State therefore has two stages:

1. This module peeks at the saved step, and passes Trainer a temporary stub checkpoint that contains the step but no
   tensors. From the stub, Trainer computes the epoch and the number of batches to skip.
2. `StateCallback` (_snapshots.py) creates the State, which loads the tensors and everything else.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from transformers import TrainerState

from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._attributes import override_attributes
from raylaunch.integrations._calls import inherit_directories
from raylaunch.integrations._starting_point import (
    announce_abandoned_copy,
    is_new_choice,
    is_restart_of,
    prefers_state,
    warn_if_policy_is_ignored,
    warn_if_request_is_superseded,
)
from raylaunch.integrations.transformers import _support
from raylaunch.integrations.transformers._batch_size import BatchSizeSearch
from raylaunch.integrations.transformers._checkpoints import (
    earlier_training_error,
    find_checkpoint,
    has_fallback_progress,
    identify_request,
    reject_missing_checkpoint,
)
from raylaunch.integrations.transformers._contents import (
    PROGRESS_KEY,
    StartingPoint,
    TrainerProgress,
    refuse_moving_reference,
)
from raylaunch.integrations.transformers._data import StepLayout, adapted_accumulation, continued_layout
from raylaunch.integrations.transformers._loss_scale import keep_loss_scale
from raylaunch.integrations.transformers._snapshots import StateCallback
from raylaunch.integrations.transformers._support import skip_training_if_finished
from raylaunch.state._framework import (
    DrivenState,
    get_generator_states,
    is_restart,
    preserve_cpu_generators,
    saved_time,
    set_generator_states,
)


def train_with_state(
    trainer: Any,
    requested: Any,
    *,
    suffix: str,
    state_options: Mapping[str, Any],
    options: Mapping[str, Any],
    loss_multiplies_by_world_size: bool | None,
) -> Any:
    """Train with snapshots, and return the `TrainOutput`.

    Args:
        trainer: The Trainer.
        requested: The user's `resume_from_checkpoint`.
        suffix: The `call_suffix` of `output_dir`, which is empty for the process's first training run there.
        state_options: The keyword arguments for `State`.
        options: The keyword arguments for `trainer.train`.
        loss_multiplies_by_world_size: The user's argument of `train`.

    Raises:
        UnsupportedTrainerError: State doesn't support the Trainer or its loader. Training hasn't started.
    """
    _support.check_trainer(trainer)
    args = trainer.args
    requested, request = identify_request(requested, args.output_dir)
    start = _find_starting_point(args, requested, state_options["path"], request=request, suffix=suffix)
    current_layout = StepLayout.from_arguments(args)
    policy = state_options["hyperparameter_policy"]
    initial_layout = continued_layout(start.layout, current_layout, requested=requested, policy=policy)
    start = replace(start, layout=initial_layout)

    # With group_by_length, the order of the samples depends on the product of the batch size and the accumulation.
    # Create the loader with the initial value of that product.
    initial_accumulation = max(1, initial_layout.batch_size * initial_layout.accumulation // current_layout.batch_size)
    counts = start.counts(args, policy=policy)
    search = BatchSizeSearch(trainer, path=state_options["path"])

    with contextlib.ExitStack() as stack:
        if search.is_wanted:
            stack.enter_context(search.applying())
        callback = StateCallback(trainer, start=start, counts=counts, state_options=state_options)
        get_train_dataloader = _loader_factory(trainer, callback, accumulation=initial_accumulation * search.factor)
        if start.progress is None and start.checkpoint is None:
            reject_missing_checkpoint(requested, args.output_dir)

        accumulation = adapted_accumulation(initial_layout, current_layout, ignored=state_options["ignore_warnings"])
        accumulation *= search.factor
        stack.enter_context(override_attributes(args, gradient_accumulation_steps=accumulation, **counts["values"]))
        stack.enter_context(
            keep_loss_scale(
                trainer,
                initial_layout,
                multiplies_by_size=loss_multiplies_by_world_size,
                ignored=state_options["ignore_warnings"],
            )
        )
        if search.is_wanted:
            stack.enter_context(search.watching_steps())
        checkpoint_path = None
        if start.progress is not None:
            checkpoint_path = stack.enter_context(_stub_checkpoint(trainer, start.progress))
            stack.enter_context(
                skip_training_if_finished(
                    trainer,
                    start.progress.step,
                    is_stopped=start.progress.is_stopped(),
                    path=state_options["path"],
                    saved_at=start.saved_at,
                )
            )
        elif start.checkpoint is not None:
            checkpoint_path = start.checkpoint.path
            start.checkpoint.warn_if_weights_only()
            warn_if_policy_is_ignored(policy)
            refuse_moving_reference(trainer, ignored=state_options["ignore_warnings"])
            stack.enter_context(override_attributes(trainer, _load_optimizer_and_scheduler=callback.load_optimizer))
            is_stopped = start.checkpoint.is_stopped_early and requested is True and not suffix
            # From a checkpoint that the user has named, Trainer may make one more step, as it does without raylaunch.
            if requested is True or request is None or is_restart():
                stack.enter_context(
                    skip_training_if_finished(
                        trainer,
                        start.checkpoint.step,
                        is_stopped=is_stopped,
                        path=checkpoint_path,
                        saved_at=os.path.getmtime(checkpoint_path),
                    )
                )

        stack.enter_context(override_attributes(trainer, get_train_dataloader=get_train_dataloader))
        # Run first, to restore the state before other callbacks read it, and to save it before they change it.
        trainer.callback_handler.callbacks.insert(0, callback)
        stack.callback(trainer.remove_callback, callback)
        stack.enter_context(callback.resources)

        output = trainer.train(resume_from_checkpoint=checkpoint_path, **options)
        # The callback normally finishes in `on_log`, but a subclass of Trainer may not log the final summary.
        callback.finish(trainer.state)

    if callback.train_loss is not None:
        output.metrics["train_loss"] = callback.train_loss
        output = output._replace(training_loss=callback.train_loss)
    return output


def _find_starting_point(args: Any, requested: Any, path: Any, *, request: str | None, suffix: str) -> StartingPoint:
    """Choose between the saved State, the requested Trainer checkpoint, and starting from scratch."""
    checkpoint = find_checkpoint(requested, args.output_dir)
    saved_state = DrivenState.peek(path)
    if saved_state is None:
        if has_fallback_progress(args.output_dir, suffix=suffix):
            raise _support.UnsupportedTrainerError("the training run in output_dir has begun without them")
        layout = StepLayout.from_arguments(args)
        if checkpoint is not None:
            layout = checkpoint.initial_layout(layout)
        return StartingPoint(layout=layout, checkpoint=checkpoint, request=request)

    if PROGRESS_KEY not in saved_state.values:
        raise StateError(f"{path} has the State of another program. Pass another path to train()")
    progress = TrainerProgress.unpickle(saved_state.values[PROGRESS_KEY])
    inherit_directories(progress.cleanup_directories)
    if requested is False and not is_restart_of(progress.run_id):
        raise earlier_training_error(path)

    choice = None if requested is True else request
    is_new_request = is_new_choice(choice, saved_request=progress.request, run_id=progress.run_id)
    if checkpoint is not None and is_new_request:
        announce_abandoned_copy(
            checkpoint.path, path=path, consequence="will now be deleted, even those of later steps"
        )
        layout = checkpoint.initial_layout(StepLayout.from_arguments(args))
        return StartingPoint(layout=layout, checkpoint=checkpoint, request=request, abandons_state=True)
    if checkpoint is not None and checkpoint.has_optimizer and not prefers_state(saved_state, checkpoint.step):
        return StartingPoint(layout=checkpoint.layout or progress.layout, checkpoint=checkpoint, request=request)

    if checkpoint is not None and choice is not None and progress.step > checkpoint.step:
        warn_if_request_is_superseded(checkpoint.path, step=progress.step, path=path)
    return StartingPoint(
        layout=progress.layout,
        progress=progress,
        in_memory=saved_state.in_memory,
        saved_at=saved_time(saved_state),
        request=request,
    )


def _loader_factory(trainer: Any, callback: StateCallback, *, accumulation: int) -> Callable[[], Any]:
    """Check the training loader, and return a replacement for `trainer.get_train_dataloader`.

    Only a loader reveals whether State supports the data, so one is created before Trainer would create it. But a
    loader takes its seed from the global generator, and may draw random numbers. The early loader therefore leaves the
    generators unchanged until it is used, and is used only if no code of the program can have run in the meantime.
    The program's own code for the loader may have side effects, so that code runs only once, even before the fallback.

    Raises:
        UnsupportedTrainerError: State doesn't support the loader.
    """
    create_plain_loader = trainer.get_train_dataloader

    has_own_loader = _support.has_own_loader(trainer)
    if has_own_loader and _support.runs_program_before_loader(trainer):
        raise _support.UnsupportedTrainerError(
            "the program's own loader can't be checked before model_init or train runs"
        )

    def create_loader() -> Any:
        with override_attributes(trainer.args, gradient_accumulation_steps=accumulation):
            return create_plain_loader()

    with preserve_cpu_generators():
        unused_loaders = [create_loader()]
        generators = get_generator_states(cuda=False)

    def take_early_loader() -> Any:
        if not unused_loaders:
            return create_plain_loader()
        set_generator_states(generators)
        return unused_loaders.pop()

    try:
        _support.check_loader(unused_loaders[0], trainer.args.train_batch_size)
    except _support.UnsupportedTrainerError as error:
        if has_own_loader:
            error.overrides = {"get_train_dataloader": take_early_loader}
        raise

    def get_train_dataloader() -> Any:
        if callback.has_begun:
            return create_plain_loader()
        if _support.runs_program_before_loader(trainer):
            loader = create_loader()
            try:
                _support.check_loader(loader, trainer.args.train_batch_size)
            except _support.UnsupportedTrainerError as error:  # The fallback would run the program's code again.
                raise StateError(f"{error}. Set up the data before you call train()") from None
            return callback.track_loader(loader)
        return callback.track_loader(take_early_loader())

    return get_train_dataloader


@contextlib.contextmanager
def _stub_checkpoint(trainer: Any, progress: TrainerProgress) -> Iterator[str]:
    """Yield a temporary checkpoint directory that contains only the position, and keep Trainer from loading weights."""
    args = trainer.args
    position = TrainerState(
        global_step=progress.step - progress.repeated_steps,
        best_model_checkpoint=progress.fields["best_model_checkpoint"],  # Trainer checks that it still exists.
        # Trainer subtracts this count when it computes the tokens per second.
        num_input_tokens_seen=progress.fields["num_input_tokens_seen"],
        # Trainer warns if these values differ from its arguments.
        train_batch_size=args.train_batch_size,
        logging_steps=args.logging_steps,
        eval_steps=args.eval_steps,
        save_steps=args.save_steps,
    )
    plain_load = trainer._load_from_checkpoint  # noqa: SLF001 - in REQUIRED_ATTRIBUTES

    def load_weights(checkpoint: str, *arguments: Any, **keywords: Any) -> None:
        if checkpoint != directory:  # A subclass may load its best model with this method too.
            plain_load(checkpoint, *arguments, **keywords)

    with (
        tempfile.TemporaryDirectory() as directory,
        override_attributes(args, eval_on_start=False, ignore_data_skip=False),
        override_attributes(trainer, _load_from_checkpoint=load_weights, _load_rng_state=lambda *_, **__: None),
    ):
        position.save_to_json(os.path.join(directory, _support.STATE_FILE))
        yield directory
