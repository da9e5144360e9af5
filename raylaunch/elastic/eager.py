"""Eager mode, for debugging: a launch calls the function in this process, as rank 0 of 1, without Ray."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from raylaunch.context import Context, enter_context, get_context
from raylaunch.core.protocol.commands import Assignment
from raylaunch.core.rank import process_group
from raylaunch.core.system.env import rank_env
from raylaunch.elastic.call import entered
from raylaunch.elastic.device_strings import Devices, NodeDevices, resolve
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.errors import ConfigError

HOST = "127.0.0.1"
RUN_ID = "eager"


def own_device(devices: Devices) -> NodeDevices:
    """Return the first of the devices on this machine. Raises `ConfigError`."""
    gpus = 0
    if devices.kind != "cpu":
        import torch

        gpus = torch.cuda.device_count()
    found = resolve(devices, [{"CPU": float(os.cpu_count() or 1), "GPU": float(gpus)}])
    if found.kind == "cuda" and not gpus:
        raise ConfigError(f"devices={devices.text!r}: there is no GPU on this machine")
    chosen = None if found.indices is None else found.indices[:1]
    return NodeDevices(found.kind, 1, 1, chosen)


def run_eagerly(
    launcher: RankInfo, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Call the function in this process. Its result and its exceptions are passed on unchanged.

    During the call, torchrun's environment variables, the device and a process group of one rank are set up. An
    existing process group is kept.
    """
    store, port = process_group.open_store(HOST)
    device = str(launcher.assigned_device)
    context = Context(run_id=RUN_ID, device=device, master_addr=HOST, master_port=port)
    try:
        with _context(context), _environment(context, launcher), entered(launcher):
            owns_group = not process_group.is_joined()
            _set_device(device)
            if owns_group and launcher.dist_backend is not None:
                import torch.distributed as dist

                dist.init_process_group(launcher.dist_backend, init_method="env://")
                process_group.bind_device(device)
            try:
                return function(*args, **kwargs)
            finally:
                if owns_group:
                    process_group.leave()
    finally:
        del store


@contextmanager
def _environment(context: Context, launcher: RankInfo) -> Iterator[None]:
    """Set a rank's variables in the block. The visible GPUs don't change: the process may already use them."""
    assignment = Assignment(
        generation=0,
        rank=0,
        local_rank=0,
        node_rank=0,
        world_size=1,
        local_world_size=1,
        num_nodes=1,
        master_addr=context.master_addr,
        master_port=context.master_port,
        restart_count=0,
        devices=(),
        own_devices=(),
        predecessors=(),
    )
    variables = rank_env(
        assignment,
        run_id=context.run_id,
        max_restarts=launcher.max_restarts,
        error_file="",
        virtual_local_rank=False,
        use_gpu=False,
        role=launcher.role_name,
    )
    del variables["CUDA_VISIBLE_DEVICES"], variables["TORCHELASTIC_ERROR_FILE"]
    previous = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@contextmanager
def _context(context: Context) -> Iterator[None]:
    previous = get_context()
    enter_context(context)
    try:
        yield
    finally:
        enter_context(previous)


def _set_device(device: str) -> None:
    if device != "cpu":
        import torch

        torch.cuda.set_device(device)
