"""Copies tensors from GPUs into the pinned memory of a snapshot part, on a separate CUDA stream.

Training is blocked until the GPU's pending work and the copy have finished. This is the only approach that is safe
regardless of which streams the program uses (ADR 32).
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


class HostCopier:
    """Copies tensors into a block of host memory.

    The memory is pinned at the first copy from a GPU, and stays pinned until this object is freed.
    """

    def __init__(self, memory: torch.Tensor) -> None:
        self._memory = memory
        self._streams: dict[torch.device, torch.cuda.Stream] = {}
        #: CUDA's error code from pinning the memory, or 0 (cudaSuccess). Copies into unpinned memory are slower.
        self.pin_error = 0

    def copy(self, targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
        """Copy each source to its target, which is a view of the host memory, and wait for the copies to finish.

        The caller must first wait for all pending GPU work on the sources.
        """
        pairs = list(zip(targets, sources, strict=True))
        try:
            for gpu in {source.device for source in sources if source.is_cuda}:
                with torch.cuda.device(gpu), torch.cuda.stream(self._stream(gpu)):
                    for target, source in pairs:
                        if source.device == gpu and source.stride() == target.stride():
                            target.copy_(source, non_blocking=True)

            # Copy the remaining tensors on the current stream. A non-dense tensor needs a temporary copy on the GPU,
            # and torch 2.14 caches GPU memory per stream, so the copy stream couldn't reuse the training's cache.
            for target, source in pairs:
                if not (source.is_cuda and source.stride() == target.stride()):
                    target.copy_(source)
        finally:
            for stream in self._streams.values():
                stream.synchronize()

    def _stream(self, gpu: torch.device) -> torch.cuda.Stream:
        """Return the copy stream for a GPU. The first call also pins the host memory."""
        if not self._streams:
            # Pin in a temporary thread. CUDA remembers each thread's last error, so after a failure torch 2.14 would
            # raise that error at the thread's next kernel launch.
            with ThreadPoolExecutor(max_workers=1, thread_name_prefix="raylaunch-pin") as executor:
                self.pin_error = executor.submit(_pin, self._memory, gpu).result()
            if not self.pin_error:
                # The finalizer's reference keeps the memory mapped until it has been unpinned.
                finalizer = weakref.finalize(self, _unpin, self._memory, gpu, os.getpid())
                finalizer.atexit = False
        if gpu not in self._streams:
            self._streams[gpu] = torch.cuda.Stream(gpu)
        return self._streams[gpu]


def _pin(memory: torch.Tensor, gpu: torch.device) -> int:
    torch.cuda.set_device(gpu)
    return int(torch.cuda.cudart().cudaHostRegister(memory.data_ptr(), memory.nbytes, _PORTABLE))


def _unpin(memory: torch.Tensor, gpu: torch.device, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # A forked child, such as a DataLoader worker, can't use CUDA.
        with torch.cuda.device(gpu):
            torch.cuda.cudart().cudaHostUnregister(memory.data_ptr())
