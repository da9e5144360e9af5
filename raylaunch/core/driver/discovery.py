"""Finds the Ray clusters on this machine, for commands and launchers that were given no address.

A process that connects to a cluster sends it Ray's token, and a launcher also sends its code and its environment. Ray's
own discovery believes the command line of every process, and an address file that every user can write. So raylaunch
never passes ``None`` or ``"auto"`` to ``ray.init``. It connects only to an address that the user has given, or to the
address of a raylet that the current user runs. This also holds for root.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from dataclasses import dataclass
from pathlib import Path

import psutil

from raylaunch.core.coordinator.journal import sessions
from raylaunch.core.system import shared_folders

NO_CLUSTER = "no Ray cluster of yours runs on this machine"
#: The form of a cluster's address. Addresses from other users' command lines are printed, so nothing else may pass.
_ADDRESS = re.compile(r"[\w.:%\[\]-]+:[0-9]{1,5}", re.ASCII)


@dataclass(frozen=True)
class Raylet:
    """A process with a raylet's command line. Any user can start such a process.

    Attributes:
        process: the process.
        uid: the real user id of the process.
        is_own: whether the current user has started the process. Only then can the other attributes be trusted.
        address: the address of the cluster's head.
        socket: the path of the raylet's Unix socket.
        session: the path of Ray's session folder.
    """

    process: psutil.Process
    uid: int
    is_own: bool
    address: str
    socket: Path
    session: str

    def has_port_of(self, address: str) -> bool:
        """Return whether the cluster's address has the same port. A host may have several names and addresses."""
        return self.address.rpartition(":")[2] == address.rpartition(":")[2]

    def is_below(self, folder: str) -> bool:
        """Return whether the session folder is inside `folder`."""
        return Path(self.session).resolve().is_relative_to(Path(folder).resolve())

    def ends_with_a_program(self) -> bool:
        """Return whether a program has started this cluster for itself, as `ray.init` does, and not `ray start`.

        A session's name ends with the pid that has started its head (Ray 2.60). In containers, a process on another
        node may have the same pid, so the parent must also have the head's control store as a child.
        """
        with contextlib.suppress(psutil.Error):
            parent = psutil.Process(self.process.ppid())
            if self.session.endswith(f"_{parent.pid}") and not _is_ray_start(parent):
                head = {"name": "gcs_server", "ppid": parent.pid}
                return any(process.info == head for process in psutil.process_iter(list(head)))
        return False


def raylets() -> list[Raylet]:
    """Return the raylets of all users on this machine."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):  # The process has ended, or is hidden.
            options = dict(word.partition("=")[::2] for word in process.cmdline())
            address = options.get("--gcs-address", "")
            if "--raylet_socket_name" in options and _ADDRESS.fullmatch(address):
                raylet = Raylet(
                    process=process,
                    uid=process.uids().real,
                    is_own=_is_own(process),
                    address=address,
                    socket=Path(options["--raylet_socket_name"]),
                    session=options.get("--session_dir", ""),
                )
                found.append(raylet)
    return found


def own_clusters() -> dict[str, list[Raylet]]:
    """Return the current user's raylets on this machine, by the address of their cluster.

    A raylet in a container is left out if its socket can't be reached from here.
    """
    clusters: dict[str, list[Raylet]] = {}
    for raylet in raylets():
        if raylet.is_own and os.access(raylet.socket, os.W_OK):
            clusters.setdefault(raylet.address, []).append(raylet)
    return clusters


def cluster_to_join(*, below: str | None) -> str:
    """Return the address of the cluster that a launcher uses if it was given no address, or "" if there is none.

    A cluster that a program has started for itself is never chosen, because it ends with that program.

    Args:
        below: a folder. Only the cluster of the last `ray start`, which is preferred, may have its session folder
            elsewhere. None: the session folder may be anywhere.
    """
    lasting = [nodes[0] for nodes in own_clusters().values() if not any(node.ends_with_a_program() for node in nodes)]
    last_started = last_started_address()
    candidates = [raylet for raylet in lasting if raylet.address == last_started]
    candidates += [raylet for raylet in lasting if raylet.has_port_of(last_started)]
    candidates += [raylet for raylet in lasting if not below or raylet.is_below(below)]
    return candidates[0].address if candidates else ""


def rays_folder() -> str:
    """Return the folder in which Ray keeps its sessions by default, usually /tmp/ray."""
    return os.path.dirname(sessions())


def address_file() -> Path:
    """Return the path of the file in which `ray start` leaves the address of its cluster."""
    return Path(rays_folder(), "ray_current_cluster")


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
    """Return a message about a missing cluster, followed by `other_users_clusters()`."""
    advice = other_users_clusters()
    return f"{message}. {advice}" if advice else message


def other_users_clusters() -> str:
    """Return sentences that name the clusters of other users on this machine and say how to use them, or ""."""
    foreign = [raylet for raylet in raylets() if not raylet.is_own and not raylet.ends_with_a_program()]
    owners = {raylet.address: raylet.uid for raylet in foreign}
    return ". ".join(
        f"The Ray at {address} belongs to the user with the id {uid}, and is used only if you name it: if you trust"
        f" that user, set RAY_ADDRESS={address}"
        for address, uid in sorted(owners.items())
    )


def _is_own(process: psutil.Process) -> bool:
    """Return whether the current user has started a process. Only then can its command line be trusted.

    The owner of /proc/PID and the effective user id don't show that: both are root for a set-user-ID program that any
    user has started. Programs such as sudo change their real user id to root's too, so root also checks the program.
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
