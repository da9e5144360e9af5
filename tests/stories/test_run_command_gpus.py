"""`raylaunch run` on a node with GPUs: which workers get them, and which GPUs each worker sees.

The numbers are tested in tests/torchrun/test_sizing.py, the GPUs of actors in test_environment.py.
"""

from __future__ import annotations

import os

import pytest
from command_lines import SEES, said

import raylaunch
from raylaunch.testing.cluster import environment


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A cluster of one node with two fake GPUs, for the module."""
    yield clusters.take({"nodes": 1, "cpus": 4, "gpus": 2})
    clusters.give_back()


def seen(run) -> list[tuple[str, str, str]]:
    assert run.exit_code() == 0, run.stderr
    envs = [said(run, f"sees-{rank}")["env"] for rank in (0, 1)]
    return [(env["WORLD_SIZE"], env["LOCAL_RANK"], env["CUDA_VISIBLE_DEVICES"]) for env in envs]


def test_each_gpu_gets_a_worker_and_an_ignored_mask_is_reported(gpu_node, command):
    run = command("LOGS --nproc-per-node=gpu train.py", SEES, CUDA_VISIBLE_DEVICES="6,7")
    assert seen(run) == [("2", "0", "0,1"), ("2", "1", "0,1")]
    assert run.stderr.count("CUDA_VISIBLE_DEVICES=6,7") == 1


def test_forked_functions_see_their_gpus(gpu_node, start):
    def devices():
        return raylaunch.get_context().device, os.environ["CUDA_VISIBLE_DEVICES"]

    run = start(devices, num_workers=2, use_gpu=True, backend="gloo", isolation="process")
    assert list(run.result()) == [("cuda:0", "0,1"), ("cuda:1", "0,1")]


def test_virtual_local_ranks_follow_the_mask_of_their_node(gpu_node, command):
    """GPUs are used where the cluster has them, also without an option for them."""
    mask = {"CUDA_VISIBLE_DEVICES": "GPU-f1,GPU-0a"}
    with environment(mask):
        gpu_node.add_node(labels={"mask": "uuids"})
    run = command("LOGS --nproc-per-node=2 --virtual-local-rank --label-selector mask=uuids train.py", SEES, **mask)
    assert seen(run) == [("2", "0", "GPU-f1"), ("2", "0", "GPU-0a")]
    assert "CUDA_VISIBLE_DEVICES" not in run.stderr
