"""Forked ranks whose forkserver or agent dies, or is stopped, at a bad moment."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import pytest
from harness import actor_pids, eventually
from steps import step_until

import raylaunch
from raylaunch import EndKind, Timeouts
from raylaunch.protocol.linux import PARENT, stat_fields

pytestmark = pytest.mark.slow

#: A module whose import takes long, once in each forkserver.
SLOW = """
import os, time
open(f"{os.environ['FOLDER']}/importing-{os.getpid()}", "w").close()
while not os.path.exists(f"{os.environ['FOLDER']}/go-on"):
    time.sleep(0.01)
"""


@pytest.fixture
def slow(tmp_path):
    """Make a run's forkservers import until a file `go-on` exists."""
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "slow_to_import.py").write_text(SLOW)
    return {
        "isolation": "process",
        "preload": ("slow_to_import",),
        "env": {"FOLDER": str(tmp_path), "PYTHONPATH": str(tmp_path / "lib")},
    }


def importing(folder: Path) -> int:
    """Wait until a forkserver imports; return its pid."""
    (found,) = eventually(lambda: list(folder.glob("importing-*")), "a forkserver imports")
    return int(found.name.removeprefix("importing-"))


def forkserver_of(cluster, run) -> int:
    """Return the forkserver of a run on one node: the parent of the process that holds a worker's store."""
    return int(stat_fields(cluster.member(run, 0).process.pid)[PARENT])


def agent_of(cluster) -> int:
    """Return the agent of the only run on a cluster of one node."""
    eventually(lambda: len(actor_pids(cluster.nodes[0], "NodeAgent")) == 1, "an earlier run's agent is gone")
    (agent,) = actor_pids(cluster.nodes[0], "NodeAgent")
    return agent


@pytest.mark.parametrize("whom", ["forkserver", "agent"])
def test_a_slot_that_dies_while_starting_restarts(one_node, start, tmp_path, slow, whom):
    run = start(os.getpid, num_workers=2, max_restarts=0, **slow)
    forkserver = importing(tmp_path)
    run.wait_for_event("BundlesPlaced")
    time.sleep(0.5)  # until slots wait for their stores: no event reports that
    os.kill(forkserver if whom == "forkserver" else agent_of(one_node), signal.SIGKILL)
    (tmp_path / "go-on").touch()
    assert run.result().restarts == 0


def test_a_failure_during_imports_ends_at_once(one_node, start, tmp_path, slow):
    run = start(os.getpid, num_workers=2, max_restarts=0, timeouts=Timeouts(start=1.0, stop=600.0), **slow)
    importing(tmp_path)
    assert run.error().root_cause.ending.kind is EndKind.TIMED_OUT


def test_an_impossible_runtime_env_ends_the_run(one_node, start):
    runtime_env = {"working_dir": "file:///no/such.zip"}
    error = start(os.getpid, isolation="process", runtime_env=runtime_env).error()
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert "runtime_env can't be" in str(error)


@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_leaving_fork_does_not_end_its_rank(one_node, tmp_path, isolation):
    def forks():
        if not os.fork():
            raise ValueError("the fork's own")
        os.wait()
        os._exit(5)

    def closes_stderr():
        sys.stderr.close()
        raise ValueError("mine")

    def removes_a_variable():
        del os.environ["CUDA_VISIBLE_DEVICES"]
        return raylaunch.get_context().world_size

    with raylaunch.Launcher(num_workers=2, isolation=isolation, log_dir=str(tmp_path)) as launcher:
        for train_fn, told in ((forks, "exited with code 5"), (closes_stderr, "raised ValueError: mine")):
            with pytest.raises(raylaunch.RunFailedError) as failed:
                launcher.run(train_fn, max_restarts=0)
            assert failed.value.root_cause.ending.describe().startswith(told)
        assert list(launcher.run(removes_a_variable)) == [2, 2]


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A cluster of one node with two fake GPUs, for the module."""
    yield clusters.take({"nodes": 1, "cpus": 4, "gpus": 2})
    clusters.give_back()


@pytest.mark.parametrize("whom", ["forkserver", "agent"])
def test_stopped_helpers_are_replaced_after_a_lease(one_node, start, gate, whom):
    """A stopped forkserver starts no new ranks; a stopped agent reports nothing at all."""
    run = start(
        step_until,
        isolation="process",
        args=(gate("enough"),),
        num_workers=2,
        timeouts=Timeouts(lease=2.0, stop=1.0),
    )
    run.running()
    stopped = forkserver_of(one_node, run) if whom == "forkserver" else agent_of(one_node)
    os.kill(stopped, signal.SIGSTOP)
    one_node.kill_worker(run, 1)
    run.running(generation=2)
    gate("enough").touch()
    (recovery,) = run.result().recoveries
    cause = {"forkserver": "killed by SIGKILL", "agent": "agent"}
    assert cause[whom] in recovery.cause


@pytest.mark.parametrize("isolation", ["actor", "process"])
@pytest.mark.parametrize(
    ("more", "seen"),
    [
        ({}, [("cuda:0", "0,1"), ("cuda:1", "0,1")]),
        ({"virtual_local_rank": True}, [("cuda:0", "0"), ("cuda:0", "1")]),
    ],
)
def test_functions_see_their_gpus(gpu_node, tmp_path, isolation, more, seen):
    def devices():
        return raylaunch.get_context().device, os.environ["CUDA_VISIBLE_DEVICES"]

    options = {"use_gpu": True, "backend": "gloo", "isolation": isolation, **more}
    result = raylaunch.run(devices, num_workers=2, log_dir=tmp_path, **options)
    assert list(result) == seen
