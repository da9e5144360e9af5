"""Nodes that a run doesn't use: excluded by the user, or by a health check; and runs that make no progress.

The decisions are tested in tests/core/coordinator/test_repeated_failures.py, the health check in tests/core/node.
"""

from __future__ import annotations

import os

import raylaunch
from raylaunch import Timeouts


def where() -> str:
    import ray

    return ray.get_runtime_context().get_node_id()


def test_an_excluded_node_is_not_used(two_nodes, start):
    first, second = (node.node_id for node in two_nodes.nodes)
    run = start(where, num_workers=2, placement_strategy="SPREAD", exclude_nodes=["no-such-host", second[:8]])
    assert list(run.result()) == [first, first]


def test_a_node_is_left_only_if_it_fails_its_check(two_nodes, start, tmp_path):
    """Rank 0 fails, and its node passes the check. Then rank 1 fails, and its node doesn't pass."""
    checked = str(tmp_path / "checked")

    def train() -> tuple[int, int]:
        import torch.distributed as dist

        context = raylaunch.get_context()
        dist.barrier()
        if context.rank == context.generation - 1:
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        dist.barrier()
        return context.generation, context.world_size

    run = start(
        train,
        num_workers=(1, 2),
        isolation="process",
        resources_per_worker={"CPU": 2},
        timeouts=Timeouts(last_call=120),  # long enough for the check
        health_check=lambda: os.mkdir(checked),  # raises an error when it is called again
    )
    result = run.result()
    assert list(result) == [(3, 1)]
    assert [recovery.world_size for recovery in result.recoveries] == [2, 1]
    assert any("health check" in event["ending"]["message"] for event in run.events("WorkerFailed"))


def test_a_run_without_progress_exits_with_94(two_nodes, command, tmp_path):
    """Its node passes a health check after the first failure."""
    check = tmp_path / "check.sh"
    check.write_text(f"#!/bin/sh\ntouch {tmp_path}/checked\n")
    check.chmod(0o755)
    script = """
import raylaunch
context = raylaunch.get_context()
context.progress(7)
sys.exit(3)
"""
    run = command("LOGS --max-restarts=9 --no-progress=2 --health-check=HERE/check.sh train.py", script)
    assert run.exit_code() == 94
    assert "no_progress=2" in run.stderr
    assert (tmp_path / "checked").exists()
