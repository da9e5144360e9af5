"""The environment variables of workers. Nothing here changes os.environ.

`process_env` gives the environment of a worker's process, and `rank_env` the variables that make it a rank. Together
they set everything that torchrun sets.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raylaunch.core.system.user_env import NEVER_COPIED, is_rays_debugger, matches

if TYPE_CHECKING:  # keeps `import raylaunch` fast
    from raylaunch.core.protocol.commands import Assignment

#: Set on nodes with fake GPUs (`raylaunch.testing`): ranks there don't use CUDA.
FAKE_GPUS = "RAYLAUNCH_FAKE_GPUS"
#: The variables that a rank gets at its promotion, each with the fields of its `Assignment` that decide the value.
RANK_VARIABLES = {
    **dict.fromkeys(("RANK", "ROLE_RANK"), ("rank",)),
    **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), ("world_size",)),
    **dict.fromkeys(("GROUP_RANK", "NODE_RANK"), ("node_rank",)),
    **dict.fromkeys(("GROUP_WORLD_SIZE", "GLOO_SOCKET_IFNAME"), ("num_nodes",)),
    **dict.fromkeys(("WANDB_RUN_ID", "WANDB_RUN_GROUP"), ("rank", "run")),
    **dict.fromkeys(("TORCHELASTIC_RUN_ID", "TORCHELASTIC_MAX_RESTARTS"), ("run",)),
    **dict.fromkeys(("ROLE_NAME", "TORCHELASTIC_USE_AGENT_STORE"), ()),
    "LOCAL_RANK": ("local_rank",),
    "LOCAL_WORLD_SIZE": ("local_world_size",),
    "MASTER_ADDR": ("master_addr",),
    "CUDA_VISIBLE_DEVICES": ("devices", "own_devices"),
}
#: Those that are new in each generation.
GENERATION_VARIABLES = frozenset(
    {"MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE", "RAYLAUNCH_GENERATION"}
)
#: Read before an actor's constructor runs: by the loader, libc, Python, Ray, and by numpy and pyarrow, which Ray 2.60
#: imports. Only these go into a runtime_env, because `ps` and Ray's dashboard show that, and others may be secrets.
_READ_AT_START = (
    *("LD_*", "MALLOC_*", "GLIBC_TUNABLES", "LANG", "LC_*", "TZ", "TMPDIR", "PYTHON*", "RAY_[a-z]*"),
    *("OMP_*", "GOMP_*", "KMP_*", "MKL_*", "OPENBLAS_*", "NPY_*", "NUMPY_*", "ARROW_*"),
)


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
    given = {name: value for name, value in node.items() if name in kept or not matches(name, NEVER_COPIED)}
    if is_rays_debugger("PYTHONBREAKPOINT", given.get("PYTHONBREAKPOINT", "")):
        del given["PYTHONBREAKPOINT"]
    # torch reads it when it is imported. The node's value is Ray's: 2.60 sets it for every worker.
    given["OMP_NUM_THREADS"] = str(max(1, int(cpus_per_worker)))
    whole = {**defaults, **given, **copied, **env, "RAYLAUNCH_RUN_ID": run_id}
    # Ray adds the folders of runtime_env to its workers' PYTHONPATH: keep them, in front of the driver's.
    paths = [path for part in (node, whole) for path in part.get("PYTHONPATH", "").split(os.pathsep) if path]
    if paths:
        whole["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(os.path.join(cwd, path) for path in paths))
    return whole


def startup_env(wanted: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Return the wanted variables that an actor can't set for itself, unless Ray's workers have them anyway."""
    return {name: value for name, value in wanted.items() if matches(name, _READ_AT_START) and given.get(name) != value}


def set_by_ray(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a Ray worker that `process_env` leaves out, and that Ray needs in an actor."""
    return {name: value for name, value in environ.items() if name.startswith("RAY_") or is_rays_debugger(name, value)}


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


# A GPU mask is an environment variable, such as CUDA_VISIBLE_DEVICES, that limits a process to some GPUs.
#
# Ray assigns GPUs from the mask with which a node's Ray was started. The mask of a driver has no effect on that.

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


def device_order(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the GPUs of the mask from which Ray assigns them, in its order, or () if there is no mask."""
    return _devices(environ.get(CUDA) or environ.get(HIP, ""))


def violated_mask(environ: Mapping[str, str], devices: Sequence[str], names: Sequence[str] = (CUDA, HIP, ROCR)) -> str:
    """Return the first of these masks that lacks one of `devices`, as `NAME=value`, or "". Empty masks don't count."""
    for name in names:
        if (mask := _devices(environ.get(name, ""))) and not set(devices) <= set(mask):
            return f"{name}={environ[name]}"
    return ""


def rocm_conflict(environ: Mapping[str, str], devices: Sequence[str]) -> str:
    """Return why ranks can't use these GPUs on a node whose Ray has this environment, or "".

    A rank gets Ray's ids in CUDA_VISIBLE_DEVICES, which ROCm reads too, and none of ROCm's masks. So the ids must be
    indices of the whole machine. They aren't if they count within ROCR_VISIBLE_DEVICES, which Ray 2.60 doesn't read.
    """
    mask = violated_mask(environ, [device for device in devices if device.isdigit()], (ROCR, HIP))
    if not mask:
        return ""
    return (
        f"was started with {mask}, but Ray has assigned GPU {','.join(devices)}, so ranks would use the wrong GPUs."
        f" Start Ray there without {ROCR}, and with the machine's GPU indices in {HIP} and {CUDA}"
    )


def _devices(mask: str) -> tuple[str, ...]:
    return tuple(mask.split(",")) if mask else ()
