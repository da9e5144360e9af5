"""Wraps the private APIs of pytest and pytest-rerunfailures for the pytest plugin.

`make matrix` tests them with pytest 8 and the newest release. The private modules are imported late, because test
suites that don't use raylaunch may import this module too.
"""

from __future__ import annotations

import ast
import inspect
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest


def rewrite_asserts(tree: ast.Module, source: bytes, path: str) -> None:
    """Rewrite the assertions of a module. pytest 9.2 does so publicly only within a session."""
    from _pytest.assertion import rewrite

    rewrite.rewrite_asserts(tree, source, path)


def temporary_directories(config: pytest.Config) -> pytest.TempPathFactory | None:
    """Return the value of the fixture `tmp_path_factory` outside a test, or None if pytest doesn't provide it."""
    return getattr(config, "_tmp_path_factory", None)


def use_directories(config: pytest.Config, *, tmp_path: Path, base: Path) -> None:
    """Set the value of the fixture `tmp_path`, and the directory below which `tmp_path_factory` creates others.

    This only assigns attributes, so a pytest that has renamed them keeps its own directories.
    """
    import _pytest.tmpdir

    _pytest.tmpdir._mk_tmp = lambda *_: tmp_path
    # With the policy "all", a rank that has passed doesn't delete the files of the other ranks.
    vars(temporary_directories(config)).update(_basetemp=base, _retention_policy="all")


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


def allows_rerun(plugin: Any, item: pytest.Item, report: pytest.TestReport, excinfo: Any) -> bool:
    """Return whether a failure meets `only_rerun`, `rerun_except` and `condition` of pytest-rerunfailures."""
    # In older releases, such as 15.0, neither the condition nor the filters receive the error.
    arguments = [[(report.when, id(report), excinfo)]] if hasattr(plugin, "_get_reruns_condition_failures") else []
    try:
        excludes = plugin._should_hard_fail_on_error
        takes_error = "excinfo" in inspect.signature(excludes).parameters
        is_excluded = excludes(item, report, excinfo) if takes_error else excludes(item, report)
        return not is_excluded and bool(plugin.get_reruns_condition(item, *arguments))
    except (AttributeError, TypeError):  # Without the plugin, or if these functions change, the failure is final.
        return False


def reserve_rerun(plugin: Any, item: Any, *, attempt: int) -> float | None:
    """Return the seconds until the next attempt, or None if the limits of pytest-rerunfailures allow no attempt."""
    config = item.config
    is_excluded = config.getoption("rerun_exclude_path", None) and plugin._is_rerun_path_excluded(item)
    if is_excluded or attempt > (plugin.get_reruns_count(item) or 0):
        return None
    suite_limit = config.getoption("max_suite_reruns", None)
    if suite_limit is not None and not config.failures_db.try_increment_suite_reruns(suite_limit):
        return None
    backoff = plugin.get_reruns_delay_backoff_factor(item) if hasattr(plugin, "get_reruns_delay_backoff_factor") else 1
    return float(plugin.get_reruns_delay(item) * backoff ** (attempt - 1))
