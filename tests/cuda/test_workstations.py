"""On a machine whose GPUs every process sees, a script chooses among the GPUs, and the programs for CPUs still work."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.cuda.simulated_gpus import workstation_environment
from tests.helpers.command_lines import PRELUDE, CommandLine, said
from tests.helpers.documentation import ROOT
from tests.helpers.harness import LONGEST, eventually

SETDEFAULT = """
os.environ.setdefault("CUDA_VISIBLE_DEVICES", "2,3")
os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo,lo")
"""
DOTENV = """
import dotenv
dotenv.load_dotenv()
"""
#: The first generation fails when the test allows it, so that the second generation runs in spares.
REPORTS_GPU = """
import torch, raylaunch
context = raylaunch.get_context()
gpu = torch.cuda.get_device_properties(context.device).pci_bus_id
say(f"{context.generation}-{RANK}", [gpu, os.environ["GLOO_SOCKET_IFNAME"]])
context.progress(1)
wait_for("fail")
sys.exit(context.generation == 1)
"""


@pytest.fixture
def install_gpus(libraries, monkeypatch):
    """Give this many GPUs to the processes that the test starts, with or without an exported mask."""

    def install(count, *, mask=None):
        for name, value in workstation_environment(libraries, count).items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        if mask is not None:
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", mask)

    return install


@pytest.mark.parametrize(
    ("choice", "options", "mask", "gpus"),
    [
        pytest.param(SETDEFAULT, [], None, [2, 3], id="setdefault"),
        pytest.param(DOTENV, ["--use-gpu"], None, [2, 3], id="dotenv", marks=pytest.mark.nightly),
        pytest.param(SETDEFAULT, [], "3,1", [3, 1], id="the shell wins", marks=pytest.mark.nightly),
    ],
)
def test_a_scripts_defaults_apply_as_under_torchrun(request, install_gpus, tmp_path, *, choice, options, mask, gpus):
    install_gpus(4, mask=mask)
    (tmp_path / ".env").write_text("CUDA_VISIBLE_DEVICES=2,3\nGLOO_SOCKET_IFNAME=lo,lo\n")
    (tmp_path / "train.py").write_text(f"import os{choice}import torch{PRELUDE}{REPORTS_GPU}")
    run = CommandLine(None, tmp_path, ["--standalone", "--nproc-per-node=2", "--max-restarts=1", *options, "train.py"])
    request.addfinalizer(run.end)
    run.wait_for("1-0")
    run.wait_for("1-1")
    eventually(lambda: "spares are ready" in run.stderr, "the spares")
    (run.out / "fail").touch()

    assert run.exit_code() == 0, run.stderr
    for rank, gpu in enumerate(gpus):
        assert said(run, f"1-{rank}") == said(run, f"2-{rank}") == [gpu, "lo,lo"]


@pytest.mark.nightly
def test_the_tutorial_trains_with_more_ranks_than_gpus(install_gpus):
    install_gpus(2)
    tutorial = (ROOT / "docs/tutorial/first-run.md").read_text()
    command = re.search(r"```bash\n(raylaunch run .*)", tutorial)[1]
    output = subprocess.check_output([sys.executable, "-m", *command.split()], cwd=ROOT, text=True, timeout=2 * LONGEST)
    assert "step 400" in output


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("options", "masks", "are_fake"),
    [
        ("nodes=2, gpus=1", ["5", "3"], False),
        ("nodes=2, gpus=3", [None, None], True),
        ("nodes=3, gpus=1, share_gpus=True", ["5", "3", "5"], False),
        ("nodes=2, gpus=2, share_gpus=True", ["5,3", "5,3"], False),
        ("nodes=1, gpus=3, share_gpus=True", [None], True),
    ],
)
def test_the_nodes_of_a_local_cluster_divide_an_exported_mask(install_gpus, options, masks, are_fake):
    install_gpus(8, mask="5,3")
    program = f"""
import psutil
from raylaunch.testing import LocalCluster

with LocalCluster({options}) as cluster:
    raylets = [psutil.Process(node.all_processes["raylet"][0].process.pid) for node in cluster.nodes]
    assert [raylet.environ().get("CUDA_VISIBLE_DEVICES") for raylet in raylets] == {masks}
    assert all(("RAYLAUNCH_FAKE_GPUS" in raylet.environ()) == {are_fake} for raylet in raylets)
"""
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=LONGEST)
    assert process.returncode == 0, process.stderr
    assert ("share_gpus=True" in process.stderr) == are_fake
