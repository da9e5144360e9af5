"""The pytest plugin: fixtures that give each test a Ray cluster. pytest finds it by its entry point.

    def test_survives_a_kill(raylaunch_cluster):
        run = raylaunch_cluster.start_run(train, num_workers=2)
        ...

pytest imports this file in every project where raylaunch is installed. It is not in the package, because importing a
module of a package also imports the package's `__init__`, which projects without these fixtures don't need.

With pytest-xdist each worker process has a cluster of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raylaunch.testing.cluster import ClusterKeeper, LocalCluster

#: The size of the cluster that `raylaunch_cluster` returns.
NODES, CPUS = 2, 2


@pytest.fixture(scope="session")
def _raylaunch_keeper() -> Iterator[ClusterKeeper]:
    from raylaunch.testing.cluster import ClusterKeeper

    keeper = ClusterKeeper()
    yield keeper
    keeper.close()


@pytest.fixture
def raylaunch_cluster_factory(_raylaunch_keeper: ClusterKeeper) -> Iterator[Callable[..., LocalCluster]]:
    """Return a function that makes the test's cluster. Call it once, with the arguments of `LocalCluster`.

    After the test, everything that it has left running is ended. The next test with the same arguments reuses the
    cluster.
    """
    taken = False

    def make(**arguments: Any) -> LocalCluster:
        nonlocal taken
        if taken:
            pytest.fail(
                "raylaunch_cluster_factory: a test has one cluster, and this test already has it", pytrace=False
            )
        cluster = _raylaunch_keeper.take(arguments)
        taken = True
        return cluster

    yield make
    _raylaunch_keeper.give_back()


@pytest.fixture
def raylaunch_cluster(raylaunch_cluster_factory: Callable[..., LocalCluster]) -> LocalCluster:
    """The test's Ray cluster: a `raylaunch.testing.LocalCluster` of 2 nodes with 2 CPUs each, on this machine.

    After the test, everything that it has left running is ended. The next test reuses the cluster.
    """
    return raylaunch_cluster_factory(nodes=NODES, cpus=CPUS)
