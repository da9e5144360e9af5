"""Reacts to an exception that says that a GPU's memory is full, and implements `micro_batch_size="auto"`."""

from __future__ import annotations

import math
import traceback
from typing import TYPE_CHECKING

import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._evaluation import evaluate
from raylaunch.state._loop.checks import StepChecks
from raylaunch.state._loop.loaders import Loaders
from raylaunch.state._loop.status import LoopStatus
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup

if TYPE_CHECKING:
    from raylaunch.state._loop.loaders import Source

_NO_HELP = "a smaller micro-batch wouldn't help"


class MicroBatches:
    """Knows how the first loader's batches have been sized, and whether the program is computing with them."""

    def __init__(
        self,
        status: LoopStatus,
        *,
        url: str | None,
        loaders: Loaders,
        checks: StepChecks,
        peers: PeerGroup,
        messages: Messages,
        largest_world_size: int,
    ) -> None:
        self._status = status
        self._url = url
        self._loaders = loaders
        self._checks = checks
        self._peers = peers
        self._messages = messages
        self._largest_world_size = largest_world_size
        #: The first loader's argument `micro_batch_size`.
        self.argument: int | str | None = None
        #: The number of the optimizers' updates when the program took its latest micro-batch. None between steps.
        self.update_count_at_batch: int | None = None

    def choose_limit(self, argument: int | str | None) -> int | str | None:
        """Return the limit for a new loader, which has this `micro_batch_size`. All ranks must call this method."""
        is_first = not self._loaders.sources
        if is_first:
            self.argument = argument
        if argument != "auto":
            return argument
        if self.argument != "auto":
            raise StateError('micro_batch_size="auto" belongs to the first loader, whose pace the others keep')
        from raylaunch.state._saving.micro_batch_limit import find_limit  # fsspec is slow to import.

        return self._peers.gather(find_limit(self._url, self._messages))[0] if is_first else None

    def require_steps(self, source: Source) -> None:
        """Refuse batches without weights from a loader whose number of batches may grow at any restart."""
        if self.argument == "auto" and source in self._loaders.sources[:1]:
            raise StateError('micro_batch_size="auto" divides a step into several batches. Iterate over loader.steps()')

    def handle_error(self, error: BaseException | None) -> None:
        """Halve the micro-batch if that may help, and add advice to the error if the rank is still alive."""
        if isinstance(error, torch.OutOfMemoryError) and (advice := self._halve_or_advise(error)):
            # The advice comes first, because a run's error shows only the beginning of torch's long message.
            error.args = (f"{advice}. {error}",)

    def _halve_or_advise(self, error: BaseException) -> str:
        if any(frame.f_code is evaluate.__code__ for frame, _ in traceback.walk_tb(error.__traceback__)):
            return f"{_NO_HELP} in evaluate, so lower that function's batch_size"
        if self._status.is_setting_up:
            return f"{_NO_HELP}, because the training hasn't begun"
        if not self._loaders.sources or self._loaders.sources[0].order.sampler == "batch_sampler":
            return ""

        source = self._loaders.sources[0]
        size = math.ceil(source.order.global_batch_size / (source.world_size * source.batches_per_step))
        if self.argument != "auto":
            return self._advise_smaller_size(size) if size > 1 else ""
        # The last batch's outputs usually live until the optimizer has stepped.
        if self.update_count_at_batch != self._checks.omissions.update_count:
            return f"{_NO_HELP} before a step's first batch, or after its first update"
        from raylaunch.state._saving.micro_batch_limit import halve

        return halve(size, url=self._url)

    def _advise_smaller_size(self, size: int) -> str:
        advice = f'a rank takes {size} samples at once, so pass a smaller micro_batch_size to state.loader, or "auto"'
        has_shrunk = self._peers.size < self._largest_world_size
        return (
            f"with {self._peers.size} instead of {self._largest_world_size} ranks, {advice}" if has_shrunk else advice
        )
