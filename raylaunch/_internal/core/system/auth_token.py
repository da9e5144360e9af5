"""Provides the token of a job's cluster or a private Ray instance. The token permits running code in the cluster.

Ray 2.60 reads the token from RAY_AUTH_TOKEN, from the file named by RAY_AUTH_TOKEN_PATH, or from ~/.ray/auth_token, in
this order (https://docs.ray.io/en/latest/ray-security/token-auth.html).

A job's launchers never give that lasting token to Ray. They use it as the *secret* from which they derive the job's
token, and with which they sign their messages (ADR 41).
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import stat
import tempfile
from pathlib import Path

from raylaunch._internal.core.system.optional_files import read_or_empty
from raylaunch._internal.core.system.paths import wait_for_file
from raylaunch._internal.failures.errors import ConfigError

ADVICE = (
    "All nodes need the same token. Without a shared home directory, copy ~/.ray/auth_token from the head to the other"
    " nodes, or set RAY_AUTH_TOKEN to the same secret on all nodes, such as the output of `openssl rand -hex 32`. In a"
    " network that you trust, you can set RAY_AUTH_MODE=disabled on all nodes instead"
)
#: How long a follower waits for a token file that the head has just created on a network file system, in seconds.
FILE_TIMEOUT = 3.0


def is_disabled() -> bool:
    return os.environ.get("RAY_AUTH_MODE", "").lower() == "disabled"


def provide_token(*, has_followers: bool) -> None:
    """Make sure that the head has a token that other users can't read, and create the token if necessary.

    Raises:
        ConfigError: The job has followers, and the token's file can't be created.
    """
    if is_disabled() or os.environ.get("RAY_AUTH_TOKEN", "").strip():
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


def read_secret() -> str:
    """Return the user's lasting token, or "" if tokens are disabled.

    Without a readable token, the result is random. The handshake then fails, and both of its sides give advice.
    """
    if is_disabled():
        return ""
    if secret := os.environ.get("RAY_AUTH_TOKEN", "").strip():
        return secret

    path = _token_path()
    wait_for_file(path, timeout=FILE_TIMEOUT)
    return read_or_empty(path).strip() or secrets.token_hex(32)


def derive(secret: str, *, purpose: str) -> str:
    """Return a key that reveals neither the secret nor the key for any other purpose."""
    return hmac.new(secret.encode(), f"raylaunch {purpose}".encode(), "sha256").hexdigest()


def sign(message: bytes, secret: str, *, purpose: str) -> bytes:
    """Return the message, preceded by a signature that is valid only for this purpose."""
    signature = hmac.new(derive(secret, purpose=purpose).encode(), message, "sha256").hexdigest()
    return signature.encode() + b" " + message


def verify(signed_message: bytes, secret: str, *, purpose: str) -> bytes | None:
    """Return the message in a result of `sign`, or None if the signature is wrong."""
    _, _, message = signed_message.partition(b" ")
    return message if hmac.compare_digest(signed_message, sign(message, secret, purpose=purpose)) else None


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
