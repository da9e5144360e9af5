"""Defines and creates the two kinds of directory that a run uses on each node.

- The agent's directory contains sockets, exit records and control pages. It is private, and is removed with the agent.
- The log directory outlives the run. `run_folders.py` defines its layout.

Further functions locate a rank's import record, choose the working directory of a process, and wait for a file.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system import run_folders, shared_folders

#: The default root of the runs' log directories, relative to Ray's session directory or to a job's copy of it.
LOG_SUBDIRECTORY = "logs/raylaunch"
AGENT_DIRECTORY_PREFIX = "raylaunch-"


def make_agent_directory(name: str, token: str) -> str:
    """Create the agent's directory for the run called `name`, if necessary, and return its path. Raises OSError.

    Only the user who runs Ray can enter the directory. Other users can't create it first, because its name is derived
    from the secret `token`.
    """
    return shared_folders.make_private(agent_directory_path(name, token))


def import_record_path(agent_directory: str, rank: int | str, generation: int | str) -> Path:
    """Return the path of the file in which a rank lists its imports for the spares (`workers/early_imports/`)."""
    return Path(agent_directory, f"imports-{rank}-{generation}.pickle")


def agent_directory_path(name: str, token: str) -> str:
    """Return the path of the agent's directory, in a location where other users can't rename it.

    Ray 2.61 lets all users write to its temporary directory, so the agent's directory is placed next to that directory,
    or in /tmp if that location isn't safe either. The exception is a runtime_env with `image_uri`. Each agent then runs
    in its own podman container, and Ray 2.61 shares only its temporary directory with the containers.
    """
    context = _ray_context()
    ray_temp_dir = context.get_temp_dir()
    if "container" in os.environ:  # podman sets this variable.
        parent = ray_temp_dir
    elif is_safe_from_renaming(os.path.dirname(ray_temp_dir)):
        parent = os.path.dirname(ray_temp_dir)
    else:
        parent = "/tmp"  # noqa: S108

    # The node id is included because several Ray nodes can share a host.
    digest = hashlib.sha256(f"{token}-{context.get_node_id()}".encode()).hexdigest()[:16]
    return os.path.join(parent, f"{AGENT_DIRECTORY_PREFIX}{name}-{digest}")


def is_safe_from_renaming(directory: str) -> bool:
    """Return whether this user can create files in a directory, and no other user can rename those files."""
    path = Path(directory).resolve()
    if not os.access(path, os.W_OK):
        return False

    for ancestor in (path, *path.parents):
        status = ancestor.stat()
        has_trusted_owner = status.st_uid in (0, os.geteuid())
        is_writable_by_others = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        is_sticky = status.st_mode & stat.S_ISVTX
        if not has_trusted_owner or (is_writable_by_others and not is_sticky):
            return False
    return True


def log_root() -> str:
    """Return the default directory for logs and journals on this node. Ray's dashboard lists the files in it."""
    return os.path.join(ray_session_directory(), LOG_SUBDIRECTORY)


def make_as_rays_user(ray_session_dir: str, *directories: str, private: bool = False) -> None:
    """Create directories that belong to the user who runs Ray, so that agents and ranks can write to them.

    This function acts only if the driver runs as root and Ray doesn't. It ignores a failure to create a directory.

    Args:
        ray_session_dir: Ray's session directory, whose owner is taken to be the user who runs Ray.
        *directories: The directories to create.
        private: Whether to create the directories, but not their parents, with mode 700.
    """
    status = os.stat(ray_session_dir)
    if os.geteuid() == 0 and status.st_uid != 0:
        identity: dict[str, Any] = {"user": status.st_uid, "group": status.st_gid, "extra_groups": ()}
        mode = ["-m", "700"] if private else []
        subprocess.call(["mkdir", "-p", *mode, "--", *directories], stderr=subprocess.DEVNULL, **identity)


def ray_session_directory() -> str:
    context = _ray_context()
    directory: str = os.path.join(context.get_temp_dir(), context.get_session_name())
    return directory


def _ray_context() -> Any:
    import ray  # The import is lazy, because `raylaunch report` uses this module without needing Ray.

    return ray.get_runtime_context()


@dataclass(frozen=True)
class RankFiles:
    """The paths of the files that a rank writes."""

    folder: str
    stdout: str
    stderr: str
    #: The value of TORCHELASTIC_ERROR_FILE, to which torch's `@record` writes an exception.
    error: str


#: The files of a rank whose node has no room for any file. Nothing can be created in or beside this folder.
NO_RANK_FILES = RankFiles(
    folder=f"{os.devnull}/generation/rank", stdout=os.devnull, stderr=os.devnull, error=os.devnull
)


def make_rank_directory(folder: str, generation: int, rank: int) -> RankFiles:
    """Create a rank's directory and empty log files in a submission's folder, and return the paths. Raises OSError."""
    directory = run_folders.rank_folder(folder, generation, rank)
    files = RankFiles(
        folder=directory,
        stdout=os.path.join(directory, "stdout.log"),
        stderr=os.path.join(directory, "stderr.log"),
        error=os.path.join(directory, "error.json"),
    )
    run_folders.make_submission_folder(folder)
    shared_folders.make_folder(directory, mode=0o777)

    # Create the files now, because error messages refer to them even if the rank fails before it writes anything.
    for path in (files.stdout, files.stderr):
        open(path, "ab", opener=shared_folders.opener).close()
    return files


def describe_log_error(root: str, error: OSError) -> str:
    reason = f"the ranks' logs can't be written below {root}: {error.strerror}"
    if isinstance(error, PermissionError):
        return f"{reason}. Set log_dir or --log-dir to a directory that you own"
    return reason


def working_directory() -> str:
    """Return the working directory of this process, or "" if the directory has been deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def enter_if_possible(directory: str) -> None:
    """Change the working directory of a future rank. A missing directory is reported when the rank starts."""
    with contextlib.suppress(OSError):
        os.chdir(directory)


def can_enter(directory: str) -> bool:
    return os.path.isdir(directory) and os.access(directory, os.X_OK)


def wait_for_file(path: Path, *, timeout: float) -> bool:
    """Wait for a file that another host creates. Return False if the file is still absent after `timeout` seconds.

    Other errors, such as a lack of permission, don't prove that the file is absent, so the result is then True.
    """
    for _ in Deadline(timeout).polls(0.1):
        try:
            # NFS remembers for up to a minute that a name was absent. Opening the parent revalidates that cache.
            for directory in reversed(path.parents):
                if os.access(directory, os.R_OK):
                    os.scandir(directory).close()
            path.stat()
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError:
            return True
        return True
    return False
