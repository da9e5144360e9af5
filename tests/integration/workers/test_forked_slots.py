"""Forked ranks whose forkserver or agent dies at a bad moment.

tests/unit/workers/forks/test_forkserver.py has forkservers that hang or are stopped.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from tests.helpers.harness import actor_pids, eventually, light_forks

pytestmark = pytest.mark.nightly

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
        **light_forks("slow_to_import"),
        "backend": None,
        "env": {"FOLDER": str(tmp_path), "PYTHONPATH": str(tmp_path / "lib")},
    }


def importing(folder: Path) -> int:
    """Wait until another forkserver imports; return its pid."""
    found = eventually(lambda: next(folder.glob("importing-*"), None), "a forkserver imports")
    found.unlink()
    return int(found.name.removeprefix("importing-"))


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
    assert run.result().restart_count == 0
