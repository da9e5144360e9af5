"""Saves and resumes with Trainer's own checkpoints. `train` uses this module if State doesn't support a program.

There are no snapshots in this mode, so a failure loses all steps since the last checkpoint. Many programs save rarely,
never, or without the optimizer. A callback therefore writes further checkpoints, at the pace of `_pacing.py` and
before a planned change. These checkpoints have a separate directory, so the user's checkpoints don't change.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import shutil
import uuid
from collections.abc import Callable, Collection, Mapping
from typing import Any

from transformers import TrainerCallback
from transformers.trainer_utils import SaveStrategy

from raylaunch._client import can_resize
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._attributes import missing_attributes, override_attributes
from raylaunch.integrations._calls import begin_fallback, cleanup_directories, inherit_directories
from raylaunch.integrations._common import warn_once
from raylaunch.integrations._fallback import (
    SETTINGS_KEY,
    FallbackSaver,
    check_fallback_model,
    check_fallback_settings,
    refuse_outside_parameters,
)
from raylaunch.integrations._starting_point import (
    announce_abandoned_copy,
    check_same_data,
    is_new_choice,
    refuse_lowered_limit,
    warn_if_request_is_superseded,
)
from raylaunch.integrations.transformers._checkpoints import (
    BRANCH_KEY,
    FALLBACK_DIRECTORY,
    Branch,
    TrainerCheckpoint,
    earlier_training_error,
    find_checkpoint,
    from_rank_0,
    has_later_calls,
    identify_request,
    is_out_of_patience,
    is_stopped_at,
    layout_records,
    prune_checkpoints,
    record_stop,
    reject_missing_checkpoint,
)
from raylaunch.integrations.transformers._contents import (
    Seeds,
    StartingPoint,
    export_callbacks,
    loader_rows,
    model_rows,
    refuse_moving_reference,
    refuse_other_seeds,
    restore_callbacks,
    schedule_settings,
    trainer_settings,
)
from raylaunch.integrations.transformers._data import StepLayout, adapted_accumulation, continued_layout
from raylaunch.integrations.transformers._loss_scale import keep_loss_scale
from raylaunch.integrations.transformers._support import (
    SAVING_ATTRIBUTES,
    SUMMARY_KEYS,
    UNMODIFIED_FLAG,
    has_model_parallelism,
    may_read_exported_model,
    replaces_parameters,
    skip_training_if_finished,
)
from raylaunch.state._framework import CODE_SUFFIX, SaveInterval, describe_data, is_restart


def train_with_checkpoints(
    trainer: Any,
    requested: Any,
    *,
    reason: str,
    suffix: str,
    state_options: Mapping[str, Any],
    options: Mapping[str, Any],
    loss_multiplies_by_world_size: bool | None,
) -> Any:
    """Train from the newest checkpoint that has an optimizer. `reason` explains why State isn't used."""
    args = trainer.args
    directory = os.path.join(args.output_dir, FALLBACK_DIRECTORY + suffix)
    # Several calls overwrite each other's checkpoints in `output_dir`, so each call then relies on its own directory.
    owns_output_dir = not suffix and not has_later_calls(args.output_dir)
    if suffix:
        with contextlib.suppress(OSError):  # The first checkpoint reports the problem.
            os.makedirs(directory, exist_ok=True)  # After a restart, `has_later_calls` finds this directory.
    requested, request = identify_request(requested, args.output_dir)
    has_choice = request is not None and requested is not True
    requested_checkpoint = find_checkpoint(requested, args.output_dir)
    branch, is_abandoning = _choose_branch(trainer, requested, request=request, directory=directory)
    newest_checkpoint = find_checkpoint(requested=owns_output_dir, output_dir=args.output_dir, branch=branch.name)
    own_checkpoint = find_checkpoint(requested=not is_abandoning, output_dir=directory)
    checkpoint = _choose_checkpoint(args, requested, requested_checkpoint, others=[newest_checkpoint, own_checkpoint])
    if has_choice and checkpoint is not None and checkpoint != requested_checkpoint:
        warn_if_request_is_superseded(requested, step=checkpoint.step, path=directory)
    policy = state_options["hyperparameter_policy"]
    ignored = state_options["ignore_warnings"]
    initial_layout, accumulation = _choose_layout(
        trainer, checkpoint, requested=requested, policy=policy, ignored=ignored
    )
    counts = StartingPoint(layout=initial_layout, checkpoint=checkpoint).counts(args, policy=policy)
    with override_attributes(args, **counts["values"]):
        settings = _initial_settings(trainer, checkpoint, requested=requested, policy=policy)
    rows = model_rows(trainer.model, args)
    settings |= check_fallback_model(trainer.model, rows, saved=settings, requested=requested, ignored=ignored)
    refuse_moving_reference(trainer, ignored=ignored)

    table = from_rank_0(
        describe_data(trainer.train_dataset, ignored=ignored) | loader_rows(args) if args.process_index == 0 else {}
    )
    # The program may shard its data itself, so the rows are compared only at the same world size.
    size_key = f"at {args.world_size} ranks"
    is_stopped = False
    saved_seeds: tuple[Seeds, ...] = ()
    if checkpoint is not None:
        is_stopped = checkpoint.is_stopped_early and checkpoint == newest_checkpoint
        is_stopped |= not is_abandoning and is_stopped_at(directory, step=checkpoint.step)
        if checkpoint != requested_checkpoint:  # The user may continue a checkpoint with any data.
            saved_seeds = checkpoint.seeds
            check_same_data(
                checkpoint.data_digest.get(size_key, {}),
                table,
                path=directory,
                is_finished=checkpoint.step >= checkpoint.max_steps or is_stopped,
                ignored=ignored,
                is_temporary=getattr(trainer, UNMODIFIED_FLAG, False),
            )

    # Only checkpoints written under `train` record a layout. Any other checkpoint is loaded as Trainer would load it.
    is_from_raylaunch = checkpoint is not None and checkpoint.layout is not None
    begin_fallback(directory, has_resumed=is_from_raylaunch)
    # From a checkpoint that the user has named, Trainer may exceed its limit, as without raylaunch.
    is_named = has_choice and checkpoint == requested_checkpoint
    saved_steps = 0 if checkpoint is None or is_named else min(checkpoint.step, checkpoint.max_steps)
    seeds = list(dict.fromkeys([*saved_seeds, (args.seed, args.data_seed)]))

    def check_program(max_steps: int) -> None:
        if not replaces_parameters(trainer):
            refuse_outside_parameters(trainer.model, [trainer.optimizer], ignored=ignored)
        refuse_lowered_limit(max_steps, count=saved_steps, unit="steps", path=args.output_dir, ignored=ignored)
        if is_stopped or saved_steps >= max_steps:
            refuse_other_seeds(saved_seeds, args, policy=policy)
        elif checkpoint is not None:
            warn_once(f"continuing from {checkpoint.path}", topic=checkpoint.path)

    callback = _FallbackCallback(
        trainer,
        records={
            **layout_records(initial_layout, counts=counts),
            SETTINGS_KEY: settings,
            BRANCH_KEY: {"name": branch.name, "data_digest": {size_key: table}, "seeds": seeds},
        },
        is_resumed=is_from_raylaunch,
        check_program=check_program,
        write_branch=functools.partial(branch.write, directory, new_start=checkpoint if is_abandoning else None),
    )
    missing = missing_attributes(trainer, *SAVING_ATTRIBUTES)
    _announce_fallback(args, reason=reason, missing=missing)

    with contextlib.ExitStack() as stack:
        if not missing:
            saver = _SavingCallback(
                trainer,
                directory=directory,
                owns_output_dir=owns_output_dir,
                save_interval_seconds=state_options["save_interval_seconds"],
                keep=state_options["keep"],
                can_resume=checkpoint is not None and checkpoint.has_optimizer,
            )
            stack.enter_context(override_attributes(trainer, get_batch_samples=saver.get_batch_samples))
            trainer.add_callback(saver)
            stack.callback(trainer.remove_callback, saver)
        stack.enter_context(override_attributes(args, gradient_accumulation_steps=accumulation, **counts["values"]))
        stack.enter_context(
            keep_loss_scale(trainer, initial_layout, multiplies_by_size=loss_multiplies_by_world_size, ignored=ignored)
        )
        if is_from_raylaunch:
            stack.enter_context(override_attributes(args, eval_on_start=False))
        if checkpoint is not None:
            checkpoint.warn_if_weights_only()
            may_skip = is_stopped or not is_named or is_restart()
            if may_skip and not missing_attributes(trainer, "set_initial_training_values"):
                stack.enter_context(
                    skip_training_if_finished(
                        trainer,
                        checkpoint.step,
                        is_stopped=is_stopped,
                        path=checkpoint.path,
                        saved_at=os.path.getmtime(checkpoint.path),
                    )
                )

        trainer.add_callback(callback)
        stack.callback(trainer.remove_callback, callback)
        checkpoint_path = None if checkpoint is None else checkpoint.path
        return trainer.train(resume_from_checkpoint=checkpoint_path, **options)


def _choose_branch(trainer: Any, requested: Any, *, request: str | None, directory: str) -> tuple[Branch, bool]:
    """Return the branch of this call, and whether the user abandons any saved training run for the `requested` one."""
    saved = Branch.read(directory)
    is_abandoning = requested is not True and is_new_choice(request, saved_request=saved.request, run_id=saved.run_id)
    if is_abandoning and saved.run_id is not None:
        announce_abandoned_copy(requested, path=directory, consequence="will now be deleted, even those of later steps")
    inherit_directories(saved.cleanup_directories)
    # An unmodified program doesn't expect to continue from the checkpoints that a successful run has left.
    ignores_earlier_checkpoints = saved.run_id is None and getattr(trainer, UNMODIFIED_FLAG, False)
    name = uuid.uuid4().hex if is_abandoning or ignores_earlier_checkpoints else saved.name
    branch = Branch(
        name=from_rank_0(name),
        request=request,
        run_id=get_context().run_id,
        cleanup_directories=sorted(cleanup_directories),
    )
    return branch, is_abandoning


def _choose_checkpoint(
    args: Any, requested: Any, requested_checkpoint: TrainerCheckpoint | None, *, others: list[TrainerCheckpoint | None]
) -> TrainerCheckpoint | None:
    """Choose between the requested checkpoint and the other checkpoints of this training run."""
    found_checkpoints = filter(None, [requested_checkpoint, *others])
    candidates = [candidate for candidate in found_checkpoints if candidate.has_optimizer]
    # A new optimizer changes the result, so mere weights are loaded only if the user has asked for them.
    checkpoint = max(candidates, key=lambda candidate: candidate.step, default=requested_checkpoint)
    if checkpoint is None:
        reject_missing_checkpoint(requested, args.output_dir)
    elif requested is False and not is_restart():
        raise earlier_training_error(checkpoint.path)
    return checkpoint


def _choose_layout(
    trainer: Any, checkpoint: TrainerCheckpoint | None, *, requested: Any, policy: str, ignored: Collection[str]
) -> tuple[StepLayout, int]:
    """Return the layout with which the training began, and the accumulation for the current world size."""
    args = trainer.args
    current_layout = StepLayout.from_arguments(args)
    initial_layout = current_layout
    accumulation = current_layout.accumulation
    is_deepspeed = getattr(trainer, "is_deepspeed_enabled", False)
    if is_deepspeed and checkpoint is not None:
        _check_deepspeed_checkpoint(trainer, checkpoint)
    # In these two cases, another accumulation can't compensate for another world size. DeepSpeed has already copied the
    # accumulation into its own configuration, and model-parallel ranks share their batches.
    if is_deepspeed or has_model_parallelism(getattr(trainer.accelerator, "parallelism_config", None)):
        _require_fixed_size("DeepSpeed" if is_deepspeed else "model parallelism", checkpoint, current_layout)
    elif not args.accelerator_config.split_batches:
        if checkpoint is not None:
            initial_layout = checkpoint.initial_layout(current_layout)
        # With `auto_find_batch_size`, Trainer itself may have changed the batch size, so a difference isn't refused.
        layout_policy = "saved" if args.auto_find_batch_size else policy
        initial_layout = continued_layout(initial_layout, current_layout, requested=requested, policy=layout_policy)
        accumulation = adapted_accumulation(initial_layout, current_layout, ignored=ignored)
    return initial_layout, accumulation


def _initial_settings(
    trainer: Any, checkpoint: TrainerCheckpoint | None, *, requested: Any, policy: str
) -> dict[str, Any]:
    """Return the hyperparameters with which the training began, after comparing them with the program's."""
    args = trainer.args
    value_names = ("learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon", "world_size")
    entries = {name: getattr(args, name) for name in value_names}
    entries |= {name + CODE_SUFFIX: getattr(args, name) for name in ("optim", "optim_args", "optim_target_modules")}
    if trainer.optimizer is not None and not trainer.state.global_step:  # The user has passed a new optimizer.
        entries |= {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler}
    settings = trainer_settings(entries, args) | schedule_settings(args)
    saved = checkpoint.settings if checkpoint is not None and checkpoint.has_optimizer else {}
    check_fallback_settings(saved=saved, program=settings, policy=policy, requested=requested)
    return saved or settings


def _announce_fallback(args: Any, *, reason: str, missing: list[str]) -> None:
    """Tell the user what a failure will cost. `missing` lists the `SAVING_ATTRIBUTES` that Trainer lacks."""
    advice = "save_interval_seconds sets a fixed interval"
    if missing:
        advice = f"this version of Trainer lacks {missing[0]}, so set save_steps"
    warn_once(
        f"no snapshots are taken, because {reason}. Training resumes from Trainer's checkpoints in"
        f" {os.path.abspath(args.output_dir)} instead, which all nodes must share. A failure costs all steps since the"
        f" last checkpoint ({advice}), and samples may be repeated or skipped after a resume",
        topic="fallback",
    )


def _require_fixed_size(feature: str, checkpoint: TrainerCheckpoint | None, layout: StepLayout) -> None:
    """Raise `StateError` if the run's world size can change, or if a new size has changed the global batch."""
    context = get_context()
    if can_resize():
        raise StateError(
            f"Trainer can't resume at another world size with {feature}, but this run's size can change. Give the run"
            f" a fixed size, with num_workers={context.world_size} or a single number for --nnodes"
        )

    if checkpoint is None or checkpoint.layout is None:
        return
    is_resized = checkpoint.layout.world_size != layout.world_size
    if is_resized and checkpoint.layout.global_batch_size != layout.global_batch_size:
        raise StateError(
            f"{checkpoint.path} was written at a world size of {checkpoint.layout.world_size}. With {feature}, another"
            " size changes the samples and the schedule. Use the earlier size, or begin again in another output_dir"
        )


def _check_deepspeed_checkpoint(trainer: Any, checkpoint: TrainerCheckpoint) -> None:
    """Raise `StateError` if DeepSpeed can't load a checkpoint. DeepSpeed's own error would cause restarts."""
    if not checkpoint.has_optimizer:
        raise StateError(
            f"DeepSpeed can't resume from {checkpoint.path}, which has no optimizer (save_only_model). To begin a new"
            " training with these weights, load them with from_pretrained, and omit resume_from_checkpoint"
        )

    plugin = trainer.accelerator.state.deepspeed_plugin
    is_partitioned = plugin.zero_stage and not plugin.hf_ds_config.is_true("checkpoint.load_universal")
    # With `save_on_each_node`, the files on one node don't reveal the world size.
    counted_size = None if trainer.args.save_on_each_node else checkpoint.world_size
    saved_size = counted_size if checkpoint.layout is None else checkpoint.layout.world_size
    if is_partitioned and saved_size not in (None, trainer.args.world_size):
        raise StateError(
            f"{checkpoint.path} was written at a world size of {saved_size}, and ZeRO can't load it at"
            f" {trainer.args.world_size}. Use the earlier size, or begin a new training run in another output_dir"
        )


class _FallbackCallback(TrainerCallback):  # type: ignore[misc]
    """Reports steps, and restores what Trainer's own resume leaves out."""

    def __init__(
        self,
        trainer: Any,
        *,
        records: dict[str, Any],
        is_resumed: bool,
        check_program: Callable[[int], None],
        write_branch: Callable[[], None],
    ) -> None:
        self._trainer = trainer
        #: The items that the checkpoints contain in `TrainerState.stateful_callbacks`.
        self._records = records
        self._check_program = check_program
        self._write_branch = write_branch
        self._restores_callbacks = is_resumed and not missing_attributes(trainer, "callback_handler.callbacks")

    def on_train_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Record the layout and the settings, and restore the callbacks' states, such as early stopping's counter."""
        self._check_program(state.max_steps)
        state.stateful_callbacks.update(self._records)
        self._write_branch()  # Only now is it certain that Trainer can load the checkpoint.
        if self._restores_callbacks:
            restore_callbacks(self._trainer, state.stateful_callbacks)

    def on_step_end(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        get_context().progress(state.global_step)


class _SavingCallback(TrainerCallback):  # type: ignore[misc]
    """Writes the fallback's checkpoints, and raises `PlannedExit` for a planned change.

    The callback acts once Trainer has logged, evaluated and saved the previous step or epoch, so that a resume omits
    none of the three.
    """

    def __init__(
        self,
        trainer: Any,
        *,
        directory: str,
        owns_output_dir: bool,
        save_interval_seconds: SaveInterval,
        keep: int,
        can_resume: bool,
    ) -> None:
        self._directory = directory
        self._owns_output_dir = owns_output_dir
        self._saves_regularly = save_interval_seconds not in (None, math.inf)
        self._trainer = trainer
        self._get_batch_samples = trainer.get_batch_samples
        self._keep = keep
        self._saver = FallbackSaver(save_interval_seconds, write=self._write, discard=_discard, commit=self._commit)
        # Many scripts request their last checkpoint at every start. If that checkpoint will have only weights, a better
        # checkpoint must exist by then.
        self._saver.saves_at_once = trainer.args.save_only_model and not can_resume and self._saves_regularly
        self._omits_export = not may_read_exported_model(trainer)
        self._saved_step = 0
        self._handled_step: int | None = None

    def on_train_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        self._saved_step = state.global_step
        self._saver.open()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._saver.close()

    def on_save(self, args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Begin a new interval if training can resume from the checkpoint that the user's strategy has caused."""
        if not self._owns_output_dir:
            return
        self._trainer.accelerator.wait_for_everyone()
        checkpoint = find_checkpoint(os.path.join(args.output_dir, f"checkpoint-{state.global_step}"), args.output_dir)
        if checkpoint is not None and checkpoint.has_optimizer and checkpoint.step == state.global_step:
            self._saved_step = state.global_step
            self._saver.begin_interval()

    def on_log(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Save after a callback's stop. The summary's log is the last hook before Trainer loads the best model."""
        is_stopped = control.should_training_stop and state.global_step < state.max_steps
        # The argument `logs` differs between the ranks, because `PrinterCallback` removes a key on local rank 0.
        is_summary = state.log_history and SUMMARY_KEYS.issubset(state.log_history[-1])
        # With `--resume-trainer`, the last step is saved too, because a successful run deletes that checkpoint.
        needs_checkpoint = is_stopped or getattr(self._trainer, UNMODIFIED_FLAG, False)
        if not needs_checkpoint or not is_summary:
            return
        is_final = is_out_of_patience(export_callbacks(self._trainer))
        if is_stopped:
            record_stop(self._directory, step=state.global_step, is_final=is_final)
        if args.save_total_limit == 1 and state.best_model_checkpoint and not is_final:
            self._saved_step = 0  # Trainer is about to delete all of its checkpoints except the best.
        if self._saves_regularly:
            with override_attributes(state, log_history=state.log_history[:-1]):
                self._save()

    def get_batch_samples(self, *arguments: Any, **keywords: Any) -> Any:
        """Act before Trainer fetches a step's batches, because a subclass may save the position of its loader."""
        self._between_steps()
        return self._get_batch_samples(*arguments, **keywords)

    def _between_steps(self, *_: Any, **__: Any) -> None:
        """Save if a checkpoint is due, and exit if requested. Only the first call before each step has an effect."""
        state = self._trainer.state
        if state.global_step != self._handled_step:
            self._handled_step = state.global_step
            self._saver.between_steps(state.global_step, state.max_steps, save=self._save)

    on_epoch_begin = _between_steps
    on_step_begin = _between_steps  # A subclass with its own loop may never call `get_batch_samples`.

    def _save(self) -> None:
        """Try to write a checkpoint with the optimizer, unless this step has one already."""
        step = self._trainer.state.global_step
        if step != self._saved_step:
            self._saver.save(os.path.join(self._directory, f"checkpoint-{step}"))

    def _write(self, _path: str) -> None:
        """Let Trainer save. It derives the checkpoint's path from `output_dir` and the step."""
        trainer = self._trainer
        overrides = {"save_model": _skip_export} if self._omits_export else {}
        os.makedirs(self._directory, exist_ok=True)
        with (
            override_attributes(trainer, **overrides),
            override_attributes(
                trainer.args,
                output_dir=self._directory,
                save_only_model=False,
                save_total_limit=None,
                push_to_hub=False,
                save_strategy=SaveStrategy.NO,  # Otherwise, this checkpoint could become the `best_model_checkpoint`.
            ),
        ):
            trainer._save_checkpoint(trainer.model_wrapped, trial=None)  # noqa: SLF001 - in SAVING_ATTRIBUTES

    def _commit(self, _path: str) -> None:
        self._saved_step = self._trainer.state.global_step
        prune_checkpoints(self._directory, keep=self._keep)


def _discard(path: str) -> None:
    if get_context().local_rank == 0 and get_context().is_current():
        shutil.rmtree(path, ignore_errors=True)


def _skip_export(output_dir: str, *_: Any, **__: Any) -> None:
    """Take the place of `Trainer.save_model`, which also creates the checkpoint's directory."""
    os.makedirs(output_dir, exist_ok=True)
