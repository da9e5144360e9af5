"""CUDA_VISIBLE_DEVICES and ROCm's masks, of the driver and of a node."""

from __future__ import annotations

import contextlib
import socket

import pytest

from raylaunch import ConfigError
from raylaunch._internal.core.protocol.events import WorkerStarted
from raylaunch._internal.core.system.env import CUDA, HIP, ROCR, rocm_conflict
from raylaunch._internal.plugins.gpu_mask_warning.driver import MaskChecker


@pytest.mark.parametrize(
    ("environ", "node", "node_mask", "conflicts"),
    [
        pytest.param({CUDA: "6,7"}, "head", (), 1, id="ignored"),
        pytest.param({HIP: "6,7"}, "head", (), 1, id="ROCm"),
        pytest.param({CUDA: "6,7"}, "other", (), 1, id="another node of this machine"),
        pytest.param({CUDA: "6,7"}, "remote", (), 0, id="the driver is on a login node"),
        pytest.param({CUDA: "-1"}, "head", (), 0, id="the driver hides all GPUs"),
        pytest.param({CUDA: "0, 1"}, "head", (), 0, id="a space"),
        pytest.param({CUDA: "1,7"}, "head", ("0", "1", "7"), 1, id="narrower than the node's"),
        pytest.param({CUDA: "1,0"}, "head", ("1", "0"), 0, id="honored"),
        pytest.param({CUDA: "6,7"}, "other", ("0", "1"), 0, id="each node has its own"),
        pytest.param({CUDA: "6", "RAY_RAYLET_PID": "71"}, "head", (), 0, id="set by Ray"),
        pytest.param({CUDA: ""}, "head", (), 0, id="the driver avoids GPUs"),
        pytest.param({CUDA: "0,1", ROCR: "4,5"}, "head", ("0", "1"), 0, id="Slurm also sets ROCm's mask"),
        pytest.param({CUDA: "GPU-b2,GPU-a"}, "head", (), 0, id="the UUIDs of the same GPUs"),
        pytest.param({CUDA: "GPU-b2,GPU-c3"}, "head", (), 1, id="the UUID of another GPU"),
        pytest.param({}, "head", (), 0, id="no mask"),
    ],
)
@pytest.mark.parametrize("has_begun", [False, True])
def test_excluded_gpus_are_refused_until_the_training_begins(
    monkeypatch, *, environ, node, node_mask, conflicts, has_begun
):
    logged = []
    monkeypatch.setattr(
        "raylaunch._internal.plugins.gpu_mask_warning.driver.logger.warning", lambda *message: logged.append(message)
    )
    monkeypatch.setattr(
        "raylaunch._internal.plugins.gpu_mask_warning.driver.gpu_uuids", lambda: {"0": "GPU-a1", "1": "GPU-b2"}
    )
    checker = MaskChecker(environ, "head")
    if has_begun:
        checker.before_generation([], [])
    for worker in (1, 2):
        checker.check(
            WorkerStarted(
                at=0.0,
                worker=worker,
                node=node,
                host="host",
                hostname="gpu07" if node == "remote" else socket.gethostname(),
                pid=71,
                pid_started=7,
                versions={},
                devices=("0", "1"),
                own_devices=(),
                device_order=node_mask,
            )
        )
    is_refused = conflicts and not has_begun
    with pytest.raises(ConfigError, match="VISIBLE_DEVICES=") if is_refused else contextlib.nullcontext():
        checker.before_generation([1, 2], [node, node])
    assert len(logged) == (conflicts if has_begun else 0)


@pytest.mark.parametrize(
    ("environ", "device", "named"),
    [
        pytest.param({ROCR: "4,5", HIP: "0,1"}, "0", f"{ROCR}=4,5", id="indices within another mask"),
        pytest.param({HIP: "4,5"}, "0", f"{HIP}=4,5", id="Ray hasn't detected AMD's GPUs"),
        pytest.param({HIP: "4,5"}, "4", "", id="Ray has read the mask"),
        pytest.param({ROCR: "4,5", CUDA: "4,5"}, "4", "", id="Slurm sets both"),
        pytest.param({ROCR: "0", CUDA: "MIG-1"}, "MIG-1", "", id="Slurm with MIG"),
    ],
)
def test_rocm_masks_that_rays_ids_contradict_are_refused(environ, device, named):
    conflict = rocm_conflict(environ, (device,))
    assert named in conflict if named else not conflict
