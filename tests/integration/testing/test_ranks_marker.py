"""A test with `pytest.mark.ranks` behaves as under `torchrun -m pytest`, and the worst outcome of its ranks counts."""

from __future__ import annotations

import json
import re
import signal
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest

from tests.helpers.harness import eventually
from tests.helpers.pytest_sessions import BUSY, Session

pytestmark = pytest.mark.matrix

SUITE = Path(__file__).parents[1].joinpath("programs", "marked_suite.py").read_text()


def read_junit(path: Path) -> dict[str, tuple[str, str]]:
    """Return the outcome of each test in a JUnit report, and the description of that outcome."""
    results = {}
    for case in ET.parse(path).iter("testcase"):
        tags = {child.tag for child in case}
        outcome = "fails" if tags & {"failure", "error"} else "skips" if "skipped" in tags else "passes"
        if outcome == "fails" or case.attrib["name"] not in results:
            results[case.attrib["name"]] = (outcome, "".join(case.itertext()))
    return results


@pytest.fixture(scope="module", params=["-n0", pytest.param("-n2", marks=pytest.mark.nightly)])
def folder(request, tmp_path_factory):
    """The folder of a session that has run marked_suite.py."""
    folder = tmp_path_factory.mktemp("marked")
    (folder / "test_theirs.py").write_text(SUITE)
    reports = ["--junitxml=junit.xml", "-ojunit_logging=all", "--cov=.", "--cov-report=json"]
    session = Session(folder, request.param, "--strict-markers", *reports, OMP_NUM_THREADS="2")
    assert session.process.wait(BUSY) == pytest.ExitCode.TESTS_FAILED, session.said()
    session.leaves_nothing()
    return folder


def test_each_test_has_the_outcome_in_its_name(folder):
    results = read_junit(folder / "junit.xml")
    assert {name.partition("[")[0] for name in results} == set(re.findall(r"def (test_\w+)", SUITE))
    for name, (outcome, description) in results.items():
        assert name.startswith(f"test_{outcome}_"), description


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        ("with_a_diff", ["rank 1", "At index 1 diff: 1 != 0", "output of rank 1"]),
        ("in_a_deadlock", ["in wait_for_a_collective", "in wait_for_a_message"]),
        ("at_the_limit_of_pytest_timeout", ["Timeout", "in wait_for_a_message"]),
        ("after_a_crash", ["[rank 1]", "SIGSEGV"]),
        ("after_an_exit", ["[rank 1]", "code 0"]),
        ("at_a_breakpoint", ["--showlocals"]),
        ("through_a_warning_filter", ["UserWarning"]),
        ("in_each_attempt", ["AssertionError: attempt 2"]),
        ("for_an_example_on_one_rank", ["deadline=None"]),
        ("for_an_example_as_advised", ["assert 20 < 20"]),
    ],
)
def test_a_failure_shows_its_cause(folder, name, texts):
    _, description = read_junit(folder / "junit.xml")[f"test_fails_{name}"]
    for text in texts:
        assert text in description


def test_coverage_includes_all_ranks(folder):
    executed = json.loads((folder / "coverage.json").read_text())["files"]["test_theirs.py"]["executed_lines"]
    assert any("Only rank 1" in SUITE.splitlines()[line - 1] for line in executed)


ONE_TEST_FOR_EACH_WORKER = """
import pytest

@pytest.mark.ranks(1)
@pytest.mark.parametrize("number", [0, 1])
def test_branch(number):
    if number:
        print("one")
    else:
        print("zero")
"""


@pytest.mark.nightly
@pytest.mark.parametrize("options", [[], ["--cov-branch"]])
def test_coverage_includes_the_ranks_of_workers_that_execute_the_same_lines(start_pytest, options):
    session = start_pytest(ONE_TEST_FOR_EACH_WORKER, "-n2", "--cov=.", "--cov-fail-under=100", *options)
    assert session.process.wait(BUSY) == pytest.ExitCode.OK, session.said()


@pytest.mark.nightly
def test_a_session_stops_at_a_failure_and_the_next_session_repeats_that_test(start_pytest):
    first = start_pytest(SUITE, "-x", "--pdb", "-k", "with_a_diff or after_an_exit")
    assert first.outcomes() == {"test_fails_with_a_diff": "FAILED"}, first.said()
    assert "--showlocals" in first.said()
    second = start_pytest({}, "--lf")
    assert second.outcomes() == {"test_fails_with_a_diff": "FAILED"}, second.said()


LATE_MARKER = """
import pytest

@pytest.fixture
def marker(request):
    request.applymarker(pytest.mark.ranks(2))

def test_late(marker): ...
"""


def test_a_marker_from_a_fixture_is_refused(start_pytest):
    assert start_pytest(LATE_MARKER).outcomes() == {"test_late": "FAILED"}


ENDLESS_TEST = """
import os, subprocess
import pytest

@pytest.mark.ranks(2)
def test_endless():
    subprocess.run(f"touch started{os.environ['RANK']}; sleep 1000", shell=True, start_new_session=True)
"""


@pytest.mark.parametrize("signal_number", [pytest.param(signal.SIGINT, marks=pytest.mark.nightly), signal.SIGKILL])
def test_no_process_outlives_pytest(start_pytest, tmp_path, signal_number):
    # A shell's background job inherits an ignored SIGINT.
    conftest = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
    session = start_pytest({"test_theirs.py": ENDLESS_TEST, "conftest.py": conftest})
    eventually(lambda: len(list(tmp_path.glob("started*"))) == 2, "both ranks have a child", BUSY)
    session.process.send_signal(signal_number)
    session.process.wait(BUSY)
    session.leaves_nothing()
