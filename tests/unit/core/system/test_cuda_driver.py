"""The probe of `cuInit`. tests/cuda/test_broken_nodes.py shows what a run does with its result."""

from __future__ import annotations

import os

from raylaunch._internal.core.system import cuda_driver


def test_a_call_that_hangs_is_an_error(monkeypatch):
    monkeypatch.setattr(cuda_driver, "_PROBE_SCRIPT", "import time; time.sleep(1000)")
    monkeypatch.setattr(cuda_driver, "PROBE_TIMEOUT", 0.2)
    error = cuda_driver.probe(os.environ)
    assert error
    assert "0.2 s" in cuda_driver.describe(error)
