"""Creates a run's log folder on the driver's node, where Ray may belong to another user than the driver."""

from __future__ import annotations

import contextlib
import os

from raylaunch.core.driver.discovery import raylets
from raylaunch.core.system import shared_folders
from raylaunch.core.system.paths import make_as_rays_user, no_logs
from raylaunch.errors import ConfigError


def prepare_log_folder(session: str, root: str, run_id: str) -> str:
    """Create the run's folder below `root`, and return its path. From now on, the files of Ray's user are trusted.

    Raises `ConfigError` if another user may have planted the folder, or a link on the way to it. Other errors are left
    to the journal and the ranks, because the run may need no files on this node.
    """
    folder = os.path.join(root, run_id)
    shared_folders.trust(_rays_user(session))
    try:
        with contextlib.suppress(FileNotFoundError), shared_folders.own_folder(folder):
            return folder
        make_as_rays_user(session, folder, private=True)
        shared_folders.make_log_folder(folder)
    except shared_folders.UntrustedPathError as error:
        raise ConfigError(no_logs(root, error)) from None
    except OSError:
        pass
    return folder


def _rays_user(session: str) -> int:
    """Return the user whose Ray has this session folder.

    Ray lets all users rename that folder. Another owner therefore doesn't count if this user's raylet uses the folder.
    """
    owner = os.stat(session).st_uid
    if shared_folders.is_trusted(owner):
        return owner
    is_own_ray = any(raylet.is_own and raylet.session == session for raylet in raylets())
    return os.geteuid() if is_own_ray else owner
