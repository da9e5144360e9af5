"""Provides the token of a job's cluster or a private Ray instance. The token permits running code in the cluster.

Ray 2.60 reads the token from RAY_AUTH_TOKEN, from the file named by RAY_AUTH_TOKEN_PATH, or from ~/.ray/auth_token, in
this order (https://docs.ray.io/en/latest/ray-security/token-auth.html).
"""

from __future__ import annotations

import contextlib
import os
import secrets
import stat
import tempfile
import time
from pathlib import Path

from raylaunch.errors import ConfigError

ADVICE = (
    "All nodes need the same token. Without a shared home directory, copy ~/.ray/auth_token from the head to the other"
    " nodes, or set RAY_AUTH_TOKEN to the same secret on all nodes"
)
#: How long a follower waits for a token file that the head has just created on a network file system, in seconds.
FILE_TIMEOUT = 3.0


def provide_token(*, has_followers: bool) -> None:
    """Make sure that the head has a token that other users can't read, and create the token if necessary.

    Raises:
        ConfigError: The job has followers, and the token's file can't be created.
    """
    if os.environ.get("RAY_AUTH_TOKEN", "").strip():
        return

    path = _token_path()
    try:
        if not path.exists():
            _create(path)
        # `ray.init` creates the file with the default permissions, which let all users read it (Ray 2.60).
        status = path.stat()
        # The user may have shared a file in another place on purpose.
        is_rays_file = status.st_uid == os.geteuid() and not os.environ.get("RAY_AUTH_TOKEN_PATH")
        if is_rays_file and status.st_mode & (stat.S_IRGRP | stat.S_IROTH):
            with contextlib.suppress(OSError):  # A secret of Kubernetes is mounted read-only.
                path.chmod(0o600)
    except OSError as error:
        if has_followers:
            raise ConfigError(f"Ray's token can't be created in {path}: {error}. {ADVICE}") from error
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)


def require_token() -> None:
    """Raise `ConfigError` unless a follower has a token. A follower never creates a token."""
    if os.environ.get("RAY_AUTH_TOKEN", "").strip():
        return

    path = _token_path()
    deadline = time.monotonic() + FILE_TIMEOUT
    while not os.path.exists(path):
        if time.monotonic() > deadline:
            raise ConfigError(f"the job's cluster requires a token, and this node has no {path}. {ADVICE}")
        time.sleep(0.2)
        # NFS remembers that a name is missing until the name's directory is read again.
        for directory in (path.parent.parent, path.parent):
            with contextlib.suppress(OSError):
                os.listdir(directory)


def _token_path() -> Path:
    return Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or os.path.expanduser("~/.ray/auth_token"))


def _create(path: Path) -> None:
    """Create a token file atomically. If jobs start at the same time, all of these jobs use the first job's token."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as file:
        file.write(secrets.token_hex(32))
        file.flush()
        with contextlib.suppress(FileExistsError):
            os.link(file.name, path)
