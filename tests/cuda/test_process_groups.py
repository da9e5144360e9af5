"""NCCL groups on nodes with different numbers of GPUs, where torch's guess of a rank's device is wrong (ADR 26)."""

from __future__ import annotations

import pytest

import raylaunch
from tests.cuda.simulated_gpus import gpu_in_use
from tests.helpers.harness import light_forks

pytestmark = pytest.mark.nightly

UNEVEN = {"on": ["three", "two"], "num_workers": 5, **light_forks()}


def barrier_first():
    import torch
    import torch.distributed as dist

    dist.barrier()
    one = torch.tensor([1.0], device="cuda")
    dist.all_reduce(one)
    one.item()
    return gpu_in_use()


def barrier_first_then_subgroups():
    """With `init_process_group(device_id=...)`, the last two groups deadlock."""
    import torch
    import torch.distributed as dist

    gpu, context = barrier_first(), raylaunch.get_context()
    assert context.between_steps(0)
    members = [1, 3, 4]
    groups = [dist.new_group(members), dist.new_group(members, backend="gloo")]
    if context.rank in members:
        groups.append(dist.new_group(members, use_local_synchronization=True))
        for group, device in zip(groups, ["cuda", "cpu", "cuda"], strict=True):
            dist.all_reduce(torch.tensor([1.0], device=device), group=group)
    barrier_first()
    return gpu


def set_up_by_distutils():
    from raylaunch import distutils

    distutils.setup({"submit": False, "world_size": 5, "cpu": False, "distributed_backend": "nccl"})
    return barrier_first()


@pytest.mark.parametrize(
    ("train_fn", "backend"),
    [(barrier_first_then_subgroups, "nccl"), (set_up_by_distutils, None)],
)
def test_a_barrier_may_be_the_first_collective(start, nodes, train_fn, backend):
    gpus = start(train_fn, backend=backend, **UNEVEN).result()
    assert sorted(gpus) == [*nodes["three"].gpus, *nodes["two"].gpus]


def test_gloo_works_on_uneven_nodes(start):
    assert len(set(start(barrier_first, backend="gloo", **UNEVEN).result())) == 5


def test_ranks_may_share_a_gpu_with_gloo(start):
    options = {"num_workers": 2, "resources_per_worker": {"GPU": 0.5}, "backend": "gloo", **light_forks()}
    assert len(set(start(barrier_first, **options).result())) == 1
