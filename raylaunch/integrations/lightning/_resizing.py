"""Adjusts the Trainer's settings when training resumes at a different world size.

Lightning counts `accumulate_grad_batches`, `val_check_interval`, `limit_train_batches` and its progress in batches per
rank. The saved values refer to the initial world size, with which training began (see ../_counts.py). With half as many
ranks, each rank processes twice as many batches (see _data.py), so these counts must double. `FitHandler` uses this
module to scale them.
"""

from __future__ import annotations

import contextlib
import math
from typing import Any

from raylaunch._client import can_resize
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._common import refuse_mistake, warn_once
from raylaunch.integrations._counts import Counts, keep_counts
from raylaunch.integrations._global_batch import accumulation_steps, check_world_sizes
from raylaunch.integrations.lightning import _data, _support
from raylaunch.state._framework import refuses

_ACCUMULATION_OPTION = "accumulate_grad_batches"
_STEP_COUNTS = ("max_steps", "min_steps")
_BATCH_COUNTS = ("limit_train_batches", "val_check_interval")


class WorldSizeAdapter:
    """Adapts one call of `fit` to the current world size. Closing `undo` restores the user's settings."""

    def __init__(self, trainer: Any, undo: contextlib.ExitStack, options: dict[str, Any]) -> None:
        self._options = options
        self._trainer = trainer
        self._undo = undo
        sampler_options = getattr(trainer.strategy, "distributed_sampler_kwargs", None) or {}
        #: The data-parallel rank and world size. With model parallelism, they differ from the global values.
        self.rank: int = sampler_options.get("rank", 0)
        self.world_size: int = sampler_options.get("num_replicas", 1)
        #: The saved data order with which training began, or None if training is beginning now.
        self.initial_order: _data.BatchOrder | None = None
        #: The user's `accumulate_grad_batches`, before a callback or this class has changed it.
        self.user_accumulation = trainer.accumulate_grad_batches
        #: The counts that apply. Those of batches refer to the initial world size.
        self.counts = self._choose_counts(saved=None)
        #: The `limit_train_batches` at the initial world size.
        self.limit = trainer.limit_train_batches
        #: The value to which this class has set `accumulate_grad_batches`, or None if it hasn't set a value.
        self._accumulation: int | None = None

    def _setting(self, name: str) -> Any:
        """Return a Trainer's setting, or None for a `val_check_interval` that is a duration and so has no attribute."""
        return getattr(self._trainer, name, None)

    def _choose_counts(self, *, saved: Counts | None) -> Counts:
        program = {name: self._setting(name) for name in _STEP_COUNTS + _BATCH_COUNTS}
        policy = self._options["hyperparameter_policy"]
        return keep_counts(program, saved=saved, world_size=self.world_size, policy=policy)

    def _keep_counts(self, saved: Counts, *, initial_world_size: int, batches_per_step: int) -> None:
        """Give the Trainer the counts of the saved training run, unless the user has edited them."""
        trainer = self._trainer
        self.counts = self._choose_counts(saved=saved)
        values = self.counts["values"]
        for name, value in values.items():
            old_value = saved["values"].get(name, 0)  # A duration isn't saved, so a number in its place is an edit.
            if name in _BATCH_COUNTS and isinstance(value, int) and value != old_value:
                # A program that computes its accumulation for the current size does the same with an edited count.
                has_derived_accumulation = self.user_accumulation * self.world_size == batches_per_step
                if has_derived_accumulation or value * self.world_size == old_value * initial_world_size:
                    values[name] = math.ceil(value * self.world_size / initial_world_size)
            owner = trainer.fit_loop.epoch_loop if name in _STEP_COUNTS else trainer
            if values[name] != getattr(owner, name):
                _support.override(self._undo, owner, name, values[name])
        self.limit = trainer.limit_train_batches

    def _conflicting_feature(self) -> str | None:
        """Return the name of a feature in use that prevents adjusting the gradient accumulation, or None."""
        if not self._trainer.lightning_module.automatic_optimization:
            return "manual optimization"
        if _support.find_callbacks(self._trainer, "GradientAccumulationScheduler"):
            return "a GradientAccumulationScheduler"
        return None

    def expected_steps(self) -> int | None:
        """Return the total number of steps, or None if it is unknown. Call this only after the loader exists."""
        if self._conflicting_feature():
            return None
        steps = self._trainer.estimated_stepping_batches
        return int(steps) if 0 < steps < math.inf else None

    def check_world_sizes(self) -> None:
        trainer = self._trainer
        conflicting_feature = self._conflicting_feature()
        if not conflicting_feature:
            check_world_sizes(
                trainer.accumulate_grad_batches * trainer.world_size,
                option=_ACCUMULATION_OPTION,
                ignored=self._options["ignore_warnings"],
            )
        elif can_resize():
            refuse_mistake(
                "resize",
                f"the size of this run can change, but with {conflicting_feature}, {_ACCUMULATION_OPTION} can't be"
                " adapted. The global batch and the number of steps would then change. To prevent that, give the run"
                " a fixed size",
                ignored=self._options["ignore_warnings"],
            )

    def adapt(self, position: dict[str, Any]) -> None:
        """Adjust the Trainer's settings so that each step uses the same batches as in the saved training run.

        `position` is the saved result of `FitHandler.data_position`.
        """
        trainer = self._trainer
        self.initial_order = _data.BatchOrder(**position["order"])
        initial_world_size = self.initial_order.ranks
        conflicting_feature = self._conflicting_feature()
        if not conflicting_feature:
            batches_per_step = position["batches_per_step"]
            user_accumulation = trainer.accumulate_grad_batches
            # The user's value may refer to the initial world size, or be computed for the current size.
            if batches_per_step not in (user_accumulation * initial_world_size, user_accumulation * self.world_size):
                # The program itself may have changed the accumulation during the saved training run.
                is_edited = position.get("user_accumulation", user_accumulation) != user_accumulation
                if is_edited and refuses("batch", policy=self._options["hyperparameter_policy"]):
                    raise StateError(
                        f"{_ACCUMULATION_OPTION} is {user_accumulation} in the program, but was"
                        f" {position['user_accumulation']}. For another global batch, give Snapshots another path. To"
                        ' continue with the saved global batch, pass hyperparameter_policy="saved"'
                    )
                warn_once(
                    f"{_ACCUMULATION_OPTION}={user_accumulation} is ignored, because the saved training run has"
                    f" {batches_per_step} batches in a step, on all ranks together. To change the global batch, give"
                    " Snapshots another path",
                    topic="accumulation",
                )
            self.set_accumulation(batches_per_step)
            if "counts" in position:
                self._keep_counts(
                    position["counts"], initial_world_size=initial_world_size, batches_per_step=batches_per_step
                )

        if initial_world_size == self.world_size:
            return
        if conflicting_feature:
            refuse_mistake(
                "resize",
                f"the training began on {initial_world_size} ranks, and continues on {self.world_size}."
                f" With {conflicting_feature}, {_ACCUMULATION_OPTION} can't be adapted, so the global batch and the"
                " number of steps change. To prevent that, give the run its first size",
                ignored=self._options["ignore_warnings"],
            )

        # At this world size, `ResumableBatchSampler` applies the limit instead of Lightning.
        _support.override(self._undo, trainer, "limit_train_batches", 1.0)
        if isinstance(self._setting("val_check_interval"), int):
            interval = self._scale_interval(trainer.val_check_interval, initial_world_size=initial_world_size)
            _support.override(self._undo, trainer, "val_check_interval", interval)

    def set_accumulation(self, batches_per_step: int) -> None:
        """Set `accumulate_grad_batches` to each rank's share of a step, unless a conflicting feature is in use."""
        if self._conflicting_feature():
            return

        accumulation, remainder = divmod(batches_per_step, self.world_size)
        if remainder:
            if get_context().world_size == self.world_size:
                # This call raises a more helpful error, which lists the valid world sizes.
                accumulation_steps(batches_per_step, option=_ACCUMULATION_OPTION)
            raise StateError(
                f"a step of the saved training run has {batches_per_step} batches, which {self.world_size}"
                " data-parallel ranks can't share. Continue with a number of ranks that divides it"
            )

        _support.override(self._undo, self._trainer, _ACCUMULATION_OPTION, accumulation)
        self._accumulation = accumulation

    def adapt_to_epoch(self, batch_sampler: _data.ResumableBatchSampler) -> None:
        """Scale the validation interval that Lightning has computed for this epoch, if the world size has changed."""
        trainer = self._trainer
        initial_world_size = batch_sampler.order.ranks
        if initial_world_size == self.world_size:
            return

        if self._accumulation not in (None, trainer.accumulate_grad_batches):
            raise StateError(
                f"the program has set {_ACCUMULATION_OPTION}={trainer.accumulate_grad_batches} during the training,"
                f" but Snapshots has adapted that setting to {self.world_size} ranks. Continue on"
                f" {initial_world_size} ranks, as the training began, and give the run that fixed size"
            )

        epoch_fraction = self._setting("val_check_interval")
        validates_within_epoch = isinstance(epoch_fraction, float) and epoch_fraction < 1
        if validates_within_epoch and trainer.val_check_batch is not None:
            initial_interval = max(1, int(batch_sampler.initial_batch_count() * epoch_fraction))
            trainer.val_check_batch = self._scale_interval(initial_interval, initial_world_size=initial_world_size)

    def _scale_interval(self, initial_interval: int, *, initial_world_size: int) -> int:
        """Convert a validation interval, in batches per rank, from the initial to the current world size."""
        total_batches = initial_interval * initial_world_size
        if total_batches % self.world_size:
            warn_once(
                f"the {total_batches} batches between two validations can't be divided among {self.world_size} ranks,"
                " so validation now runs at other steps",
                topic="validation interval",
            )
        return math.ceil(total_batches / self.world_size)

    def scale_counters(self, loop: dict[str, Any], *, saved_world_size: int) -> None:
        """Scale the batch counters in the state dict of Lightning's loop to the current world size, in place."""
        progress = loop[_support.BATCH_PROGRESS]
        round_off = math.ceil if progress["is_last_batch"] else math.floor
        for counters in (progress["total"], progress["current"]):
            scaled_count = round_off(counters["processed"] * saved_world_size / self.world_size)
            # Shift all counters equally, to preserve the differences between "ready", "processed" and so on.
            offset = scaled_count - counters["processed"]
            counters.update({name: count + offset for name, count in counters.items()})
