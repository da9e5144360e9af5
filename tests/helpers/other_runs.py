"""Hides the other runs of this machine from the tests, whether those runs are alive or have ended."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest


@contextlib.contextmanager
def hiding_other_runs(session: pytest.Session, patch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Make Ray and raylaunch use and search only a new directory, and yield that directory.

    The directory contains Ray's logs, so it remains if a test has failed in the meantime.
    """
    # pytest's own directories are too long for Ray's sockets. With such a RAY_TMPDIR, jobs use /tmp instead, and the
    # subcommands search there.
    directory = Path(tempfile.mkdtemp(prefix="rl-", dir="/tmp"))
    directory.chmod(0o755)  # Some tests act as a second user.
    earlier_failures = session.testsfailed
    patch.setenv("RAY_TMPDIR", str(directory))
    patch.setenv("XDG_STATE_HOME", str(directory / "state"))
    patch.delenv("RAYLAUNCH_LOG_DIR", raising=False)
    patch.delenv("RAY_ADDRESS", raising=False)
    yield directory
    if session.testsfailed == earlier_failures:
        shutil.rmtree(directory, ignore_errors=True)
