"""Starts and stops the Ray node of one launcher, with `ray start` under a keeper (`keeper.py`)."""

from __future__ import annotations

import contextlib
import glob
import os
import pickle
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.node.helper_process import HelperError, read_log_tail
from raylaunch._internal.core.node.processes import ProcessHandle
from raylaunch._internal.core.protocol.control_page import RankSteps, read_steps
from raylaunch._internal.core.protocol.rank_link import CONTROL_PAGE_SUFFIX
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.core.system.cgroups import usable_cpus
from raylaunch._internal.core.system.env import JOB_DIRECTORY, NODE_RANK_REQUEST
from raylaunch._internal.core.system.optional_files import read_or_empty
from raylaunch._internal.core.system.paths import AGENT_DIRECTORY_PREFIX
from raylaunch._internal.core.system.procfs import own_process
from raylaunch._internal.core.system.ray_limits import object_store_bytes, save_address_space
from raylaunch._internal.job_cluster import keeper, slurm
from raylaunch._internal.job_cluster.job import Job, NodeEndedError

#: How long `ray start` may take, in seconds. Importing Ray from a busy network file system can take a minute.
START_TIMEOUT = 180.0
#: How long a raylet may take to sign off, in seconds.
LEAVE_TIMEOUT = 3.0
#: Runs the `ray` command of this Python, which needn't be on PATH. The working directory is removed from sys.path.
#: `ray start` has no option to omit the server for Ray Client, but omits it if grpcio seems absent (Ray 2.60, ADR 22).
_RAY_COMMAND = (
    sys.executable,
    "-c",
    """import sys
del sys.path[0]
from ray.scripts import scripts
from raylaunch._internal.private_apis import ray_private
scripts.get_ray_client_dependency_error = ImportError
try:
    with ray_private.supervise_raylet_start():
        scripts.main()
except ConnectionError as error:
    sys.exit(str(error))""",
)


class RayNode:
    """A Ray node that is starting or running.

    Attributes:
        directory: The node's private directory, which remains after the job, because it contains the logs.
    """

    def __init__(self, directory: str, keeper_handle: ProcessHandle) -> None:
        self.directory = directory
        self._keeper = keeper_handle

    def is_alive(self, *, after: float = 0.0) -> bool:
        """Return whether the node is still starting or running after the given number of seconds."""
        return not self._keeper.wait(after)

    def cluster_address(self) -> str:
        """Return the address of the cluster, or "" until `ray start` has finished. Its last step writes this file."""
        return read_or_empty(f"{self.directory}/ray/ray_current_cluster").strip()

    def node_id(self) -> str:
        """Return the node's id in Ray, or "" if the raylet isn't running."""
        raylet = self._raylet()
        return "" if raylet is None else raylet.node_id

    def read_ranks(self) -> list[RankSteps]:
        """Return the control pages of the node's ranks. A page exists from a notice until its worker has exited."""
        pages = Path(self.directory).glob(f"{AGENT_DIRECTORY_PREFIX}*/*{CONTROL_PAGE_SUFFIX}")
        return [read_steps(page) for page in pages]

    def leave_cluster(self) -> None:
        """Let the raylet sign off. Otherwise Ray 2.60 would wait for minutes if the host then vanished."""
        if raylet := self._raylet():
            with contextlib.suppress(psutil.Error):
                raylet.process.terminate()
            self._keeper.wait(LEAVE_TIMEOUT)

    def _raylet(self) -> discovery.Raylet | None:
        for raylet in discovery.raylets():
            if raylet.is_own and raylet.has_ray_session_under(self.directory):
                return raylet
        return None

    def failure(self, problem: str) -> ConnectionError:
        """Return the error for a node that has failed. `problem` completes the sentence "Ray ..."."""
        message = f"Ray {problem} on {socket.gethostname()}. Its logs are in {self.directory}/ray/session_latest/logs"
        if self.cluster_address():
            return NodeEndedError(message)
        lines = read_log_tail(self.directory, keeper.LOG_NAME).splitlines()
        last_lines = [line for line in lines[-10:] if not own_ray.is_expected_error(line)]
        return ConnectionError("\n  ".join([f"{message}. The output of `ray start` ends with:", *last_lines]))


@contextlib.contextmanager
def ray_node(
    job: Job, role_options: list[str], log: Callable[[str], None], *, head_directory: str = ""
) -> Iterator[RayNode]:
    """Begin to start a Ray node, and kill all of its processes when the block exits.

    Args:
        job: The launcher's job.
        role_options: The options of `ray start` that differ between the head and a follower.
        log: Called with messages for the user.
        head_directory: For a follower, the directory of the head's node.

    Raises:
        ConnectionError: The node's directory or its keeper can't be created.
    """
    directory = _make_directory(head_directory)
    # The log monitor forwards the output of tasks and actors, which the driver of a script doesn't show.
    needs_log_monitor = job.rank_command is None
    command = (
        *_RAY_COMMAND,
        "start",
        *role_options,
        *_resource_options(job, log),
        f"--temp-dir={directory}/ray",
        f"--include-log-monitor={needs_log_monitor}",
        # Port 0 selects a free port, so that jobs can share a machine. Ray's other ports are free ones by default.
        "--min-worker-port=0",
        "--max-worker-port=0",
        "--dashboard-agent-listen-port=0",
    )
    environ = {**own_ray.VARIABLES, **save_address_space(), **os.environ, JOB_DIRECTORY: directory}
    environ.pop("RAY_ADDRESS", None)
    if job.node_rank is not None:
        environ[NODE_RANK_REQUEST] = str(job.node_rank)

    settings = keeper.KeeperSettings(
        owner=own_process(),
        marker=(JOB_DIRECTORY, directory),
        command=command,
        cwd=os.getcwd(),
        job_directory=directory,
        pickled_rank_command=pickle.dumps(job.rank_command),
        forkserver_config=job.forkserver_config,
    )
    try:
        node_keeper = keeper.Keeper(settings, log_directory=directory, environ=environ)
    except (HelperError, OSError) as error:
        raise ConnectionError(f"Ray can't start on {socket.gethostname()}: {error}") from error

    with contextlib.closing(node_keeper):
        yield RayNode(directory, node_keeper.handle)


def _make_directory(head_directory: str) -> str:
    """Create the node's private directory, with a path that is short enough for Ray's sockets.

    A follower prefers the head's path, because the driver's messages give the paths of log files on other nodes.
    """
    if os.path.dirname(head_directory) in discovery.job_directory_roots():
        with contextlib.suppress(OSError):  # The directory exists if the head is on this host.
            os.mkdir(head_directory, mode=0o700)
            return head_directory

    problems = []
    for root in discovery.job_directory_roots():
        try:
            return tempfile.mkdtemp(prefix=discovery.JOB_DIRECTORY_PREFIX, dir=root)
        except OSError as error:
            problems.append(f"{root}: {error.strerror}")
    raise ConnectionError(
        f"Ray has no directory for its sockets and logs on {socket.gethostname()} ({'; '.join(problems)}). Set"
        f" RAY_TMPDIR to a local directory whose path has at most {discovery.MAX_JOB_ROOT_LENGTH} characters"
    )


def _resource_options(job: Job, log: Callable[[str], None]) -> list[str]:
    """Return the options of `ray start` that limit the node to the launcher's resources."""
    allocation = slurm.allocation(os.environ)
    # torchrun starts any number of workers on a node. Ray's CPUs are only counted, so the node can declare more.
    cpus = max(allocation.cpus or usable_cpus(), job.min_cpus)
    options = [f"--num-cpus={cpus}"]

    if allocation.gpus is not None:
        options.append(f"--num-gpus={allocation.gpus}")
    if allocation.gpus == 0 and glob.glob(slurm.GPU_DEVICE_FILES):
        log(
            f"the job has none of the GPUs of {socket.gethostname()}. Request them with --gpus-per-node, or list them"
            " in CUDA_VISIBLE_DEVICES if your Slurm doesn't allocate GPUs"
        )

    if store_bytes := object_store_bytes(allocation.memory_bytes):
        options.append(f"--object-store-memory={store_bytes}")
        if allocation.memory_bytes is not None:
            options.append(f"--memory={max(0, allocation.memory_bytes - store_bytes)}")
    return options
