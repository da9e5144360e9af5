"""Looking after runs from another process: their output, and the state of the cluster."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
import ray
from harness import cli, eventually
from ray.util.placement_group import placement_group, remove_placement_group

import raylaunch


def fail() -> None:
    """Fail on rank 1."""
    print("loading the data")
    if raylaunch.get_context().rank == 1:
        raise LookupError("no such column")
    time.sleep(1000)


@pytest.mark.slow
def test_logs_show_the_rank_that_failed(two_nodes, start):
    run = start(fail, num_workers=2, max_restarts=0)
    assert "no such column" in str(run.error())
    said, about = cli(two_nodes, "logs", run.id).communicate()
    assert "loading the data" in said
    assert "rank 1" in about


@pytest.mark.slow
def test_the_doctor_needs_no_free_cpu_and_leaves_nothing_behind(two_nodes):
    everything = placement_group([{"CPU": 2}] * 2)
    try:
        ray.get(everything.ready())
        doctor = cli(two_nodes, "doctor", "--json")
        checks = [json.loads(line) for line in doctor.communicate()[0].splitlines()]
    finally:
        remove_placement_group(everything)
    assert {check["name"]: check["ok"] for check in checks if check["ok"] is not True} == {}
    assert checks[-1]["name"] == "gloo"
    assert doctor.returncode == 0
    assert "doctor" not in cli(two_nodes, "status", "--json").communicate()[0]
    assert not list(Path(two_nodes.log_dir).glob("raylaunch/doctor-*"))
    assert not list(Path(two_nodes.log_dir).parent.glob("raylaunch-status/doctor-*"))
    eventually(lambda: not list(Path("/tmp").glob("raylaunch-doctor-*")), "the folders of the test run are gone")
