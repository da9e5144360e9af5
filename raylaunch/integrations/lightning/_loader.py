"""Installs a resumable batch sampler in each training loader.

Lightning passes every new loader to its strategy's `process_dataloader`. `FitHandler` redirects these calls here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from torch.utils.data import SubsetRandomSampler, WeightedRandomSampler

from raylaunch.integrations.lightning import _data
from raylaunch.integrations.lightning._resizing import WorldSizeAdapter
from raylaunch.state._framework import (
    Table,
    describe_data,
    describe_loader,
    preserve_cpu_generators,
    without_changed_sampler,
)


class LoaderTracker:
    """Prepares the loaders of one call of `fit`, and remembers the current training loader."""

    def __init__(self, trainer: Any, size_adapter: WorldSizeAdapter, *, ignored: Collection[str]) -> None:
        self._trainer = trainer
        self._size_adapter = size_adapter
        self._ignored = ignored
        self._fallback_reason: str | None = None
        self.train_loader: Any = None
        #: The epoch in which `train_loader` was created.
        self.creation_epoch = 0
        #: The batch sampler of `train_loader`, or None if the loader is unsupported or doesn't exist yet.
        self.batch_sampler: _data.ResumableBatchSampler | None = None
        #: The data set of `train_loader`, and on rank 0 its rows.
        self.dataset: Any = None
        self.data_digest: Table = {}
        #: Whether any validation batch has run, including before a restart.
        self.has_validated = False

    def process(self, process_dataloader: Callable[[Any], Any], loader: Any) -> Any:
        """Prepare a new loader, and pass it to the strategy's own `process_dataloader`."""
        trainer = self._trainer
        if not trainer.training:
            # Starting persistent workers draws a seed from the global generator. If that already happened before the
            # restart, start the workers now without advancing the generator a second time.
            keeps_workers = (
                getattr(loader, "persistent_workers", False) and not trainer.reload_dataloaders_every_n_epochs
            )
            if keeps_workers and self.has_validated:
                with preserve_cpu_generators():
                    iter(loader)
            return process_dataloader(loader)

        size_adapter = self._size_adapter
        self.batch_sampler = None
        self.creation_epoch = trainer.current_epoch
        self._fallback_reason = _data.loader_fallback_reason(
            loader, rank=size_adapter.rank, world_size=size_adapter.world_size
        )
        if self._fallback_reason is None:
            self.dataset = loader.dataset
            self.data_digest = self._describe(loader) if trainer.is_global_zero else {}
            self.batch_sampler = _data.ResumableBatchSampler(
                loader,
                trainer=trainer,
                rank=size_adapter.rank,
                world_size=size_adapter.world_size,
                initial_order=size_adapter.initial_order,
                limit=size_adapter.limit,
            )
            loader = _data.with_batch_sampler(loader, self.batch_sampler)
        self.train_loader = process_dataloader(loader)
        return self.train_loader

    def _describe(self, loader: Any) -> Table:
        """Return the rows of a training loader and its data."""
        trainer = self._trainer
        if trainer.reload_dataloaders_every_n_epochs:  # The data may then depend on the model or on random numbers.
            return describe_data(loader.dataset, seconds=0)
        has_restored_values = trainer.datamodule is not None and bool(trainer.datamodule.state_dict())
        table = describe_data(loader.dataset, may_be_restored=has_restored_values, ignored=self._ignored)
        return table | _loader_rows(loader.batch_sampler, world_size=self._size_adapter.world_size)

    def forget_changed_sampler(self) -> None:
        if self.batch_sampler is not None:
            self.data_digest = without_changed_sampler(self.data_digest, _selector(self.batch_sampler))

    def fallback_reason(self) -> str | None:
        """Return the reason why the position in the training data can't be restored, or None if it can."""
        if self._trainer.train_dataloader is not self.train_loader:
            return "the training has several loaders"
        return self._fallback_reason


def _loader_rows(batch_sampler: Any, *, world_size: int) -> Table:
    """Return the rows that describe the loader."""
    rows = describe_loader(sampler=_selector(batch_sampler))
    order = None if _selector(batch_sampler) is not None else batch_sampler.sampler
    return rows | describe_loader(order=order, drop_last=batch_sampler.drop_last, world_size=world_size)


def _selector(batch_sampler: Any) -> Any:
    """Return the sampler if it applies at any world size. With several ranks, Lightning replaces the other kinds."""
    sampler = _data.base_sampler(batch_sampler.sampler)
    return sampler if isinstance(sampler, SubsetRandomSampler | WeightedRandomSampler) else None
