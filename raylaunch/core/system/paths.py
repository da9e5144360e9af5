"""The folders on a node: the run's own folder, and the folder of the logs."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch.core.system import shared_folders


def run_folder(name: str, token: str) -> str:
    """Return the run's folder on this node, and create it if needed. It holds sockets and exit records.

    Only the user that runs Ray can enter it. Other users can neither rename it nor create it first, since its name is
    derived from the run's token. It is not below Ray's folder, to which Ray 2.61 lets all users write. Raises OSError.
    """
    return make_private(run_folder_path(name, token))


def run_folder_path(name: str, token: str) -> str:
    """Return the path of the run's folder. It is in /tmp if other users could rename it beside Ray's folder.

    With `image_uri` each agent has a container of its own. Ray 2.61 lets podman share only Ray's folder with them.
    """
    context = _ray()
    shared = context.get_temp_dir()
    place = os.path.dirname(shared)
    # Several nodes can share a machine.
    known = hashlib.sha256(f"{token}-{context.get_node_id()}".encode()).hexdigest()[:16]
    if "container" not in os.environ:  # podman sets it
        shared = place if is_safe(place) else "/tmp"  # noqa: S108
    return os.path.join(shared, f"raylaunch-{name}-{known}")


def make_private(path: str) -> str:
    """Create a folder that only this user can enter, if it doesn't exist. Raises OSError."""
    shared_folders.make_folder(path)
    found = os.lstat(path)
    permissions = found.st_mode & 0o777  # A folder inherits the set-group-ID bit, as on a volume with an fsGroup.
    if found.st_uid != os.geteuid() or permissions != 0o700 or not stat.S_ISDIR(found.st_mode):
        raise PermissionError(f"{path}: must be a folder that only user {os.geteuid()} can enter; remove it")
    return path


def is_safe(folder: str) -> bool:
    """Whether files of this user in this folder are safe from being renamed by other users."""
    path = Path(folder).resolve()
    if not os.access(path, os.W_OK):
        return False
    found = [one.stat() for one in (path, *path.parents)]
    open_to_others = stat.S_IWGRP | stat.S_IWOTH
    return all(
        one.st_uid in (0, os.geteuid()) and (one.st_mode & stat.S_ISVTX or not one.st_mode & open_to_others)
        for one in found
    )


def log_root() -> str:
    """Return the default folder of logs and journals on this node. Ray's dashboard lists the files there."""
    return os.path.join(session_folder(), "logs", "raylaunch")


def make_as_rays_user(session: str, *folders: str, private: bool = False) -> None:
    """Create folders as the user that owns this Ray session, if this driver runs as root and Ray doesn't.

    Agents and ranks write to them too. Does nothing if that user can't create them.
    `private`: whether the folders, but not their parents, get mode 700.
    """
    user = os.stat(session)
    if os.geteuid() == 0 and user.st_uid != 0:
        identity: dict[str, Any] = {"user": user.st_uid, "group": user.st_gid, "extra_groups": ()}
        mode = ["-m", "700"] if private else []
        subprocess.call(["mkdir", "-p", *mode, "--", *folders], stderr=subprocess.DEVNULL, **identity)


def session_folder() -> str:
    """Return Ray's session folder on this node."""
    context = _ray()
    folder: str = os.path.join(context.get_temp_dir(), context.get_session_name())
    return folder


def _ray() -> Any:
    import ray  # `raylaunch report` needs only the names of the folders

    return ray.get_runtime_context()


@dataclass(frozen=True)
class RankFiles:
    """The files that a rank writes."""

    stdout: str
    stderr: str
    #: TORCHELASTIC_ERROR_FILE.
    error: str


def make_rank_folder(root: str, run_id: str, generation: int, rank: int) -> RankFiles:
    """Create a rank's folder. Rename the files of an earlier run with the same id. Raises OSError."""
    folder = rank_folder(root, run_id, generation, rank)
    names = ("stdout.log", "stderr.log", "error.json")
    files = RankFiles(*(os.path.join(folder, name) for name in names))
    shared_folders.make_log_folder(os.path.join(root, run_id))
    with shared_folders.own_folder(folder, create=0o777) as checked:
        for name in names:
            _set_aside(checked / name)
    for path in (files.stdout, files.stderr):  # messages name these files, even if the rank fails before it writes
        open(path, "xb", opener=shared_folders.opener).close()
    return files


def _set_aside(path: Path) -> None:
    """Add the time to the name of an earlier run's file. Remove an empty file or a link."""
    with contextlib.suppress(FileNotFoundError):
        found = path.lstat()
        if found.st_size and not stat.S_ISLNK(found.st_mode):
            path.rename(f"{path}.{time.strftime('%Y%m%d-%H%M%S', time.localtime(found.st_mtime))}")
        else:
            path.unlink()


def rank_folder(root: str, run_id: str, generation: int, rank: int) -> str:
    """Return the folder of a rank's logs."""
    return os.path.join(root, run_id, f"generation_{generation}", str(rank))


def remove_old_logs(root: str, run_id: str, generation: int, kept: int) -> None:
    """Remove the logs of a run's generations on this node, except the first and the last `kept`."""
    with contextlib.suppress(OSError), shared_folders.own_folder(os.path.join(root, run_id)) as run:
        for folder in run.glob("generation_*"):
            number = folder.name.rpartition("_")[2]
            if number.isdecimal() and 1 < int(number) <= generation - kept:
                shutil.rmtree(folder, ignore_errors=True)


def no_logs(root: str, error: OSError) -> str:
    """Return why logs can't be written, as the end of a sentence."""
    reason = f"the ranks' logs can't be written below {root}: {error.strerror}"
    if isinstance(error, PermissionError):
        return f"{reason}. Set log_dir or --log-dir to a folder of your own"
    return reason
