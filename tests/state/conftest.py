from __future__ import annotations

import multiprocessing.forkserver
import multiprocessing.resource_tracker

import pytest
from nodes import Cluster


@pytest.fixture(scope="module")
def _forkserver():
    yield
    multiprocessing.forkserver._forkserver._stop()
    multiprocessing.resource_tracker._resource_tracker._stop()


@pytest.fixture
def cluster(_forkserver, tmp_path):
    made = Cluster(tmp_path)
    yield made
    made.lose("".join(made.nodes))
