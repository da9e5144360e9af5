"""The pytest plugin as its users see it: pytest in its own process, on test files as they would write them."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from harness import eventually

PAGE = Path(__file__).parent.parent / "docs" / "how-to" / "testing.md"

#: The limit for a session with several clusters, one after the other, on a busy machine, in seconds.
BUSY = 480.0


class Session:
    """A pytest session in a folder, and all processes that it starts."""

    def __init__(self, folder: Path, *arguments: str, **environment: str) -> None:
        (folder / "pytest.ini").write_text("[pytest]\naddopts = -p no:cacheprovider\n")
        self._mark = f"{uuid.uuid4()}"
        self._environment = {**os.environ, "SESSION_MARK": self._mark, "NOTES": str(folder), **environment}
        self.output = folder / "output.txt"
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "pytest", "-v", *arguments],
                cwd=folder,
                env=self._environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    def outcomes(self, seconds: float = BUSY) -> dict[str, str]:
        """Wait for its end; return how each test ended, or an ERROR after it."""
        self.process.wait(seconds)
        return dict(re.findall(r"::(\w+(?:\[\S*\])?) (PASSED|FAILED|ERROR|SKIPPED|XFAIL)", self.said()))

    def said(self) -> str:
        return self.output.read_text(errors="replace")

    def leaves_nothing(self) -> None:
        """Check that its processes are gone within 30 s after its end."""
        until = time.monotonic() + 30
        while left := self.left():
            assert time.monotonic() < until, left
            time.sleep(0.05)

    def left(self) -> list[str]:
        """Return the processes that it started and that still exist."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if process.environ().get("SESSION_MARK") == self._mark and process.pid != self.process.pid:
                    found.append(f"{process.pid} {process.cmdline()}")
        return found


@pytest.fixture
def session(tmp_path: Path) -> Iterator[Callable[..., Session]]:
    """Start pytest on these files (name: text), or on one with this text. Afterwards no process of it may be left."""
    sessions = []

    def start(files: str | dict[str, str], *arguments: str, **environment: str) -> Session:
        for name, text in ({"test_theirs.py": files} if isinstance(files, str) else files).items():
            (tmp_path / name).write_text(text)
        sessions.append(Session(tmp_path, *arguments, **environment))
        return sessions[-1]

    yield start
    for one in sessions:
        one.process.kill()
        one.process.wait()
        one.leaves_nothing()


def test_the_plugin_costs_nothing_unused(session):
    text = """
import sys

def test_what_is_imported():
    assert "_raylaunch_pytest_plugin" in sys.modules
    assert not {"raylaunch", "ray", "torch", "numpy"} & set(sys.modules)
"""
    one = session(text)
    assert one.outcomes() == {"test_what_is_imported": "PASSED"}, one.said()


@pytest.mark.story
def test_the_example_of_the_page(session):
    """The files of docs/how-to/testing.md, unchanged."""
    blocks = re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE.read_text(), flags=re.DOTALL)
    assert [name for name, _ in blocks] == ["test_sum.py", "test_train.py", "train.py"]
    one = session(dict(blocks))
    outcomes = one.outcomes()
    assert (len(outcomes), set(outcomes.values())) == (3, {"PASSED"}), one.said()


def test_other_systems_skip(session):
    text = """
import sys
import pytest

@pytest.fixture(scope="session", autouse=True)
def nothing_is_imported():
    yield
    assert "raylaunch" not in sys.modules

def test_pretend():
    sys.platform = "darwin"

@pytest.mark.ranks(2)
def test_marker(): ...

def test_fixture(raylaunch_cluster): ...
"""
    one = session(text)
    assert list(one.outcomes().values()) == ["PASSED", "SKIPPED", "SKIPPED"], one.said()


RANKS = """
import builtins, os, sys, threading, time, unittest
import pytest
import torch.distributed as dist
import raylaunch

LOCK = threading.Lock()

@pytest.fixture
def lock():
    return LOCK

@pytest.mark.ranks(3)
class TestClass:
    cases = []

    @classmethod
    def setup_class(cls):
        cls.cases = [1]

    @pytest.mark.parametrize("number", [7])
    def test_arguments(self, number, tmp_path, default=1):
        assert self.cases == [1]
        assert builtins.conftest_has_run
        with LOCK, pytest.raises(ZeroDivisionError):
            number / 0  # only in a rank
        assert (number, default, tmp_path.is_dir(), dist.get_world_size()) == (7, 1, True, 3)

@pytest.mark.ranks(2)
def test_a_skip_hides_no_failure(check):
    if dist.get_rank() == 0:
        pytest.skip("rank 0 skips")
    time.sleep(1)  # The assertion must fail after the skip.
    print("output of", "the failed rank")
    check(40 + 2)

@pytest.fixture
def patched(monkeypatch, tmp_path):
    (tmp_path / "helper.py").write_text("WORD = 'patched'")
    monkeypatch.setenv("WORD", "patched")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

@pytest.mark.ranks(2)
def test_skip_during_a_collective(patched, tmp_path):
    import helper

    assert (os.environ["WORD"], os.getcwd()) == (helper.WORD, str(tmp_path))
    if dist.get_rank() == 0:
        pytest.importorskip("no_such_module")
    dist.barrier()

@pytest.mark.ranks(2)
def test_return_during_a_collective():
    global group  # This reference keeps the group's connections open.
    group = dist.new_group()
    if dist.get_rank() == 0:
        dist.barrier(group)

@pytest.mark.ranks(1)
def test_unpicklable(lock): ...

@pytest.mark.ranks(1)
def test_meaningless(monkeypatch): ...

@pytest.mark.ranks(1)
def test_exit():
    sys.exit(0)

@pytest.mark.ranks(0)
def test_invalid(): ...

@pytest.mark.ranks(1)
class TestCase(unittest.TestCase):
    def test_unittest(self): ...

@pytest.fixture
def cluster(raylaunch_cluster_factory):
    return raylaunch_cluster_factory(nodes=1, cpus=1)

def fail_once():
    shard = 50 + 2
    try:
        assert shard == 51
    except AssertionError as error:
        if raylaunch.get_context().restart_count == 0:
            pytest.fail(f"the first attempt: {error}")

def test_no_retry(cluster):
    cluster.start_run(fail_once, spares=0).result()

def test_xfail(cluster):
    raylaunch.run(lambda: pytest.xfail("known"), spares=0)
"""

CONFTEST = """
import builtins
import pytest

builtins.conftest_has_run = True

def check_value(value):
    assert value == 41

@pytest.fixture
def check():
    return check_value
"""


@pytest.mark.nightly
@pytest.mark.story
def test_the_outcome_of_a_rank_is_the_outcome_of_its_test(session, tmp_path):
    """The modules aren't on sys.path, because of their folder and the import mode."""
    (tmp_path / "checks").mkdir()
    files = {"checks/test_theirs.py": RANKS, "checks/conftest.py": CONFTEST}
    one = session(files, "--import-mode=importlib", "--strict-markers", "--cov=checks", "--cov-report=json")
    assert one.outcomes() == {
        "test_arguments[7]": "PASSED",
        "test_a_skip_hides_no_failure": "FAILED",
        "test_skip_during_a_collective": "SKIPPED",
        "test_return_during_a_collective": "FAILED",
        "test_unpicklable": "FAILED",
        "test_meaningless": "FAILED",
        "test_exit": "FAILED",
        "test_invalid": "FAILED",
        "test_unittest": "ERROR",
        "test_no_retry": "FAILED",
        "test_xfail": "XFAIL",
    }, one.said()
    for text in ("42 == 41", "52 == 51", "the first attempt", "already returned", "'lock'", "'monkeypatch'"):
        assert text in one.said()
    assert re.search(r"stdout of rank 1 -+\noutput of the failed rank", one.said())
    assert not re.search(r"raylaunch/[\w/]+\.py", one.said())

    executed = json.loads((tmp_path / "coverage.json").read_text())["files"]["checks/test_theirs.py"]["executed_lines"]
    assert any("only in a rank" in RANKS.splitlines()[line - 1] for line in executed)


@pytest.fixture
def address_file() -> Iterator[Path]:
    """The file in which `ray start --head` leaves its address for a bare `ray.init()`, in a new RAY_TMPDIR."""
    with tempfile.TemporaryDirectory(prefix="rl-", dir="/tmp") as folder:  # The paths of Ray's sockets must be short.
        path = Path(folder, "ray", "ray_current_cluster")
        path.parent.mkdir()
        yield path


STORIES = """
import os, subprocess, time
from pathlib import Path
import pytest
import raylaunch

notes = Path(os.environ["NOTES"])
address_file = Path(os.environ["RAY_TMPDIR"], "ray", "ray_current_cluster")

@pytest.fixture
def cluster(raylaunch_cluster_factory):
    return raylaunch_cluster_factory(nodes=1, cpus=2)

QUICK = {"spares": 0, "backend": None, "preload": (), "run_id": "the-same"}

def stays(started):
    subprocess.Popen([notes / "sleep", "1001"], executable="sleep", start_new_session=True)
    started.write_text(os.environ["RAY_ADDRESS"])
    time.sleep(1000)

def start_and_pause(cluster, started, **options):
    run = cluster.start_run(stays, args=(started,), **options, **QUICK)
    run.running()
    run.wait_until(lambda: started.exists() and started.read_text(), "the rank's child")
    return cluster.pause_worker(run, 0)

def test_0_wants_an_impossible_size(raylaunch_cluster_factory):
    import ray

    with pytest.raises(raylaunch.ConfigError, match="cpus=-1: must be a whole number"):
        raylaunch_cluster_factory(cpus=-1)
    assert not ray.is_initialized()

def test_1_fails_in_the_middle_of_everything(cluster):
    import ray
    from ray.util.placement_group import placement_group

    (notes / "paused").write_text(str(start_and_pause(cluster, notes / "first rank")))

    @ray.remote(num_cpus=0)
    class Stays:
        def there(self):
            return True

    ray.get(Stays.options(name="stays", lifetime="detached").remote().there.remote())
    ray.get(placement_group([{"CPU": 1}], lifetime="detached", name="stays").ready())
    (notes / "on purpose").touch()
    assert False

def test_2_finds_a_clean_cluster(cluster):
    assert cluster.as_new()
    assert subprocess.run(["pgrep", "-f", f"{notes}/sleep 1001"]).returncode == 1
    assert not os.path.exists("/proc/" + (notes / "paused").read_text())
    (notes / "second").write_text(cluster.address)

def test_3_gets_the_same_cluster_and_no_other(cluster, raylaunch_cluster_factory):
    assert (notes / "second").read_text() == cluster.address
    assert os.environ["RAY_ADDRESS"] == cluster.address
    assert address_file.read_text() == "192.0.2.2:6379"
    with pytest.raises(pytest.fail.Exception, match="a test has one cluster"):
        raylaunch_cluster_factory(nodes=1, cpus=2)

def test_4_has_its_environment_back():
    import ray

    assert os.environ["RAY_ADDRESS"] == "192.0.2.1:6379"
    assert not ray.is_initialized()

def test_5_is_killed(cluster):
    start_and_pause(cluster, notes / "last rank", resources_per_worker={"CPU": 2})
    assert (notes / "last rank").read_text() == cluster.address
    (notes / "ready to be killed").touch()
    time.sleep(1000)
"""


@pytest.mark.nightly
@pytest.mark.story
def test_each_test_finds_a_clean_cluster_and_a_killed_session_leaves_nothing(session, address_file, tmp_path):
    """RAY_ADDRESS names a production cluster, and the machine's address file another one.

    SIGTERM acts like SIGKILL, because a cluster installs no handler for it: see test_local_cluster.py.
    """
    address_file.write_text("192.0.2.2:6379")
    one = session(STORIES, RAY_ADDRESS="192.0.2.1:6379", RAY_TMPDIR=str(address_file.parents[1]))

    def is_in_the_last_test() -> bool:
        assert one.process.poll() is None, one.said()
        return (tmp_path / "ready to be killed").exists()

    eventually(is_in_the_last_test, "the last test", BUSY)
    assert [words for words in one.left() if "sleep" in words]
    one.process.kill()

    assert list(one.outcomes().values()) == ["PASSED", "FAILED", "PASSED", "PASSED", "PASSED"], one.said()
    assert (tmp_path / "on purpose").exists(), one.said()
    one.leaves_nothing()
    assert address_file.read_text() == "192.0.2.2:6379"
