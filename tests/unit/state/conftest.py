from __future__ import annotations

import multiprocessing.forkserver
import multiprocessing.resource_tracker
import os
import sys

import pytest

from raylaunch.state._checks.experiment import data
from tests.helpers.forked_ranks import PRELOAD, SAMPLE_SECONDS, Cluster


@pytest.fixture(autouse=True)
def _patient_with_samples(monkeypatch):
    monkeypatch.setattr(data, "SAMPLE_SECONDS", SAMPLE_SECONDS)


@pytest.fixture(scope="session")
def forked_ranks():
    """Run the forkserver of the ranks for the session."""
    multiprocessing.set_forkserver_preload([*PRELOAD, "tests.unit.state.preloaded"])
    with pytest.MonkeyPatch.context() as patch:
        # Python 3.11's forkserver ignores `sys.path`, and silently skips the modules that it can't find.
        patch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
        multiprocessing.forkserver.ensure_running()
    yield
    # The workers of an abandoned DataLoader have inherited the pipe whose closing ends the forkserver.
    for process in multiprocessing.active_children():
        process.terminate()
    multiprocessing.forkserver._forkserver._stop()
    multiprocessing.resource_tracker._resource_tracker._stop()


@pytest.fixture
def cluster(forked_ranks, tmp_path):
    made = Cluster(tmp_path)
    yield made
    made.lose("".join(made.nodes))
