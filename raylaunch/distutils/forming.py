"""`setup` and `cleanup`: join the process group, and leave it.

`setup` reads this process's rank, and the address of the group, from a launcher's variables or from Slurm's.
"""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from raylaunch.core.rank.process_group import bind_device
from raylaunch.distutils.config import Config, read
from raylaunch.distutils.group import CURRENT_DEVICE_STR, assign_device_for_local_rank, get_world_size, initialized
from raylaunch.errors import ConfigError

#: The port for the process group of a Slurm job, on its first node, unless MASTER_PORT is set. Two jobs with the same
#: first node need different ports.
DISTRIBUTED_PORT = 13356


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


# -- this process's rank, and the address of the process group ---------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Place:
    """One rank's place. `init_method` is torch's: `env://`, `tcp://host:port` or `file:///path`."""

    rank: int
    local_rank: int
    world_size: int
    init_method: str


def from_environment(config: Config) -> Place:
    """Read the place from torchrun's variables. A process without them is alone, if its world size is 1.

    Raises:
        ConfigError: `world_size` differs from the launcher's.
        RuntimeError: there are other ranks, but their address or this process's rank is unknown.
    """
    size = _world_size(config, os.environ.get("WORLD_SIZE"))
    if size == 1 and not {"RANK", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"} <= set(os.environ):
        setup_env_local()
    elif config.init_method == "tcp" and "MASTER_ADDR" not in os.environ:
        raise RuntimeError(
            f"world_size={size}, but the ranks have no common address (MASTER_ADDR is not set): start"
            " the processes with a launcher, such as raylaunch or torchrun"
        )
    return Place(
        rank=int(os_environ_get_or_throw("RANK")),
        local_rank=int(os_environ_get_or_throw("LOCAL_RANK")),
        world_size=size,
        init_method=_file(config) if config.init_method == "file" else "env://",
    )


def from_slurm(config: Config) -> Place:
    """Read the place from the variables that srun sets for each task. One task is one rank.

    Raises:
        ConfigError: `world_size` differs from the number of tasks.
        RuntimeError: this is no Slurm step, or `scontrol` can't list its nodes.
    """
    nodes = os.environ.get("SLURM_STEP_NODELIST") or os.environ.get("SLURM_JOB_NODELIST")
    if not nodes:
        raise RuntimeError(
            "submit=True, but neither SLURM_STEP_NODELIST nor SLURM_JOB_NODELIST is set: start the"
            " script with srun, or set submit=False if a launcher starts it"
        )
    size = _world_size(config, os_environ_get_or_throw("SLURM_NTASKS"))
    if config.init_method == "file":
        init_method = _file(config, os_environ_get_or_throw("SLURM_JOB_ID"), os.environ.get("SLURM_RESTART_COUNT", "0"))
    else:
        init_method = f"tcp://{_first_host(nodes)}:{os.environ.get('MASTER_PORT', DISTRIBUTED_PORT)}"
    return Place(
        rank=int(os_environ_get_or_throw("SLURM_PROCID")),
        local_rank=int(os_environ_get_or_throw("SLURM_LOCALID")),
        world_size=size,
        init_method=init_method,
    )


def _world_size(config: Config, launcher_size: str | None) -> int:
    """Return the world size. Raises `ConfigError` if the configuration and the launcher differ."""
    if launcher_size is None:
        return 1 if config.world_size is None else config.world_size
    if config.world_size not in (None, int(launcher_size)):
        raise ConfigError(
            f"config field world_size={config.world_size}: the launcher has started {launcher_size} ranks;"
            " use None to accept their number"
        )
    return int(launcher_size)


def _first_host(nodes: str) -> str:
    """Return the first host of a Slurm node list, such as `gpu[07-12]`."""
    try:
        completed = subprocess.run(["scontrol", "show", "hostnames", nodes], capture_output=True, text=True, check=True)
        return completed.stdout.split()[0]
    except (OSError, subprocess.CalledProcessError, IndexError) as error:
        details = getattr(error, "stderr", None) or error
        raise RuntimeError(f"submit=True, but `scontrol show hostnames {nodes}` failed: {details}") from error


def _file(config: Config, *job: str) -> str:
    """Return the URL of the file that connects the ranks. Each job, and each restart of a job, has its own file."""
    folder = os.path.abspath(config.shared_file_dir or "")
    if not os.path.isdir(folder):
        raise ConfigError(f"config field shared_file_dir={config.shared_file_dir!r}: there is no such folder")
    return f"file://{folder}/" + "-".join([".distributed-shared-file", str(config.array_job_num), *job])


def os_environ_get_or_throw(x: str) -> str:
    """Return the environment variable `x`.

    Raises:
        RuntimeError: it is not set.
    """
    if x not in os.environ:
        raise RuntimeError(f"the environment variable {x} is not set: was this process started by a launcher?")
    return os.environ[x]


def setup_env_local() -> None:
    """Set the variables that this process needs to form a process group alone: rank 0 of 1, on this machine.

    MASTER_PORT is 0: the system chooses a port when the group is formed, so no other process can take it before.
    """
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="0", RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
