"""Computes the environment variables of workers and ranks. No function in this module modifies `os.environ`.

A worker starts before its rank is known, so its environment is built in two stages. `process_env` returns the variables
that the worker has from its start. `rank_env` returns the variables that are added at its promotion, such as RANK and
MASTER_ADDR. Together, they include every variable that torchrun sets.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from raylaunch._internal.core.system.inheritance import Inheritance, is_upload, pythonpath_entries
from raylaunch._internal.options.user_env import NEVER_COPIED, SET_BY_RAYLAUNCH, is_rays_debugger, matches

if TYPE_CHECKING:  # keeps `import raylaunch` fast
    from raylaunch._internal.core.protocol.commands import Assignment

#: `raylaunch.testing` sets this variable on nodes with fake GPUs. Ranks on such nodes don't use CUDA.
FAKE_GPUS = "RAYLAUNCH_FAKE_GPUS"
#: `raylaunch.testing` marks all processes of a `LocalCluster` with this variable.
LOCAL_CLUSTER = "RAYLAUNCH_LOCAL_CLUSTER"
#: NCCL 2.30 identifies a host by this variable if it is set, and otherwise by the hostname and the kernel's boot id.
NCCL_HOST_ID = "NCCL_HOSTID"
#: A worker has this variable if its run uses GPUs. CUDA_VISIBLE_DEVICES can't tell, because a rank may have no mask.
USES_GPU = "RAYLAUNCH_USES_GPU"
#: A rank has this variable if it runs a script or a program, as opposed to a function.
RUNS_SCRIPT = "RAYLAUNCH_RUNS_SCRIPT"
#: The launcher of a job's cluster sets this variable to its node's directory, for Ray and for the job's program.
JOB_DIRECTORY = "RAYLAUNCH_JOB_DIRECTORY"
#: The head of a job's cluster sets this variable for the job's program. It replaces the default of `timeouts.save`.
JOB_SAVE_SECONDS = "RAYLAUNCH_JOB_SAVE_SECONDS"
#: Unless this variable is 0, Ray 2.60 runs the workers of a driver under `uv run` in a temporary copy of its project.
UV_UPLOAD = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
#: If Ray was started with this variable, its value is the node's position in the order of the ranks (--node-rank).
NODE_RANK_REQUEST = "RAYLAUNCH_NODE_RANK"
#: A rank has this variable if `Assignment.follows_exception` is True.
FOLLOWS_EXCEPTION = "RAYLAUNCH_FOLLOWS_EXCEPTION"
#: The value of that variable if `Assignment.may_save_in_background` is True too.
SAVE_IN_BACKGROUND = "background"
#: The value of `Assignment.last_suspect_step`, unless that is None.
LAST_SUSPECT_STEP = "RAYLAUNCH_LAST_SUSPECT_STEP"
#: The value of `Assignment.micro_batch_limit`, unless that is None.
MICRO_BATCH_LIMIT = "RAYLAUNCH_MICRO_BATCH_LIMIT"
#: These variables contain the fields of `Assignment` with the same names, unless the fields are empty.
SEED = "RAYLAUNCH_SEED"
STATE_PATHS = "RAYLAUNCH_STATE_PATHS"
INTERRUPTED_PATH = "RAYLAUNCH_INTERRUPTED_PATH"
#: Slurm's variables that describe a job. A rank keeps them, unlike the variables that describe a task of `srun`.
_SLURM_JOB_VARIABLES = (
    *("SLURM_JOB*", "SLURM_ARRAY_*", "SLURM_SUBMIT_*", "SLURM_RESTART_COUNT", "SLURM_CLUSTER_NAME", "SLURM_CONF"),
    *("SLURM_TMPDIR", "SLURM_CPUS_*", "SLURM_GPUS*", "SLURM_MEM_*", "SLURM_NNODES", "SLURM_NODELIST", "SLURMD_*"),
)
#: The variables that are set at a promotion, each with the `Assignment` fields on which its value depends. The special
#: name "run" means that the value depends on the run. If a spare's early imports read a variable, its fields must not
#: change afterwards. For example, a spare whose imports have seen RANK=3 can only become rank 3.
RANK_VARIABLES = {
    "RANK": ("rank",),
    "ROLE_RANK": ("rank",),
    "WORLD_SIZE": ("world_size",),
    "ROLE_WORLD_SIZE": ("world_size",),
    "GROUP_RANK": ("node_rank",),
    "NODE_RANK": ("node_rank",),
    "GROUP_WORLD_SIZE": ("num_nodes",),
    "GLOO_SOCKET_IFNAME": ("num_nodes",),
    "WANDB_RUN_ID": ("rank",),
    "WANDB_RUN_GROUP": ("rank",),
    "TORCHELASTIC_RUN_ID": (),
    "TORCHELASTIC_MAX_RESTARTS": (),
    "ROLE_NAME": (),
    "TORCHELASTIC_USE_AGENT_STORE": (),
    "LOCAL_RANK": ("local_rank",),
    "LOCAL_WORLD_SIZE": ("local_world_size",),
    "MASTER_ADDR": ("master_addr",),
    "CUDA_VISIBLE_DEVICES": ("devices", "own_devices"),
}
#: The variables that are set at a promotion, and whose values can change with every generation.
GENERATION_VARIABLES = frozenset(
    {"MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE", "RAYLAUNCH_GENERATION"}
    | {FOLLOWS_EXCEPTION, LAST_SUSPECT_STEP, MICRO_BATCH_LIMIT, SEED, STATE_PATHS, INTERRUPTED_PATH}
)
#: RAYLAUNCH_WORLD_SIZES doesn't list the sizes of a range that is longer than this.
MAX_EXPANDED_SIZES = 1024
#: The variables that are read before an actor's constructor can set them. The readers are the dynamic loader, libc,
#: Python, Ray, numpy and pyarrow (Ray 2.60 imports the last two). Only these variables are passed in a runtime_env,
#: because a runtime_env is visible in `ps` and in Ray's dashboard, and other variables may contain secrets.
_READ_AT_START = (
    *("LD_*", "MALLOC_*", "GLIBC_TUNABLES", "LANG", "LC_*", "TZ", "TMPDIR", "PYTHON*", "RAY_[a-z]*"),
    *("OMP_*", "GOMP_*", "KMP_*", "MKL_*", "OPENBLAS_*", "NPY_*", "NUMPY_*", "ARROW_*"),
)
#: A runtime_env can't remove a variable. For these variables, an empty value has the same effect.
_EMPTY_MEANS_UNSET = ("LD_*", "LANG", "LC_*", "TMPDIR", "PYTHON*", "OPENBLAS_*", "NPY_*")
THREADS = "OMP_NUM_THREADS"
#: The default of every rank. With Python's random seed, `list(set(names))` would have another order in each process.
FIXED_HASH_SEED = {"PYTHONHASHSEED": "0"}


def import_env(*, use_gpu: bool) -> dict[str, str]:
    """Return variables that keep imports from using GPUs while the rank's GPUs are not known yet.

    CUDA reads CUDA_VISIBLE_DEVICES only once, during its initialization. If an import initialized CUDA, the value that
    the rank sets later would have no effect. PYTORCH_NVML_BASED_CUDA_CHECK makes torch 2.13 count GPUs through NVML
    instead. This doesn't help if CUDA_VISIBLE_DEVICES lists MIG instances, which can happen when the variable is
    inherited from the raylet.
    """
    return {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"} if use_gpu else {"CUDA_VISIBLE_DEVICES": ""}


def process_env(
    node: Mapping[str, str], *, run_id: str, inherited: Inheritance, env: Mapping[str, str], use_cpu: bool, cwd: str
) -> dict[str, str]:
    """Return the environment of a worker's process, without the variables that `rank_env` adds.

    Args:
        node: The environment of a Ray worker on this node, which serves as the base. Variables that belong to Ray, to
            a task of a batch system or to another launcher are removed.
        run_id: The id of the run.
        inherited: The variables that the worker inherits from the driver.
        env: The user's `env` option, which overrides all other values.
        use_cpu: Whether the ranks have neither GPUs nor other accelerators.
        cwd: The rank's working directory. Relative entries of PYTHONPATH are resolved against it, because the
            forkserver runs in a different directory.
    """
    environ = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", **FIXED_HASH_SEED, **inherited.defaults}
    if use_cpu:
        # Without this variable, accelerate treats each CPU rank as an independent job.
        environ.setdefault("ACCELERATE_USE_CPU", "true")

    always_inherited = ("HOSTNAME", NCCL_HOST_ID, FAKE_GPUS, *_SLURM_JOB_VARIABLES)
    for name, value in {**node, **inherited.changes}.items():
        reserved_names = SET_BY_RAYLAUNCH if name in inherited.passed_names else NEVER_COPIED
        is_reserved = matches(name, reserved_names) and not matches(name, always_inherited)
        if value is not None and not is_reserved and not is_rays_debugger(name, value):
            environ[name] = value
    environ.update(env, RAYLAUNCH_RUN_ID=run_id)

    # Ray adds the directories of the runtime_env to PYTHONPATH. A node also keeps the entries that the driver's node
    # lacks, because these entries belong to the node's own installation.
    node_paths = pythonpath_entries(node)
    uploads = [path for path in node_paths if is_upload(path)]
    own_paths = [path for path in node_paths if path not in inherited.replaceable_path]
    paths = [*uploads, *pythonpath_entries(environ), *own_paths]
    absolute_paths = [os.path.join(cwd, path) if path else cwd for path in paths]
    if absolute_paths:
        unique_paths = dict.fromkeys(absolute_paths)
        environ["PYTHONPATH"] = os.pathsep.join(unique_paths)
    return environ


def startup_env(worker_env: Mapping[str, str], node_env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that must be passed in an actor's runtime_env, so that it starts with `worker_env`.

    These are the variables that are read at process start, unless the actor inherits the same value from `node_env`.
    """
    removed = {
        name: ""
        for name, value in node_env.items()
        if matches(name, _EMPTY_MEANS_UNSET) and not is_rays_debugger(name, value)
    }
    return {
        name: value
        for name, value in {**removed, **worker_env}.items()
        if matches(name, _READ_AT_START) and node_env.get(name) != value
    }


def ray_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return Ray's own variables from an environment. `process_env` removes them, but an actor must keep them."""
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
    """Return the variables that identify a rank: torchrun's variables (torch 2.13), the run id and the generation.

    LOCAL_RANK is always an index into the visible GPUs (see `visible_devices`). Set `agent_store` if the TCPStore
    at MASTER_ADDR is hosted by a process other than rank 0.
    """
    local_rank, devices = visible_devices(assignment, virtual_local_rank=virtual_local_rank)
    rank = str(assignment.rank)
    world_size = str(assignment.world_size)
    variables = {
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
        # "True" makes every rank a client, even of tcp:// endpoints. It must be "False" if rank 0 hosts the store.
        "TORCHELASTIC_USE_AGENT_STORE": str(agent_store),
        "TORCHELASTIC_ERROR_FILE": error_file,
        "RAYLAUNCH_RUN_ID": run_id,
        "RAYLAUNCH_GENERATION": str(assignment.generation),
    }
    if assignment.needs_mask or virtual_local_rank:
        # CPU ranks need an empty value. Without the variable they would see all GPUs, including those of other runs.
        variables[CUDA] = ",".join(devices) if use_gpu else ""
    if assignment.follows_exception:
        variables[FOLLOWS_EXCEPTION] = SAVE_IN_BACKGROUND if assignment.may_save_in_background else "1"
    if assignment.last_suspect_step is not None:
        variables[LAST_SUSPECT_STEP] = str(assignment.last_suspect_step)
    if assignment.micro_batch_limit is not None:
        variables[MICRO_BATCH_LIMIT] = str(assignment.micro_batch_limit)
    if assignment.seed is not None:
        variables[SEED] = f"{assignment.seed}-{rank}"
    if assignment.state_paths:
        variables[STATE_PATHS] = "\n".join(assignment.state_paths)
    if assignment.interrupted_path:
        variables[INTERRUPTED_PATH] = assignment.interrupted_path
    return variables


def requested_node_rank(environ: Mapping[str, str]) -> int | None:
    """Return the position in the order of the ranks that a node's launcher has requested, or None."""
    text = environ.get(NODE_RANK_REQUEST, "")
    return int(text) if text.isdecimal() else None


def node_sort_name(environ: Mapping[str, str], *, hostname: str) -> str:
    """Return a text whose natural order among the nodes is Slurm's order, or else the order of the hosts' names.

    If `srun` has started the node's Ray, the text is like "gpu[07-09] 2 gpu09". Each `srun` numbers its nodes from 0,
    so the text begins with the step's list of nodes, which keeps the nodes of one step together.
    """
    step_nodes = environ.get("SLURM_STEP_NODELIST")
    return f"{step_nodes} {environ.get('SLURM_NODEID', '')} {hostname}" if step_nodes else hostname


def tracker_env(environ: Mapping[str, str], run_id: str, rank: int) -> dict[str, str]:
    """Return the variables that make Weights & Biases continue the same W&B run after a restart.

    This applies only if the user has set WANDB_RESUME=allow without WANDB_RUN_ID, in which case every generation would
    start a new W&B run. Each rank receives its own id, because any rank may log, and two processes that share an id
    corrupt its data.
    """
    if environ.get("WANDB_RESUME") != "allow" or environ.get("WANDB_RUN_ID"):
        return {}
    group = environ.get("WANDB_RUN_GROUP") or run_id
    wandb_run_id = run_id if rank == 0 else f"{run_id}-rank{rank}"
    return {"WANDB_RUN_ID": wandb_run_id, "WANDB_RUN_GROUP": group}


def rank_title(program: str, environ: Mapping[str, str]) -> str:
    """Return the process title for a rank with this environment, such as `train.py rank 1 of 8`."""
    return f"{program} rank {environ['RANK']} of {environ['WORLD_SIZE']}"


def visible_devices(assignment: Assignment, *, virtual_local_rank: bool) -> tuple[int, tuple[str, ...]]:
    """Return a rank's LOCAL_RANK and its visible devices. LOCAL_RANK is an index into these devices.

    Usually a rank sees the devices of all ranks on its node, as under torchrun. In three cases it sees only its own
    devices, and LOCAL_RANK is 0:

    - `virtual_local_rank` is set.
    - Ranks share GPUs, so there are fewer devices than ranks. Frameworks use `cuda:LOCAL_RANK`, which could then be the
      wrong device or not exist.
    - The devices are MIG instances. CUDA 13 lets a process use only the first visible instance.
    """
    ranks_share_gpus = 0 < len(assignment.devices) < assignment.local_world_size
    uses_mig = any(device.startswith("MIG-") for device in assignment.devices)
    if virtual_local_rank or ranks_share_gpus or uses_mig:
        return 0, tuple(assignment.devices[position] for position in assignment.own_devices)
    return assignment.local_rank, assignment.devices


# A GPU mask is an environment variable, such as CUDA_VISIBLE_DEVICES, that limits a process to some GPUs.
#
# Ray assigns GPUs from the mask that was set when Ray was started on the node. The driver's mask has no effect.

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
ROCR = "ROCR_VISIBLE_DEVICES"
#: The values with which users and Slurm hide all GPUs.
NO_GPU_MASKS = ("", "-1", "NoDevFiles")


def device_order(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the GPUs in the order in which a node's GPU mask lists them, or () if the node has no mask."""
    return _parse_mask(environ.get(CUDA) or environ.get(HIP, ""))


def violated_mask(environ: Mapping[str, str], devices: Sequence[str], names: Sequence[str]) -> str:
    """Return the first GPU mask that excludes any of `devices`, as `NAME=value`, or "" if no mask does.

    `names` lists the variables to check. Variables that are empty or unset are ignored.
    """
    for name in names:
        allowed_devices = _parse_mask(environ.get(name, ""))
        if allowed_devices and not set(devices).issubset(allowed_devices):
            return f"{name}={environ[name]}"
    return ""


def rocm_conflict(environ: Mapping[str, str], devices: Sequence[str]) -> str:
    """Describe a conflict between a node's ROCm masks and the GPUs that Ray assigned, or return "" if there is none.

    A rank receives Ray's GPU ids in CUDA_VISIBLE_DEVICES, which ROCm also reads, and doesn't inherit ROCm's own masks.
    Ray's ids must therefore be indices among all GPUs of the host. That isn't the case if Ray was started with
    ROCR_VISIBLE_DEVICES, because Ray 2.60 ignores this variable and numbers the remaining GPUs from 0.
    """
    indices = [device for device in devices if device.isdigit()]
    mask = violated_mask(environ, indices, names=(ROCR, HIP))
    if not mask:
        return ""
    return (
        f"was started with {mask}, but Ray has assigned GPU {','.join(devices)}, so ranks would use the wrong GPUs."
        f" Start Ray there without {ROCR}, and with the machine's GPU indices in {HIP} and {CUDA}"
    )


def _parse_mask(mask: str) -> tuple[str, ...]:
    return tuple(mask.split(",")) if mask else ()


def encode_world_sizes(sizes: Sequence[int]) -> str:
    """Encode a sorted sequence of world sizes as the value of RAYLAUNCH_WORLD_SIZES.

    The value is normally a list, such as `8,16,32`. The maximum size of an elastic run may be arbitrarily large, so a
    long range is written as `start:stop:step` instead.
    """
    if isinstance(sizes, range) and len(sizes) > MAX_EXPANDED_SIZES:
        return f"{sizes.start}:{sizes.stop}:{sizes.step}"
    return ",".join(map(str, sizes))


def decode_world_sizes(text: str) -> Sequence[int]:
    """Decode the value of RAYLAUNCH_WORLD_SIZES, which may be empty. Raises `ValueError` if the value is malformed."""
    if ":" in text:
        start, stop, step = map(int, text.split(":"))
        return range(start, stop, step)
    return tuple(int(size) for size in text.split(",") if size)
