"""Ray's control store (GCS) dies and is restarted, with storage that outlives it: the run goes on.

Here the storage is RocksDB on the disk, an alpha feature of Ray 2.60; to the run it is the same as an external Redis.
"""

from __future__ import annotations

import os
import signal

import pytest

from raylaunch._internal.core.driver import placement
from raylaunch.testing._cluster import LocalCluster
from tests.helpers.harness import eventually, offline_head, runs
from tests.helpers.specs import make_spec
from tests.integration.programs.steps import step_until, wait_for_more_steps


@pytest.fixture(scope="module")
def one_node(tmp_path_factory):
    """A node whose control store keeps its data on the disk."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_gcs_storage", "rocksdb")
        patch.setenv("RAY_gcs_storage_path", str(tmp_path_factory.mktemp("gcs")))
        with LocalCluster(nodes=1, cpus=4) as cluster:
            yield cluster


@pytest.fixture
def gcs(one_node):
    """The node that has the control store."""
    node = one_node.nodes[0]
    node._ray_params.gcs_server_port = int(one_node.address.rpartition(":")[2])  # the same port again
    return node


def test_training_survives_the_control_stores_restart(one_node, gcs, start, gate, tmp_path):
    run = start(step_until, args=(gate("enough"), tmp_path))
    rank = run.running().members[0].process

    gcs.kill_gcs_server()
    wait_for_more_steps(run, tmp_path, generation=1)
    gcs.start_gcs_server()
    assert run.running().generation == 1

    # A rank dies while there is no control store, which Ray needs to create the next actor.
    gcs.kill_gcs_server()
    os.kill(rank.pid, signal.SIGKILL)
    eventually(lambda: not runs(rank.pid), "the rank is gone")
    gcs.start_gcs_server()
    wait_for_more_steps(run, tmp_path, generation=2)
    gate("enough").touch()
    (recovery,) = run.result().recoveries
    assert "SIGKILL" in recovery.cause


@pytest.mark.nightly
def test_a_closed_session_is_not_started_again(one_node, monkeypatch):
    """Ray's session ends during the call, as when a slow call outlives `run()` and `ray.shutdown()`."""
    import ray

    ask = ray.nodes

    def nodes():
        answer = ask()
        ray.shutdown()
        return answer

    monkeypatch.setattr(ray, "nodes", nodes)
    try:
        with pytest.raises(ConnectionError, match="closed"):
            placement.survey(make_spec())
        assert not ray.is_initialized()
    finally:
        one_node.connect()


OWN_RAY_PROGRAM = """
import logging, pathlib, sys, time
import psutil, ray, raylaunch

ray.init(address="local", num_cpus=1, include_dashboard=False)
(store,) = [child for child in psutil.Process().children() if child.name() == "gcs_server"]
warned = pathlib.Path(sys.argv[1])

def resume_after_the_warning(record):
    if "has not answered" in record.getMessage():
        warned.write_text(record.getMessage())
        store.resume()
    return True

def train(pid):
    psutil.Process(pid).suspend()
    while not warned.exists():
        time.sleep(0.1)

logging.getLogger("raylaunch").addFilter(resume_after_the_warning)
raylaunch.run(train, args=(store.pid,), spares=0)
"""


@pytest.mark.nightly
def test_a_ray_that_the_program_has_started_is_not_promised_the_long_limit(python, tmp_path):
    driver = python(OWN_RAY_PROGRAM, str(tmp_path / "warning"), **offline_head(tmp_path))
    _, errors = driver.communicate()
    assert driver.returncode == 0, errors
    assert "a minute" in (tmp_path / "warning").read_text()
