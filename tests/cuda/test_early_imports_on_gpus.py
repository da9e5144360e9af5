"""A library that initializes CUDA at its import, as bitsandbytes does below PEFT, costs only the later imports."""

from __future__ import annotations

import pytest

from tests.cuda.simulated_gpus import has_started_cuda

#: Each library notes which processes have imported it.
NOTE = """
import os, pathlib
pathlib.Path(__file__).with_name(f"{__name__}-{os.getpid()}").touch()
"""
PROGRAM = """
import pathlib, signal, sys, torch
import raylaunch

context = raylaunch.get_context()
early_libraries = sorted({"slow_metrics", "quantization"} & sys.modules.keys())
torch.zeros(1, device="cuda")
import slow_metrics, quantization

with pathlib.Path(slow_metrics.__file__).with_name("early").open("a") as file:
    print(*early_libraries, file=file)
context.progress(1)
while context.restart_count < 2:
    signal.pause()
"""


@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_the_next_spare_repeats_the_earlier_imports(cluster, start, tmp_path, monkeypatch, caplog):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    (packages / "slow_metrics.py").write_text(NOTE)
    (packages / "quantization.py").write_text(f"import torch\ntorch.cuda.init(){NOTE}")
    monkeypatch.syspath_prepend(packages)
    preload = ("torch", "slow_metrics", "quantization")
    run = start(exec, args=(PROGRAM, {}), preload=preload, spares="auto", max_restarts="auto")

    # In the first generation, the rank and two spares import. Later, no spare tries the second library again.
    for generation, import_count in ((1, 3), (2, 4)):
        run.wait_until(lambda count=import_count: len(list(packages.glob("slow_metrics-*"))) == count, "a spare")
        run.running(generation, spares=1)
        assert not any(has_started_cuda(pid) for pid in run.wait_for_spares(1))
        cluster.kill_worker(run, rank=0)
    assert run.result().restart_count == 2

    assert (packages / "early").read_text().splitlines() == ["", "slow_metrics", "slow_metrics"]
    assert len(list(packages.glob("quantization-*"))) == 4  # three ranks and one spare
    assert "quantization initializes CUDA" in caplog.text
