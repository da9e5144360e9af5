"""The limit and the peer of a snapshot, for `snapshots.py`. Both need an idle GPU when they begin."""

from __future__ import annotations

import resource
import shutil
from concurrent.futures import Future
from typing import Any

import torch
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

from benchmarks.gpu.events import note
from benchmarks.programs.llama.training import Training


def state_tensors(training: Training) -> list[torch.Tensor]:
    parameters = [parameter.detach() for parameter in training.model.parameters()]
    return parameters + [tensor for state in training.optimizer.state.values() for tensor in state.values()]


class PinnedCopy:
    """Copies the state into pinned memory while training waits, and does nothing else."""

    def __init__(self, training: Training) -> None:
        self._training = training
        self._sources = state_tensors(training)
        self._targets = [
            torch.empty(source.shape, dtype=source.dtype, pin_memory=training.uses_cuda) for source in self._sources
        ]

    def begin(self) -> None:
        for target, source in zip(self._targets, self._sources, strict=True):
            target.copy_(source, non_blocking=True)
        self._training.wait_for_gpu()

    def finish(self) -> None:
        pass


class DcpStager:
    """DCP's `DefaultStager`, which copies during the next forward and backward passes, and reuses its pinned memory.

    In torch 2.11 and 2.13, its stream doesn't wait for the training's stream. `Training.step` has waited already.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self._staging: Future[Any] | None = None
        # A writing process would need shared memory, which takes room in /dev/shm, and a descriptor for each tensor.
        state_bytes = sum(tensor.nbytes for tensor in state_tensors(training))
        is_shared = shutil.disk_usage("/dev/shm").free > 1.1 * state_bytes
        _, most_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_descriptors, most_descriptors))
        note(training.folder, "stager", is_shared=is_shared)

        options = StagingOptions(
            use_pinned_memory=training.uses_cuda,
            use_shared_memory=is_shared,
            use_async_staging=True,
            use_non_blocking_copy=training.uses_cuda,
        )
        self._stager = DefaultStager(options)
        # torch 2.11 closes this object after each save. That frees the pinned memory, and the next save fails.
        self._stager._state_dict_stager.close = lambda: None  # type: ignore[method-assign]  # noqa: SLF001

    def begin(self) -> None:
        staging = self._stager.stage(self._training.state_dict())
        assert isinstance(staging, Future)
        self._staging = staging

    def finish(self) -> None:
        """Wait for the copy, before the optimizer changes the state."""
        if self._staging is not None:
            self._staging.result()
            self._staging = None
