"""Adapts the runs of a test to pytest, and reports their failures. This module runs in the test's process.

While a test has a cluster's fixture, every call of `raylaunch.run` treats a failed assertion as final, and calls its
function through `_pytest_rank.py`. The same holds for all tests under `--import-mode=importlib`, because a rank
couldn't import their modules otherwise.
"""

from __future__ import annotations

import contextlib
import re
import sys
import tempfile
import traceback
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

import pytest

from raylaunch import _api as api
from raylaunch._internal.core.system.run_folders import rank_folder
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Failure
from raylaunch._internal.failures.errors import RunFailedError
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.private_apis.pytest_private import skip_at_test
from raylaunch._internal.ranks_marker.rank_coverage import RankCoverage
from raylaunch._internal.text import function_name
from raylaunch.testing._pytest_rank import RankCall, RankSetup, Skipped, XFailed

#: A frame of pytest itself in a printed traceback, such as the frame of `pytest.fail`.
_PYTEST_FRAME = re.compile(r'^  File ".*/_pytest/.*\n(    .*\n)*', re.MULTILINE)


@contextlib.contextmanager
def adapted_runs(item: pytest.Item) -> Iterator[None]:
    """Adapt the runs that start during the block, in any thread. A test without a run doesn't touch any file."""

    def adapted_options(**arguments: Any) -> Options:
        options = Options(**arguments)
        assert options.train_fn is not None, "`raylaunch.run` always has a function"
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raylaunch-test-"))
        coverage = RankCoverage(Path(directory), start_directory=item.config.invocation_params.dir)
        cleanup.callback(coverage.merge)
        setup = RankSetup(modules=_test_modules(item), coverage=coverage)
        call = RankCall(setup, options.train_fn, function_name(options.train_fn))
        return replace(options, train_fn=call, no_restart_on=(*options.no_restart_on, AssertionError, Skipped))

    with contextlib.ExitStack() as cleanup, pytest.MonkeyPatch.context() as patch:
        patch.setattr(api, "Options", adapted_options)  # `run` may have been imported by name, so it can't be replaced.
        yield


def _test_modules(item: pytest.Item) -> dict[str, tuple[str | None, list[str] | None]]:
    """Return the test's module, the modules that pytest has rewritten, and their packages. See `RankSetup.modules`."""
    modules = {}
    for name, module in list(sys.modules.items()):
        is_rewritten = type(module) is ModuleType and "@pytest_ar" in vars(module)
        is_test_module = module is getattr(item, "module", False)  # It isn't rewritten with `--assert=plain`.
        # pytest also rewrites the packages of its plugins, which a rank would then compile without a cache.
        if not (is_rewritten or is_test_module) or name.partition(".")[0] == "raylaunch":
            continue
        ancestor = name
        while ancestor in sys.modules:
            attributes = vars(sys.modules[ancestor])
            search_path = list(attributes["__path__"]) if "__path__" in attributes else None
            file = attributes.get("__file__")
            modules[ancestor] = (file, search_path if file else search_path or [])
            ancestor = ancestor.rpartition(".")[0]
    return modules


def outcome_of(skip: Skipped) -> BaseException:
    """Return pytest's exception for a rank's call of `pytest.skip` or `pytest.xfail`."""
    if isinstance(skip, XFailed):
        return pytest.xfail.Exception(str(skip))
    return skip_at_test(str(skip))


def failed_run(error: BaseException) -> RunFailedError | None:
    """Return the error of a run in which a rank has failed, if that error has ended the test."""
    # The waits of a `BackgroundRun` raise an AssertionError from the error of the run.
    cause = error.__cause__ if type(error) is AssertionError else error
    return cause if isinstance(cause, RunFailedError) and cause.root_cause is not None else None


def failure_to_report(error: RunFailedError) -> Failure | None:
    """Return the failure that the test should show, or None if the ranks have only skipped."""
    if not isinstance(error.__cause__, Skipped):
        return error.root_cause
    skip_types = [f"{cls.__module__}.{cls.__name__}" for cls in (Skipped, XFailed)]
    for failure in error.failures.values():
        if failure.ending.error_type not in ("", *skip_types) and not failure.ending._cause.is_collateral:
            return failure
    return None


def describe_failure(
    item: pytest.Item, report: pytest.TestReport, error: RunFailedError, failure: Failure, trace: TracebackType
) -> None:
    """Make a report show the test's own frames, the traceback of the failed rank, and the output of that rank."""
    summary = error.message
    if failure.ending._cause is Cause.NO_RESTART and failure.ending.error_type:
        summary = f"rank {failure.rank} {failure.ending.describe()}"
    rank_traceback = _PYTEST_FRAME.sub("", failure.ending.traceback)

    frames = []
    for frame, line in traceback.walk_tb(trace):
        if frame.f_globals.get("__name__", "").startswith("raylaunch."):
            break
        frames.append((frame, line))
    own_trace = None
    for frame, line in reversed(frames):
        own_trace = TracebackType(own_trace, frame, frame.f_lasti, line)
    has_own_frames = any(frame.f_code.co_filename == str(item.path) for frame, _ in frames)
    shown = pytest.fail.Exception(f"{summary}\n\n{rank_traceback}\njournal: {error.journal}", pytrace=has_own_frames)
    report.longrepr = item.repr_failure(pytest.ExceptionInfo.from_exception(shown.with_traceback(own_trace)))

    folder = rank_folder(str(Path(error.journal).parent), failure.generation, failure.rank or 0)
    for stream in ("stdout", "stderr"):
        with contextlib.suppress(OSError):  # The rank hasn't started, or ran on another machine.
            output = Path(folder, f"{stream}.log").read_text(errors="replace")
            output = output.replace(failure.ending.traceback, "")
            if output.strip() and failure.rank is not None:
                report.sections.append((f"Captured {stream} of rank {failure.rank}", output))
