"""`raylaunch doctor`, `stacks` and `profile` beside ranks that use NCCL."""

from __future__ import annotations

import json

import pytest

from tests.gpu import programs
from tests.helpers.harness import Run, cli, eventually


def test_the_doctor_recovers_a_training_and_measures_the_gpus(two_nodes):
    doctor = cli(two_nodes, "doctor", "--json")
    output, errors = doctor.communicate()
    checks = {check["name"]: check for check in map(json.loads, output.splitlines())}

    for name in ("NCCL in actors", "NCCL in forks", "between nodes"):
        assert checks[name]["ok"], output + errors
        assert "2 ranks" in checks[name]["found"]
    assert "GPU " in checks["matmul"]["found"]
    assert checks["NCCL transport"]["found"]


def wait_for_release(release_file):
    eventually(release_file.exists, "the test's release")


def reduce_after_release(release_file):
    import torch

    total = torch.ones(1, device="cuda")
    torch.distributed.all_reduce(total)
    if torch.distributed.get_rank() == 1:
        wait_for_release(release_file)
    torch.distributed.all_reduce(total)
    return total.item()


def test_the_stacks_show_the_rank_that_nccl_waits_for(two_nodes, tmp_path):
    options = {"args": (tmp_path / "release",), "num_workers": 2, "use_gpu": True, "spares": 0}
    run = Run(two_nodes, reduce_after_release, options)
    run.running()

    def shows_both_places():
        output, _ = cli(two_nodes, "stacks", run.id).communicate()
        return "wait_for_release" in output and "all_reduce (" in output

    run.wait_until(shows_both_places, "one rank in NCCL, and one rank outside")
    (tmp_path / "release").touch()
    assert list(run.result()) == [4.0, 4.0]


@pytest.mark.nightly
def test_each_profile_finds_the_rank_that_nccl_waits_for(machine, two_nodes, tmp_path, monkeypatch):
    """The second profile starts in a process that has already loaded CUPTI."""
    monkeypatch.chdir(tmp_path)
    reports = []
    options = {"args": (tmp_path / "stop",), "kwargs": {"slow_rank": 1}, "on_report": reports.append}
    run = Run(two_nodes, programs.train_until, {**options, "num_workers": 2, "use_gpu": True, "spares": 0})
    run.wait_until(lambda: reports, "the first step")
    profiles = [cli(two_nodes, "profile", run.id, "--json").communicate() for _ in range(2)]
    (tmp_path / "stop").touch()

    assert run.result().restart_count == 0
    for output, errors in profiles:
        if machine["GPUs"] == "simulated":
            assert "CUPTI" in errors
        else:
            assert output, errors
            assert [rank["rank"] for rank in json.loads(output)["ranks"] if rank["awaited_seconds"]] == [1]
