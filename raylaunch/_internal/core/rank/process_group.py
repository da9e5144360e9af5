"""Creates and destroys the torch process group of a generation.

Every spare calls `open_store`, because any spare may become rank 0. The coordinator announces the address and port of
rank 0's store as MASTER_ADDR and MASTER_PORT. Each rank then calls `join`, and calls `leave` after train_fn returns.

torch is imported inside the functions, because the agent imports this module too and must not load torch.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import socket
import sys
import threading
from typing import TYPE_CHECKING, NoReturn

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.system import cuda_driver
from raylaunch._internal.core.system.background import call_within
from raylaunch._internal.core.system.env import FAKE_GPUS, visible_devices
from raylaunch._internal.failures.classification import JoinError, is_collateral
from raylaunch._internal.failures.errors import RaylaunchError
from raylaunch._internal.private_apis import torch_private

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup, TCPStore

#: gloo's error message (torch 2.13) if GLOO_SOCKET_IFNAME names no usable interface. gloo appends the variable's value.
_NO_ADDRESS = "Unable to find address for: "


class JoinSetupError(RaylaunchError):
    """This rank can't join a process group on this node. A restart would not help."""


class DeviceError(RaylaunchError):
    """CUDA failed or hung during its initialization on this node. Another node may work."""


def open_store(host: str, port: int = 0, *, on_all_addresses: bool = False) -> tuple[TCPStore, int]:
    """Start a TCPStore server, and return the store and its port. The server runs as long as the store object exists.

    By default, the server listens on a free port, and only on the address `host`. With `on_all_addresses`, it listens
    as torchrun's store does.

    If this process becomes rank 0, `init_process_group` reuses this server, because torch shares a `multi_tenant`
    server between stores with the same port. The port thus stays bound, and no other process can take it between its
    announcement and its use. For a script, the store lives in a separate process, and all ranks are clients.
    """
    import torch.distributed as dist

    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    is_dual_stack = on_all_addresses and socket.has_dualstack_ipv6()
    # `create_server` sets SO_REUSEADDR, because the previous generation's connections may linger on the port.
    with socket.create_server(
        ("", port) if on_all_addresses else address,
        family=socket.AF_INET6 if is_dual_stack else family,
        dualstack_ipv6=is_dual_stack,
    ) as listener:
        port = listener.getsockname()[1]
        store = dist.TCPStore(
            host,
            port,
            world_size=None,
            is_master=True,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=listener.detach(),  # The server takes ownership of the socket (torch 2.13).
        )
    return store, port


def device_of(assignment: Assignment, *, use_gpu: bool, virtual_local_rank: bool) -> str:
    """Return the rank's torch device as a string, such as `cuda:1` or `cpu`."""
    index, _ = visible_devices(assignment, virtual_local_rank=virtual_local_rank)
    return f"cuda:{index}" if use_gpu else "cpu"


def join(
    assignment: Assignment,
    *,
    backend: str | None,
    use_gpu: bool,
    virtual_local_rank: bool,
    timeout: float,
    collective_timeout: float,
) -> None:
    """Select the rank's device, and join the process group that the environment variables describe.

    With gloo, all ranks are connected when this function returns. With NCCL, torch up to 2.14 only contacts the store
    here, and connects the ranks at the first collective. Since 2.15, torch creates NCCL's communicator here, so
    `timeout` includes NCCL's start, and any NCCL_* variables that train_fn sets come too late. If `backend` is None,
    train_fn is expected to call `init_process_group` itself.

    The whole call may take `timeout` seconds. Initializing CUDA may take only half as long, so that a rank with a hung
    GPU fails before its peers time out. To enforce these timeouts, the work runs in a separate thread. The `timeout`
    argument of `init_process_group` is unsuitable for three reasons (torch 2.13):

    - It becomes the timeout of the user's collectives, so it must be `collective_timeout`.
    - It applies to each phase separately. Failing takes 2.3 times the timeout if the store refuses connections, and 5
      times the timeout if gloo can't connect all pairs of ranks.
    - It has no effect if rank 0 is stopped (SIGSTOP), because TCPStore then waits forever.

    The thread keeps running after a timeout. That is harmless, because the failed worker is killed and replaced.

    Raises:
        JoinError: A peer is missing or unreachable.
        DeviceError: CUDA failed or hung on this node.
        JoinSetupError: The installation or configuration is wrong, so a restart would not help.
    """
    import torch.distributed as dist

    # A value with a colon lists several backends, such as "cpu:gloo,cuda:nccl" (torch 2.13), and isn't checked here.
    if backend is not None and ":" not in backend and not dist.is_backend_available(backend):
        raise JoinSetupError(f"backend={backend!r}: torch on {socket.gethostname()} doesn't support this backend")

    device = device_of(assignment, use_gpu=use_gpu, virtual_local_rank=virtual_local_rank)
    errors: list[BaseException] = []
    device_selection_finished = threading.Event()

    def initialize() -> None:
        try:
            try:
                # CUDA's current device is per thread. Without this call, NCCL would use cuda:0 in every rank.
                _select_device(device)
            finally:
                device_selection_finished.set()
            if backend is not None:
                dist.init_process_group(backend, init_method="env://", timeout=dt.timedelta(seconds=collective_timeout))
                if len(assignment.own_devices) == 1:  # A rank with several GPUs may use any of them.
                    bind_device(device)
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=initialize, name="raylaunch-join", daemon=True)
    deadline = Deadline(timeout)
    thread.start()
    if not device_selection_finished.wait(timeout / 2):
        raise DeviceError(
            f"{device} on {socket.gethostname()} doesn't respond: CUDA has not started after {timeout / 2:g} s. Reset"
            " the GPU, or restart the node"
        )
    thread.join(deadline.remaining)
    if thread.is_alive():
        raise _join_error(assignment, f"not finished after {timeout:g} s")
    if errors:
        _raise_with_explanation(errors[0], assignment)

    # Select the device for the calling thread too, which will run train_fn.
    _select_device(device)


def _raise_with_explanation(error: BaseException, assignment: Assignment) -> NoReturn:
    """Raise a more helpful exception for a known error of `init_process_group`, or else raise `error` itself."""
    text = str(error)
    if _NO_ADDRESS in text:
        interface = text.partition(_NO_ADDRESS)[2]
        raise JoinSetupError(f"gloo finds no address for {interface}") from error
    if is_collateral(error):
        first_line = text.partition("\n")[0]
        _, title, last_nccl_error = text.partition("\nLast error:\n")  # `Ending.describe` quotes this part.
        raise _join_error(assignment, first_line, details=title + last_nccl_error) from error
    raise error


def bind_device(device: str) -> None:
    """Bind the NCCL backend of the default process group to the rank's device, if torch would guess the wrong device.

    If the first collective is a barrier, torch up to 2.14 runs it on device `rank % device_count`. That guess is wrong
    if nodes have different numbers of ranks, and the next collective then deadlocks. ADR 26 explains why passing
    `device_id` to `init_process_group` isn't a solution.
    """
    import torch
    import torch.distributed as dist

    if device == "cpu" or "cuda:nccl" not in dist.get_backend_config():
        return

    rank_device = torch.device(device)
    group = dist.group.WORLD
    assert group is not None, "the rank has joined the process group"
    if group.bound_device_id is not None:  # Since 2.15, torch binds the group to the device LOCAL_RANK itself.
        return
    guessed_index = dist.get_rank() % torch.cuda.device_count()
    if rank_device.index != guessed_index:
        torch_private.bind_backend(group, rank_device)


def current() -> ProcessGroup | None:
    """Return the default process group, or None."""
    return sys.modules["torch.distributed"].group.WORLD if is_joined() else None


def is_joined() -> bool:
    """Return whether this process has a default process group, without importing torch."""
    dist = sys.modules.get("torch.distributed")
    return dist is not None and dist.is_available() and dist.is_initialized()


def leave(seconds: float = 10.0) -> None:
    """Destroy the process group, if there is one. Peers that are waiting for this rank then fail immediately.

    NCCL may block here while it waits for the peers, so this function gives up after `seconds`. It never raises.
    """
    if not is_joined():
        return

    with contextlib.suppress(Exception):  # The process group may be broken, or the call may time out.
        call_within(seconds, sys.modules["torch.distributed"].destroy_process_group)


def _select_device(device: str) -> None:
    """Initialize CUDA, check that it works, and make `device` the current device of this thread."""
    if device == "cpu" or os.environ.get(FAKE_GPUS):
        return

    # torch 2.13 holds the GIL while it initializes CUDA, so no other thread could report a hang.
    # Initialize the CUDA driver through ctypes first, because ctypes releases the GIL during the call.
    error = cuda_driver.initialize()
    import torch

    if not torch.backends.cuda.is_built():
        raise JoinSetupError(
            f"use_gpu=True, but torch {torch.__version__} was built without CUDA on {socket.gethostname()}: install a"
            f" build with CUDA there, or train on CPUs: use_gpu=False (ElasticLauncher: devices='cpu')"
        )
    if error and torch.version.cuda:
        raise DeviceError(f"on {socket.gethostname()}, {cuda_driver.describe(error)}; {cuda_driver.remedy(error)}")
    if problem := cuda_driver.describe_old_driver(torch.version.cuda):
        raise DeviceError(f"on {socket.gethostname()}, {problem}; {cuda_driver.OLD_DRIVER_REMEDY}")
    if not torch.cuda.is_available():
        raise RaylaunchError(
            f"use_gpu=True, but torch sees no GPU here: is torch {torch.__version__} built for this node's driver? "
            f"CUDA_VISIBLE_DEVICES={os.environ.get('CUDA_VISIBLE_DEVICES')!r}"
        )

    mask = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    # Ask CUDA itself. torch counts devices through NVML, which follows the current mask even if CUDA ignores it.
    if cuda_driver.device_count() > len(mask.split(",")):
        raise JoinSetupError(
            f"CUDA shows more GPUs on {socket.gethostname()} than this run's, which are {mask}: a module in preload has"
            f" initialized CUDA before the rank had its GPUs. Remove that module from preload"
        )
    torch.cuda.set_device(device)  # This creates the CUDA context.


def _join_error(assignment: Assignment, reason: str, *, details: str = "") -> JoinError:
    return JoinError(
        f"rank {assignment.rank} of {assignment.world_size} could not join the process group at "
        f"{assignment.master_addr}:{assignment.master_port} (GLOO_SOCKET_IFNAME="
        f"{os.environ.get('GLOO_SOCKET_IFNAME', '')!r}): {reason}. Another rank is missing, or a firewall or a wrong "
        f"network interface blocks the connection{details}"
    )
