"""A run stops using a node that fails its health check, or that can't run a rank. It outlasts a passing problem.

test_repeated_failures.py tests the decisions, and test_health_check.py tests the check.
"""

from __future__ import annotations

import errno
import os
import signal
import time

import pytest

import raylaunch
from raylaunch import Timeouts
from tests.helpers.harness import eventually, nodes_of
from tests.integration.programs.steps import wait_for_file


def test_a_node_is_left_only_if_it_fails_its_check(two_nodes, start, tmp_path):
    """Both nodes pass at the start. Rank 0 fails, and its node passes. Then rank 1 fails, and its node doesn't."""
    checks = tmp_path / "checks"

    def train() -> tuple[int, int]:
        import torch
        import torch.distributed as dist

        context = raylaunch.get_context()
        dist.barrier()
        if context.rank == context.generation - 1:
            raise torch.AcceleratorError("CUDA error: an illegal memory access was encountered")
        dist.barrier()
        return context.generation, context.world_size

    run = start(
        train,
        num_workers=(1, 2),
        resources_per_worker={"CPU": 2},
        timeouts=Timeouts(last_call=120),  # long enough for the check
        health_check=["sh", "-c", f"echo >> {checks}; test $(wc -l < {checks}) -le 3"],
    )
    result = run.result()
    assert list(result) == [(3, 1)]
    assert "rank 1" in result.recoveries[1].cause, "the second generation had both nodes"
    assert any("health check" in event["ending"]["message"] for event in run.events("WorkerFailed"))


def test_a_run_restarts_after_its_spare_has_missed_the_script(two_nodes, command, tmp_path):
    """The script is gone for a while, as during the restart of a file server. The run has no copy to use instead."""
    script = """
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.rename("train.py", "hidden.py")  # A spare may start during the slow import.
    import torch
    torch.optim.SGD([torch.nn.Parameter(torch.ones(1))]).step()
    say("pid", os.getpid())
    time.sleep(600)
"""
    run = command("LOGS --max-restarts=1 --apply-edits train.py", script)
    pid = int(run.wait_for("pid"))
    eventually(lambda: os.strerror(errno.ENOENT) in run.stderr, "the warning about the spare")
    (tmp_path / "hidden.py").rename(tmp_path / "train.py")
    os.kill(pid, signal.SIGKILL)
    assert run.exit_code() == 0, run.stderr
    assert "excluded" not in run.stderr


@pytest.mark.nightly
def test_a_mistyped_path_excludes_no_node(two_nodes, start, tmp_path, caplog):
    def train() -> None:
        rank = raylaunch.get_context().rank
        time.sleep(0.5 * rank)  # The same node is always the first to fail.
        (tmp_path / f"missing-{rank}").read_text()

    run = start(train, num_workers=(1, 2), workers_per_node=1, max_restarts=2)  # The run could do without a node.
    with pytest.raises(raylaunch.RunFailedError, match="FileNotFoundError"):
        run.result()
    assert "generation 2 ended" in caplog.text
    assert "excluded" not in caplog.text


@pytest.mark.nightly
@pytest.mark.parametrize("ranks_without_data", [(0,), (0, 1)])
def test_a_script_leaves_a_node_only_if_the_other_node_has_the_data(two_nodes, command, ranks_without_data):
    script = f"""
import torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
time.sleep(0.5 * dist.get_rank())
if dist.get_rank() in {ranks_without_data}:
    open("missing")
dist.barrier()
"""
    run = command("LOGS --nnodes=1:2 --max-restarts=2 train.py", script)
    assert run.exit_code() == 1
    assert ("excluded" in run.stderr) == (ranks_without_data == (0,)), run.stderr


@pytest.mark.nightly
def test_nodes_that_join_and_cannot_run_a_rank_are_excluded(changing_nodes, start, gate, tmp_path, caplog):
    """In the first generation, each of these faults would end the run: see test_permanent_errors.py."""
    other_torch = tmp_path / "other_torch"
    (other_torch / "torch-9.9.9.dist-info").mkdir(parents=True)
    (other_torch / "torch-9.9.9.dist-info/METADATA").write_text("Metadata-Version: 2.1\nName: torch\nVersion: 9.9.9\n")
    no_module = tmp_path / "no_module"
    no_module.mkdir()
    (no_module / "sitecustomize.py").write_text("import sys; sys.modules['tabnanny'] = None")
    run = start(
        wait_for_file,
        args=(gate("enough"),),
        num_workers=(1, 2),
        exclude_nodes=[changing_nodes.nodes[1].node_id],  # One good node is enough.
        resources_per_worker={"CPU": 2},
        backend=None,
        preload=("tabnanny",),
        timeouts=Timeouts(min_generation_age=0),
    )
    good_nodes = nodes_of(run.running())

    changing_nodes.add_node(env_vars={"PYTHONPATH": str(other_torch)})
    run.wait_until(lambda: "torch 9.9.9" in caplog.text, "the warning about the version")
    without_module = changing_nodes.add_node(env_vars={"PYTHONPATH": str(no_module)})
    run.wait_until(lambda: without_module.node_id[:8] in caplog.text, "the warning about the node")
    assert "tabnanny" in run.events("WorkerFailed")[-1]["ending"]["message"]
    assert run.running().generation == 1

    # The run wants only one more worker, so it grows onto the next node only if it has given up both other nodes.
    # There, a file is in the way of the rank's directory, which costs only the logs. Permissions wouldn't stop root.
    obstacle = run.journal.resolve().parent / "generation_2" / "1"
    obstacle.parent.mkdir()
    obstacle.touch()
    without_logs = changing_nodes.add_node()
    assert set(nodes_of(run.running(generation=2))) == {*good_nodes, without_logs.node_id}

    gate("enough").touch()
    assert run.result().restart_count == 0
    assert "the logs of generation 2 won't be kept" in caplog.text
