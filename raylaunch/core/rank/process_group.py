"""The process group of a generation: opens its store, joins it and leaves it.

A spare calls `open_store`; a rank calls `join` and later `leave`. torch is imported inside the functions.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

from raylaunch import torch_private
from raylaunch.core.protocol.commands import Assignment
from raylaunch.core.rank.collateral import JoinError, is_collateral
from raylaunch.core.system import cuda_driver
from raylaunch.core.system.env import FAKE_GPUS, visible_devices
from raylaunch.errors import RaylaunchError

if TYPE_CHECKING:
    from torch.distributed import TCPStore

#: gloo's message (torch 2.13) if GLOO_SOCKET_IFNAME is no interface or has no address. The value follows.
_NO_ADDRESS = "Unable to find address for: "


class CannotJoinError(RaylaunchError):
    """This rank can't join a process group on this node. A restart would not help."""


class DeviceError(RaylaunchError):
    """CUDA fails or hangs when it starts on this node. Another node may work."""


def open_store(host: str, port: int = 0) -> tuple[TCPStore, int]:
    """Open a store. Returns it and its port. The server runs as long as the object exists.

    It listens only on `host`; with a port that the user has chosen, on all addresses, as torchrun's store does, since
    scripts may connect to localhost.

    For a command, a process of its own holds the store.

    If rank 0 runs in this process, `env://` with MASTER_PORT=port uses the same server: torch shares servers with
    multi_tenant=True by port. So no other process can take the port between its announcement and its use.
    """
    import torch.distributed as dist

    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family, kind) as listener:
        if port:  # connections of the previous generation may remain
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            address = ("", port)
        listener.bind(address)
        port = listener.getsockname()[1]
        store = dist.TCPStore(
            host,
            port,
            world_size=None,
            is_master=True,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=listener.detach(),  # the server owns and closes it (torch 2.13)
        )
    return store, port


def device_of(assignment: Assignment, *, use_gpu: bool, virtual_local_rank: bool) -> str:
    """Return the rank's device as torch names it: `cuda:1`, or `cpu`."""
    index, _ = visible_devices(assignment, virtual_local_rank=virtual_local_rank)
    return f"cuda:{index}" if use_gpu else "cpu"


def join(
    assignment: Assignment, *, backend: str | None, use_gpu: bool, virtual_local_rank: bool, timeout: float
) -> None:
    """Select the device, then join the process group that the environment (`env.rank_env`) describes.

    With gloo, all ranks are connected to each other afterwards. NCCL connects at the first collective: here it only
    needs the store. `backend=None`: train_fn will initialise the group itself.

    All of this may take `timeout` seconds, and the initialisation of CUDA half of that: a rank whose GPU hangs must
    fail before its peers give up. A thread enforces these timeouts, because the `timeout` of init_process_group (torch
    2.13) can't:

    - It also becomes the timeout of the user's collectives.
    - It applies to each phase. An endpoint that refuses connections takes 2.3 times as long, a failing full mesh 5
    times.
    - It has no effect if rank 0 is stopped: TCPStore then waits forever.

    After a timeout the thread keeps running. The worker is then replaced, and its process ends.
    """
    import torch.distributed as dist

    # torch 2.13 also accepts several backends, such as cpu:gloo,cuda:nccl.
    if backend is not None and ":" not in backend and not dist.is_backend_available(backend):
        raise CannotJoinError(f"backend={backend!r}: torch on {socket.gethostname()} doesn't have it")
    device = device_of(assignment, use_gpu=use_gpu, virtual_local_rank=virtual_local_rank)
    errors: list[BaseException] = []
    tried_device = threading.Event()

    def initialise() -> None:
        try:
            try:
                _take_device(device)  # per thread in CUDA; otherwise NCCL of every rank would use memory on cuda:0
            finally:
                tried_device.set()
            if backend is not None:
                dist.init_process_group(backend, init_method="env://")
                if len(assignment.own_devices) == 1:  # a rank with several GPUs may use any of them
                    bind_device(device)
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=initialise, name="raylaunch-join", daemon=True)
    until = time.monotonic() + timeout
    thread.start()
    if not tried_device.wait(timeout / 2):
        raise DeviceError(
            f"{device} on {socket.gethostname()} doesn't answer: CUDA has not started after {timeout / 2:g} s. Reset"
            " the GPU, or restart the node"
        )
    thread.join(until - time.monotonic())
    if thread.is_alive():
        raise _join_error(assignment, f"not finished after {timeout:g} s")
    if errors and _NO_ADDRESS in str(errors[0]):
        reason = str(errors[0]).partition(_NO_ADDRESS)[2]
        raise CannotJoinError(f"gloo finds no address for {reason}") from errors[0]
    if errors and is_collateral(errors[0]):
        first_line = str(errors[0]).partition("\n")[0]
        detail = str(errors[0]).partition("\nLast error:\n")[2].partition("\n")[0]  # NCCL's reason
        raise _join_error(assignment, f"{first_line}: {detail}" if detail else first_line) from errors[0]
    if errors:
        raise errors[0]
    _take_device(device)


def bind_device(device: str) -> None:
    """Bind the default group's NCCL backend to the rank's device, if torch would guess another one.

    For a barrier that is the first collective, torch up to 2.14 guesses `rank % device_count`. That is wrong on nodes
    with different numbers of ranks, and the next collective deadlocks. ADR 26 says why `device_id` isn't the remedy.
    """
    import torch
    import torch.distributed as dist

    if device == "cpu" or "cuda:nccl" not in dist.get_backend_config():
        return
    own, group = torch.device(device), dist.group.WORLD
    # torch 2.16 binds the group itself.
    if group.bound_device_id is None and own.index != dist.get_rank() % torch.cuda.device_count():
        torch_private.bind_backend(group, own)


def current() -> Any:
    """Return the default process group, or None."""
    return sys.modules["torch.distributed"].group.WORLD if is_joined() else None


def is_joined() -> bool:
    """Whether this process has joined a process group."""
    dist = sys.modules.get("torch.distributed")
    return dist is not None and dist.is_available() and dist.is_initialized()


def leave(seconds: float = 10.0) -> None:
    """Leave the process group, if there is one. Peers that wait for this rank then fail at once.

    Takes at most `seconds`, since NCCL waits for its peers here. Never raises.
    """
    if not is_joined():
        return

    def destroy() -> None:
        with contextlib.suppress(Exception):  # the group may be broken
            sys.modules["torch.distributed"].destroy_process_group()

    thread = threading.Thread(target=destroy, name="raylaunch-leave", daemon=True)
    thread.start()
    thread.join(seconds)


def _take_device(device: str) -> None:
    if device == "cpu" or os.environ.get(FAKE_GPUS):
        return
    # torch (2.13) holds the GIL while CUDA starts. If the driver hung there, no thread could report it.
    error = cuda_driver.initialise()
    import torch

    if not torch.backends.cuda.is_built():
        raise CannotJoinError(
            f"use_gpu=True, but torch {torch.__version__} was built without CUDA on {socket.gethostname()}: install a"
            f" build with CUDA there, or train on CPUs: use_gpu=False (ElasticLauncher: devices='cpu')"
        )
    if error and torch.version.cuda:
        raise DeviceError(f"on {socket.gethostname()}, {cuda_driver.describe(error)}; {cuda_driver.remedy(error)}")
    if not torch.cuda.is_available():
        raise RaylaunchError(
            f"use_gpu=True, but torch sees no GPU here: is torch {torch.__version__} built for this node's driver? "
            f"CUDA_VISIBLE_DEVICES={os.environ.get('CUDA_VISIBLE_DEVICES')!r}"
        )
    mask = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    if cuda_driver.device_count() > len(mask.split(",")):  # torch's count is NVML's, which follows the new mask
        raise CannotJoinError(
            f"CUDA shows more GPUs on {socket.gethostname()} than this run's, which are {mask}: a module in preload has"
            f" initialised CUDA before the rank had its GPUs. Remove that module from preload"
        )
    torch.cuda.set_device(device)  # creates the context


def _join_error(assignment: Assignment, reason: str) -> JoinError:
    return JoinError(
        f"rank {assignment.rank} of {assignment.world_size} could not join the process group at "
        f"{assignment.master_addr}:{assignment.master_port} (GLOO_SOCKET_IFNAME="
        f"{os.environ.get('GLOO_SOCKET_IFNAME', '')!r}): {reason}. Another rank is missing, or a firewall or a wrong "
        f"network interface blocks the connection"
    )
