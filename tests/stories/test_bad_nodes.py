"""A run stops using a node that fails its health check.

tests/core/coordinator/test_repeated_failures.py tests the decisions, and tests/plugins/health_check tests the check.
"""

from __future__ import annotations

import os

import raylaunch
from raylaunch import Timeouts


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
