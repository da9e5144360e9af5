"""`setup` and `cleanup`, with which a training script initializes and destroys the default process group.

`setup` reads the rank and the rendezvous address from the environment variables that a launcher or Slurm has set.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
from collections.abc import MutableMapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from raylaunch._internal.core.rank.process_group import bind_device
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._user_paths import local_path
from raylaunch.distutils._config import Config, parse_config
from raylaunch.distutils._group import (
    CURRENT_DEVICE_STR,
    assign_device_for_local_rank,
    get_rank,
    get_world_size,
    initialized,
)

#: The port on the first node of a Slurm job at which the ranks meet, unless MASTER_PORT is set. Two jobs that share
#: their first node need different ports.
DISTRIBUTED_PORT = 13356


def setup(config: Any) -> None:
    """Assign a device to this rank, and initialize the default process group.

    If a process group already exists, as it does under `raylaunch.run`, that process group is kept along with its
    timeout. Its world size and backend must match `config`.

    Example:
        Set up a GPU script that was started by `raylaunch run` or torchrun::

            distutils.setup({"submit": False, "world_size": None, "cpu": False, "distributed_backend": "nccl"})
            model.to(distutils.get_device_for_local_rank())
            train(model)
            distutils.cleanup()

    Args:
        config: A mapping with the following keys, or an object with these attributes. The required fields are
            `submit` (whether Slurm started the process), `world_size` and `distributed_backend`. The optional fields
            are `cpu`, `init_method`, `shared_file_dir`, `array_job_num` and `timeout` (in minutes, 30 by default).
            `summit` must not be true, and other fields are ignored. A mutable mapping receives the key `local_rank`,
            and also `rank` if `submit` is true.

    Raises:
        ConfigError: A field is missing or invalid, or the existing process group doesn't match `config`.
        RuntimeError: The rendezvous address is unknown, the rank's GPU doesn't exist, or `submit` is true outside a
            Slurm job.
        torch.distributed.DistError: The other ranks didn't join the process group.
    """
    settings = parse_config(config)
    uses_cpu = not torch.cuda.is_available() if settings.cpu is None else settings.cpu
    if initialized():
        _check_existing_group(settings)
        local_rank = _local_rank_in_existing_group(settings, uses_cpu=uses_cpu)
        assign_device_for_local_rank(uses_cpu, local_rank)
    else:
        rendezvous = _rendezvous_from_slurm(settings) if settings.submit else _rendezvous_from_launcher(settings)
        local_rank = rendezvous.local_rank
        assign_device_for_local_rank(uses_cpu, local_rank)
        dist.init_process_group(
            settings.distributed_backend,
            init_method=rendezvous.init_method,
            rank=rendezvous.rank,
            world_size=rendezvous.world_size,
            timeout=timedelta(minutes=settings.timeout),
        )
        bind_device(os.environ[CURRENT_DEVICE_STR])

    if isinstance(config, MutableMapping):  # Programs for fairchem 1.10 read these keys afterwards.
        # Hydra's configurations refuse new keys with a KeyError, and frozen mappings have their own types of errors.
        with contextlib.suppress(Exception):
            config["local_rank"] = local_rank
            if settings.submit:
                config["rank"] = get_rank()


def cleanup() -> None:
    """Destroy the process group if it exists, and clear the device assignment. This reverses `setup`."""
    if initialized():
        dist.destroy_process_group()
    os.environ.pop(CURRENT_DEVICE_STR, None)


def _check_existing_group(config: Config) -> None:
    """Raise `ConfigError` unless the existing process group has the configured world size and backend."""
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


def _local_rank_in_existing_group(config: Config, *, uses_cpu: bool) -> int:
    """Return the local rank from the environment. Ranks on the CPU may have formed their group without a launcher."""
    name = "SLURM_LOCALID" if config.submit and "LOCAL_RANK" not in os.environ else "LOCAL_RANK"
    return int(os.environ.get(name, "0") if uses_cpu else os_environ_get_or_throw(name))


# -- this process's rank, and the address of the process group ---------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RendezvousInfo:
    """The information that a process needs to join the process group."""

    rank: int
    local_rank: int
    world_size: int
    #: The URL for `init_process_group`, which is `env://`, `tcp://host:port` or `file:///path`.
    init_method: str


def _rendezvous_from_launcher(config: Config) -> RendezvousInfo:
    """Read the rendezvous information from the environment variables that torchrun and raylaunch set.

    A single process needs no launcher. If the world size is 1 and variables are missing, this function sets them.

    Raises:
        ConfigError: The configured world size differs from the launcher's world size.
        RuntimeError: There are several ranks, but the master address or the rank of this process is unknown.
    """
    world_size = _resolve_world_size(config, os.environ.get("WORLD_SIZE"))
    has_launcher = all(name in os.environ for name in ("RANK", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"))
    if world_size == 1 and not has_launcher:
        setup_env_local()
    elif config.init_method == "tcp" and "MASTER_ADDR" not in os.environ:
        raise RuntimeError(
            f"world_size={world_size}, but the ranks have no common address (MASTER_ADDR is not set): start"
            " the processes with a launcher, such as raylaunch or torchrun"
        )
    # As in fairchem, a launcher's address takes precedence. A file would still contain the addresses of killed ranks.
    uses_file = config.init_method == "file" and not has_launcher
    return RendezvousInfo(
        rank=int(os_environ_get_or_throw("RANK")),
        local_rank=int(os_environ_get_or_throw("LOCAL_RANK")),
        world_size=world_size,
        init_method=_shared_file_url(config) if uses_file else "env://",
    )


def _rendezvous_from_slurm(config: Config) -> RendezvousInfo:
    """Read the rendezvous information from the environment variables that srun sets. Each Slurm task is one rank.

    Raises:
        ConfigError: The configured world size differs from the number of tasks.
        RuntimeError: The process isn't part of a Slurm job step, or `scontrol` can't list the nodes.
    """
    node_list = os.environ.get("SLURM_STEP_NODELIST") or os.environ.get("SLURM_JOB_NODELIST")
    if not node_list:
        raise RuntimeError(
            "submit=True, but neither SLURM_STEP_NODELIST nor SLURM_JOB_NODELIST is set: start the"
            " script with srun, or set submit=False if a launcher starts it"
        )
    world_size = _resolve_world_size(config, os_environ_get_or_throw("SLURM_NTASKS"))
    if config.init_method == "file":
        job_id = os_environ_get_or_throw("SLURM_JOB_ID")
        counters = ("SLURM_RESTART_COUNT", "SLURM_STEP_ID", "RAYLAUNCH_GENERATION")
        init_method = _shared_file_url(config, job_id, *(os.environ.get(name, "0") for name in counters))
    else:
        port = os.environ.get("MASTER_PORT", DISTRIBUTED_PORT)
        init_method = f"tcp://{_first_host(node_list)}:{port}"
    return RendezvousInfo(
        rank=int(os_environ_get_or_throw("SLURM_PROCID")),
        local_rank=int(os_environ_get_or_throw("SLURM_LOCALID")),
        world_size=world_size,
        init_method=init_method,
    )


def _resolve_world_size(config: Config, launcher_size: str | None) -> int:
    """Return the world size, or raise `ConfigError` if the configuration and the launcher disagree about it."""
    if launcher_size is None:
        return 1 if config.world_size is None else config.world_size
    if config.world_size not in (None, int(launcher_size)):
        raise ConfigError(
            f"config field world_size={config.world_size}: the launcher has started {launcher_size} ranks;"
            " use None to accept their number"
        )
    return int(launcher_size)


def _first_host(node_list: str) -> str:
    """Return the first host of a Slurm node list, such as `gpu[07-12]`."""
    command = ["scontrol", "show", "hostnames", node_list]
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=True)
        return result.stdout.split()[0]
    except (OSError, subprocess.CalledProcessError, IndexError) as error:
        details = getattr(error, "stderr", None) or error
        raise RuntimeError(f"submit=True, but `{shlex.join(command)}` failed: {details}") from error


def _shared_file_url(config: Config, *job_identifiers: str) -> str:
    """Return the URL of the rendezvous file. `job_identifiers` make the name unique to one start of the ranks."""
    directory = os.path.abspath(local_path(config.shared_file_dir or ""))
    if not os.path.isdir(directory):
        raise ConfigError(f"config field shared_file_dir={config.shared_file_dir!r}: there is no such directory")
    file_name = "-".join([".distributed-shared-file", str(config.array_job_num), *job_identifiers])
    return f"file://{directory}/{file_name}"


def os_environ_get_or_throw(x: str) -> str:
    """Return the value of the environment variable named `x`, such as "LOCAL_RANK".

    Raises:
        RuntimeError: The variable isn't set.
    """
    if x not in os.environ:
        raise RuntimeError(f"the environment variable {x} is not set: was this process started by a launcher?")
    return os.environ[x]


def setup_env_local() -> None:
    """Set the environment variables for a process group that consists of this process only.

    MASTER_PORT is set to 0, so the operating system chooses a free port when the process group is initialized. A port
    that was chosen in advance could be taken by another process in the meantime.

    Example:
        Initialize a process group without a launcher::

            distutils.setup_env_local()
            torch.distributed.init_process_group("gloo")
    """
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="0", RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
