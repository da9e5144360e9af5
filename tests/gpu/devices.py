"""Exits with a message unless CUDA can use a GPU. This program needs only Python, so it can precede pip.

The driver must also support the torch that `make test-gpu` installs, unless the option `--any-driver` is given.
"""

from __future__ import annotations

import ctypes
import os
import sys

#: The major version of CUDA for which the extra `torch-cuda` is built. A driver runs all minor versions of its own
#: major version, and all earlier versions.
TORCH_CUDA = 13

OWN_TORCH_ADVICE = (
    "To test with your own build of torch (2.9 or later), activate its environment, and run:\n"
    "    python -m pip install -e '.[test-gpu]'\n"
    "    python -m pytest -n auto tests/gpu"
)


def describe_missing_gpus(reason: str) -> str:
    mask = os.environ.get("CUDA_VISIBLE_DEVICES")
    return (
        f"These tests need a GPU, but {reason}. Check `nvidia-smi` and CUDA_VISIBLE_DEVICES, which is"
        f" {'not set' if mask is None else repr(mask)}.\n"
        "On a login node, `make install-gpu-tests` prepares the tests for a node with GPUs."
        " `make test-cuda` runs the same tests on simulated GPUs."
    )


def check_gpus(driver: ctypes.CDLL) -> str:
    count = ctypes.c_int()
    error = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    if error:
        return describe_missing_gpus(f"CUDA can't start (error {error})")
    if count.value == 0:
        return describe_missing_gpus("CUDA sees none")
    return ""


def check_version(driver: ctypes.CDLL) -> str:
    version = ctypes.c_int()
    driver.cuDriverGetVersion(ctypes.byref(version))
    major, minor = divmod(version.value // 10, 100)  # 12080 means 12.8, and 0 means that the version is unknown.
    is_too_old = 0 < major < TORCH_CUDA
    if not is_too_old:
        return ""
    return (
        f"NVIDIA's driver supports CUDA {major}.{minor}, but the torch of `make test-gpu` needs CUDA {TORCH_CUDA}.\n"
        f"{OWN_TORCH_ADVICE}"
    )


def find_problems(*, any_driver: bool) -> str:
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return describe_missing_gpus("NVIDIA's driver isn't installed")
    problems = [check_gpus(driver)]
    if not any_driver:
        problems.append(check_version(driver))
    return "\n".join(filter(None, problems))


if __name__ == "__main__" and (message := find_problems(any_driver="--any-driver" in sys.argv)):
    sys.exit(message)
