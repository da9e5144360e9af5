"""The pytest plugin as its users see it: pytest in its own process, on test files as they would write them."""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.harness import eventually
from tests.helpers.pytest_sessions import BUSY

PAGE = Path(__file__).parents[3] / "docs" / "how-to" / "testing.md"


@pytest.mark.parametrize("import_mode", ["prepend", "importlib"])
def test_the_unused_plugin_imports_no_large_library(start_pytest, import_mode):
    text = """
import sys

def test_what_is_imported():
    assert "raylaunch.testing._pytest_plugin" in sys.modules
    assert not {"ray", "torch", "numpy"} & set(sys.modules)
"""
    one = start_pytest(text, f"--import-mode={import_mode}")
    assert one.outcomes() == {"test_what_is_imported": "PASSED"}, one.said()


@pytest.mark.nightly
def test_the_example_of_the_page(start_pytest):
    """The files of docs/how-to/testing.md, unchanged."""
    blocks = re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE.read_text(), flags=re.DOTALL)
    assert [name for name, _ in blocks] == ["test_sum.py", "test_train.py", "train.py"]
    one = start_pytest(dict(blocks))
    outcomes = one.outcomes()
    assert (len(outcomes), set(outcomes.values())) == (3, {"PASSED"}), one.said()


def test_the_plugin_loads_without_the_modules_of_unix(python):
    program = """
import os, signal, sys
import pytest

sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
del os.fork, os.register_at_fork, os.getuid, signal.SIGKILL, signal.SIGHUP, signal.SIGUSR1
import raylaunch.testing._pytest_plugin
"""
    process = python(program)
    _, errors = process.communicate()
    assert process.returncode == 0, errors


@pytest.mark.nightly
def test_the_marker_names_the_plugin_that_it_lacks(start_pytest):
    one = start_pytest("import pytest\n\n@pytest.mark.ranks(2)\ndef test_marker(): ...\n", "-p", "no:tmpdir")
    assert list(one.outcomes().values()) == ["ERROR"], one.said()
    assert "Remove the option `-p no:tmpdir`" in one.said()


def test_other_systems_skip(start_pytest):
    text = """
import sys
import pytest

@pytest.fixture(scope="session", autouse=True)
def nothing_for_linux_is_imported():
    yield
    assert not {"ray", "raylaunch._internal.core.system.procfs", "raylaunch._internal.ranks_marker"} & set(sys.modules)

sys.platform = "darwin"

@pytest.mark.ranks(2)
def test_marker(): ...

def test_fixture(raylaunch_cluster): ...
"""
    one = start_pytest(text)
    assert list(one.outcomes().values()) == ["SKIPPED", "SKIPPED"], one.said()


RUNS = """
import pytest
import raylaunch

def main():
    return True  # only in a rank

def test_plain_run_first():
    assert raylaunch.run(main)[0]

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

def test_no_restart_on(cluster):
    cluster.start_run(fail_once, spares=0).result()

def test_xfail(cluster):
    raylaunch.run(lambda: pytest.xfail("known"), spares=0)

def test_plain_run_last():
    assert raylaunch.run(main)[0]
"""


@pytest.mark.nightly
def test_runs_with_and_without_the_fixture_report_their_ranks(start_pytest, tmp_path):
    """The modules aren't on sys.path, because of their folder and the import mode."""
    (tmp_path / "checks").mkdir()
    files = {"checks/test_theirs.py": RUNS}
    one = start_pytest(files, "--import-mode=importlib", "--strict-markers", "--cov=checks", "--cov-report=json")
    assert one.outcomes() == {
        "test_plain_run_first": "PASSED",
        "test_plain_run_last": "PASSED",
        "test_no_restart_on": "FAILED",
        "test_xfail": "XFAIL",
    }, one.said()
    assert "the first attempt: assert 52 == 51" in one.said()
    assert not re.search(r"raylaunch/[\w/]+\.py", one.said())

    executed = json.loads((tmp_path / "coverage.json").read_text())["files"]["checks/test_theirs.py"]["executed_lines"]
    assert any("only in a rank" in RUNS.splitlines()[line - 1] for line in executed)


@pytest.fixture
def address_file() -> Iterator[Path]:
    """The file in which `ray start --head` leaves its address for a bare `ray.init()`, in a new RAY_TMPDIR."""
    with tempfile.TemporaryDirectory(prefix="rl-", dir="/tmp") as folder:  # The paths of Ray's sockets must be short.
        path = Path(folder, "ray", "ray_current_cluster")
        path.parent.mkdir()
        yield path


INTEGRATION_TESTS = """
import os, subprocess, time
from pathlib import Path
import pytest
import raylaunch

notes = Path(os.environ["NOTES"])
address_file = Path(os.environ["RAY_TMPDIR"], "ray", "ray_current_cluster")

@pytest.fixture
def cluster(raylaunch_cluster_factory):
    return raylaunch_cluster_factory(nodes=1, cpus=2)

QUICK = {"spares": 0, "backend": None, "preload": None, "run_id": "the-same"}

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
    assert cluster._is_reusable()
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
def test_each_test_finds_a_clean_cluster_and_a_killed_session_leaves_nothing(start_pytest, address_file, tmp_path):
    """RAY_ADDRESS names a production cluster, and the machine's address file another one.

    SIGTERM acts like SIGKILL, because a cluster installs no handler for it: see test_local_cluster.py.
    """
    address_file.write_text("192.0.2.2:6379")
    one = start_pytest(INTEGRATION_TESTS, RAY_ADDRESS="192.0.2.1:6379", RAY_TMPDIR=str(address_file.parents[1]))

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
