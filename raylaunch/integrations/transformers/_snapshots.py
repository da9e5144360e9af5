"""The callback that saves and restores a `Trainer` with a `State`. _resume.py installs it as the first callback.

A handwritten loop iterates over `State.steps`, and State saves between the iterations. Here Trainer owns the loop, so
the callback advances that iterator by hand, at the beginning of each step or epoch. At these points, Trainer has
finished logging, evaluating and saving the previous step, so a snapshot includes the effects of all three.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from accelerate.utils import broadcast_object_list
from transformers import TrainerCallback

from raylaunch._context import get_context
from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch.integrations._attributes import missing_attributes
from raylaunch.integrations._calls import cleanup_directories
from raylaunch.integrations._common import refuse_mistake, warn_once
from raylaunch.integrations._counts import Counts
from raylaunch.integrations._metrics import find_metrics, load_metrics, save_metrics
from raylaunch.integrations._pretrained import pretrained_keys
from raylaunch.integrations._starting_point import check_same_data, refuse_lowered_limit
from raylaunch.integrations.transformers import _support
from raylaunch.integrations.transformers._checkpoints import is_out_of_patience, layout_records
from raylaunch.integrations.transformers._contents import (
    StartingPoint,
    TrainerProgress,
    export_callbacks,
    loader_rows,
    model_rows,
    moving_reference,
    refuse_other_seeds,
    restore_callbacks,
    schedule_settings,
    trainer_settings,
)
from raylaunch.integrations.transformers._data import RepeatableBatches, RepeatableSampler, StepLayout
from raylaunch.state._framework import (
    DrivenState,
    PeerGroup,
    announce_early_stop,
    compute_state_dict,
    describe_data,
    get_generator_states,
    is_stateful,
    set_generator_states,
    without_changed_split,
)

#: These fields of `TrainerState` aren't copied from a snapshot. Trainer computes them from the current arguments, or
#: has already read them from the stub checkpoint (see _resume.py).
_FIELDS_NOT_RESTORED = (
    "max_steps",
    "num_train_epochs",
    "train_batch_size",
    "is_local_process_zero",
    "is_world_process_zero",
    "best_model_checkpoint",
    "stateful_callbacks",
)
#: Each rank adds only its own batches to these running sums. Trainer combines the ranks' values when it logs.
_PER_RANK_SUMS = ("_tr_loss", "current_flos")


class _StoppedError(Exception):
    """Raised to exit a State's `with` block without marking the training as complete."""


class StateCallback(TrainerCallback):  # type: ignore[misc]
    """Creates the State and advances it with Trainer's steps.

    The callback is also an entry of that State: its `state_dict` contains the `TrainerProgress`.

    Args:
        trainer: The Trainer.
        start: The point from which training continues.
        counts: The counts that apply, which the callback saves.
        state_options: The keyword arguments for `State`.

    Attributes:
        resources: An exit stack that owns the State. The caller must enter it around `trainer.train`.
        has_begun: Whether Trainer has called `on_train_begin`, and has thus chosen its loader.
        train_loss: The mean loss including the steps before a resume, which Trainer's own mean omits. It is None unless
            a resumed training run has finished.
    """

    _sampler: RepeatableSampler

    def __init__(self, trainer: Any, *, start: StartingPoint, counts: Counts, state_options: Mapping[str, Any]) -> None:
        self.has_begun = False
        self.resources = contextlib.ExitStack()
        self.train_loss: float | None = None
        self._trainer = trainer
        self._start = start
        self._counts = counts
        self._sum_names = _support.running_sum_names(trainer)
        self._mean_sums: dict[str, float] = {}
        self._state_options = dict(state_options)
        self._load_optimizer = trainer._load_optimizer_and_scheduler  # noqa: SLF001 - in REQUIRED_ATTRIBUTES
        self._program_settings: dict[str, Any] = {}
        self._first_step = 0 if start.checkpoint is None else start.checkpoint.step
        self._steps_per_epoch = 0
        self._repeated_steps = 0 if start.progress is None else start.progress.repeated_steps
        #: The pickled progress that State has loaded. It is reset to None when the first step begins.
        self._loaded_progress: bytes | None = None
        self._steps: Iterator[int] | None = None
        #: Whether the next `on_epoch_begin` belongs to an epoch that had already begun before the restart.
        self._continues_epoch = start.checkpoint is not None
        self._has_evaluated = False
        #: Whether Trainer has logged its final summary.
        self._has_summary = False
        self._is_finished = False

    # -- the State entry "progress" ----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        # Pickling keeps State from traversing the whole log history.
        return compute_state_dict(lambda: {"_pickled": self._loaded_progress or self._capture_progress().pickle()})

    def load_state_dict(self, saved: Mapping[str, bytes]) -> None:
        """Store the pickled progress. `on_train_begin` applies it after checking that the expected step was loaded."""
        self._loaded_progress = saved["_pickled"]

    def _capture_progress(self) -> TrainerProgress:
        trainer = self._trainer
        state = trainer.state
        fields = dict(vars(state))
        sums = {}
        for name in self._sum_names:
            if hasattr(trainer, name):
                value = getattr(trainer, name)
                sums[name] = value.item() if isinstance(value, torch.Tensor) else value

        # Trainer computes the final summary again after a resume, so save the values from before the summary.
        if self._has_summary:
            fields["log_history"] = state.log_history[:-1]
            if "_total_loss_scalar" in sums:
                sums["_total_loss_scalar"] -= sums.get("_tr_loss", 0.0)

        is_stopped = self._is_finished and state.global_step < state.max_steps
        return TrainerProgress(
            fields=fields,
            callbacks=export_callbacks(trainer),
            sums=sums,
            mean_sums=self._mean_sums,
            world_size=trainer.args.world_size,
            layout=self._start.layout,
            first_step=self._first_step,
            steps_per_epoch=self._steps_per_epoch,
            order_generators=self._sampler.generators,
            has_evaluated=self._has_evaluated,
            is_stopped_early=is_stopped and is_out_of_patience(export_callbacks(trainer)),
            stopped_in_run=get_context().run_id if is_stopped else None,
            final_generators=get_generator_states() if self._is_finished else None,
            run_id=get_context().run_id,
            request=self._start.request,
            data_digest=self._data_digest,
            order_seed=self._sampler.order_seed(),
            seeds=(trainer.args.seed, trainer.args.data_seed),
            earlier_seeds=() if self._start.progress is None else self._start.progress.all_seeds,
            cleanup_directories=tuple(sorted(cleanup_directories)),
            repeated_steps=self._repeated_steps,
            metrics=save_metrics(self._find_metrics()),
        )

    def _find_metrics(self) -> dict[str, Any]:
        trainer = self._trainer
        return find_metrics(trainer.model, owners=[trainer, *trainer.callback_handler.callbacks])

    def _average_sums(self, peers: PeerGroup) -> None:
        """Average the per-rank sums for a save. State calls this method on all ranks, once the GPU is idle.

        At another world size, a rank can't simply continue with one earlier rank's sums. The next logged loss would
        then omit the batches of the other ranks.
        """
        trainer = self._trainer
        if not missing_attributes(trainer, *_PER_RANK_SUMS):
            sums_by_rank = peers.gather({name: float(getattr(trainer, name)) for name in _PER_RANK_SUMS})
            self._mean_sums = {name: sum(sums[name] for sums in sums_by_rank) / peers.size for name in _PER_RANK_SUMS}

    def _restore(self, progress: TrainerProgress) -> None:
        trainer = self._trainer
        state = trainer.state
        restored_fields = {name: value for name, value in progress.fields.items() if name not in _FIELDS_NOT_RESTORED}
        vars(state).update(restored_fields)
        # Trainer's value is 0 if `skip_training_if_finished` has taken effect.
        state.num_train_epochs = state.num_train_epochs or progress.fields["num_train_epochs"]
        state.compute_steps(trainer.args, state.max_steps)
        restore_callbacks(trainer, progress.callbacks)

        is_resized = progress.world_size != trainer.args.world_size
        load_metrics(self._find_metrics(), progress.metrics, is_resized=is_resized)
        sums = progress.sums | progress.mean_sums if is_resized else progress.sums
        for name, value in sums.items():
            if isinstance(getattr(trainer, name, None), torch.Tensor):
                getattr(trainer, name).fill_(value)
            elif name == "current_flos":  # Trainer sums this count over the ranks, so scale it to the world size.
                trainer.current_flos = value * (progress.world_size / trainer.args.world_size)
            else:
                setattr(trainer, name, value)

        self._first_step = progress.first_step
        self._has_evaluated = progress.has_evaluated

    # -- the beginning -----------------------------------------------------------------------------------------------

    def track_loader(self, loader: Any) -> Any:
        """Make the order of the training loader repeatable, and return the loader. Some ranks may call this twice."""
        trainer = self._trainer
        progress = self._start.progress
        self._dataset = loader.dataset
        layouts = {"initial": self._start.layout, "current": StepLayout.from_arguments(trainer.args)}
        if _support.forms_batches_by_epoch(_support.global_batch_sampler(loader)):
            self._sampler = RepeatableBatches(loader, **layouts, ignored=self._state_options["ignore_warnings"])
        else:
            self._sampler = RepeatableSampler(loader, **layouts, even_batches=trainer.accelerator.even_batches)
        if progress is not None:
            self._sampler.restore_seed(progress.order_seed)
        return loader

    def load_optimizer(self, checkpoint: str) -> None:
        """Record the program's hyperparameters, and then let Trainer overwrite them from its own checkpoint."""
        trainer = self._trainer
        self._program_settings = trainer_settings(
            {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler}, trainer.args
        )
        self._load_optimizer(checkpoint)

    def on_train_begin(self, args: Any, state: Any, control: Any, *, train_dataloader: Any, **objects: Any) -> None:
        """Create the State, and restore the progress. The optimizer and the scheduler exist by now."""
        trainer = self._trainer
        start = self._start
        self.has_begun = True
        scheduler = objects["lr_scheduler"]
        ignored = self._state_options["ignore_warnings"]
        if scheduler is not None and not is_stateful(scheduler):
            refuse_mistake(
                "scheduler",
                f"the scheduler {type(scheduler).__name__} lacks state_dict or load_state_dict, so a resume would"
                " restore only the optimizer's rates, and not the scheduler's count of steps. Add both methods",
                ignored=ignored,
            )
        self._data_digest = (
            describe_data(self._dataset, ignored=ignored) | loader_rows(args) if args.process_index == 0 else {}
        )
        if start.progress is not None:
            path = self._state_options["path"] or args.output_dir
            if start.progress.is_stopped_early or start.progress.step >= state.max_steps:
                policy = self._state_options["hyperparameter_policy"]
                refuse_other_seeds(start.progress.all_seeds, args, policy=policy, path=self._state_options["path"])
            is_finished = start.progress.final_generators is not None
            is_temporary = getattr(trainer, _support.UNMODIFIED_FLAG, False)
            saved, table = broadcast_object_list([start.progress.data_digest, self._data_digest])
            check_same_data(
                saved, table, path=path, is_finished=is_finished, ignored=ignored, is_temporary=is_temporary
            )
            steps = min(start.progress.step, start.progress.fields["max_steps"])  # Trainer may make one more step.
            refuse_lowered_limit(state.max_steps, count=steps, unit="steps", path=path, ignored=ignored)

        missing = missing_attributes(trainer, *self._sum_names)
        if missing:
            warn_once(
                f"this version of Transformers lacks Trainer's {', '.join(missing)}. After a resume, the first logged"
                " loss and the final summary may cover only the steps since the resume",
                topic="sums",
            )

        self._steps_per_epoch = max(1, math.ceil(len(train_dataloader) / args.gradient_accumulation_steps))
        if start.progress is not None and args.dataloader_persistent_workers:
            self._start_persistent_workers(train_dataloader, start.progress)
        if start.abandons_state:  # Only now is it certain that Trainer can load the user's checkpoint.
            DrivenState.discard_checkpoints(self._state_options["path"])
        self._state = self._create_state(objects)
        self.resources.enter_context(self._state)
        self._check_loaded_step(state.global_step + self._repeated_steps)
        if start.checkpoint is not None and args.ignore_data_skip:
            self._repeated_steps = state.global_step % self._steps_per_epoch

        if self._loaded_progress is not None:
            progress = TrainerProgress.unpickle(self._loaded_progress)
            # Trainer expects a key for each callback when it writes a checkpoint.
            state.stateful_callbacks = {name: {} for name in export_callbacks(trainer)}
            state.stateful_callbacks[_support.CONTROL_KEY] = control.state()
            self._restore(progress)
            self._sampler.generators = progress.order_generators
            self._continues_epoch = progress.order_generators is not None
            if progress.steps_per_epoch != self._steps_per_epoch:
                self._continues_epoch = self._step_in_epoch(state) > 0
                warn_once(
                    f"an epoch had {progress.steps_per_epoch} steps, and has {self._steps_per_epoch} now. Training"
                    f" continues at step {state.global_step}, so samples may be repeated or skipped. For a new"
                    " training, choose another output_dir",
                    topic="length of an epoch",
                )
        elif start.checkpoint is not None and start.checkpoint.layout is not None:
            restore_callbacks(trainer, state.stateful_callbacks)
        state.stateful_callbacks.update(layout_records(start.layout, counts=self._counts))

    def _create_state(self, objects: Mapping[str, Any]) -> DrivenState:
        """Create the State from the objects that Trainer passes to its callbacks. This loads any saved state."""
        model = objects["model"]
        owners = {"optimizer": objects["optimizer"], "scheduler": objects["lr_scheduler"]}
        settings = (self._program_settings or trainer_settings(owners, self._trainer.args)) | schedule_settings(
            self._trainer.args
        )
        entries = {"model": model, **owners}
        if not is_stateful(entries["scheduler"]):
            del entries["scheduler"]
        if self._trainer.accelerator.scaler is not None:
            entries["scaler"] = self._trainer.accelerator.scaler
        reference_model = moving_reference(self._trainer)
        if reference_model is not None:
            entries["reference_model"] = reference_model
        entries["progress"] = self

        skip_frozen = self._state_options["skip_frozen"]
        if skip_frozen == "auto":
            skip_frozen = pretrained_keys(model)
        options = self._state_options | {"skip_frozen": skip_frozen, "first_step": self._first_step}
        program_groups = [dict(group) for group in objects["optimizer"].param_groups]
        try:
            return DrivenState(
                entries,
                restored_properties=(),
                program_settings=settings,
                model_rows=model_rows(model, self._trainer.args),
                before_capture=self._average_sums,
                **options,
            )
        except (StateError, CheckpointError):
            # Trainer keeps its optimizer, so a corrected call would mistake the loaded values for the program's values.
            objects["optimizer"].param_groups[:] = program_groups
            raise

    def _check_loaded_step(self, step: int) -> None:
        """Raise an error unless State has loaded the step at which Trainer is positioned.

        If the latest snapshot or checkpoint is damaged, State loads an older one. But Trainer is already positioned at
        the newer step, and would skip the samples in between.
        """
        has_lost_progress = self._start.progress is not None and self._loaded_progress is None
        if self._state.step == step and not has_lost_progress:
            return

        # State has already discarded the damaged snapshot, so a restart can succeed. Raise RuntimeError, because a
        # StateError wouldn't be retried.
        if self._start.in_memory:
            raise RuntimeError(f"the snapshot of step {step} is damaged. The next restart continues from an older step")
        raise StateError(
            f"the checkpoint of step {step} in {self._state_options['path']} is damaged, and Trainer can't go back once"
            f" it has begun. Delete the checkpoints after step {self._state.step} from that directory, and start"
            " the program again. It then continues from that step"
        )

    def _start_persistent_workers(self, train_loader: Any, progress: TrainerProgress) -> None:
        """Start the persistent DataLoader workers that were running when the progress was saved.

        Starting them draws a seed from the global generator, so it must happen before that generator is restored.
        """
        has_started_training = progress.step or progress.order_generators
        loaders = [train_loader] if has_started_training else []
        if progress.has_evaluated:
            datasets = self._trainer.eval_dataset
            names = list(datasets) if isinstance(datasets, dict) else [None]
            loaders += [self._trainer.get_eval_dataloader(name) for name in names]

        for loader in loaders:
            iter(getattr(loader, "base_dataloader", loader))
        self._sampler.generators = None  # Discard the shuffle that starting the workers has triggered.

    # -- the loop ----------------------------------------------------------------------------------------------------

    def on_epoch_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Let State save before a new epoch is shuffled. Do nothing for an epoch that is being resumed."""
        if self._continues_epoch:
            self._continues_epoch = False
            return

        # A callback or a batch sampler may have cut the last epoch short, and Trainer derives its position from steps.
        self._repeated_steps -= -self._step_in_epoch(state) % self._steps_per_epoch
        self._sampler.generators = None
        self._advance(state)

    def _step_in_epoch(self, state: Any) -> int:
        return int(state.global_step - self._repeated_steps) % self._steps_per_epoch

    def on_step_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Let State save, and raise `PlannedExit` if the rank must exit."""
        self._advance(state)

    def _advance(self, state: Any) -> None:
        """Advance State's step iterator to Trainer's step. The first call restores the random generators."""
        if self._steps is None:
            if self._loaded_progress is not None:
                # Restore again to undo the other callbacks' `on_train_begin` and `on_epoch_begin`. The saved progress
                # already includes the effects of these hooks.
                self._restore(TrainerProgress.unpickle(self._loaded_progress))
                self._loaded_progress = None
            # Trainer makes one more step if the user's checkpoint has reached `max_steps` within an epoch.
            self._steps = self._state.steps(max(state.max_steps, state.global_step + 1))
        elif self._state.step == state.global_step:
            return
        next(self._steps, None)

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        self._has_evaluated = self._trainer.eval_dataset is not None

    # -- the end -----------------------------------------------------------------------------------------------------

    def on_log(self, _args: Any, state: Any, _control: Any, *, logs: dict[str, Any], **_: Any) -> None:
        """Save the final state when Trainer logs its summary, which is the last hook before it loads the best model."""
        if self._is_finished or not _support.SUMMARY_KEYS.issubset(logs):
            return
        self._has_summary = True
        self.finish(state)

        total_loss = getattr(self._trainer, "_total_loss_scalar", None)
        if self._start.progress is not None and total_loss is not None:
            self.train_loss = total_loss / max(1, state.global_step - self._first_step)
            logs["train_loss"] = self.train_loss
            state.log_history[-1]["train_loss"] = self.train_loss

    def finish(self, state: Any) -> None:
        """Save the final state, and close the State."""
        if self._is_finished:
            return
        self._is_finished = True
        self._data_digest = without_changed_split(self._data_digest, self._dataset)
        if self._step_in_epoch(state) == 0:
            self._sampler.generators = None

        if self._steps is None:
            self._finish_without_steps(state)
        elif state.global_step >= state.max_steps:
            self._advance(state)
        else:
            # A callback has stopped training. Save, but don't mark the State as complete: a later run may continue.
            with contextlib.suppress(_StoppedError), self.resources:
                if self._state.step < state.global_step:
                    self._state.save()
                    self._advance(state)
                else:  # Trainer has left the step between two of its batches.
                    self._state.save_before_update()
                self._state.free_snapshots()
                raise _StoppedError
            announce_early_stop()
            get_context().progress(state.global_step)
        self.resources.close()

    def _finish_without_steps(self, state: Any) -> None:
        """Finish a training run that was already over when it was loaded, so that this process ran no steps."""
        if self._loaded_progress is not None:
            progress = TrainerProgress.unpickle(self._loaded_progress)
            restore_callbacks(self._trainer, progress.callbacks)
            if self._start.in_memory and self._state_options["path"] is not None:
                self._state.save()  # The failure may have interrupted the last checkpoint.
            if progress.final_generators is not None:
                set_generator_states(progress.final_generators)
        get_context().progress(state.global_step)
