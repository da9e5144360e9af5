"""Which environment variables users may set for workers (`env`), and which are copied from the driver (`copy_env`)."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from raylaunch.errors import ConfigError

#: The driver's variables that functions get by default (`copy_env=`): settings of libraries for training, which users
#: set on the driver and expect in every rank. Not included: PATH, LD_LIBRARY_PATH and PYTHONPATH, which describe the
#: driver's machine (use `runtime_env`); PYTHONHASHSEED, which has no effect on a running interpreter; and credentials,
#: except those of experiment trackers.
DEFAULT_COPY_ENV: tuple[str, ...] = (
    # communication
    *("NCCL_*", "RCCL_*", "GLOO_*", "UCX_*", "FI_*"),
    # torch and its compilers
    *(
        "TORCH*",
        "PYTORCH_*",
        "TRITON_*",
        "XLA_*",
        "CUDA_*",
        "CUBLAS_*",
        "CUDNN_*",
        "HIP_*",
        "HSA_*",
        "MIOPEN_*",
        "NVTE_*",
    ),
    # threads
    *("OMP_*", "KMP_*", "GOMP_*", "MKL_*", "OPENBLAS_*", "NUMEXPR_*"),
    # frameworks and data
    *("ACCELERATE_*", "FSDP_*", "DEEPSPEED_*", "DS_*", "PL_*", "HF_*", "HUGGINGFACE_*", "TRANSFORMERS_*", "DATASETS_*"),
    *("DIFFUSERS_*", "TOKENIZERS_*", "XFORMERS_*"),
    # experiment trackers, logs, progress bars
    *("WANDB_*", "MLFLOW_*", "COMET_*", "NEPTUNE_*", "CLEARML_*", "LOGLEVEL", "TQDM_*"),
)

#: MAX_ARG_STRLEN, without "=" and the final zero byte.
_LONGEST_VARIABLE = 128 * 1024 - 2
#: Set by `rank_env` for each rank, so not allowed in `env=`.
_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_*", "ROLE_*", "NODE_RANK", "MASTER_*")
_RUN_VARIABLES = ("TORCHELASTIC_*", "RAYLAUNCH_*")
#: The GPUs that a rank sees are set from Ray's reservation.
_DEVICE_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES")
#: Never copied, whatever the patterns are. With variables of another launcher, a framework would assume that launcher
#: (Lightning checks SLURM_NTASKS first). Ray's variables are those of the driver's process.
NEVER_COPIED = (
    *_RANK_VARIABLES,
    *_RUN_VARIABLES,
    *_DEVICE_VARIABLES,
    *("SLURM_*", "SLURMD_*", "PMI*", "PMIX_*", "OMPI_*", "MPI_LOCAL*", "MV2_COMM_WORLD_*", "PALS_*", "RAY_*"),
    "HOSTNAME",  # each node has its own
)
#: These describe a machine and its user. The pattern `*` copies them only to ranks on the driver's node. PYTHONPATH,
#: LD_PRELOAD and the like are not in this list: users set them for all ranks.
_MACHINE_VARIABLES = (
    # search paths and temporary folders
    *("PATH", "LD_LIBRARY_PATH", "PYTHONHOME", "VIRTUAL_ENV*", "CONDA_*", "TMPDIR", "TMP", "TEMP"),
    # the user
    *("HOME", "USER", "LOGNAME", "SHELL", "MAIL", "KRB5CCNAME"),
    # the session, the terminal, the container
    *("XDG_RUNTIME_DIR", "XDG_SESSION_*", "DBUS_*", "SSH_*", "DISPLAY", "WAYLAND_DISPLAY", "XAUTHORITY"),
    *("POD_*", "KUBERNETES_*"),
)


def copied_env(environ: Mapping[str, str], patterns: Sequence[str]) -> dict[str, str]:
    """Return the driver's variables whose names match a pattern. They are shell patterns, case-sensitive.

    The pattern `*` does not copy variables that describe the driver's machine: see `machine_env`.
    """
    if isinstance(patterns, str) or not all(isinstance(pattern, str) for pattern in patterns):
        raise ConfigError(f"copy_env={patterns!r}: must be a sequence of patterns, as ('WANDB_*', 'MY_FLAG')")
    named = [pattern for pattern in patterns if pattern != "*"]
    return {
        name: value
        for name, value in environ.items()
        if matches(name, named if matches(name, _MACHINE_VARIABLES) else patterns)
        and not matches(name, NEVER_COPIED)
        and not is_rays_debugger(name, value)
    }


def machine_env(environ: Mapping[str, str], patterns: Sequence[str]) -> dict[str, str]:
    """Return the variables that `*` copies only to ranks on the driver's node."""
    return {name: value for name, value in environ.items() if "*" in patterns and matches(name, _MACHINE_VARIABLES)}


def check_env(name: str, mapping: Any) -> None:
    """Raise ConfigError if an `env=` is invalid. Messages don't show values. `name`: the name of the argument."""
    if not isinstance(mapping, Mapping):
        kind = type(mapping).__name__
        raise ConfigError(f"{name}: must map variables' names to values, as {{'MY_FLAG': '1'}}; it is a {kind}")
    for key, value in mapping.items():
        shown = f"{name}[{key!r}]"
        if not isinstance(key, str) or not isinstance(value, str):
            kinds = f"{type(key).__name__} and {type(value).__name__}"
            raise ConfigError(f"{shown}: names and values of environment variables must be strings, not {kinds}")
        if not key or "=" in key or "\0" in key + value:
            raise ConfigError(
                f"{shown}: a name can't be empty or contain '='; neither it nor its value may contain a zero byte"
            )
        try:
            size = len(os.fsencode(key + value))
        except UnicodeEncodeError:
            raise ConfigError(f"{shown}: can't be encoded for the operating system") from None
        if size > _LONGEST_VARIABLE:
            raise ConfigError(
                f"{shown}: has {size} bytes, but Linux allows {_LONGEST_VARIABLE}; pass it in args or a file"
            )
        if matches(key, _DEVICE_VARIABLES):
            raise ConfigError(
                f"{shown}: remove it. The GPUs that a worker sees are those that Ray has reserved for it, as with"
                " use_gpu=True"
            )
        if matches(key, (*_RANK_VARIABLES, *_RUN_VARIABLES)):
            raise ConfigError(f"{shown}: raylaunch sets this variable itself, for each rank of each generation")


def is_rays_debugger(name: str, value: str) -> bool:
    """Whether this is the PYTHONBREAKPOINT that Ray (2.60) sets in its processes, for its own debugger."""
    return name == "PYTHONBREAKPOINT" and value.startswith("ray.")


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Whether a variable's name matches one of these shell patterns."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)
