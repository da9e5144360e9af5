"""A pytest plugin whose fixtures give a test a local Ray cluster. pytest finds the plugin through its entry point.

    def test_survives_a_kill(raylaunch_cluster):
        run = raylaunch_cluster.start_run(train, num_workers=2)
        ...

pytest imports this file in every environment where raylaunch is installed. The file lives outside the package so that
test suites that don't use the fixtures don't pay for importing raylaunch.

With pytest-xdist, each test process has its own cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raylaunch.testing.cluster import ClusterKeeper, LocalCluster

#: The size of the cluster that `raylaunch_cluster` returns.
NODES = 2
CPUS = 2


@pytest.fixture(scope="session")
def _raylaunch_keeper() -> Iterator[ClusterKeeper]:
    """Keep a cluster alive between tests, and shut it down at the end of pytest's session."""
    from raylaunch.testing.cluster import ClusterKeeper

    keeper = ClusterKeeper()
    yield keeper
    keeper.close()


@pytest.fixture
def raylaunch_cluster_factory(_raylaunch_keeper: ClusterKeeper) -> Iterator[Callable[..., LocalCluster]]:
    """A function that returns the test's cluster. Call it once per test, with the arguments of `LocalCluster`.

        def test_on_fake_gpus(raylaunch_cluster_factory):
            cluster = raylaunch_cluster_factory(nodes=1, gpus=2)

    Anything that the test leaves running is terminated. The next test reuses the cluster if it passes the same
    arguments and no node was added, drained or killed.
    """
    has_cluster = False

    def create_cluster(**arguments: Any) -> LocalCluster:
        nonlocal has_cluster
        if has_cluster:
            pytest.fail(
                "raylaunch_cluster_factory: a test has one cluster, and this test already has it", pytrace=False
            )
        cluster = _raylaunch_keeper.take(arguments)
        has_cluster = True
        return cluster

    yield create_cluster
    _raylaunch_keeper.give_back()


@pytest.fixture
def raylaunch_cluster(raylaunch_cluster_factory: Callable[..., LocalCluster]) -> LocalCluster:
    """The test's Ray cluster: a `raylaunch.testing.LocalCluster` of 2 nodes with 2 CPUs each, on this machine.

    Anything that the test leaves running is terminated. The next test reuses the cluster if its nodes are unchanged.
    """
    return raylaunch_cluster_factory(nodes=NODES, cpus=CPUS)
