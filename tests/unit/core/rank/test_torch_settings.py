"""A rank computes with the global settings of torch that the driver has changed."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.matrix

#: Each driver and each rank is a new fork, because some of these settings can't be undone.
PROGRAM = """
import multiprocessing
import torch
from torch import backends
from raylaunch._internal.core.rank.torch_settings import apply_settings, changed_settings

CHANGES = {
    "torch.set_default_dtype(torch.float64)": "torch.ones(1).dtype == torch.float64",
    "torch.set_float32_matmul_precision('high')": "torch.get_float32_matmul_precision() == 'high'",
    "torch.set_float32_matmul_precision('medium')": "torch.get_float32_matmul_precision() == 'medium'",
    "torch.set_deterministic_debug_mode('warn')": "torch.is_deterministic_algorithms_warn_only_enabled()",
    "torch.autograd.set_detect_anomaly(True)": "torch.is_anomaly_enabled()",
    "backends.cuda.matmul.allow_tf32 = True": "backends.cuda.matmul.allow_tf32",
    "backends.cuda.matmul.fp32_precision = 'tf32'": "backends.cuda.matmul.fp32_precision == 'tf32'",
    "backends.fp32_precision = 'ieee'": "backends.cuda.matmul.fp32_precision == 'ieee'",
    "backends.cudnn.conv.fp32_precision = 'ieee'": "backends.cudnn.conv.fp32_precision == 'ieee'",
    "backends.cudnn.allow_tf32 = False": "not backends.cudnn.allow_tf32",
    "backends.cudnn.benchmark = True": "backends.cudnn.benchmark",
    "backends.cuda.enable_flash_sdp(False)": "not backends.cuda.flash_sdp_enabled()",
}

def driver(change):
    exec(change)
    return changed_settings()

def rank(settings, check):
    apply_settings(settings)
    assert eval(check), check
    assert changed_settings() == settings, check

assert changed_settings() == {}, changed_settings()
with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as forks:
    for change, check in CHANGES.items():
        forks.apply(rank, (forks.apply(driver, (change,)), check))
"""


@pytest.mark.slow
def test_only_changed_settings_travel_and_have_their_effect():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
