"""Copies tensors from GPUs into pinned memory, on a side stream. It has only run on simulated GPUs.

Training waits before and during a copy: only that is safe whichever streams the program uses (ADR 32).
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import torch

#: cudaHostRegisterPortable: the memory is pinned for all GPUs of the process.
_PORTABLE = 1


def wait_for_gpus(gpus: Iterable[torch.device]) -> None:
    """Wait for the work on all streams of these GPUs."""
    for gpu in gpus:
        torch.cuda.synchronize(gpu)


class Copier:
    """Copies into `memory`. That is pinned at the first copy from a GPU, and until this object is freed."""

    def __init__(self, memory: torch.Tensor) -> None:
        self._memory = memory
        self._streams: dict[torch.device, torch.cuda.Stream] = {}
        #: CUDA's error code if the memory couldn't be pinned. Copies are slower then.
        self.pin_error = 0

    def copy(self, targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
        """Copy tensors into views of the memory, and wait for that. No work on the sources may be pending."""
        pairs = list(zip(targets, sources, strict=True))
        try:
            for gpu in {source.device for source in sources if source.is_cuda}:
                with torch.cuda.device(gpu), torch.cuda.stream(self._stream(gpu)):
                    for target, source in pairs:
                        if source.device == gpu and source.stride() == target.stride():
                            target.copy_(source, non_blocking=True)
            # A tensor with gaps needs a temporary copy, and torch 2.14 reuses GPU memory only on the same stream.
            for target, source in pairs:
                if not (source.is_cuda and source.stride() == target.stride()):
                    target.copy_(source)
        finally:
            for stream in self._streams.values():
                stream.synchronize()

    def _stream(self, gpu: torch.device) -> torch.cuda.Stream:
        if not self._streams:
            # CUDA keeps a thread's last error, and torch 2.14 would raise it at that thread's next kernel.
            with ThreadPoolExecutor(1, "raylaunch-pin") as thread:
                self.pin_error = thread.submit(_pin, self._memory, gpu).result()
            if not self.pin_error:  # the finalizer's reference keeps the memory mapped until it is unpinned
                weakref.finalize(self, _unpin, self._memory, gpu, os.getpid()).atexit = False
        if gpu not in self._streams:
            self._streams[gpu] = torch.cuda.Stream(gpu)
        return self._streams[gpu]


def _pin(memory: torch.Tensor, gpu: torch.device) -> int:
    torch.cuda.set_device(gpu)
    return int(torch.cuda.cudart().cudaHostRegister(memory.data_ptr(), memory.nbytes, _PORTABLE))


def _unpin(memory: torch.Tensor, gpu: torch.device, pinned_by: int) -> None:
    if os.getpid() == pinned_by:  # a forked child, such as a loader's worker, can't use CUDA
        with torch.cuda.device(gpu):
            torch.cuda.cudart().cudaHostUnregister(memory.data_ptr())
