"""Converts the settings that Lightning counts in batches per rank, so that the steps survive another world size.

The user's settings always refer to the training's first world size. data.py deals out the batches of that size.
"""

from __future__ import annotations

import contextlib
import math
from typing import Any

from raylaunch.context import get_context
from raylaunch.errors import StateUsageError
from raylaunch.integrations import common
from raylaunch.integrations.lightning import data, support

_ACCUMULATION = "accumulate_grad_batches"


class Resizing:
    """Adapts one call of `fit` to the present world size. The settings are changed back when `undo` is closed."""

    def __init__(self, trainer: Any, undo: contextlib.ExitStack) -> None:
        self._trainer = trainer
        self._undo = undo
        sampler_options = getattr(trainer.strategy, "distributed_sampler_kwargs", None) or {}
        #: The data-parallel rank, and the number of such ranks.
        self.rank: int = sampler_options.get("rank", 0)
        self.ranks: int = sampler_options.get("num_replicas", 1)
        #: The order with which the training began, or None if it begins now.
        self.first_order: data.Order | None = None
        #: The user's `limit_train_batches`.
        self.limit = trainer.limit_train_batches
        self._accumulation: int | None = None

    def _obstacle(self) -> str:
        """Return the feature of the program that determines the accumulation itself, or ""."""
        if not self._trainer.lightning_module.automatic_optimization:
            return "manual optimization"
        if any(support.is_a(callback, "GradientAccumulationScheduler") for callback in self._trainer.callbacks):
            return "a GradientAccumulationScheduler"
        return ""

    def expected_steps(self) -> int | None:
        """Return the number of steps of the whole training, if Lightning knows it. The loader must exist."""
        if self._obstacle():
            return None
        steps = self._trainer.estimated_stepping_batches
        return int(steps) if 0 < steps < math.inf else None

    def warn_about_world_sizes(self) -> None:
        """Warn if the run can reach a world size at which the steps can't stay the same."""
        trainer = self._trainer
        obstacle = self._obstacle()
        if not obstacle:
            common.warn_about_world_sizes(trainer.accumulate_grad_batches * trainer.world_size, option=_ACCUMULATION)
        elif len(get_context().world_sizes) > 1:
            common.warn_once(
                f"the size of this run can change, but with {obstacle}, {_ACCUMULATION} can't be adapted. The global"
                " batch and the number of steps would then change. To prevent that, give the run a fixed size",
                topic="world sizes",
            )

    def adapt(self, position: dict[str, Any]) -> None:
        """Keep the steps of the training that has saved `position`."""
        trainer = self._trainer
        self.first_order = data.Order(**position["order"])
        first_ranks = self.first_order.ranks
        obstacle = self._obstacle()
        if not obstacle:
            batches_per_step = position["batches_per_step"]
            own = trainer.accumulate_grad_batches
            if batches_per_step not in (own * first_ranks, own * self.ranks):
                common.warn_once(
                    f"{_ACCUMULATION}={own} is ignored, because the saved training has {batches_per_step} batches in a"
                    " step, on all ranks together. To change the global batch, give Snapshots another path",
                    topic="accumulation",
                )
            self.set_accumulation(batches_per_step)
        if first_ranks == self.ranks:
            return
        if obstacle:
            common.warn_once(
                f"the training began on {first_ranks} ranks, and continues on {self.ranks}. With {obstacle},"
                f" {_ACCUMULATION} can't be adapted, so the global batch and the number of steps change. To prevent"
                " that, give the run a fixed size",
                topic="fixed accumulation",
            )
        support.override(self._undo, trainer, "limit_train_batches", 1.0)  # `Batches` applies the limit.
        if isinstance(trainer.val_check_interval, int):
            interval = self._scale_interval(trainer.val_check_interval, first_ranks=first_ranks)
            support.override(self._undo, trainer, "val_check_interval", interval)

    def set_accumulation(self, batches_per_step: int) -> None:
        """Divide the batches of a step among the present ranks, unless the program determines the accumulation."""
        if self._obstacle():
            return
        accumulation, remainder = divmod(batches_per_step, self.ranks)
        if remainder:
            if get_context().world_size == self.ranks:
                common.accumulation_steps(batches_per_step, option=_ACCUMULATION)  # Its error names the valid sizes.
            raise StateUsageError(
                f"a step of the saved training has {batches_per_step} batches, which {self.ranks} data-parallel ranks"
                " can't share. Continue with a number of ranks that divides it"
            )
        support.override(self._undo, self._trainer, _ACCUMULATION, accumulation)
        self._accumulation = accumulation

    def adapt_to_epoch(self, batches: data.Batches) -> None:
        """At another world size, convert the interval of validation that Lightning has computed for this epoch."""
        trainer = self._trainer
        first_ranks = batches.order.ranks
        if first_ranks == self.ranks:
            return
        if self._accumulation not in (None, trainer.accumulate_grad_batches):
            raise StateUsageError(
                f"the program has set {_ACCUMULATION}={trainer.accumulate_grad_batches} during the training, but"
                f" Snapshots has adapted that setting to {self.ranks} ranks. Continue on {first_ranks} ranks, as the"
                " training began, and give the run that fixed size"
            )
        share = trainer.val_check_interval
        if isinstance(share, float) and share < 1 and trainer.val_check_batch is not None:
            first_interval = max(1, int(batches.first_batch_count() * share))
            trainer.val_check_batch = self._scale_interval(first_interval, first_ranks=first_ranks)

    def _scale_interval(self, first_interval: int, *, first_ranks: int) -> int:
        batches = first_interval * first_ranks
        if batches % self.ranks:
            common.warn_once(
                f"the {batches} batches between two validations can't be divided among {self.ranks} ranks, so"
                " validation now runs at other steps",
                topic="validation interval",
            )
        return math.ceil(batches / self.ranks)

    def scale_counters(self, loop: dict[str, Any], *, saved_ranks: int) -> None:
        """Convert the numbers of batches in the state dict of Lightning's loop to the present world size."""
        progress = loop[support.BATCH_PROGRESS]
        round_off = math.ceil if progress["is_last_batch"] else math.floor
        for counters in (progress["total"], progress["current"]):
            change = round_off(counters["processed"] * saved_ranks / self.ranks) - counters["processed"]
            counters.update({name: count + change for name, count in counters.items()})
