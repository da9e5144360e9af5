"""`setup` and `cleanup`: join the process group, and leave it."""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from raylaunch.core.rank.process_group import bind_device
from raylaunch.distutils.config import Config, read
from raylaunch.distutils.devices import CURRENT_DEVICE_STR, assign_device_for_local_rank
from raylaunch.distutils.environment import os_environ_get_or_throw
from raylaunch.distutils.group import get_world_size, initialized
from raylaunch.distutils.place import from_environment, from_slurm
from raylaunch.errors import ConfigError


def setup(config: Any) -> None:
    """Assign this rank's device, and join the process group.

    If this process is already in a group, as in a worker of `raylaunch.run`, that group is used. It must have the world
    size and the backend that `config` asks for. Its collectives keep their timeout.

    Args:
        config: a mapping, or an object, with the fields of `raylaunch.distutils.config.Config`. submit, world_size, cpu
            and distributed_backend are required; init_method, shared_file_dir, array_job_num and timeout (in minutes,
            30) are optional. It is not modified.

    Raises:
        ConfigError: a field is missing, unknown or invalid, or the existing group doesn't match.
        RuntimeError: the other ranks' address is unknown, there is no GPU, or `submit` is True outside of Slurm.
        torch.distributed.DistError: the other ranks did not join.
    """
    parsed = read(config)
    if initialized():
        _check_same(parsed)
        assign_device_for_local_rank(parsed.cpu, 0 if parsed.cpu else int(os_environ_get_or_throw("LOCAL_RANK")))
        return
    place = from_slurm(parsed) if parsed.submit else from_environment(parsed)
    assign_device_for_local_rank(parsed.cpu, place.local_rank)
    dist.init_process_group(
        parsed.distributed_backend,
        init_method=place.init_method,
        rank=place.rank,
        world_size=place.world_size,
        timeout=timedelta(minutes=parsed.timeout),
    )
    bind_device(os.environ[CURRENT_DEVICE_STR])


def cleanup() -> None:
    """Leave the process group, if there is one, and forget the assigned device."""
    if initialized():
        dist.destroy_process_group()
    os.environ.pop(CURRENT_DEVICE_STR, None)


def _check_same(config: Config) -> None:
    if config.world_size not in (None, get_world_size()):
        raise ConfigError(
            f"config field world_size={config.world_size}: this process is already in a group of"
            f" {get_world_size()}; use None to accept its size"
        )
    if config.distributed_backend != dist.get_backend():
        raise ConfigError(
            f"config field distributed_backend={config.distributed_backend!r}: this process is already"
            f" in a group with backend {dist.get_backend()!r}"
        )
