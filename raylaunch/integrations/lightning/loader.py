"""Follows the loaders that Lightning creates, and gives each training loader a batch sampler that can be resumed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raylaunch.integrations.lightning import data
from raylaunch.integrations.lightning.resizing import Resizing
from raylaunch.state.generators import preserve_cpu_generators


class Loaders:
    """The loaders of one call of `fit`."""

    def __init__(self, trainer: Any, resizing: Resizing) -> None:
        self._trainer = trainer
        self._resizing = resizing
        self._problem = ""
        #: The current training loader, and the epoch in which it was created.
        self.training: Any = None
        self.epoch = 0
        #: The batch sampler of that loader, or None if its position can't be restored.
        self.batches: data.Batches | None = None
        #: Whether the training has begun a validation, in this process or in an earlier process.
        self.has_validated = False

    def process(self, process: Callable[[Any], Any], loader: Any) -> Any:
        """Prepare a new loader, and pass it to the strategy's own `process_dataloader`."""
        trainer = self._trainer
        if not trainer.training:
            # Persistent workers draw their seed only once, which the first process has done.
            is_kept = getattr(loader, "persistent_workers", False) and not trainer.reload_dataloaders_every_n_epochs
            if is_kept and self.has_validated:
                with preserve_cpu_generators():
                    iter(loader)
            return process(loader)
        resizing = self._resizing
        self.batches = None
        self.epoch = trainer.current_epoch
        self._problem = data.problem_of_loader(loader, rank=resizing.rank, ranks=resizing.ranks)
        if not self._problem:
            self.batches = data.Batches(
                loader,
                trainer=trainer,
                rank=resizing.rank,
                ranks=resizing.ranks,
                first_order=resizing.first_order,
                limit=resizing.limit,
            )
            loader = data.with_batches(loader, self.batches)
        self.training = process(loader)
        return self.training

    def problem(self) -> str:
        """Return the reason why the position in the training data can't be restored, or ""."""
        if self._trainer.train_dataloader is not self.training:
            return "the training has several loaders"
        return self._problem
