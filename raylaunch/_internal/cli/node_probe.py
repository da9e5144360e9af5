"""The actor with which `raylaunch doctor` inspects a node."""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import json
import math
import os
import resource
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping

import ray

from raylaunch._internal.core.node.processes import kill_and_wait
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system import cuda_driver, shared_folders
from raylaunch._internal.core.system.optional_files import read_or_empty
from raylaunch._internal.core.system.paths import log_root
from raylaunch._internal.core.system.procfs import status_fields
from raylaunch._internal.core.system.versions import versions

#: How long torch may take to count the GPUs, in seconds.
TORCH_TIMEOUT = 35.0
CONNECT_TIMEOUT = 5.0
#: A connection needs only small packets, so it works despite a wrong MTU. The second block fills the largest packet of
#: any link. The first block fits into one jumbo frame, because Linux's bridges don't check packets in a batch (GSO).
BLOCK_SIZES = (8000, 128 << 10)
BLOCK_TIMEOUT = 10.0
NO_CONNECTION = "no connection to"
NO_LARGE_PACKETS = "a connection, but no large packets from"
_TORCH_SCRIPT = "import json, torch; print(json.dumps([torch.cuda.device_count(), torch.version.cuda]))"
_CAP_IPC_LOCK = 1 << 14  # linux/capability.h


@dataclasses.dataclass(frozen=True)
class NodeInfo:
    """A node's versions, GPUs and limits."""

    #: The node's name in messages.
    node: str
    host: str
    versions: dict[str, str]
    #: The number of GPUs according to Ray.
    ray_gpus: int
    #: The number of GPUs according to torch, or an error message if torch can't count them.
    torch_gpus: int | str
    free_shm: int
    free_disk: int
    log_root: str
    open_files: int
    #: How many bytes a worker may lock for RDMA (`ulimit -l`), possibly infinite. It is None without an RDMA device.
    locked_memory: float | None
    #: The error code of `cuInit`, or 0.
    cuda_error: int = 0
    #: Why NVIDIA's driver is too old for torch, or "".
    old_driver: str = ""
    #: Whether the machine has an RDMA device, even if a container lacks the device's file.
    has_rdma: bool = False


class NodeProbe:
    """A Ray actor that inspects the node on which it runs."""

    def facts(self, name: str, ray_gpus: int) -> NodeInfo:
        root = log_root()
        shm = "/dev/shm"  # noqa: S108 - NCCL and DataLoader use it
        torch_gpus, torch_cuda = _ask_torch() if ray_gpus else (0, None)
        rdma_files = glob.glob("/dev/infiniband/uverbs*")
        return NodeInfo(
            node=name,
            host=ray.util.get_node_ip_address(),
            versions=versions(),
            ray_gpus=ray_gpus,
            torch_gpus=torch_gpus,
            old_driver=cuda_driver.describe_old_driver(torch_cuda),
            cuda_error=cuda_driver.probe(_unmasked_environment()) if ray_gpus else 0,
            free_shm=shutil.disk_usage(shm).free if os.path.isdir(shm) else 0,
            free_disk=shutil.disk_usage(root if os.path.isdir(root) else os.path.dirname(root)).free,
            log_root=root,
            open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            locked_memory=_lockable_memory() if rdma_files else None,
            has_rdma=bool(rdma_files) or _has_active_rdma_port(),
        )

    def listen(self) -> tuple[str, int]:
        """Send blocks of data to each peer that connects to a free port, and return the endpoint."""
        host = ray.util.get_node_ip_address()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family)
        threading.Thread(target=_serve_blocks, args=(listener,), daemon=True).start()
        return host, int(listener.getsockname()[1])

    def unreachable(self, peers: Mapping[str, tuple[str, int]]) -> dict[str, str]:
        """Return the problem with each peer whose blocks don't arrive, as words that precede the peer's name."""
        problems = {}
        for name, address in peers.items():
            try:
                connection = socket.create_connection(address, CONNECT_TIMEOUT)
            except OSError:
                problems[name] = NO_CONNECTION
                continue
            connection.settimeout(BLOCK_TIMEOUT)
            with connection, connection.makefile("rb") as stream:
                try:
                    for size in BLOCK_SIZES:
                        connection.sendall(b"?")
                        stream.read(size)
                except OSError:
                    problems[name] = NO_LARGE_PACKETS
        return problems

    def ping(self) -> None:
        """Do nothing. The answer shows that the node is still in the cluster."""

    def kill(self, process: Process) -> None:
        kill_and_wait(process, seconds=0)

    def remove_logs(self, run_id: str) -> None:
        with contextlib.suppress(OSError), shared_folders.own_folder(log_root()) as root:
            shutil.rmtree(root / run_id, ignore_errors=True)


def _serve_blocks(listener: socket.socket) -> None:
    def send_blocks(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            for size in BLOCK_SIZES:
                connection.recv(1)  # The peer requests each block separately.
                connection.sendall(bytes(size))

    while True:
        connection, _ = listener.accept()
        # A faulty link blocks its sender, and must not delay the other peers.
        threading.Thread(target=send_blocks, args=(connection,), daemon=True).start()


def _has_active_rdma_port() -> bool:
    # Unlike `Path.glob`, `glob.glob` ignores all errors of the directories.
    return any("ACTIVE" in read_or_empty(path) for path in glob.glob("/sys/class/infiniband/*/ports/*/state"))


def _lockable_memory() -> float:
    """Return how many bytes this process may lock. With CAP_IPC_LOCK, which Pods often have, no limit applies."""
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    capabilities = int(status_fields(os.getpid())["CapEff"], 16)
    return math.inf if limit == resource.RLIM_INFINITY or capabilities & _CAP_IPC_LOCK else limit


def _unmasked_environment() -> dict[str, str]:
    """Return the environment without CUDA_VISIBLE_DEVICES, which Ray uses to hide the GPUs from this actor."""
    return {name: value for name, value in os.environ.items() if name != "CUDA_VISIBLE_DEVICES"}


def _ask_torch() -> tuple[int | str, str | None]:
    """Return how many GPUs torch sees on this node (or why it can't count them), and its version of CUDA."""
    environ = _unmasked_environment()
    command_line = [sys.executable, "-c", _TORCH_SCRIPT]
    try:
        result = subprocess.run(
            command_line, env=environ, capture_output=True, errors="replace", timeout=TORCH_TIMEOUT, check=True
        )
        gpu_count, cuda_version = json.loads(result.stdout.splitlines()[-1])
    except subprocess.CalledProcessError as error:
        last_line = (error.stderr.strip().splitlines() or [f"exit code {error.returncode}"])[-1]
        return f"torch can't be imported: {last_line}", None
    except (subprocess.TimeoutExpired, OSError, ValueError, IndexError) as error:
        return f"torch gives no answer: {type(error).__name__}", None
    return gpu_count, cuda_version
