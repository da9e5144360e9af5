"""A pytest plugin for distributed code. pytest finds the plugin through its entry point.

A marker runs a test with its fixtures on several ranks, and fixtures give a test a local Ray cluster:

    @pytest.mark.ranks(2)
    def test_all_reduce():
        ...

    def test_survives_a_kill(raylaunch_cluster):
        run = raylaunch_cluster.start_run(train, num_workers=2)
        ...

pytest imports this file in every environment where raylaunch is installed. So Ray, torch and the code behind the
marker are imported only when a test needs them.

With pytest-xdist, each test process has its own cluster.
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

from raylaunch._internal.options import timeouts

if TYPE_CHECKING:
    from raylaunch.testing._cluster import ClusterCache, LocalCluster

#: The size of the cluster that `raylaunch_cluster` returns.
NODES = 2
CPUS = 2
#: The name of the hidden parameter that `ranks(1, 2, 4)` adds to a test.
_SIZE_PARAMETER = "_raylaunch_ranks"
#: The process that forks the ranks. The ranks themselves lack this entry, so they run their test as usual.
_TEMPLATE = pytest.StashKey[Any]()
#: A comparison with this state later shows whether a conftest.py or a test module has seeded the generator.
_INITIAL_RANDOM_STATE = random.getstate()


def _skip_unless_linux() -> None:
    if sys.platform != "linux":
        pytest.skip("raylaunch runs only on Linux")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and shorten the stops of runs, so that a test that has timed out awaits no checkpoint."""
    patch = pytest.MonkeyPatch()
    patch.setattr(timeouts, "stop_awaits_save", False)
    config.add_cleanup(patch.undo)
    config.addinivalue_line(
        "markers",
        "ranks(*sizes, backend='auto', use_gpu=False, timeout=300): run the test on several ranks (raylaunch)",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Generate one test for each size, if the marker has several sizes."""
    marker = metafunc.definition.get_closest_marker("ranks")
    if marker is not None and len(marker.args) > 1:
        metafunc.fixturenames.append(_SIZE_PARAMETER)
        metafunc.parametrize(_SIZE_PARAMETER, marker.args, ids=lambda size: f"ranks={size}")


@pytest.hookimpl(hookwrapper=True, trylast=True)
def pytest_runtestloop(session: pytest.Session) -> Iterator[None]:
    """If any test has the marker, fork the template of the ranks, before a test has changed this process."""
    has_marker = any(item.get_closest_marker("ranks") for item in session.items)
    with contextlib.ExitStack() as cleanup:
        if has_marker and sys.platform == "linux" and not session.config.option.collectonly:
            from raylaunch._internal.ranks_marker.template import Template

            session.stash[_TEMPLATE] = Template(session, initial_random_state=_INITIAL_RANDOM_STATE)
            cleanup.callback(session.stash[_TEMPLATE].close)
        yield


def _needs_ranks(item: pytest.Item) -> bool:
    return _TEMPLATE in item.session.stash and item.get_closest_marker("ranks") is not None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Run a marked test and its fixtures on its ranks, instead of in this process."""
    if not _needs_ranks(item):
        return None
    from raylaunch._internal.ranks_marker.session import run_test

    sizes = next(item.iter_markers("ranks")).args
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    size = sizes[0] if len(sizes) == 1 else parameters.get(_SIZE_PARAMETER)
    run_test(item.session.stash[_TEMPLATE], item, size=size, next_item=nextitem)
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item) -> bool | None:
    """Leave the limit of pytest-timeout to the ranks, which can show their stacks."""
    return _needs_ranks(item) or None


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a marked test on a system without ranks."""
    if item.get_closest_marker("ranks") is not None:
        _skip_unless_linux()


def pytest_runtest_call(item: pytest.Item) -> None:
    """Keep a marked test from running without its ranks."""
    if item.get_closest_marker("ranks") is not None and not item.config.pluginmanager.has_plugin("raylaunch-rank"):
        pytest.fail(
            "this test would run without its ranks. Add pytest.mark.ranks during the collection, not in a fixture, and"
            " don't combine the marker with a plugin that runs tests itself, such as pytest-forked",
            pytrace=False,
        )


def _has_hidden_modules(item: pytest.Item) -> bool:
    """Return whether a test may start a run whose ranks can't find the test's module by themselves."""
    return sys.platform == "linux" and bool(item.config.getoption("importmode") == "importlib")


@pytest.hookimpl(hookwrapper=True, specname="pytest_runtest_protocol")
def pytest_runtest_protocol_with_hidden_modules(item: pytest.Item) -> Iterator[None]:
    """Let the ranks of a plain `raylaunch.run` import the test's module."""
    with contextlib.ExitStack() as cleanup:
        if _has_hidden_modules(item):
            from raylaunch.testing._pytest_runs import adapted_runs

            cleanup.enter_context(adapted_runs(item))
        yield


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, None]:
    """Report a rank's skip as a skip, and a rank's failure with the traceback and the output of that rank."""
    uses_plugin = _has_hidden_modules(item) or "raylaunch_cluster_factory" in getattr(item, "fixturenames", ())
    runs = sys.modules.get("raylaunch.testing._pytest_runs")
    if (
        not uses_plugin
        or runs is None
        or call.excinfo is None
        or (error := runs.failed_run(call.excinfo.value)) is None
    ):
        yield
        return

    trace = call.excinfo.tb
    failure = runs.failure_to_report(error)
    if failure is None:
        call.excinfo = pytest.ExceptionInfo.from_exception(runs.outcome_of(error.__cause__).with_traceback(trace))
    report = (yield).get_result()
    if failure is not None and report.failed:
        runs.describe_failure(item, report, error, failure, trace)


@pytest.fixture(scope="session")
def _raylaunch_cluster_cache() -> Iterator[ClusterCache]:
    """Keep a cluster alive between tests, and shut it down at the end of pytest's session."""
    _skip_unless_linux()
    from raylaunch.testing._cluster import ClusterCache

    cache = ClusterCache()
    yield cache
    cache.close()


@pytest.fixture
def raylaunch_cluster_factory(
    _raylaunch_cluster_cache: ClusterCache, request: pytest.FixtureRequest
) -> Iterator[Callable[..., LocalCluster]]:
    """A function that returns the test's cluster. Call it once per test, with the arguments of `LocalCluster`.

        def test_nccl_between_nodes(raylaunch_cluster_factory):
            cluster = raylaunch_cluster_factory(nodes=2, gpus=1, share_gpus=True)

    Anything that the test leaves running is terminated. The next test reuses the cluster if it passes the same
    arguments and no node was added, drained or killed.
    """
    from raylaunch.testing._pytest_runs import adapted_runs

    has_cluster = False

    def create_cluster(**arguments: Any) -> LocalCluster:
        nonlocal has_cluster
        if has_cluster:
            pytest.fail(
                "raylaunch_cluster_factory: a test has one cluster, and this test already has it", pytrace=False
            )
        cluster = _raylaunch_cluster_cache.take(arguments)
        has_cluster = True
        return cluster

    with adapted_runs(request.node):
        yield create_cluster
        _raylaunch_cluster_cache.give_back()


@pytest.fixture
def raylaunch_cluster(raylaunch_cluster_factory: Callable[..., LocalCluster]) -> LocalCluster:
    """The test's Ray cluster: a `raylaunch.testing.LocalCluster` of 2 nodes with 2 CPUs each, on this machine.

    Anything that the test leaves running is terminated. The next test reuses the cluster if its nodes are unchanged.
    """
    return raylaunch_cluster_factory(nodes=NODES, cpus=CPUS)
