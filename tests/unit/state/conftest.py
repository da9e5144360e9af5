from __future__ import annotations

import contextlib
import glob
import multiprocessing.forkserver
import multiprocessing.resource_tracker
import os
import signal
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
    _kill_forks()
    multiprocessing.forkserver._forkserver._stop()
    multiprocessing.resource_tracker._resource_tracker._stop()


@pytest.fixture
def cluster(forked_ranks, tmp_path):
    made = Cluster(tmp_path)
    yield made
    made.lose("".join(made.nodes))


def _kill_forks():
    """Kill the processes that keep the forkserver alive by holding its pipe, such as the children of a killed rank."""
    pipe = os.readlink(f"/proc/self/fd/{multiprocessing.forkserver._forkserver._forkserver_alive_fd}")
    for descriptor in glob.glob("/proc/[0-9]*/fd/*"):
        pid = int(descriptor.split("/")[2])
        with contextlib.suppress(OSError):
            if pid != os.getpid() and os.readlink(descriptor) == pipe:
                os.kill(pid, signal.SIGKILL)
