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
from raylaunch.core.system.linux import PARENT, stat_fields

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
    """Wait until another forkserver imports; return its pid."""
    found = eventually(lambda: next(folder.glob("importing-*"), None), "a forkserver imports")
    found.unlink()
    return int(found.name.removeprefix("importing-"))


def forkserver_of(cluster, run) -> int:
    """Return the forkserver of a run on one node: the parent of the process that holds a worker's store."""
    return int(stat_fields(cluster.member(run, 0).process.pid)[PARENT])


def agent_of(cluster) -> int:
    """Return the agent of the only run on a cluster of one node."""
    eventually(lambda: len(actor_pids(cluster.nodes[0], "NodeAgent")) == 1, "an earlier run's agent is gone")
    (agent,) = actor_pids(cluster.nodes[0], "NodeAgent")
    return agent


def test_slots_that_die_while_starting_cost_no_restart(one_node, start, tmp_path, slow):
    """First their forkserver is killed, and then their agent."""
    run = start(os.getpid, num_workers=2, max_restarts=0, **slow)
    forkserver = importing(tmp_path)
    run.wait_for_event("BundlesPlaced")
    time.sleep(0.5)  # No event reports that the slots wait for the forkserver. The test also passes if they don't yet.
    os.kill(forkserver, signal.SIGKILL)
    importing(tmp_path)
    os.kill(agent_of(one_node), signal.SIGKILL)
    (tmp_path / "go-on").touch()
    assert run.result().restarts == 0


def test_a_failure_during_imports_ends_at_once(one_node, start, slow):
    run = start(os.getpid, num_workers=2, max_restarts=0, timeouts=Timeouts(start=5.0, stop=600.0), **slow)
    assert run.error().root_cause.ending.kind is EndKind.TIMED_OUT


def test_an_impossible_runtime_env_ends_the_run(one_node, start):
    runtime_env = {"working_dir": "file:///no/such.zip"}
    error = start(os.getpid, isolation="process", runtime_env=runtime_env).error()
    assert error.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert "runtime_env can't be" in str(error)


@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_function_may_fork_close_stderr_and_remove_variables(one_node, start, isolation):
    def train():
        generation = raylaunch.get_context().generation
        if generation == 1:
            if not os.fork():
                raise ValueError("the fork's own")  # This must not end the rank.
            os.wait()
            os._exit(5)
        if generation == 2:
            sys.stderr.close()
            raise ValueError("mine")
        del os.environ["CUDA_VISIBLE_DEVICES"]
        return raylaunch.get_context().world_size

    result = start(train, num_workers=1, isolation=isolation, backend=None, preload=()).result()
    assert list(result) == [1]
    after_the_fork, without_stderr = result.recoveries
    assert "exited with code 5" in after_the_fork.cause
    assert "ValueError: mine" in without_stderr.cause


def test_stopped_helpers_are_replaced_after_a_lease(one_node, start, gate):
    """A stopped forkserver starts no new ranks; a stopped agent reports nothing at all."""
    timeouts = Timeouts(lease=6.0, stop=1.0)  # With a shorter lease, a busy machine would end healthy ranks.
    run = start(step_until, isolation="process", args=(gate("enough"),), num_workers=2, timeouts=timeouts)
    run.running()
    os.kill(forkserver_of(one_node, run), signal.SIGSTOP)
    one_node.kill_worker(run, 1)
    run.running(generation=2)
    os.kill(agent_of(one_node), signal.SIGSTOP)
    one_node.kill_worker(run, 1)
    run.running(generation=3)
    gate("enough").touch()
    without_forkserver, without_agent = run.result().recoveries
    assert "killed by SIGKILL" in without_forkserver.cause
    assert "agent" in without_agent.cause
