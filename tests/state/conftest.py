from __future__ import annotations

import multiprocessing.forkserver
import multiprocessing.resource_tracker

import pytest
from nodes import Cluster


@pytest.fixture(scope="session")
def forked_ranks():
    """Stop the forkserver of the ranks at the end of the session. Tests that need the forkserver are marked `heavy`."""
    yield
    multiprocessing.forkserver._forkserver._stop()
    multiprocessing.resource_tracker._resource_tracker._stop()


@pytest.fixture
def cluster(forked_ranks, tmp_path):
    made = Cluster(tmp_path)
    yield made
    made.lose("".join(made.nodes))
