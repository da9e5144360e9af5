"""Stores the status of each run in a file, which outlives the cluster, unlike Ray's key-value store.

The driver writes each status twice (`driver.py`). One file is in the submission's folder, for `cli/stored_runs.py`.
The other is in Ray's session directory on the driver's node, so that `cli/clusters.py` finds the run without knowing
its `log_dir`. The `ray_session_dir` argument of each function is the path of that directory.

Old status files are never pruned. They are smaller than the journals, which are kept too.
"""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

from raylaunch._files import replace_file
from raylaunch._internal.core.coordinator.journal import encode
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.paths import make_as_rays_user
from raylaunch._internal.core.system.run_folders import STATUS_FILE
from raylaunch._internal.plugins.status.coordinator import RunStatus
from raylaunch._internal.plugins.status.releases import parse_status

logger = logging.getLogger("raylaunch")


def directory_of(ray_session_dir: str) -> Path:
    """Return the directory that contains this user's status files.

    The user who started Ray shares a directory with root. Every other user has a separate directory.
    """
    with contextlib.suppress(OSError):
        if os.geteuid() not in (0, os.stat(ray_session_dir).st_uid):
            return Path(ray_session_dir, f"raylaunch-status-{os.geteuid()}")
    return Path(ray_session_dir, "raylaunch-status")


def path_of(ray_session_dir: str, run: str) -> Path:
    return directory_of(ray_session_dir) / f"{run}.json"


def prepare(ray_session_dir: str) -> None:
    """Create the status directory. Log a warning if another user already controls that path."""
    directory = directory_of(ray_session_dir)
    if not os.path.lexists(directory):
        # If the driver runs as root, the directory should still belong to the user who started Ray.
        make_as_rays_user(ray_session_dir, str(directory), private=True)
    try:
        shared_folders.make_folder(directory)
    except shared_folders.UntrustedPathError as error:
        logger.warning(
            "%s; the run continues, but `raylaunch status` will know it only while its cluster runs. Remove or rename"
            " that entry, or set RAY_TMPDIR to a directory of your own before you start Ray",
            error,
        )
    except OSError:  # Readers then ask the cluster instead. See `may_be_incomplete`.
        pass


def write(ray_session_dir: str, status: RunStatus) -> None:
    """Replace a run's status file atomically. If that fails, remove the stale file, so that readers ask the cluster."""
    try:
        with shared_folders.own_folder(directory_of(ray_session_dir), create=shared_folders.PRIVATE) as directory:
            replace_file(directory / f"{status.run}.json", encode(status).encode())
    except OSError:
        remove(ray_session_dir, status.run)


def write_beside_journal(status: RunStatus) -> None:
    """Replace the status in the submission's folder. A failure is ignored, because the journal warns about it."""
    with contextlib.suppress(OSError), shared_folders.own_folder(os.path.dirname(status.journal)) as directory:
        replace_file(directory / STATUS_FILE, encode(status).encode())


def remove(ray_session_dir: str, run: str) -> None:
    with contextlib.suppress(OSError), shared_folders.own_folder(directory_of(ray_session_dir)) as directory:
        (directory / f"{run}.json").unlink()


def read(path: Path) -> RunStatus | None:
    """Return a status, or None if it was removed, is damaged, or is from another user."""
    with contextlib.suppress(OSError, TypeError, ValueError):
        return parse_status(shared_folders.read_bytes(path))
    return None


def read_all(ray_session_dir: str) -> list[RunStatus]:
    statuses = [read(path) for path in _list_files(ray_session_dir)]
    return [status for status in statuses if status is not None]


def may_be_incomplete(ray_session_dir: str) -> bool:
    """Return whether writing seems to have failed, because the status directory is empty or belongs to another user."""
    return os.path.lexists(directory_of(ray_session_dir)) and not _list_files(ray_session_dir)


def belongs_to_user(ray_session_dir: str) -> bool:
    """Return whether the status directory belongs to this user. All users share Ray's temporary directory."""
    with contextlib.suppress(OSError):
        return directory_of(ray_session_dir).lstat().st_uid == os.geteuid()
    return False


def _list_files(ray_session_dir: str) -> list[Path]:
    with contextlib.suppress(OSError), shared_folders.own_folder(directory_of(ray_session_dir)) as directory:
        return [path_of(ray_session_dir, path.stem) for path in directory.glob("*.json")]
    return []
