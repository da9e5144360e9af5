"""The helpers of `distutils` move tensors to a GPU."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raylaunch import distutils
from tests.cuda.simulated_gpus import gpu_environment
from tests.helpers.documentation import ROOT


def on_a_gpu() -> None:
    """Test CUDA and a group with NCCL, in a separate process."""
    import torch

    distutils.setup({"submit": False, "world_size": 1, "cpu": False, "distributed_backend": "nccl"})
    assert distutils.get_device_for_local_rank() == "cuda:0"
    data = torch.arange(3)
    averaged = distutils.all_reduce(data, average=True, device="cuda:0")
    assert (averaged.device.type, averaged.dtype, data.tolist()) == ("cuda", torch.float32, [0, 1, 2])
    moved = distutils.all_reduce(data.float(), device="cuda:0")
    assert moved.device.type == "cuda"
    assert [one.device.type for one in distutils.all_gather(data, device="cuda:0")] == ["cuda"]
    distutils.cleanup()
    assert "CURRRENT_DEVICE" not in os.environ


@pytest.mark.nightly
def test_on_a_gpu(libraries):
    program = f"from {__name__} import on_a_gpu; on_a_gpu()"
    environ = {**os.environ, **gpu_environment(libraries, "distutils", (0,))}
    subprocess.run([sys.executable, "-c", program], check=True, cwd=ROOT, env=environ)
