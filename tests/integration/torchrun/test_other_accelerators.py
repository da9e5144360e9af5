"""`raylaunch run` on a node with accelerators that Ray doesn't count as GPUs. They are only a logical resource here."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.system.temporary_env import environment
from raylaunch.testing import LocalCluster
from tests.helpers.command_lines import PRELUDE, SEES, CommandLine, said

pytestmark = pytest.mark.nightly

MASK = "ASCEND_RT_VISIBLE_DEVICES"


def test_a_script_gets_a_rank_for_each_device_and_may_use_the_devices(clusters, tmp_path):
    clusters.close()
    (tmp_path / "train.py").write_text(PRELUDE + SEES)
    with LocalCluster(nodes=1, cpus=4) as cluster:
        # The second variable makes Ray empty the masks in the agent, as Ray 2.55 does by default.
        with environment({MASK: "4,5", "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "1"}):
            cluster.add_node(cpus=3, resources={"NPU": 2})
        run = CommandLine(cluster, tmp_path, ["--nproc-per-node=auto", "--spares=0", "train.py"])
        assert run.exit_code() == 0, run.stderr

    env = said(run, "sees-1")["env"]
    assert (env["WORLD_SIZE"], env["LOCAL_RANK"], env[MASK]) == ("2", "1", "4,5")
    assert "ACCELERATE_USE_CPU" not in env
    assert "TPU_VISIBLE_CHIPS" not in env


def test_a_launcher_that_starts_ray_discards_the_imports_that_it_has_begun_for_the_cpu(clusters, tmp_path):
    clusters.close()
    (tmp_path / "train.py").write_text(PRELUDE + SEES)
    line = ["--standalone", "--spares=0", "train.py"]
    run = CommandLine(None, tmp_path, line, RAY_OVERRIDE_RESOURCES='{"HPU": 1}')
    assert run.exit_code() == 0, run.stderr
    assert "ACCELERATE_USE_CPU" not in said(run, "sees-0")["env"]
