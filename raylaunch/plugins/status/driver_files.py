"""The status of runs as files in Ray's session folder on the driver's node. Unlike Ray's store, they outlive a cluster.

`driver.py` writes them, and `cli/clusters.py` reads them. They are there also if a run has a `log_dir`, and
name its journal. They aren't pruned: a run's journal is larger, and stays too.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
from pathlib import Path

from raylaunch.core.coordinator.journal import decode, encode
from raylaunch.core.system import shared_folders
from raylaunch.core.system.paths import make_as_rays_user
from raylaunch.plugins.status.coordinator import RunStatus

logger = logging.getLogger("raylaunch")


def folder_of(session: str) -> Path:
    """Return the folder of a session's status files. On another user's Ray, each user but root has a separate one."""
    with contextlib.suppress(OSError):
        if os.geteuid() not in (0, os.stat(session).st_uid):
            return Path(session, f"raylaunch-status-{os.geteuid()}")
    return Path(session, "raylaunch-status")


def path_of(session: str, run: str) -> Path:
    """Return the path of a run's status."""
    return folder_of(session) / f"{run}.json"


def prepare(session: str) -> None:
    """Create the folder of the status files. Warn if another user has taken its name."""
    folder = folder_of(session)
    if not os.path.lexists(folder):
        make_as_rays_user(session, str(folder), private=True)
    try:
        shared_folders.make_folder(folder)
    except shared_folders.UntrustedPathError as error:
        logger.warning(
            "%s; the run continues, but `raylaunch status` will know it only while its cluster runs. Remove or rename"
            " that entry, or set RAY_TMPDIR to a folder of your own before you start Ray",
            error,
        )
    except OSError:  # see `refused`
        pass


def write(session: str, status: RunStatus) -> None:
    """Replace a run's status atomically. If the disk refuses, remove it, so that commands ask the cluster."""
    try:
        with shared_folders.own_folder(folder_of(session), create=shared_folders.PRIVATE) as folder:
            partial = folder / f"{status.run}.part"
            partial.unlink(missing_ok=True)
            with partial.open("x", encoding="utf-8") as file:
                file.write(encode(status))
            partial.replace(folder / f"{status.run}.json")
    except OSError:
        remove(session, status.run)


def remove(session: str, run: str) -> None:
    """Remove a run's status, if there is one."""
    with contextlib.suppress(OSError), shared_folders.own_folder(folder_of(session)) as folder:
        (folder / f"{run}.json").unlink()


def read(path: Path) -> RunStatus | None:
    """Return a status, or None if it was removed, or is from another user or another version of raylaunch."""
    with contextlib.suppress(OSError, TypeError, ValueError):
        status: RunStatus = decode(RunStatus, json.loads(shared_folders.read_bytes(path)))
        return status
    return None


def read_all(session: str) -> list[RunStatus]:
    """Return the status of all runs of a session."""
    return [status for path in _paths(session) if (status := read(path)) is not None]


def refused(session: str) -> bool:
    """Return whether the status files may be missing: their folder exists, but is empty or another user's."""
    return os.path.lexists(folder_of(session)) and not _paths(session)


def own(session: str) -> bool:
    """Return whether a session has status files of this user. All users share Ray's folder."""
    with contextlib.suppress(OSError):
        return folder_of(session).lstat().st_uid == os.geteuid()
    return False


def _paths(session: str) -> list[Path]:
    with contextlib.suppress(OSError), shared_folders.own_folder(folder_of(session)) as folder:
        return [path_of(session, path.stem) for path in folder.glob("*.json")]
    return []
