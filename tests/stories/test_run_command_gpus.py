"""`raylaunch run` on a node with GPUs: which workers get them, and which GPUs each worker sees.

The numbers are tested in tests/torchrun/test_sizing.py, the GPUs of a function's ranks in test_environment.py.
"""

from __future__ import annotations

import pytest
from command_lines import SEES, said

from raylaunch.testing.surroundings import environment

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A cluster of one node with two fake GPUs, for the module."""
    yield clusters.take({"nodes": 1, "cpus": 4, "gpus": 2})
    clusters.give_back()


def seen(run) -> list[tuple[str, str, str]]:
    assert run.exit_code() == 0, run.stderr
    envs = [said(run, f"sees-{rank}")["env"] for rank in (0, 1)]
    return [(env["WORLD_SIZE"], env["LOCAL_RANK"], env["CUDA_VISIBLE_DEVICES"]) for env in envs]


def test_a_worker_for_each_gpu(gpu_node, command):
    assert seen(command("LOGS --nproc-per-node=gpu train.py", SEES)) == [("2", "0", "0,1"), ("2", "1", "0,1")]


def test_virtual_local_ranks_see_one_gpu(gpu_node, command):
    """GPUs are used where the cluster has them, also without an option for them."""
    line = "LOGS --nproc-per-node=2 --virtual-local-rank train.py"
    assert seen(command(line, SEES)) == [("2", "0", "0"), ("2", "0", "1")]


def test_no_use_gpu_hides_the_gpus(gpu_node, command):
    assert seen(command("LOGS --nproc-per-node=2 --no-use-gpu train.py", SEES)) == [("2", "0", ""), ("2", "1", "")]


def test_an_ignored_mask_is_reported(gpu_node, command):
    run = command("LOGS --nproc-per-node=2 train.py", SEES, CUDA_VISIBLE_DEVICES="6,7")
    assert seen(run) == [("2", "0", "0,1"), ("2", "1", "0,1")]
    assert run.stderr.count("CUDA_VISIBLE_DEVICES=6,7") == 1


def test_the_masks_of_a_node(gpu_node, command):
    """Its order of UUIDs is kept, and a mask of ROCm that contradicts Ray's ids is refused."""
    masks = {"uuids": {"CUDA_VISIBLE_DEVICES": "GPU-f1,GPU-0a"}, "rocm": {"ROCR_VISIBLE_DEVICES": "4,5"}}
    for name, mask in masks.items():
        with environment(mask):
            gpu_node.add_node(labels={"masks": name})
    run = command("LOGS --nproc-per-node=2 --label-selector masks=uuids train.py", SEES, **masks["uuids"])
    assert seen(run) == [("2", "0", "GPU-f1,GPU-0a"), ("2", "1", "GPU-f1,GPU-0a")]
    assert "CUDA_VISIBLE_DEVICES" not in run.stderr
    run = command("LOGS --nproc-per-node=2 --label-selector masks=rocm train.py", SEES)
    assert run.exit_code() != 0
    assert "ROCR_VISIBLE_DEVICES=4,5" in run.stderr
