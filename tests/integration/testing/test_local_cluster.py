"""`raylaunch.testing` itself: impossible requests are refused with a reason; background runs have a status."""

from __future__ import annotations

import gc
import os
import signal
import threading

import pytest
import ray

import raylaunch
from raylaunch import ConfigError
from raylaunch.testing import LocalCluster
from tests.integration.programs.steps import wait_for_file

pytestmark = pytest.mark.nightly

WITHOUT_TORCH = {"backend": None, "preload": None}


def test_a_second_cluster_is_refused(one_node):
    with pytest.raises(ConfigError, match="already connected"):
        LocalCluster()
    refusals = []

    def elsewhere():
        for make in (LocalCluster, one_node.add_node):
            with pytest.raises(ConfigError) as caught:
                make()
            refusals.append(str(caught.value))

    thread = threading.Thread(target=elsewhere)
    thread.start()
    thread.join()
    assert ["main thread" in refusal for refusal in refusals] == [True, True]


def test_harm_to_a_missing_target_is_refused(one_node, start, gate):
    head = one_node.nodes[0]
    with pytest.raises(ConfigError, match=f"node={head.node_id}: .*driver's own"):
        one_node.kill_node(head)
    with pytest.raises(ConfigError, match=f"node='first':.*{head.node_id}"):
        one_node.drain_node("first")
    with pytest.raises(ConfigError, match=r"deadline_seconds=0:.*0"):
        one_node.drain_node(head, deadline_seconds=0)
    with pytest.raises(ConfigError, match=r"num_gpus:.*cpus=, gpus="):
        one_node.add_node(num_gpus=1)
    with pytest.raises(ConfigError, match="run='missing':"):
        one_node.kill_worker("missing", 0)
    run = start(wait_for_file, args=(gate("enough"),), **WITHOUT_TORCH)
    run.running()
    status = one_node.status(run)
    assert (status.is_running, status.generation, status.world_size) == (True, 1, 1)
    with pytest.raises(ConfigError, match=r"rank=1:.*\[0\]"):
        one_node.pause_worker(run, 1)
    with pytest.raises(TimeoutError, match=r"second generation.*0\.1 s.*'running'"):
        run.wait_until(lambda: False, "second generation", timeout=0.1)
    with pytest.raises(TimeoutError, match=rf"0\.1 s.*{run.journal}"):
        run.result(timeout=0.1)
    assert not run.done()
    gate("enough").touch()
    assert list(run.result()) == [None]
    assert run.done()
    with pytest.raises(AssertionError, match="generation 2"):
        run.running(generation=2)
    with pytest.raises(AssertionError, match="did not fail"):
        run.error()


def test_a_background_runs_error_reaches_the_test(one_node):
    run = one_node.start_run(os.getpid, num_wrokers=2)
    with pytest.raises(AssertionError) as caught:
        run.running()
    assert "num_wrokers" in str(caught.value)
    assert isinstance(caught.value.__cause__, ConfigError)
    with pytest.raises(ConfigError, match="did you mean 'num_workers'"):
        run.result()
    assert isinstance(run.error(), raylaunch.ConfigError)


def test_disconnecting_ends_the_runs_before_the_connection(one_node, start, gate):
    """Ray ends a process in which a run still uses Ray during `ray.shutdown()`. Here, that process would be pytest."""
    run = start(wait_for_file, args=(gate("never"),), **WITHOUT_TORCH)
    run.running()
    one_node._disconnect()
    try:
        assert isinstance(run.error(), ConnectionError)
        gc.collect()  # warns of connections that the driver has left open
    finally:
        one_node.connect()


def test_a_test_can_leave_and_rejoin_the_cluster(one_node, monkeypatch):
    handler = signal.getsignal(signal.SIGTERM)
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    address = one_node.address
    assert os.environ["RAY_ADDRESS"] == address
    one_node._disconnect()
    assert os.environ.get("RAY_ADDRESS") != address
    with pytest.raises(ConfigError, match="call its connect"):
        one_node.start_run(os.getpid)
    assert one_node._is_reusable()
    one_node.connect()
    assert one_node._is_reusable()
    ray.shutdown()  # as the code under test may do
    with pytest.raises(ConfigError, match="call its connect"):
        one_node.start_run(os.getpid)
    one_node.connect()
    assert ray.is_initialized()
    assert ray.get(ray.put(7)) == 7
    assert signal.getsignal(signal.SIGTERM) is handler
    assert "PYTHONBREAKPOINT" not in os.environ
