"""Reads this process's rank, and the address of the process group, from a launcher's variables or from Slurm's."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass

from raylaunch.distutils.config import Config
from raylaunch.distutils.environment import os_environ_get_or_throw, setup_env_local
from raylaunch.errors import ConfigError

#: The port for the process group of a Slurm job, on its first node, unless MASTER_PORT is set. Two jobs with the same
#: first node need different ports.
DISTRIBUTED_PORT = 13356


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
