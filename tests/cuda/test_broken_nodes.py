"""A node on which CUDA can't start, because its fabric manager is down. NVML still lists its GPUs."""

from __future__ import annotations

import json

import pytest
import torch

import raylaunch
from tests.cuda.simulated_gpus import gpu_in_use
from tests.helpers.harness import cli, light_forks

SYSTEM_NOT_READY = 802
CUDA_12_4 = 12040


@pytest.fixture
def broken(nodes):
    """The node with two GPUs."""
    nodes["two"].inject("cuInit", SYSTEM_NOT_READY)
    return nodes["two"]


@pytest.mark.nightly
def test_the_doctor_names_the_error(cluster, nodes, broken):
    nodes["three"].inject("driver-version", CUDA_12_4)
    doctor = cli(cluster, "doctor", "--json")
    output, _ = doctor.communicate()  # The doctor has its own time limit.
    assert doctor.returncode == 1
    checks = {check["name"]: check for check in map(json.loads, output.splitlines())}
    assert checks["CUDA"]["ok"] is False
    assert [node for node in nodes.values() if node.id[:8] in checks["CUDA"]["found"]] == [broken]
    assert "802" in checks["CUDA"]["found"]
    assert "fabric manager" in checks["CUDA"]["remedy"]
    assert all(words in checks["GPU driver"]["found"] for words in (nodes["three"].id[:8], "12.4", torch.version.cuda))
    assert checks["NCCL"]["ok"] is None


def test_a_run_names_the_versions_of_an_old_driver(start, nodes):
    nodes["two"].inject("driver-version", CUDA_12_4)
    error = start(gpu_in_use, on=["two"], max_restarts=0, **light_forks()).error()
    assert all(f"CUDA {version}" in error.message for version in ("12.4", torch.version.cuda))


@pytest.mark.nightly
def test_a_function_runs_on_other_nodes(start, nodes, broken, caplog):
    run = start(gpu_in_use, on=["two", "three"], num_workers=2, placement_strategy="SPREAD")
    assert set(run.result()) < set(nodes["three"].gpus)
    assert "802" in caplog.text
    assert not run.events("WorkerFailed"), "the run has waited until the agent gave up"


@pytest.mark.nightly
def test_a_run_waits_for_the_fabric_manager_of_a_node_that_it_needs(start, broken, caplog):
    run = start(gpu_in_use, on=["two", "three"], num_workers=4)
    run.wait_until(lambda: "fabric manager" in caplog.text, "the console names the problem")
    broken.repair()
    assert set(run.result()) & set(broken.gpus)


@pytest.mark.nightly
def test_a_run_that_needs_the_node_fails_before_its_placement_timeout(start, broken, caplog):
    timeouts = raylaunch.Timeouts(start=60)
    error = start(gpu_in_use, on=["two", "three"], num_workers=4, timeouts=timeouts, **light_forks()).error()
    assert "fewer workers" not in caplog.text + error.message
    assert isinstance(error, raylaunch.PlacementTimeoutError)
    assert all(words in error.message for words in (broken.id[:8], "802", "fabric manager"))


@pytest.mark.nightly
def test_a_node_that_breaks_during_a_run_is_named(start, nodes):
    def train():
        nodes["two"].inject("cuInit", SYSTEM_NOT_READY)
        raise RuntimeError("CUDA error: unspecified launch failure")

    error = start(train, on=["two"], max_restarts=1, **light_forks()).error()
    assert error.root_cause.generation == 2
    assert all(words in error.message for words in ("802", "fabric manager"))
