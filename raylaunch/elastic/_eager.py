"""Eager mode: `ElasticLauncher` calls the function in the calling process, as rank 0 of 1, without Ray.

This mode is for debugging. The function finds the same environment as in a real rank, but breakpoints work as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raylaunch._context import Context, _enter_context
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.rank import process_group
from raylaunch._internal.core.system.cgroups import usable_cpus
from raylaunch._internal.core.system.env import rank_env
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.failures.errors import ConfigError
from raylaunch.elastic._call import activate_launcher
from raylaunch.elastic._device_strings import DeviceRequest, NodeDevices, resolve
from raylaunch.elastic._rank_info import RankInfo

HOST = "127.0.0.1"
RUN_ID = "eager"


def resolve_local_device(devices: DeviceRequest) -> NodeDevices:
    """Resolve a device string on this machine, and keep only its first device.

    Raises:
        ConfigError: This machine doesn't have the requested devices.
    """
    gpu_count = 0
    if devices.kind != "cpu":
        import torch

        gpu_count = torch.cuda.device_count()

    local_resources = {"CPU": float(usable_cpus()), "GPU": float(gpu_count)}
    local_devices = resolve(devices, nodes=[local_resources])
    if local_devices.kind == "cuda" and not gpu_count:
        raise ConfigError(f"devices={devices.text!r}: there is no GPU on this machine")
    indices = None if local_devices.indices is None else local_devices.indices[:1]
    return NodeDevices(kind=local_devices.kind, per_node=1, indices=indices)


def run_eagerly(
    launcher: RankInfo,
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    backend: str | None,
    device: str,
) -> Any:
    """Call the function in this process, and return its result. Its exceptions propagate unchanged.

    The function runs with torchrun's environment variables, its device selected, and a process group of one rank. If a
    process group already exists, that process group is used, and isn't destroyed afterwards.
    """
    store, port = process_group.open_store(HOST)
    context = Context(run_id=RUN_ID, _master_addr=HOST, _master_port=port, _device_name=device)
    previous_context = _enter_context(context)
    try:
        with environment(_rank_environment(launcher, port=port)), activate_launcher(launcher):
            owns_process_group = not process_group.is_joined()
            _set_device(device)
            if owns_process_group and backend is not None:
                import torch.distributed as dist

                dist.init_process_group(backend, init_method="env://")
                process_group.bind_device(device)
            try:
                return function(*args, **kwargs)
            finally:
                if owns_process_group:
                    process_group.leave()
    finally:
        _enter_context(previous_context)
        # Close the store's port now, even if a traceback keeps this frame alive.
        del store


def _rank_environment(launcher: RankInfo, *, port: int) -> dict[str, str]:
    assignment = Assignment(
        generation=0,
        rank=0,
        local_rank=0,
        node_rank=0,
        world_size=1,
        local_world_size=1,
        num_nodes=1,
        master_addr=HOST,
        master_port=port,
        restart_count=0,
        devices=(),
        own_devices=(),
        predecessors=(),
    )
    variables = rank_env(
        assignment,
        run_id=RUN_ID,
        max_restarts=launcher.max_restarts,
        error_file="",
        virtual_local_rank=False,
        use_gpu=False,
        role=launcher.role_name,
    )
    del variables["CUDA_VISIBLE_DEVICES"]  # Leave the visible GPUs alone, because this process may already use them.
    del variables["TORCHELASTIC_ERROR_FILE"]

    return variables


def _set_device(device: str) -> None:
    if device != "cpu":
        import torch

        torch.cuda.set_device(device)
