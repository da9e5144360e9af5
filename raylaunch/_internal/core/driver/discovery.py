"""Finds the Ray clusters on this host, for drivers and subcommands that weren't given an address.

Connecting to the wrong cluster is a security risk: the process sends its Ray token to the cluster, and a driver also
sends its code and its environment. Ray's own discovery trusts the command line of any process, and an address file that
any user can write. raylaunch therefore never passes ``None`` or ``"auto"`` to ``ray.init``. It connects only to an
address that the user has given, or to the cluster of a raylet that the current user runs. Even root, which has access
to every user's cluster, follows this rule.
"""

from __future__ import annotations

import contextlib
import glob
import json
import os
import re
import shlex
import stat
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil

from raylaunch._internal.core.coordinator.journal import ray_session_prefixes
from raylaunch._internal.core.system import own_ray, shared_folders
from raylaunch._internal.options.spellings import name_in, spelled

NO_CLUSTER = "no Ray cluster of yours runs on this machine"
#: Ray 2.60 gives the entry point of a submitted job this variable, with the job's metadata and its runtime_env.
RAY_JOB_CONFIG = "RAY_JOB_CONFIG_JSON_ENV_VAR"
#: The format of a cluster address. It is strict because addresses from other users' command lines appear in messages.
_ADDRESS = re.compile(r"[\w.:%\[\]-]+:[0-9]{1,5}", re.ASCII)

#: Each node of a job's cluster (`job_cluster/`) has a private directory, whose name begins with this prefix.
JOB_DIRECTORY_PREFIX = "raylaunch."
#: The longest path under which such a directory leaves room for Ray's sockets, whose paths are limited to 107 bytes.
MAX_JOB_ROOT_LENGTH = 20


@dataclass(frozen=True)
class Raylet:
    """A process whose command line looks like a raylet's. Any user can fake such a process.

    Attributes:
        process: The process itself.
        uid: The real user id of the process.
        is_own: Whether the current user has started the process. Only then can the attributes below be trusted.
        address: The address of the cluster's head.
        socket: The path of the raylet's Unix socket.
        ray_session_dir: The path of Ray's session directory.
        node_id: The id of the raylet's node.
    """

    process: psutil.Process
    uid: int
    is_own: bool
    address: str
    socket: Path
    ray_session_dir: str
    node_id: str = ""

    def belongs_to_job(self) -> bool:
        """Return whether the launchers of a job have formed this cluster, so that it exits with that job."""
        return Path(self.ray_session_dir).parent.parent.name.startswith(JOB_DIRECTORY_PREFIX)

    def has_port_of(self, address: str) -> bool:
        """Return whether `address` has this cluster's port. Hosts aren't compared, because they have many names."""
        return self.address.rpartition(":")[2] == address.rpartition(":")[2]

    def has_ray_session_under(self, directory: str) -> bool:
        return Path(self.ray_session_dir).resolve().is_relative_to(Path(directory).resolve())

    def is_started_by_ray_init(self) -> bool:
        """Return whether a program has started this cluster with `ray.init`, so that it exits with that program.

        The name of Ray's session directory ends with the pid of the process that started the head node (Ray 2.60). This
        method checks whether that process is the raylet's parent. In containers the pids can match by coincidence, so
        the method also checks that the same parent has started a GCS server.
        """
        with contextlib.suppress(psutil.Error):
            parent = psutil.Process(self.process.ppid())
            if self.ray_session_dir.endswith(f"_{parent.pid}") and not _is_ray_start(parent):
                gcs_info = {"name": "gcs_server", "ppid": parent.pid}
                return any(process.info == gcs_info for process in psutil.process_iter(["name", "ppid"]))
        return False


def raylets() -> list[Raylet]:
    """Return the raylets of all users on this machine."""
    all_raylets = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):  # The process has exited, or is hidden from this user.
            options = {}
            for argument in process.cmdline():
                name, _, value = argument.partition("=")
                options[name] = value

            address = options.get("--gcs-address", "")
            if "--raylet_socket_name" in options and _ADDRESS.fullmatch(address):
                raylet = Raylet(
                    process=process,
                    uid=process.uids().real,
                    is_own=_is_started_by_current_user(process),
                    address=address,
                    socket=Path(options["--raylet_socket_name"]),
                    ray_session_dir=options.get("--session_dir", ""),
                    node_id=options.get("--node_id", ""),
                )
                all_raylets.append(raylet)
    return all_raylets


def own_clusters() -> dict[str, list[Raylet]]:
    """Return the current user's raylets on this machine, by the address of their cluster.

    A raylet in a container is left out if its socket can't be reached from here.
    """
    clusters: dict[str, list[Raylet]] = {}
    for raylet in raylets():
        if raylet.is_own and os.access(raylet.socket, os.W_OK):
            clusters.setdefault(raylet.address, []).append(raylet)
    return clusters


def ray_job_id(environ: Mapping[str, str]) -> str | None:
    """Return the submission id of the Ray job whose entry point has this environment, or None outside a Ray job."""
    try:
        return str(json.loads(environ[RAY_JOB_CONFIG])["metadata"]["job_submission_id"])
    except (KeyError, TypeError, ValueError):
        return None


def requested_address(address: str | None) -> tuple[str, str]:
    """Return the name and the value of the setting that selects the cluster. The value is "" if nothing is set.

    As for `ray.init`, RAY_ADDRESS takes precedence over the address "auto".
    """
    if address in (None, "", "auto") and os.environ.get("RAY_ADDRESS"):
        return "RAY_ADDRESS", os.environ["RAY_ADDRESS"]
    return name_in(spelled("address", "--address")), address or ""


def cluster_to_join(*, below: str | None) -> str:
    """Return the address of the cluster that a driver uses by default, or "" if there is no suitable cluster.

    The cluster of the most recent `ray start` is preferred. A cluster that another program has started with `ray.init`
    is never chosen, because it exits with that program. The same holds for the cluster of a job.

    Args:
        below: Restricts the search to clusters whose session directory is under this directory. The restriction doesn't
            apply to the cluster of the most recent `ray start`.
    """
    persistent_raylets = []
    for cluster_raylets in own_clusters().values():
        is_temporary = any(raylet.belongs_to_job() or raylet.is_started_by_ray_init() for raylet in cluster_raylets)
        if not is_temporary:
            persistent_raylets.append(cluster_raylets[0])

    preferred_address = last_started_address()
    candidates = [raylet for raylet in persistent_raylets if raylet.address == preferred_address]
    candidates += [raylet for raylet in persistent_raylets if raylet.has_port_of(preferred_address)]
    candidates += [raylet for raylet in persistent_raylets if not below or raylet.has_ray_session_under(below)]
    return candidates[0].address if candidates else ""


def job_directory_roots() -> list[str]:
    """Return the directories in which a job's launcher tries to create its node's directory, the preferred one first.

    /tmp precedes TMPDIR, because a batch system's TMPDIR is unknown in the shell in which the user calls a subcommand.
    """
    chosen_root = os.environ.get("RAY_TMPDIR", "")
    if os.path.isabs(chosen_root) and len(os.fsencode(chosen_root)) <= MAX_JOB_ROOT_LENGTH:
        return [chosen_root]
    roots = dict.fromkeys(["/tmp", os.environ.get("TMPDIR", ""), "/dev/shm"])  # noqa: S108 - see JOB_DIRECTORY_PREFIX
    return [root for root in roots if os.path.isabs(root) and len(os.fsencode(root)) <= MAX_JOB_ROOT_LENGTH]


def ray_session_directories() -> list[str]:
    """Return the session directories of all present and past clusters on this host. They may belong to any user."""
    # Ray's session directories are named `session_YYYY-...`. The "2" excludes the link `session_latest`.
    patterns = [f"{glob.escape(prefix)}2*" for prefix in ray_session_prefixes()]
    patterns += [f"{glob.escape(root)}/{JOB_DIRECTORY_PREFIX}*/ray/session_2*" for root in job_directory_roots()]
    return [directory for pattern in patterns for directory in glob.glob(pattern)]


def kept_journals_directory() -> str:
    """Return the directory with the copies of jobs' session directories, which contain only journals and metrics."""
    state_home = os.path.expanduser(os.environ.get("XDG_STATE_HOME") or "~/.local/state")
    return os.path.join(state_home, "raylaunch")


def address_file() -> Path:
    """Return the path of the file in which `ray start` leaves the address of its cluster."""
    return Path(own_ray.temp_root(), "ray", "ray_current_cluster")


def last_started_address() -> str:
    """Return the address in Ray's address file, or "" if the file is missing or another user may have planted it.

    Use the address only to choose among the user's raylets. The file outlives a cluster that was killed, and another
    user may then listen on its port.
    """
    try:
        return shared_folders.read_bytes(address_file()).decode(errors="replace").strip()
    except OSError:
        return ""


def with_other_users_clusters(message: str) -> str:
    """Extend a message about a missing cluster with advice about the clusters of other users, if there are any."""
    advice = describe_other_users_clusters()
    return f"{message}. {advice}" if advice else message


def describe_other_users_clusters() -> str:
    """Return advice on how to use the clusters of other users on this host. The text is empty if there are none."""
    foreign_raylets = [
        raylet
        for raylet in raylets()
        if not raylet.is_own and not raylet.belongs_to_job() and not raylet.is_started_by_ray_init()
    ]
    owners = {raylet.address: raylet.uid for raylet in foreign_raylets}
    return ". ".join(
        f"The Ray at {address} belongs to the user with the id {uid}, and is used only if you name it: if you trust"
        f" that user, set RAY_ADDRESS={shlex.quote(address)}"
        for address, uid in sorted(owners.items())
    )


def _is_started_by_current_user(process: psutil.Process) -> bool:
    """Return whether the current user has started a process. Only then can its command line be trusted.

    The owner of /proc/PID and the effective user id are not sufficient, because both are root when any user runs a
    setuid program. Programs such as sudo even change their real user id to root. If the current user is root, this
    function therefore also requires that the executable isn't setuid.
    """
    user = os.geteuid()
    if set(process.uids()) != {user}:
        return False
    if user != 0:
        return True

    try:
        program = os.stat(f"/proc/{process.pid}/exe")
    except OSError:
        return False
    return not program.st_mode & stat.S_ISUID


def _is_ray_start(process: psutil.Process) -> bool:
    """Return whether a process is `ray start --block`, which stays the parent of its node's processes."""
    return {"start", "--block"} <= set(process.cmdline())
