"""Implements `auto_find_batch_size` under raylaunch's launcher: all ranks restart, and the global batch stays.

Trainer itself would retry inside the rank that has failed, while the other ranks wait in a collective.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from accelerate.utils import broadcast_object_list

from raylaunch._client import Client
from raylaunch.integrations._attributes import override_attributes
from raylaunch.state._framework import Messages, absolute_path, find_limit, halve


class BatchSizeSearch:
    """Chooses the batch size of one call of `train`. All ranks must create this object together."""

    def __init__(self, trainer: Any, *, path: Any) -> None:
        self._trainer = trainer
        self._url = None if path is None else absolute_path(path)
        self.is_wanted = trainer.args.auto_find_batch_size
        full_size = limit = trainer.args.train_batch_size
        if self.is_wanted:
            messages = Messages(rank=trainer.args.process_index, client=Client())
            limit = broadcast_object_list([find_limit(self._url, messages)])[0] or full_size
        # Only a divisor keeps the global batch.
        self._size = max(size for size in range(1, limit + 1) if full_size % size == 0)
        #: The factor by which the accumulation must grow.
        self.factor = full_size // self._size

    @contextlib.contextmanager
    def applying(self) -> Iterator[None]:
        """Give the Trainer the chosen size, and turn its own search off."""
        args = self._trainer.args
        size = args.per_device_train_batch_size // self.factor
        with (
            override_attributes(args, auto_find_batch_size=False, per_device_train_batch_size=size),
            override_attributes(self._trainer, _train_batch_size=self._size),
        ):
            yield

    def watching_steps(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which a pass that runs out of GPU memory halves the size."""
        plain_step = self._trainer.training_step

        def training_step(*arguments: Any, **keywords: Any) -> Any:
            try:
                return plain_step(*arguments, **keywords)
            except torch.OutOfMemoryError as error:
                error.args = (f"{halve(self._size, url=self._url)}. {error}",)
                raise

        return override_attributes(self._trainer, training_step=training_step)
