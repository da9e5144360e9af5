"""`raylaunch.run(train_fn, num_workers=16, use_gpu=True)`, which is the specification's line, with no other option."""

from __future__ import annotations

import functools
import os
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch.testing import LocalCluster
from tests.cuda.simulated_gpus import add_gpu_node, has_started_cuda
from tests.helpers.harness import Run, pids_of

#: How long 32 actors may take to import torch on two cores, in seconds.
PATIENCE_SECONDS = 900


def train_fn(folder: Path) -> dict:
    """Train with DDP. The first generation saves its second step and waits, and the next generation continues there."""
    import ray
    import torch

    context = raylaunch.get_context()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if context.generation > 1:
        model.load_state_dict(torch.load(folder / "weights.pt", map_location="cpu"))
    initial_weights = model.module.weight.flatten().tolist()
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(2, 4, device="cuda")).square().mean().backward()
        optimizer.step()

    if context.generation == 1:
        if context.rank == 0:
            torch.save(model.state_dict(), folder / "weights.pt")
            (folder / "saved").touch()
        time.sleep(PATIENCE_SECONDS)

    used_devices = filter(torch._C._cuda_hasPrimaryContext, range(torch.cuda.device_count()))
    return {
        "pid": os.getpid(),
        "actor": ray.get_runtime_context().get_actor_id(),
        "backend": torch.distributed.get_backend(),
        "gpus": [torch.cuda.get_device_properties(device).pci_bus_id for device in used_devices],
        "initial_weights": initial_weights,
        "weights": model.module.weight.flatten().tolist(),
    }


@pytest.mark.timeout(2 * PATIENCE_SECONDS)
@pytest.mark.nightly
def test_actors_on_two_nodes_lose_a_rank_and_continue_in_their_spares(libraries, tmp_path):
    num_workers = 16
    gpus = tuple(range(num_workers))
    with LocalCluster(nodes=1, cpus=0, fast_health_checks=False) as cluster:
        add_gpu_node(cluster, libraries, "first", gpus[: num_workers // 2])
        add_gpu_node(cluster, libraries, "second", gpus[num_workers // 2 :])
        run = Run(cluster, functools.partial(train_fn, tmp_path), {"num_workers": num_workers, "use_gpu": True})
        run.wait_until((tmp_path / "saved").exists, "a checkpoint", timeout=PATIENCE_SECONDS)
        status = run.running(spares=num_workers, timeout=PATIENCE_SECONDS)
        spares = run.wait_for_spares(num_workers)
        assert all(has_started_cuda(pid) for pid in pids_of(status))
        assert not any(has_started_cuda(pid) for pid in spares)

        cluster.kill_worker(run, rank=num_workers - 1)
        result = run.result(PATIENCE_SECONDS)

    assert result.restart_count == 1
    assert {rank["pid"] for rank in result} == spares
    assert len({rank["actor"] for rank in result}) == num_workers
    assert sorted(rank["gpus"] for rank in result) == [[gpu] for gpu in gpus]
    for rank in result:
        assert "nccl" in rank["backend"]
        assert rank["weights"] == result[0]["weights"] != rank["initial_weights"]
