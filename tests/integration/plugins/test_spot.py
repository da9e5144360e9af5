"""Nodes are evicted and preempted. For `spot`, each machine has its own stand-in for the metadata service."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import raylaunch
from raylaunch import Timeouts
from raylaunch._internal.plugins.spot.metadata import ADDRESS_VARIABLE
from raylaunch._internal.plugins.spot.watcher import FAILURES_BEFORE_WARNING
from raylaunch._internal.private_apis import ray_private
from tests.helpers.harness import LONGEST
from tests.helpers.metadata_server import MetadataServer
from tests.integration.programs.steps import step_and_save_until, steps_made, wait_for_steps

#: `ray start` (Ray 2.60) either refuses to join any cluster, or replaces a loopback address by that of the network.
RAY_ON_LOOPBACK = """
from ray._private import ray_constants, services
from ray.scripts.scripts import main

ray_constants.ENABLE_RAY_CLUSTER = True
services.resolve_ip_for_localhost = lambda host: host
main()
"""


@pytest.fixture
def evicted(changing_nodes):
    """Add a node as administrators do, whose Ray drains it when it gets SIGTERM. Return its process."""
    folder = tempfile.mkdtemp(prefix="rl-node-", dir="/tmp")  # TMPDIR may be too long for sockets.
    options = ["--block", f"--address={changing_nodes.address}", "--num-cpus=2", f"--temp-dir={folder}"]
    options.append("--node-ip-address=127.0.0.1")
    command = [sys.executable, "-c", RAY_ON_LOOPBACK, "start", *options]
    environment = {**os.environ, "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "600"}
    with Path(folder, "output.txt").open("wb") as output:
        node = subprocess.Popen(command, stdout=output, stderr=output, env=environment)
    yield node
    node.kill()
    node.wait()
    shutil.rmtree(folder)


def test_evictions_and_preemptions_cost_no_step(evicted, changing_nodes, start, tmp_path, *, monkeypatch, caplog):
    """A node gets SIGTERM, as an evicted Pod does, and its Ray ends when the run has left it.

    Another node joins and is preempted. Then the driver's node, which has no agent, is preempted. The first two nodes
    with ranks can't reach any service, because they have the address that `conftest.py` sets.
    """
    drivers_node = changing_nodes.nodes[0]
    checkpoint = tmp_path / "checkpoint"
    enough = tmp_path / "enough"
    with MetadataServer("aws") as drivers_service, MetadataServer("aws") as spot_service:
        monkeypatch.setenv(ADDRESS_VARIABLE, drivers_service.address)
        run = start(
            step_and_save_until,
            args=(enough,),
            spot="aws",
            num_workers=(1, 2),
            resources_per_worker={"CPU": 2},
            exclude_nodes=[drivers_node.node_id],
            max_restarts=0,
            timeouts=Timeouts(min_generation_age=0),
        )
        wait_for_steps(run, tmp_path, ranks=2)
        run.wait_until(lambda: "metadata service" in caplog.text, "the agent's warning")
        drivers_service.is_available = False
        enough_failures = drivers_service.requests + FAILURES_BEFORE_WARNING + 1

        evicted.send_signal(signal.SIGTERM)
        wait_for_steps(run, tmp_path, ranks=1)
        evicted.wait(LONGEST)

        monkeypatch.setenv(ADDRESS_VARIABLE, spot_service.address)
        spot_node = changing_nodes.add_node()
        wait_for_steps(run, tmp_path, ranks=2)
        spot_service.preempt(600)
        wait_for_steps(run, tmp_path, ranks=1)
        assert spot_node.node_id not in {member.node for member in run.running().members.values()}

        run.wait_until(lambda: drivers_service.requests > enough_failures, "the driver's polls fail too")
        saved = checkpoint.read_text()
        drivers_service.preempt(600)
        drivers_service.is_available = True
        run.wait_until(lambda: checkpoint.read_text() not in ("", saved), "a checkpoint for the driver's node")
        deadline_ms = ray_private.draining_nodes()[drivers_node.node_id]
        assert abs(deadline_ms / 1000 - drivers_service.deadline) < 5
        enough.touch()
        result = run.result()

    assert result.restart_count == 0
    assert steps_made(tmp_path) == list(range(1, result[0] + 1))
    assert caplog.text.count("metadata service") == 1
    gc.collect()  # The drained node of this process must outlive the objects of the run.
    with pytest.raises(ConnectionError, match="drained"):
        raylaunch.run(print, log_dir=str(tmp_path / "runs"))
