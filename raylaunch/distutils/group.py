"""This process's place in torch's process group, and its device. Without a group it is rank 0 of 1.

The device is stored in an environment variable, which child processes inherit.
"""

from __future__ import annotations

import logging
import os
from typing import TypeAlias

import torch
import torch.distributed as dist

from raylaunch.context import get_context

#: The ranks that take part in a collective; None: all. The default isn't dist.group.WORLD, which would be evaluated
#: when this module is imported: before the group is formed, or while an earlier one exists.
Group: TypeAlias = "dist.ProcessGroup | None"

logger = logging.getLogger("raylaunch")

#: The environment variable that holds the assigned device. Existing scripts use this spelling.
CURRENT_DEVICE_STR = "CURRRENT_DEVICE"


def initialized() -> bool:
    """Return whether this process is in a process group."""
    return bool(dist.is_available() and dist.is_initialized())


def get_rank() -> int:
    """Return this process's global rank; 0 without a process group, even if a launcher has set RANK."""
    return int(dist.get_rank()) if initialized() else 0


def get_world_size() -> int:
    """Return the number of ranks in the process group; 1 without one, even if a launcher has set WORLD_SIZE."""
    return int(dist.get_world_size()) if initialized() else 1


def is_master() -> bool:
    """Return whether this is global rank 0."""
    return get_rank() == 0


def synchronize() -> None:
    """Wait until all ranks have called this function."""
    if get_world_size() > 1:
        dist.barrier()


def size_of(group: Group) -> int:
    """Return how many ranks take part in a collective.

    Raises:
        ValueError: this rank doesn't belong to `group`. torch would only log a warning, and return wrong results.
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
    """Assign the CPU or the GPU `cuda:<local_rank>` to this rank. The GPU becomes torch's current device.

    Raises:
        RuntimeError: there is no such GPU.
    """
    if cpu:
        os.environ[CURRENT_DEVICE_STR] = "cpu"
        return
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not 0 <= local_rank < count:
        raise RuntimeError(
            f"cpu=False and local_rank={local_rank}, but this process sees {count} GPUs "
            f"(CUDA_VISIBLE_DEVICES={os.environ.get('CUDA_VISIBLE_DEVICES')!r})"
        )
    torch.cuda.set_device(local_rank)
    os.environ[CURRENT_DEVICE_STR] = f"cuda:{local_rank}"


def get_device_for_local_rank() -> str:
    """Return this rank's device, such as `cuda:1` or `cpu`.

    This is the assigned device, or else the one that raylaunch has given this worker. Without either, it is torch's
    current GPU, or the CPU if there is none, and a warning is logged.

    Raises:
        ValueError: the variable CURRENT_DEVICE_STR doesn't contain a device.
    """
    assigned = os.environ.get(CURRENT_DEVICE_STR)
    if assigned is not None:
        if assigned.partition(":")[0] not in ("cpu", "cuda"):
            raise ValueError(f"{CURRENT_DEVICE_STR}={assigned!r} in the environment: must be cpu, cuda or cuda:N")
        return assigned
    context = get_context()
    if context.run_id:
        return context.device
    device = f"cuda:{torch.cuda.current_device()}" if torch.cuda.is_available() else "cpu"
    logger.warning("no device has been assigned by setup or assign_device_for_local_rank: using %s", device)
    return device
