"""The forks that load a few samples can't use the rank's GPU, and that costs only the comparison."""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import said

pytestmark = pytest.mark.nightly

DATA_ON_THE_GPU = """
import torch, raylaunch
rows = torch.arange(8.0).cuda()
with raylaunch.State({}) as state:
    batches = state.loader(rows, 4, shuffle=False, collate_fn=list).endless()
    say("samples", [sample.cpu().item() for _ in state.steps(2) for sample in next(batches)])
"""


def test_a_data_set_on_a_gpu_trains_without_a_message(script):
    run = script("--nproc-per-node=1", DATA_ON_THE_GPU, on=["two"])
    assert run.exit_code() == 0, run.stderr
    assert said(run, "samples") == [*range(8)]
    assert "Error" not in run.stderr
