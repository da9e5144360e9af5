"""Lists the variables that the options `env` and `copy_env` treat specially, and validates `env`.

`inheritance.py` has the rule by which ranks inherit the driver's variables. Neither option may override the variables
that raylaunch sets for each rank.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from raylaunch._internal.failures.errors import ConfigError

#: The maximum combined size of a name and its value: Linux's MAX_ARG_STRLEN, minus the "=" and the final zero byte.
_MAX_VARIABLE_BYTES = 128 * 1024 - 2
#: `rank_env` sets these variables for each rank, so they aren't allowed in `env`.
_RANK_VARIABLES = (
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "ROLE_RANK", "ROLE_NAME", "MASTER_ADDR", "MASTER_PORT"),
    *("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"),
)
_RUN_VARIABLES = (
    *("TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_ERROR_FILE"),
    *("TORCHELASTIC_USE_AGENT_STORE", "RAYLAUNCH_*"),
)
#: These variables aren't allowed in `env` either, because Ray's reservation determines which GPUs a rank sees.
_DEVICE_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES")
SET_BY_RAYLAUNCH = (*_RANK_VARIABLES, *_RUN_VARIABLES, *_DEVICE_VARIABLES)
#: These variables are never copied, even if they match `copy_env`. The variables of another launcher would make a
#: framework assume that it runs under that launcher (Lightning checks SLURM_NTASKS first). Ray's variables apply only
#: to the driver's process. A prefix must not match users' own names, such as PMI_THRESHOLD or RAY_SAMPLES.
NEVER_COPIED = (
    *SET_BY_RAYLAUNCH,
    *("SLURM_*", "SLURMD_*", "PMIX_*", "OMPI_*", "MV2_COMM_WORLD_*", "PALS_*", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    *("PMI_RANK", "PMI_SIZE", "PMI_LOCAL_RANK", "PMI_LOCAL_SIZE", "PMI_FD", "PMI_PORT", "PMI_ID", "PMI_JOBID"),
    *("PMI_CONTROL_PORT", "PMI_SHARED_SECRET"),
    *("RAY_ADDRESS", "RAY_JOB_ID", "RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_RAYLET_PID", "RAY_CLIENT_MODE", "RAY_TMPDIR"),
    *("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH", "RAY_REDIS_PASSWORD", "RAY_LD_PRELOAD_ON_WORKERS"),
    "RAY_EXPERIMENTAL_NOSET_*",  # Ray 2.60 sets these variables for a job's driver.
    "RAY_[a-z]*",  # These are the settings of Ray's C++ core.
    "HOSTNAME",  # Each node has its own hostname.
    "NCCL_HOSTID",  # With one value on all nodes, NCCL 2.30 would take them for a single host.
)
#: The masks of Ascend's NPUs, Gaudi's HPUs, TPUs, Neuron cores and Intel's GPUs. raylaunch never sets these masks.
OTHER_DEVICE_MASKS = (
    *("ASCEND_RT_VISIBLE_DEVICES", "ASCEND_VISIBLE_DEVICES", "HABANA_VISIBLE_MODULES", "HABANA_VISIBLE_DEVICES"),
    *("TPU_VISIBLE_CHIPS", "TPU_VISIBLE_DEVICES", "NEURON_RT_VISIBLE_CORES"),
    *("ZE_AFFINITY_MASK", "ONEAPI_DEVICE_SELECTOR"),
)
#: These variables describe a host and its user, so they reach other machines only if `copy_env` has their names.
#: Variables such as PYTHONPATH and LD_PRELOAD aren't listed, because users set them for all ranks.
MACHINE_VARIABLES = (
    # search paths and temporary directories
    *("PATH", "LD_LIBRARY_PATH", "PYTHONHOME", "VIRTUAL_ENV*", "CONDA_*", "TMPDIR", "TMP"),
    # the user
    *("HOME", "USER", "LOGNAME", "SHELL", "MAIL", "KRB5CCNAME"),
    # the login, the terminal, the container
    *("XDG_RUNTIME_DIR", "XDG_SESSION_*", "DBUS_*", "DISPLAY", "WAYLAND_DISPLAY", "XAUTHORITY"),
    *("SSH_AUTH_SOCK", "SSH_AGENT_PID", "SSH_CLIENT", "SSH_CONNECTION", "SSH_TTY"),
    *("POD_NAME", "POD_NAMESPACE", "POD_IP", "POD_UID", "KUBERNETES_*"),
    # `wandb.init` stores the socket of its helper process here, and fails if that socket is missing (W&B 0.32).
    "WANDB_SERVICE",
    *OTHER_DEVICE_MASKS,
)


def check_env(name: str, mapping: Any) -> None:
    """Raise `ConfigError` unless `mapping` is a valid set of environment variables for workers.

    Error messages refer to the argument as `name`. They never show the value of a variable, which may be a secret.
    """
    if not isinstance(mapping, Mapping):
        type_name = type(mapping).__name__
        raise ConfigError(f"{name}: must map variables' names to values, as {{'MY_FLAG': '1'}}; it is a {type_name}")

    for key, value in mapping.items():
        label = f"{name}[{key!r}]"
        if not isinstance(key, str) or not isinstance(value, str):
            type_names = f"{type(key).__name__} and {type(value).__name__}"
            raise ConfigError(f"{label}: names and values of environment variables must be strings, not {type_names}")
        if not key or "=" in key or "\0" in key + value:
            raise ConfigError(
                f"{label}: a name can't be empty or contain '='; neither it nor its value may contain a zero byte"
            )

        try:
            size = len(os.fsencode(key + value))
        except UnicodeEncodeError:
            raise ConfigError(f"{label}: can't be encoded for the operating system") from None
        if size > _MAX_VARIABLE_BYTES:
            raise ConfigError(
                f"{label}: has {size} bytes, but Linux allows {_MAX_VARIABLE_BYTES}; pass it in args or a file"
            )

        if matches(key, _DEVICE_VARIABLES):
            raise ConfigError(
                f"{label}: remove it. The GPUs that a worker sees are those that Ray has reserved for it, as with"
                " use_gpu=True"
            )
        if matches(key, (*_RANK_VARIABLES, *_RUN_VARIABLES)):
            raise ConfigError(f"{label}: raylaunch sets this variable itself, for each rank of each generation")


def is_rays_debugger(name: str, value: str) -> bool:
    """Return whether a variable is the PYTHONBREAKPOINT with which Ray 2.60 enables its own debugger."""
    return name == "PYTHONBREAKPOINT" and value.startswith("ray.")


def matches(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
