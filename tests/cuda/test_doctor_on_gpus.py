"""`raylaunch doctor` on healthy GPUs. `test_broken_nodes.py` tests the doctor on a broken node."""

from __future__ import annotations

import json

import pytest
import torch
from harness import cli

pytestmark = pytest.mark.nightly


def test_the_doctor_recovers_a_training_on_the_gpus_of_all_nodes(cluster, nodes):
    output, errors = cli(cluster, "doctor", "--json").communicate()
    checks = {check["name"]: check for check in map(json.loads, output.splitlines())}
    assert checks["gloo in forks"]["ok"], output + errors

    gpus = sum(len(node.gpus) for node in nodes.values())
    for kind in ("actors", "forks"):
        nccl = checks[f"NCCL in {kind}"]
        assert nccl["ok"], output + errors
        assert f"{gpus} ranks" in nccl["found"]
        assert f"CUDA {torch.version.cuda}" in nccl["found"]
