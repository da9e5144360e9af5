"""Runs a marked test from pytest's process, and reports the worst outcome of its ranks."""

from __future__ import annotations

import itertools
import pickle
import re
import time
import warnings
from typing import Any, Literal

import pytest

from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.options.checks import is_int
from raylaunch._internal.private_apis import pytest_private
from raylaunch._internal.ranks_marker.rank import CUDA_ADVICE, NO_DEBUGGER, Task, is_subtest, is_unexpected_pass
from raylaunch._internal.ranks_marker.rank_coverage import RankCoverage
from raylaunch._internal.ranks_marker.template import Template

#: The types that each keyword of the marker accepts.
_KEYWORDS: dict[str, tuple[type, ...]] = {"backend": (str, type(None)), "use_gpu": (bool,), "timeout": (int, float)}
#: The frames of a stack from pytest's innermost frame outwards, and the list that follows a crash.
_FRAMES_OF_PYTEST = re.compile(r'^  File ".*/_pytest/.*\n(  .*\n)*|^Extension modules: .*', re.MULTILINE)
_UNREADABLE_REPORT = "a report couldn't be read: {!r}. If you use record_property, pass only numbers and strings"
_HYPOTHESIS_ADVICE = (
    "Hypothesis replays a failed or slow example only on the rank that has failed, whose collectives then no longer"
    " match. If this failure is a timeout or a broken collective, gather the results so that all ranks assert the same"
    " condition, and use @settings(deadline=None)"
)


def run_test(template: Template, item: pytest.Item, *, size: Any, next_item: pytest.Item | None) -> None:
    """Take the place of pytest's protocol for a marked test."""
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    reports = _run_attempts(template, item, size=size)

    # Earlier tests without the marker may have set up fixtures in this process, whose scope ends with this test.
    call = pytest.CallInfo.from_call(
        lambda: pytest_private.tear_down_until(item.session, next_item), "teardown", reraise=KeyboardInterrupt
    )
    teardown = pytest.TestReport.from_item_and_call(item, call)
    if teardown.failed or reports[-1].when != "teardown":
        reports = [*(report for report in reports if report.when != "teardown"), teardown]

    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


def _run_attempts(template: Template, item: pytest.Item, *, size: Any) -> list[pytest.TestReport]:
    """Run a test on new ranks as often as pytest-rerunfailures allows, and return the reports of the last attempt."""
    plugin = item.config.pluginmanager.get_plugin("rerunfailures")
    for attempt in itertools.count(1):
        reports = _run_on_ranks(template, item, size=size, attempt=attempt)
        for report in reports:
            vars(report)["rerun"] = attempt - 1
        worst: Any = max(reports, key=_severity)
        allows_rerun = getattr(worst, "allows_rerun", False)
        delay = pytest_private.reserve_rerun(plugin, item, attempt=attempt) if allows_rerun else None
        if delay is None:
            break
        worst.outcome = "rerun"
        item.ihook.pytest_runtest_logreport(report=worst)
        vars(item)["execution_count"] = attempt + 1  # --fail-on-flaky reads this attribute.
        time.sleep(delay)
    return reports


def _run_on_ranks(template: Template, item: pytest.Item, *, size: Any, attempt: int) -> list[pytest.TestReport]:
    marker = next(item.iter_markers("ranks"))
    has_valid_keywords = all(isinstance(value, _KEYWORDS.get(name, ())) for name, value in marker.kwargs.items())
    has_valid_size = is_int(size) and size >= 1 and size in marker.args
    is_ambiguous = any(own_marker.name == "ranks" and own_marker != marker for own_marker in item.own_markers)
    if not has_valid_size or not has_valid_keywords or is_ambiguous:
        text = (
            f"pytest.mark.ranks got {marker.args} and {marker.kwargs}. Use the marker once for a test, with numbers of"
            " at least 1. A unittest.TestCase and a pytest.param can have only one number. Examples: ranks(1, 2, 4),"
            " ranks(2, backend=None), ranks(2, use_gpu=True, timeout=60)"
        )
        return [_failure(item, text, when="setup", seconds=0.0)]

    factory = pytest_private.temporary_directories(item.config)
    if factory is None:
        text = "pytest.mark.ranks needs pytest's plugin for temporary directories. Remove the option `-p no:tmpdir`"
        return [_failure(item, text, when="setup", seconds=0.0)]

    directory = factory.mktemp("ranks")
    (directory / "shared").mkdir()
    coverage = RankCoverage(directory, start_directory=item.config.invocation_params.dir)
    task = Task(item_id=id(item), size=size, attempt=attempt, directory=directory, coverage=coverage, **marker.kwargs)
    started_at = time.monotonic()
    try:
        exit_codes = template.run(task)
    except (EOFError, OSError):
        return [_failure(item, "the process that forks the ranks has died", when="setup", seconds=0.0)]
    seconds = time.monotonic() - started_at
    coverage.merge()

    ranks = [_RankOutcome(item, task, rank, exit_code=exit_codes.get(rank), seconds=seconds) for rank in range(size)]
    for warning in {str(warning): warning for rank in ranks for warning in rank.warnings}.values():
        arguments = {"warning_message": warning, "nodeid": item.nodeid, "when": "runtest", "location": None}
        item.ihook.pytest_warning_recorded.call_historic(kwargs=arguments)

    xfailed = next((rank for rank in ranks if rank.has_xfailed()), None)
    if xfailed is not None and all(rank.agrees_with_xfail() for rank in ranks):
        return [report for report in xfailed.reports if not report.failed]

    worst = max(ranks, key=_RankOutcome.severity)
    overview = [rank.summary() for rank in ranks]
    if template.has_cuda and not task.use_gpu:  # Even on CPUs, Adam uses CUDA if a GPU is visible (torch 2.14).
        overview.append(f"If the error concerns CUDA: {CUDA_ADVICE}")
    if size > 1 and item.get_closest_marker("hypothesis") is not None:  # Hypothesis marks its tests itself.
        overview.append(_HYPOTHESIS_ADVICE)
    if item.config.getoption("usepdb", default=False):
        overview.append(f"--pdb: {NO_DEBUGGER}")
    for report in worst.reports:
        if report.failed:
            _name_rank(report, rank=worst.rank, overview="\n".join(overview))
    return worst.reports


class _RankOutcome:
    """The reports and warnings of one rank. A rank that hasn't finished gets a failed report."""

    def __init__(self, item: pytest.Item, task: Task, rank: int, *, exit_code: int | None, seconds: float) -> None:
        self.rank = rank
        self.reports: list[pytest.TestReport] = []
        self.warnings: list[warnings.WarningMessage] = []
        self._stack = ""
        read_error = None
        try:
            with task.file(rank, "reports").open("rb") as file:
                while True:
                    entry = pickle.load(file)  # noqa: S301 - written by this test's rank
                    if isinstance(entry, warnings.WarningMessage):
                        self.warnings.append(entry)
                    else:
                        self.reports.append(item.ihook.pytest_report_from_serializable(config=item.config, data=entry))
        except Exception as error:  # A missing report becomes a failure below.
            read_error = error
        phases = [report.when for report in self.reports if not is_subtest(report)]
        is_done = task.file(rank, "done").exists()
        self._has_finished = is_done and "teardown" in phases
        if self._has_finished:
            return

        self._stack = _FRAMES_OF_PYTEST.sub("", _read(task, rank, "stack"))
        text = _UNREADABLE_REPORT.format(read_error) if is_done else _describe_end(exit_code, seconds=seconds)
        report = _failure(item, text, when="teardown" if "call" in phases else "call", seconds=seconds)
        vars(report)["is_collateral"] = exit_code is None  # The rank may have been waiting for a rank that has failed.
        rerun_plugin = item.config.pluginmanager.get_plugin("rerunfailures")
        vars(report)["allows_rerun"] = pytest_private.allows_rerun(rerun_plugin, item, report, excinfo=None)
        for stream in ("stdout", "stderr"):
            if output := _read(task, rank, stream):
                report.sections.append((f"Captured {stream} call", output))
        self.reports.append(report)

    def has_xfailed(self) -> bool:
        phases = [report for report in self.reports if report.when != "teardown" and not is_subtest(report)]
        return any(report.skipped and hasattr(report, "wasxfail") for report in phases)

    def agrees_with_xfail(self) -> bool:
        """Return whether the expected failure of any rank explains this outcome. It never explains a timeout."""
        return self._has_finished and not any(map(_is_own_failure, self.reports))

    def severity(self) -> tuple[bool, ...]:
        return max(map(_severity, self.reports))

    def summary(self) -> str:
        report = max(self.reports, key=_severity)
        crash = getattr(report.longrepr, "reprcrash", None)
        reason = report.longreprtext if crash is None else crash.message.partition("\n")[0]
        return f"rank {self.rank} {report.outcome}: {reason}\n{self._stack}".rstrip(": \n")


def _is_own_failure(report: pytest.TestReport) -> bool:
    return report.failed and not getattr(report, "is_collateral", False) and not is_unexpected_pass(report)


def _severity(report: pytest.TestReport) -> tuple[bool, ...]:
    """Order the outcomes: a rank's own failure, a failure through a peer, a skip or an expected failure, a pass.

    An unexpected pass is the mildest failure. Among equal failures, a failure that forbids a rerun is the worst.
    """
    is_error = report.failed and not is_unexpected_pass(report)
    forbids_rerun = not getattr(report, "allows_rerun", True)
    return _is_own_failure(report), is_error, report.failed, forbids_rerun, report.skipped and not is_subtest(report)


def _describe_end(exit_code: int | None, *, seconds: float) -> str:
    if exit_code is None:
        return (
            f"Timeout: still running after {seconds:.0f} s. Unless another rank has failed, ranks(..., timeout=SECONDS)"
            " or pytest-timeout sets the limit"
        )
    if exit_code < 0:
        return f"killed by {signal_name(-exit_code)}"
    return f"exited with code {exit_code} before the end of the test"


def _name_rank(report: pytest.TestReport, *, rank: int, overview: str) -> None:
    """Add the rank and the outcomes of all ranks to a failure's description, which JUnit's reports contain too."""
    description: Any = report.longrepr
    if getattr(description, "reprcrash", None) is None:
        report.longrepr = f"[rank {rank}] {description}\n\n{overview}"
    else:
        description.reprcrash.message = f"[rank {rank}] {description.reprcrash.message}"
        description.addsection(f"This is the failure of rank {rank}", overview)


def _failure(
    item: pytest.Item, text: str, *, when: Literal["setup", "call", "teardown"], seconds: float
) -> pytest.TestReport:
    keywords: Any = dict.fromkeys(item.keywords, 1)
    return pytest.TestReport(
        item.nodeid, item.location, keywords=keywords, outcome="failed", longrepr=text, when=when, duration=seconds
    )


def _read(task: Task, rank: int, kind: str) -> str:
    path = task.file(rank, kind)
    return path.read_text(errors="replace") if path.exists() else ""
