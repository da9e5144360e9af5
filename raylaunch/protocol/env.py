"""The environment variables of workers: copied from the driver, given by the user, or set as torchrun sets them.

The driver calls `check_env` and `copied_env`. `process_env` gives the environment of a worker's process, and `rank_env`
the variables that make it a rank. Together they set everything that torchrun sets. Nothing here changes os.environ.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from raylaunch.errors import ConfigError

if TYPE_CHECKING:  # keeps `import raylaunch` fast
    from raylaunch.coordinator.commands import Assignment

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

#: Set on nodes with fake GPUs (`raylaunch.testing`): ranks there don't use CUDA.
FAKE_GPUS = "RAYLAUNCH_FAKE_GPUS"
#: MAX_ARG_STRLEN, without "=" and the final zero byte.
_LONGEST_VARIABLE = 128 * 1024 - 2
#: Set by `rank_env` for each rank, so not allowed in `env=`.
_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_*", "ROLE_*", "NODE_RANK", "MASTER_*")
_RUN_VARIABLES = ("TORCHELASTIC_*", "RAYLAUNCH_*")
#: The GPUs that a rank sees are set from Ray's reservation.
_DEVICE_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES")
#: Never copied, whatever the patterns are. With variables of another launcher, a framework would assume that launcher
#: (Lightning checks SLURM_NTASKS first). Ray's variables are those of the driver's process.
_NEVER_COPIED = (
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
        if _matches(name, named if _matches(name, _MACHINE_VARIABLES) else patterns)
        and not _matches(name, _NEVER_COPIED)
        and not _is_rays_debugger(name, value)
    }


def machine_env(environ: Mapping[str, str], patterns: Sequence[str]) -> dict[str, str]:
    """Return the variables that `*` copies only to ranks on the driver's node."""
    return {name: value for name, value in environ.items() if "*" in patterns and _matches(name, _MACHINE_VARIABLES)}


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
        if _matches(key, _DEVICE_VARIABLES):
            raise ConfigError(
                f"{shown}: the GPUs that a worker sees are those that Ray reserved for it; use use_gpu=True"
            )
        if _matches(key, (*_RANK_VARIABLES, *_RUN_VARIABLES)):
            raise ConfigError(f"{shown}: raylaunch sets this variable itself, for each rank of each generation")


def without_values(text: str, env: Mapping[str, Any]) -> str:
    """Replace the values of these variables in a text by `***`.

    Values of up to three characters stay: they are no secrets, and are part of many words.
    """
    for value in sorted(map(str, env.values()), key=len, reverse=True):
        text = text.replace(value, "***") if len(value) > 3 else text
    return text


def import_env(*, use_gpu: bool) -> dict[str, str]:
    """Return variables that keep imports from using GPUs while the rank's GPUs are not known yet.

    CUDA reads CUDA_VISIBLE_DEVICES only once, when it is initialised. If a module did that during its import, the
    rank's own value would have no effect. With PYTORCH_NVML_BASED_CUDA_CHECK torch (2.13) counts GPUs by NVML, without
    initialising CUDA; but not if CUDA_VISIBLE_DEVICES names MIG instances, as a raylet's may.
    """
    return {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"} if use_gpu else {"CUDA_VISIBLE_DEVICES": ""}


def process_env(
    node: Mapping[str, str],
    *,
    run_id: str,
    copied: Mapping[str, str],
    env: Mapping[str, str],
    cpus_per_worker: float,
    use_gpu: bool,
    cwd: str,
) -> dict[str, str]:
    """Return the environment of a worker's process, without the variables that `rank_env` adds.

    The base is `node`, the environment of a Ray worker on the node, without variables of Ray, a batch system or another
    launcher. The variables copied from the driver override it, and the user's `env` overrides both. `cwd` is the rank's
    working directory. The forkserver has another one, so PYTHONPATH=. must become absolute.
    """
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
    if not use_gpu:
        defaults["ACCELERATE_USE_CPU"] = "true"  # without it accelerate runs each CPU rank as a job of its own
    kept = ("HOSTNAME", FAKE_GPUS)
    given = {name: value for name, value in node.items() if name in kept or not _matches(name, _NEVER_COPIED)}
    if _is_rays_debugger("PYTHONBREAKPOINT", given.get("PYTHONBREAKPOINT", "")):
        del given["PYTHONBREAKPOINT"]
    # torch reads it when it is imported. The node's value is Ray's: 2.60 sets it for every worker.
    given["OMP_NUM_THREADS"] = str(max(1, int(cpus_per_worker)))
    whole = {**defaults, **given, **copied, **env, "RAYLAUNCH_RUN_ID": run_id}
    # Ray adds the folders of runtime_env to its workers' PYTHONPATH: keep them, in front of the driver's.
    paths = [path for part in (node, whole) for path in part.get("PYTHONPATH", "").split(os.pathsep) if path]
    if paths:
        whole["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(os.path.join(cwd, path) for path in paths))
    return whole


def rank_env(
    assignment: Assignment,
    *,
    run_id: str,
    max_restarts: int,
    error_file: str,
    virtual_local_rank: bool,
    use_gpu: bool,
    role: str = "default",
    agent_store: bool = False,
) -> dict[str, str]:
    """Return the variables that make a process a rank: those of torchrun (torch 2.13), and the generation.

    LOCAL_RANK is always an index into CUDA_VISIBLE_DEVICES: see `visible_devices`. `agent_store`: whether a process
    other than rank 0 holds the store at the master endpoint.
    """
    local_rank, devices = visible_devices(assignment, virtual_local_rank=virtual_local_rank)
    rank, world_size = str(assignment.rank), str(assignment.world_size)
    return {
        "RANK": rank,
        "WORLD_SIZE": world_size,
        "LOCAL_RANK": str(local_rank),
        "LOCAL_WORLD_SIZE": str(assignment.local_world_size),
        "GROUP_RANK": str(assignment.node_rank),
        "GROUP_WORLD_SIZE": str(assignment.num_nodes),
        "NODE_RANK": str(assignment.node_rank),
        "ROLE_NAME": role,
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": world_size,
        "MASTER_ADDR": assignment.master_addr,
        "MASTER_PORT": str(assignment.master_port),
        "TORCHELASTIC_RESTART_COUNT": str(assignment.restart_count),
        "TORCHELASTIC_MAX_RESTARTS": str(max_restarts),
        "TORCHELASTIC_RUN_ID": run_id,
        # With "True", every rank is a client of each tcp:// endpoint. So it is "False" if rank 0 holds the store.
        "TORCHELASTIC_USE_AGENT_STORE": str(agent_store),
        "TORCHELASTIC_ERROR_FILE": error_file,
        # Empty for CPU ranks: without the variable they would see all GPUs of the node, also those of other runs.
        "CUDA_VISIBLE_DEVICES": ",".join(devices) if use_gpu else "",
        "RAYLAUNCH_RUN_ID": run_id,
        "RAYLAUNCH_GENERATION": str(assignment.generation),
    }


def tracker_env(environ: Mapping[str, str], run_id: str, rank: int) -> dict[str, str]:
    """Return variables with which Weights & Biases continues a rank's curve after the group was formed again.

    They are for WANDB_RESUME=allow without an id, with which each generation would begin a new curve. Every rank has an
    id of its own: two processes with one id spoil its data, and any rank may be the one that logs.
    """
    if environ.get("WANDB_RESUME") != "allow" or environ.get("WANDB_RUN_ID"):
        return {}
    group = environ.get("WANDB_RUN_GROUP") or run_id
    return {"WANDB_RUN_ID": f"{run_id}-rank{rank}" if rank else run_id, "WANDB_RUN_GROUP": group}


def rank_title(program: str, environ: Mapping[str, str]) -> str:
    """Return what `ps` shows for a rank with this environment, such as `train.py rank 1 of 8`."""
    return f"{program} rank {environ['RANK']} of {environ['WORLD_SIZE']}"


def visible_devices(assignment: Assignment, *, virtual_local_rank: bool) -> tuple[int, tuple[str, ...]]:
    """Return a rank's LOCAL_RANK and the devices that it sees. LOCAL_RANK is an index into them.

    Usually a rank sees the devices of all workers on its node, as with torchrun. In three cases it sees only its own,
    and LOCAL_RANK is 0:

    - `virtual_local_rank` is set.
    - Workers share GPUs. There are fewer devices than ranks then, and `cuda:LOCAL_RANK`, which frameworks use, could be
    another rank's device or none.
    - The devices are MIG instances. CUDA (13) shows a process only the first.
    """
    shared = 0 < len(assignment.devices) < assignment.local_world_size
    if virtual_local_rank or shared or any(device.startswith("MIG-") for device in assignment.devices):
        return 0, tuple(assignment.devices[position] for position in assignment.own_devices)
    return assignment.local_rank, assignment.devices


def _is_rays_debugger(name: str, value: str) -> bool:
    """Whether this is the PYTHONBREAKPOINT that Ray (2.60) sets in its processes, for its own debugger."""
    return name == "PYTHONBREAKPOINT" and value.startswith("ray.")


def _matches(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
