"""The README's program trains on two GPUs, from a driver whose node has no GPU."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raylaunch.testing import LocalCluster
from tests.cuda.simulated_gpus import add_gpu_node
from tests.helpers.documentation import readme_program


@pytest.mark.nightly
def test_the_program_trains_on_the_gpus_of_two_nodes(libraries, tmp_path):
    (tmp_path / "train.py").write_text(readme_program("num_workers=2, use_gpu=True"))
    with LocalCluster(nodes=1, cpus=0, fast_health_checks=False) as cluster:
        add_gpu_node(cluster, libraries, "first", (0,))
        add_gpu_node(cluster, libraries, "second", (1,))
        environment = {**os.environ, "RAY_ADDRESS": cluster.address}
        output = subprocess.check_output([sys.executable, "train.py"], cwd=tmp_path, env=environment, text=True)
    assert ": 1.00" in output
