"""The private parts of pytest that the plugin uses. `make matrix` tests them with pytest 8 and the newest release."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import _pytest.tmpdir
import pytest
from _pytest.assertion.rewrite import rewrite_asserts  # pytest 9.2 rewrites publicly only within a session.

__all__ = ["rewrite_asserts"]


def temporary_directories(config: Any) -> pytest.TempPathFactory:
    """Return the value of the fixture `tmp_path_factory`, outside a test."""
    factory: pytest.TempPathFactory = config._tmp_path_factory
    return factory


def use_directories(config: pytest.Config, *, tmp_path: Path, base: Path) -> None:
    """Set the value of the fixture `tmp_path`, and the directory below which `tmp_path_factory` creates others."""
    _pytest.tmpdir._mk_tmp = lambda *_: tmp_path
    factory = temporary_directories(config)
    factory._basetemp = base
    factory._retention_policy = "all"  # A rank that has passed must not delete the files of the other ranks.


def capture_into(config: pytest.Config, *, stdout: Path, stderr: Path) -> None:
    """Replace the files that capture a fork's output, because the fork shares these files with its parent."""
    captures = getattr(config.pluginmanager.getplugin("capturemanager"), "_global_capturing", None)
    if captures is None or config.getoption("capture") != "fd":
        return
    for capture, path in ((captures.out, stdout), (captures.err, stderr)):
        with path.open("w+b") as file:
            os.dup2(file.fileno(), capture.tmpfile.fileno())


def remove_implementations(config: pytest.Config, hooks: Iterable[str]) -> None:
    """Remove some hooks from all plugins. pluggy can publicly remove only a whole plugin."""
    for name in hooks:
        caller = getattr(config.hook, name)
        caller._hookimpls.clear()
        if caller.is_historic():
            caller._call_history.clear()


def tear_down_until(session: pytest.Session, next_item: pytest.Item | None) -> None:
    """Finalize the fixtures that the next test doesn't need."""
    session._setupstate.teardown_exact(next_item)


def skip_at_test(reason: str) -> BaseException:
    """Return a skip that pytest reports at the line of the test, instead of the line that raises the skip."""
    return pytest.skip.Exception(reason, _use_item_location=True)
