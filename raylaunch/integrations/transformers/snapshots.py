"""The callback that saves a `Trainer` in a `State`, and restores it."""

from __future__ import annotations

import contextlib
import math
import pickle
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from transformers import TrainerCallback

from raylaunch.context import get_context
from raylaunch.errors import StateError
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.transformers import support
from raylaunch.integrations.transformers.checkpoints import record_layout
from raylaunch.integrations.transformers.contents import Start, TrainerProgress, export_callbacks, restore_callbacks
from raylaunch.integrations.transformers.data import SampleOrder
from raylaunch.state import State
from raylaunch.state.generators import get_generators, set_generators

#: The fields of `TrainerState` that Trainer sets from the current program, or has already read from the folder.
_CURRENT_FIELDS = (
    "max_steps",
    "num_train_epochs",
    "train_batch_size",
    "is_local_process_zero",
    "is_world_process_zero",
    "best_model_checkpoint",
    "stateful_callbacks",
)


class _StoppedError(Exception):
    """Leaves the `with` block of a State without marking its loop as complete."""


class StateCallback(TrainerCallback):  # type: ignore[misc]
    """Creates the State and drives its loop. The callback is also the State's entry for the `TrainerProgress`.

    Args:
        trainer: The Trainer.
        start: The point from which training continues.
        order: The sampler of Trainer's loader.
        state_options: The keyword arguments of `State`.

    Attributes:
        resources: Closes the State.
        train_loss: After a resume, the mean loss of the whole training. Trainer's covers only this process's steps.
    """

    def __init__(self, trainer: Any, *, start: Start, order: SampleOrder, state_options: Mapping[str, Any]) -> None:
        self.resources = contextlib.ExitStack()
        self.train_loss: float | None = None
        self._trainer = trainer
        self._start = start
        self._order = order
        self._sums = support.names_of_sums(trainer)
        self._state_options = dict(state_options)
        self._first_step = 0 if start.checkpoint is None else start.checkpoint.step
        self._steps_per_epoch = 0
        #: The pickled progress that State has loaded, until training continues.
        self._loaded: bytes | None = None
        self._steps: Iterator[int] | None = None
        #: Whether Trainer's next `on_epoch_begin` is for an epoch that has begun in an earlier process.
        self._continues_epoch = start.checkpoint is not None
        #: The last step whose evaluation began before any callback had asked to stop.
        self._evaluated_step: int | None = None
        self._has_evaluated = False
        self._has_summary = False
        self._is_finished = False

    # -- the entry ---------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, bytes]:
        """Return the pickled progress."""
        # As bytes, because State would otherwise visit each entry of the log. The underscore marks it as no setting.
        return {"_pickled": self._loaded or pickle.dumps(self._progress())}

    def load_state_dict(self, saved: Mapping[str, bytes]) -> None:
        """Keep the pickled progress. It is applied once its step is known to be the expected one."""
        self._loaded = saved["_pickled"]

    def _progress(self) -> TrainerProgress:
        trainer = self._trainer
        state = trainer.state
        fields = dict(vars(state))
        sums = {name: getattr(trainer, name) for name in self._sums if hasattr(trainer, name)}
        sums = {name: value.item() if isinstance(value, torch.Tensor) else value for name, value in sums.items()}
        if self._has_summary:  # A process that resumes from here makes the summary again.
            fields["log_history"] = state.log_history[:-1]
            if "_total_loss_scalar" in sums:
                sums["_total_loss_scalar"] -= sums.get("_tr_loss", 0.0)
        is_stopped = self._is_finished and state.global_step < state.max_steps
        return TrainerProgress(
            fields=fields,
            callbacks=export_callbacks(trainer),
            sums=sums,
            world_size=trainer.args.world_size,
            layout=self._start.layout,
            first_step=self._first_step,
            steps_per_epoch=self._steps_per_epoch,
            order_generators=self._order.generators,
            has_evaluated=self._has_evaluated,
            is_stopped_early=is_stopped and self._evaluated_step == state.global_step,
            stopped_in_run=get_context().run_id if is_stopped else None,
            final_generators=get_generators() if self._is_finished else None,
        )

    def _restore(self, progress: TrainerProgress) -> None:
        trainer = self._trainer
        state = trainer.state
        vars(state).update({name: value for name, value in progress.fields.items() if name not in _CURRENT_FIELDS})
        state.num_train_epochs = state.num_train_epochs or progress.fields["num_train_epochs"]
        state.compute_steps(trainer.args, state.max_steps)
        restore_callbacks(trainer, progress.callbacks)
        for name, value in progress.sums.items():
            if isinstance(getattr(trainer, name, None), torch.Tensor):
                getattr(trainer, name).fill_(value)
            elif name == "current_flos":  # Trainer adds up the values of all ranks.
                trainer.current_flos = value * (progress.world_size / trainer.args.world_size)
            else:
                setattr(trainer, name, value)
        self._first_step = progress.first_step
        self._has_evaluated = progress.has_evaluated

    # -- the beginning -----------------------------------------------------------------------------------------------

    def on_train_begin(self, args: Any, state: Any, control: Any, *, train_dataloader: Any, **objects: Any) -> None:
        """Create the State, and restore the progress. The optimizer and the scheduler exist by now."""
        trainer = self._trainer
        start = self._start
        if missing := support.lacks(trainer, *self._sums):
            warn_once(
                f"this version of Transformers lacks Trainer's {', '.join(missing)}. After a resume, the first logged"
                " loss and the final summary may cover only the steps since the resume",
                topic="sums",
            )
        self._steps_per_epoch = max(1, math.ceil(len(train_dataloader) / args.gradient_accumulation_steps))
        if start.progress is not None and args.dataloader_persistent_workers:
            self._start_workers(train_dataloader, start.progress)
        self._state = self.resources.enter_context(self._create_state(objects))
        self._check_loaded_step(state.global_step)

        if self._loaded is not None:
            progress = TrainerProgress.unpickle(self._loaded)
            # Trainer expects a key for each callback when it writes a checkpoint.
            state.stateful_callbacks = {name: {} for name in export_callbacks(trainer)}
            state.stateful_callbacks[support.CONTROL_KEY] = control.state()
            self._restore(progress)
            self._order.generators = progress.order_generators
            self._continues_epoch = progress.order_generators is not None
            if progress.steps_per_epoch != self._steps_per_epoch:
                warn_once(
                    f"an epoch had {progress.steps_per_epoch} steps, and has {self._steps_per_epoch} now. Training"
                    f" continues at step {state.global_step}, so samples may be repeated or skipped. For a new"
                    " training, choose another output_dir",
                    topic="length of an epoch",
                )
        elif start.checkpoint is not None and start.checkpoint.layout is not None:
            restore_callbacks(trainer, state.stateful_callbacks)
        record_layout(state, start.layout)

    def _create_state(self, objects: Mapping[str, Any]) -> State:
        model = objects["model"]
        entries = {"model": model, "optimizer": objects["optimizer"], "scheduler": objects["lr_scheduler"]}
        if self._trainer.accelerator.scaler is not None:
            entries["scaler"] = self._trainer.accelerator.scaler
        return State({**entries, "progress": self}, first_step=self._first_step, **self._state_options)

    def _check_loaded_step(self, step: int) -> None:
        """Raise an error if State has skipped a damaged state, from which Trainer has already taken its position."""
        has_lost_progress = self._start.progress is not None and self._loaded is None
        if self._state.step == step and not has_lost_progress:
            return
        if self._start.in_memory:  # State has dropped the snapshot, so a restart cures this error.
            raise RuntimeError(f"the snapshot of step {step} is damaged. The next restart continues from an older step")
        raise StateError(
            f"the checkpoint of step {step} in {self._state_options['path']} is damaged, and Trainer can't go back once"
            f" it has begun. Delete the checkpoints after step {self._state.step} from that folder, and start the"
            " program again. It then continues from that step"
        )

    def _start_workers(self, loader: Any, progress: TrainerProgress) -> None:
        """Start the persistent workers that the saved process had. Each start draws a number from the generator."""
        loaders = [loader] if progress.step or progress.order_generators else []
        if progress.has_evaluated:
            datasets = self._trainer.eval_dataset
            names = list(datasets) if isinstance(datasets, dict) else [None]
            loaders += [self._trainer.get_eval_dataloader(name) for name in names]
        for started in loaders:
            iter(getattr(started, "base_dataloader", started))
        self._order.generators = None

    # -- the loop ----------------------------------------------------------------------------------------------------

    def on_epoch_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Let State save before the epoch draws its order, unless the epoch is a resumed one."""
        if self._continues_epoch:
            self._continues_epoch = False
            return
        if state.global_step % self._steps_per_epoch:
            warn_once(
                "a callback has cut an epoch short. Trainer computes its position from the number of steps, so samples"
                " may be repeated or skipped after a resume",
                topic="short epoch",
            )
        self._order.generators = None
        self._advance(state)

    def on_step_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Let State save, and leave before a planned change."""
        self._advance(state)

    def _advance(self, state: Any) -> None:
        """Let State's loop reach Trainer's step. The first call restores the random generators."""
        if self._steps is None:
            if self._loaded is not None:
                # The other callbacks have seen the beginning of the training, and perhaps of this epoch, twice.
                self._restore(TrainerProgress.unpickle(self._loaded))
                self._loaded = None
            self._steps = self._state.steps(state.max_steps)
        elif self._state.step == state.global_step:
            return
        next(self._steps, None)

    def on_evaluate(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        """Record the evaluation. The other callbacks may stop the training next."""
        self._has_evaluated = self._trainer.eval_dataset is not None
        if not control.should_training_stop:
            self._evaluated_step = state.global_step

    # -- the end -----------------------------------------------------------------------------------------------------

    def on_log(self, _args: Any, state: Any, _control: Any, *, logs: dict[str, Any], **_: Any) -> None:
        """Finish at Trainer's summary, which is the last event before Trainer loads the best model."""
        if self._is_finished or not support.SUMMARY_KEYS.issubset(logs):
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
        if state.global_step % self._steps_per_epoch == 0:
            self._order.generators = None
        if self._steps is None:
            self._finish_without_steps(state)
        elif state.global_step >= state.max_steps:
            self._advance(state)
        else:
            # A callback has stopped the training. State's loop stays incomplete, because a later run may continue it.
            with contextlib.suppress(_StoppedError), self.resources:
                if self._state.step < state.global_step:
                    self._state.save()
                    self._advance(state)
                raise _StoppedError
            get_context().progress(state.global_step)
        self.resources.close()

    def _finish_without_steps(self, state: Any) -> None:
        """Finish a training that had already ended when this process loaded it. State's loop never begins."""
        if self._loaded is not None:
            progress = TrainerProgress.unpickle(self._loaded)
            restore_callbacks(self._trainer, progress.callbacks)
            if self._start.in_memory and self._state_options["path"] is not None:
                self._state.save()  # The failure may have interrupted the last checkpoint.
            if progress.final_generators is not None:
                set_generators(progress.final_generators)
        get_context().progress(state.global_step)
