"""The fixtures of tests on a real cluster: a cluster per module, and runs that leave nothing behind."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from raylaunch._internal.core.system.cuda_driver import gpu_uuids
from raylaunch._internal.core.system.temporary_env import environment
from tests.helpers.harness import LONGEST, CommandRun, Run, cli, eventually, nothing_is_left, saves_spares
from tests.helpers.other_runs import hiding_other_runs
from tests.helpers.pytest_sessions import Session
from tests.helpers.s3_server import Bucket, S3Server

# pytest shows the values in a failed assertion only for test modules, and for the modules that are registered here.
pytest.register_assert_rewrite(
    "tests.helpers.recipes",
    "tests.unit.core.coordinator.growth",
    "tests.unit.core.coordinator.replacements",
    "tests.unit.state.counters",
)

# An example's time depends on what else runs on the machine. Hypothesis would fix its seed only if CI is set.
settings.register_profile("raylaunch", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.load_profile("raylaunch")

# A shell starts background jobs with SIGINT ignored, and their children inherit that. Many tests send Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Ray 2.60 starts its workers with a nice value of 15. Beside any busy program, they then get 3 % of a core, and miss
# their timeouts. All clusters that the tests start inherit this variable, except for a `JobCluster`.
os.environ.setdefault("RAY_worker_niceness", "0")

# No test may contact a real cloud's metadata service. Nothing listens on this port.
os.environ["RAYLAUNCH_METADATA_ADDRESS"] = "127.0.0.1:1"

#: The clusters, in the order in which the tests on them run.
CLUSTERS = ("one_node", "two_nodes", "changing_nodes", "gpu_node")
INTEGRATION_TESTS = Path(__file__).with_name("integration")
#: These fixtures start a forkserver or an S3 server, so their tests are `slow`.
SLOW_FIXTURES = {"forked_ranks", "project", "s3_server"}


@pytest.hookimpl(tryfirst=True)  # The marks must exist before pytest selects tests by them.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that need a cluster or a server, and run the tests on the same cluster one after another."""
    for item in items:
        fixtures = getattr(item, "fixturenames", ())
        if "clusters" in fixtures or INTEGRATION_TESTS in item.path.parents:
            item.add_marker(pytest.mark.integration)
        elif SLOW_FIXTURES.intersection(fixtures):
            item.add_marker(pytest.mark.slow)
    items.sort(key=_cluster_order)


def pytest_collection_finish() -> None:
    """Hide the collected tests and the imported libraries from State's searches, and from each garbage collection."""
    gc.collect()
    gc.freeze()


def _cluster_order(item: pytest.Item) -> int:
    """Return the position of the test's cluster in `CLUSTERS`, counted from 1, or 0 if the test uses none of them."""
    if item.get_closest_marker("spec"):
        return -1  # This file takes longest in `make test`, so it starts first.
    fixtures = getattr(item, "fixturenames", ())
    return max([position for position, name in enumerate(CLUSTERS, 1) if name in fixtures], default=0)


@pytest.fixture(scope="session", autouse=True)
def _without_other_runs(request: pytest.FixtureRequest) -> Iterator[None]:
    """Hide all runs and clusters that this test process hasn't started."""
    with pytest.MonkeyPatch.context() as patch, hiding_other_runs(request.session, patch):
        yield


@pytest.fixture(scope="session", autouse=True)
def _without_gpus() -> Iterator[None]:
    """Hide the machine's GPUs, which may be in use. tests/gpu overrides this fixture.

    A machine without GPUs gets no mask, because most users have none.
    """
    with environment({"CUDA_VISIBLE_DEVICES": "" if gpu_uuids() else None}):
        yield


@pytest.fixture(autouse=True)
def _without_late_warnings() -> None:
    """Keep an abandoned State of an earlier test from warning in this test, when the garbage collector frees it."""
    for finalizer, entry in weakref.finalize._registry.copy().items():
        if getattr(entry.func, "__name__", "") == "_warn_about_unsaved_steps":
            finalizer.detach()


@pytest.fixture(autouse=True)
def _without_earlier_stages() -> None:
    """Keep a training from leaving a note in the path of an earlier test, whose server may be gone."""
    training_stages = sys.modules.get("raylaunch.state._loop.training_stages")
    if training_stages is not None:
        training_stages._stages = training_stages._Stages()


@pytest.fixture
def empty_machine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Also hide the runs and clusters of earlier tests. The value is the test's RAY_TMPDIR."""
    with hiding_other_runs(request.session, monkeypatch) as directory:
        yield directory


@pytest.fixture(scope="session")
def clusters() -> Iterator[Any]:
    """Keep a module's cluster for the next module, if it fits and is unchanged: a start takes 4 s or more."""
    from raylaunch.testing._cluster import ClusterCache

    cache = ClusterCache()
    yield cache
    cache.close()


@pytest.fixture(scope="module")
def one_node(clusters: Any) -> Iterator[Any]:
    """A cluster of one node with four CPUs, for the module."""
    yield clusters.take({"nodes": 1, "cpus": 4})
    clusters.give_back()


@pytest.fixture(scope="module")
def two_nodes(clusters: Any) -> Iterator[Any]:
    """A cluster of two nodes with two CPUs each, for the module. A test that loses a node must add another."""
    yield clusters.take({"nodes": 2, "cpus": 2})
    clusters.give_back()


@pytest.fixture
def changing_nodes(clusters: Any) -> Iterator[Any]:
    """Two nodes with two CPUs each, for a test that leaves a changed cluster.

    Such a test may stand anywhere in its module, because `_cluster_order` puts it after the tests on shared nodes.
    """
    yield clusters.take({"nodes": 2, "cpus": 2})
    clusters.give_back()


@pytest.fixture
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., Run]]:
    """Start a run on the module's cluster; afterwards nothing of any run may be left."""
    yield from _starter(request, tmp_path, Run)


@pytest.fixture
def start_command(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., CommandRun]]:
    """Start a command on the module's cluster, in the same way."""
    yield from _starter(request, tmp_path, CommandRun)


def _starter(request: pytest.FixtureRequest, tmp_path: Path, kind: Any) -> Iterator[Callable[..., Any]]:
    name = next((name for name in reversed(CLUSTERS) if name in request.fixturenames), "one_node")
    cluster = request.getfixturevalue(name)
    runs: list[Run] = []

    def start(what: Any, **arguments: Any) -> Run:
        if saves_spares(request):
            arguments.setdefault("spares", 0)
        run: Run = kind(cluster, what, {"log_dir": tmp_path / "runs", **arguments})
        runs.append(run)
        return run

    yield start
    try:
        for run in runs:
            eventually(run.done, f"run {run.id} is over")
    finally:
        # A test that has failed may have left its run behind. The run would hold the resources of the next tests.
        for run in runs:
            if not run.done():
                cli(cluster, "stop", run.id, "--now").communicate(timeout=LONGEST)
    nothing_is_left(tmp_path / "runs")


@pytest.fixture(scope="session")
def _forkserver() -> Iterator[Any]:
    from tests.helpers.forked_ranks import SharedForkserver  # This module imports torch.

    server = SharedForkserver()
    yield server
    server.stop()


@pytest.fixture(scope="module")
def forked_ranks(request: pytest.FixtureRequest, _forkserver: Any) -> None:
    """Fork ranks from a process that has imported the module's `FORKSERVER_IMPORTS`, or else what State's tests use."""
    _forkserver.preload(getattr(request.module, "FORKSERVER_IMPORTS", ("tests.unit.state.preloaded",)))


@pytest.fixture
def cluster(forked_ranks: None, tmp_path: Path) -> Iterator[Any]:
    """Nodes without Ray, whose ranks are forks. tests/cuda and some modules give this name to a real cluster."""
    from tests.helpers.forked_ranks import Cluster

    made = Cluster(tmp_path)
    yield made
    made.lose("".join(made.nodes))


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """An S3 server, for all tests."""
    with S3Server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def bucket(s3_server: S3Server) -> Bucket:
    """A new bucket, on a server that works."""
    return s3_server.new_bucket()


@pytest.fixture
def without_nohup() -> Iterator[None]:
    """Let SIGHUP end the programs that the test starts, even if the tests run under `nohup`."""
    before = signal.getsignal(signal.SIGHUP)
    if before is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # unlike SIG_IGN, a handler doesn't survive exec
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.fixture
def gate(tmp_path: Path) -> Callable[[str], Path]:
    """Return paths of files with which a test and its workers, on the same machine, wait for each other."""
    folder = tmp_path / "gates"
    folder.mkdir()
    return lambda name: folder / name


@pytest.fixture
def python() -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Start Python programs with pipes to stdin and stdout; they end with the test."""
    started: list[subprocess.Popen[str]] = []

    def start(program: str, *arguments: str, **environment: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-c", program, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, **environment},
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


@pytest.fixture
def start_pytest(tmp_path: Path) -> Iterator[Callable[..., Session]]:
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
