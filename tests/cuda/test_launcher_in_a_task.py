"""The advice for a launcher whose parent holds the GPUs. tests/integration/driver/test_callers.py has the message."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
import ray

SCRIPT = """
import os, torch
print(f"uses GPU {torch.cuda.get_device_properties(int(os.environ['LOCAL_RANK'])).pci_bus_id}")
"""


@pytest.mark.nightly
def test_a_standalone_run_uses_the_gpus_of_its_parent(nodes, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    line = [sys.executable, "-m", "raylaunch", "run", "--standalone", "--spares=0", "--nproc-per-node=gpu", "train.py"]

    @ray.remote(num_gpus=2, label_selector={"name": "three"})
    def parent():
        output = subprocess.check_output(line, cwd=tmp_path, text=True)
        return ray.get_runtime_context().get_accelerator_ids()["GPU"], output

    gpus, output = ray.get(parent.remote())
    assert sorted(re.findall("uses GPU ([0-9]+)", output)) == sorted(gpus)
