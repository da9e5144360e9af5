"""Refuses an update from only a part of a step's batches, because that part depends on the world size.

Leaving the batches early isn't a mistake by itself. A program may drop a step whose loss is NaN, and make no update.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from torch.optim import Optimizer

from raylaunch.state._entries.objects import parameters_of
from raylaunch.state._entries.tensors import local_shard
from raylaunch.state._run.messages import Messages

_EARLY_END = (
    "the loop over a step's batches has ended early, so the samples of the update depend on the world size. Move the"
    " break below that loop, or skip the update too. If you zip the batches of two loaders, create the one with more"
    " first"
)
_PART_OF_GLOBAL_BATCH = (
    "a step has ended in the middle of a global batch, so the size of its update depends on the world size, and a"
    " resume skips samples. In each step, take loader.batches_per_step batches from each loader, or create the loader"
    " with the most batches first"
)


class _Source(Protocol):
    @property
    def remaining_batches(self) -> int: ...


class PartialBatches:
    """Notes which batches are unfinished at an update. `sources` is the live list of the loaders' sources."""

    def __init__(self, sources: Sequence[_Source], *, messages: Messages) -> None:
        #: A token for each `batches` of `Steps` that the program has begun to iterate, but hasn't finished.
        self.iterations: set[object] = set()
        self._sources = sources
        self._messages = messages
        self._unfinished_at_update: set[object] = set()

    def _unfinished(self) -> set[object]:
        return self.iterations | {source for source in self._sources if source.remaining_batches}

    def after_update(self, optimizer: Optimizer) -> None:
        """Record an optimizer's step, unless the program has dropped the gradients. Reading them waits for the GPU."""
        unfinished = self._unfinished()
        gradients = (item.grad for item in parameters_of(optimizer))
        if unfinished and any(gradient is not None and local_shard(gradient).any() for gradient in gradients):
            self._unfinished_at_update |= unfinished

    def finish_step(self, *, assumes_update: bool) -> bool:
        """Record a refusal, and return True, if an update has used batches that the step hasn't finished."""
        misused = self._unfinished() if assumes_update else self._unfinished() & self._unfinished_at_update
        if misused:
            text = _EARLY_END if misused & self.iterations else _PART_OF_GLOBAL_BATCH
            self._messages.refuse_mistake("gradients", text, harmless_if="an update may use only some of its batches")
        self.iterations.clear()
        self._unfinished_at_update.clear()
        return bool(misused)
