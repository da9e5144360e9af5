"""`raylaunch run` on a node with GPUs: which workers get them, and which GPUs each worker sees.

The numbers are tested in tests/unit/torchrun/test_sizing.py, the GPUs of actors in test_environment.py.
"""

from __future__ import annotations

import os

import pytest

import raylaunch
from raylaunch._internal.core.system.temporary_env import environment
from tests.helpers.command_lines import SEES, said
from tests.helpers.harness import light_forks

pytestmark = pytest.mark.nightly

MASK = "GPU-f1,GPU-0a"


@pytest.fixture(scope="module")
def gpu_node(clusters):
    """A cluster of one node with two fake GPUs, for the module. The node's mask names the GPUs by UUID."""
    # The cluster cache doesn't know about the mask, so this cluster must not be shared with other modules.
    clusters.close()
    # On a machine with GPUs, LocalCluster would take these UUIDs for real.
    with environment({"CUDA_VISIBLE_DEVICES": MASK, "RAYLAUNCH_FAKE_GPUS": "1"}):
        cluster = clusters.take({"nodes": 1, "cpus": 4, "gpus": 2})
    yield cluster
    clusters.close()


def test_each_gpu_gets_a_virtual_local_rank_and_no_mask_applies_to_fake_gpus(gpu_node, command):
    run = command("LOGS --nproc-per-node=gpu --virtual-local-rank train.py", SEES, CUDA_VISIBLE_DEVICES="6,7")
    assert run.exit_code() == 0, run.stderr
    envs = [said(run, f"sees-{rank}")["env"] for rank in (0, 1)]
    seen = [(env["WORLD_SIZE"], env["LOCAL_RANK"], env["CUDA_VISIBLE_DEVICES"]) for env in envs]
    assert seen == [("2", "0", "GPU-f1"), ("2", "0", "GPU-0a")]


def test_gpus_that_the_drivers_mask_excludes_are_refused(gpu_node, monkeypatch, tmp_path):
    monkeypatch.setattr("raylaunch._internal.plugins.gpu_mask_warning.driver._has_fake_gpus", lambda node: False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "6,7")
    started = tmp_path / "started"
    with pytest.raises(raylaunch.ConfigError, match="CUDA_VISIBLE_DEVICES=6,7"):
        raylaunch.run(started.touch, num_workers=2, use_gpu=True, backend=None, preload=None, spares=0)
    assert not started.exists()


def test_forked_functions_see_their_gpus(gpu_node, start):
    def devices():
        return str(raylaunch.get_context().device), os.environ["CUDA_VISIBLE_DEVICES"]

    run = start(devices, num_workers=2, use_gpu=True, backend="gloo", **light_forks())
    assert list(run.result()) == [("cuda:0", MASK), ("cuda:1", MASK)]


def test_a_launchers_indices_count_the_visible_gpus(gpu_node):
    launcher = raylaunch.elastic.ElasticLauncher("cuda:1", dist_backend=None, run_options={"spares": 0})
    assert launcher(os.getenv, "CUDA_VISIBLE_DEVICES") == ["GPU-0a"]
