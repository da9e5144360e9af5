"""Functions with which a training script queries its rank, its world size and its device.

Without a process group, the process counts as rank 0 with a world size of 1. The assigned device is stored in an
environment variable, so that child processes inherit it.
"""

from __future__ import annotations

import logging
import os
from typing import TypeAlias

import torch
import torch.distributed as dist

from raylaunch._context import get_context

#: The process group of a collective, or None for the default process group. `dist.group.WORLD` can't be a default
#: argument, because it would be evaluated at import time, before the current process group exists.
Group: TypeAlias = "dist.ProcessGroup | None"

logger = logging.getLogger("raylaunch")

#: The environment variable that stores the assigned device. The misspelling is kept because existing scripts use it.
CURRENT_DEVICE_STR = "CURRRENT_DEVICE"


def initialized() -> bool:
    """Return whether the default process group has been initialized."""
    return bool(dist.is_available() and dist.is_initialized())


def get_rank() -> int:
    """Return the global rank of this process. Without a process group the result is 0, even if RANK is set."""
    return int(dist.get_rank()) if initialized() else 0


def get_world_size() -> int:
    """Return the number of ranks. Without a process group the result is 1, even if WORLD_SIZE is set."""
    return int(dist.get_world_size()) if initialized() else 1


def is_master() -> bool:
    """Return whether this process is global rank 0."""
    return get_rank() == 0


def synchronize() -> None:
    """Wait until all ranks have called this function.

    Example:
        Let rank 0 download a dataset before any rank reads it::

            if distutils.is_master():
                download_dataset()
            distutils.synchronize()
    """
    if get_world_size() > 1:
        dist.barrier()


def group_size(group: Group) -> int:
    """Return the number of ranks that take part in a collective on `group`.

    Raises:
        ValueError: This rank isn't a member of `group`. In this case torch's collectives would only log a warning and
            produce wrong results.
    """
    if not initialized():
        if group is not None:
            raise ValueError(f"group={group!r}: this process is not in a process group, or has left it")
        return 1
    size = int(dist.get_world_size(group))
    if size < 1:
        raise ValueError(f"rank {get_rank()} does not belong to this group: only its members may take part")
    return size


# -- this rank's device ------------------------------------------------------------------------------------------------


def assign_device_for_local_rank(cpu: bool, local_rank: int) -> None:
    """Choose the device that `get_device_for_local_rank` returns. `setup` calls this function for you.

    Args:
        cpu: Whether to use the CPU instead of a GPU.
        local_rank: The index of the GPU, which also becomes torch's current device. It is ignored if `cpu` is true.

    Raises:
        RuntimeError: No visible GPU has this index.
    """
    if cpu:
        os.environ[CURRENT_DEVICE_STR] = "cpu"
        return
    gpu_count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not 0 <= local_rank < gpu_count:
        raise RuntimeError(
            f"cpu=False and local_rank={local_rank}, but this process sees {gpu_count} GPUs "
            f"(CUDA_VISIBLE_DEVICES={os.environ.get('CUDA_VISIBLE_DEVICES')!r})"
        )
    torch.cuda.set_device(local_rank)
    os.environ[CURRENT_DEVICE_STR] = f"cuda:{local_rank}"


def get_device_for_local_rank() -> str:
    """Return this rank's device, such as "cuda:1" or "cpu".

    A device that was assigned by `setup` or `assign_device_for_local_rank` takes precedence. The next choice is
    `Context.device`, if a launcher started the process. Otherwise the function logs a warning and returns torch's
    current GPU, or the CPU if CUDA is unavailable.

    Example:
        Move a model to this rank's device::

            model.to(distutils.get_device_for_local_rank())

    Raises:
        ValueError: The environment variable named by `CURRENT_DEVICE_STR` contains an invalid device.
    """
    device = os.environ.get(CURRENT_DEVICE_STR)
    if device is not None:
        if device.partition(":")[0] not in ("cpu", "cuda"):
            raise ValueError(f"{CURRENT_DEVICE_STR}={device!r} in the environment: must be cpu, cuda or cuda:N")
        return device

    context = get_context()
    if context.run_id:
        return str(context.device)

    device = f"cuda:{torch.cuda.current_device()}" if torch.cuda.is_available() else "cpu"
    logger.warning("no device has been assigned by setup or assign_device_for_local_rank: using %s", device)
    return device
