"""Exits with a message unless CUDA can use two GPUs. This program needs only Python, so it can precede pip."""

from __future__ import annotations

import ctypes
import os
import sys


def find_problem() -> str:
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return "NVIDIA's driver isn't installed"
    count = ctypes.c_int()
    error = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    if error:
        return f"CUDA can't start (error {error})"
    return f"CUDA sees only {count.value}" if count.value < 2 else ""


if __name__ == "__main__" and (problem := find_problem()):
    mask = os.environ.get("CUDA_VISIBLE_DEVICES")
    sys.exit(
        f"These tests need two GPUs, but {problem}. Check `nvidia-smi` and CUDA_VISIBLE_DEVICES, which is"
        f" {'not set' if mask is None else repr(mask)}. `make test-cuda` runs the same tests on simulated GPUs."
    )
