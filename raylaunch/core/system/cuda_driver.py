"""Calls NVIDIA's driver library directly, for what torch doesn't report.

torch counts GPUs with NVML, which lists them even if CUDA can't start. And it doesn't know whether another library has
initialised CUDA.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from collections.abc import Mapping

LIBRARY = "libcuda.so.1"
#: Timeout for `cuInit` in a new process, in seconds. Not measured.
PROBE_TIMEOUT = 20.0

_PROBE = f"import ctypes; print(ctypes.CDLL({LIBRARY!r}).cuInit(0))"
_DEFAULT_REMEDY = "look at `nvidia-smi` and `dmesg` there; reset the GPUs, or restart the node"
#: The name and the remedy of the usual errors of `cuInit`, by their codes in cuda.h.
_ERRORS = {
    3: ("CUDA_ERROR_NOT_INITIALIZED", _DEFAULT_REMEDY),
    34: ("CUDA_ERROR_STUB_LIBRARY", "remove CUDA's stubs folder from LD_LIBRARY_PATH there"),
    100: ("CUDA_ERROR_NO_DEVICE", "look at `nvidia-smi` there, and whether the container still has its GPUs"),
    802: ("CUDA_ERROR_SYSTEM_NOT_READY", "start NVIDIA's fabric manager there: `systemctl start nvidia-fabricmanager`"),
    803: ("CUDA_ERROR_SYSTEM_DRIVER_MISMATCH", f"use the {LIBRARY} of the loaded driver; after an upgrade, reboot"),
    804: ("CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE", "remove CUDA's compat package there, or upgrade the driver"),
    999: ("CUDA_ERROR_UNKNOWN", _DEFAULT_REMEDY),
}


def initialise() -> int:
    """Call `cuInit` in this process, without holding the GIL. Returns its error code; 0 also if there is no driver."""
    try:
        return int(ctypes.CDLL(LIBRARY).cuInit(0))
    except OSError:
        return 0


def probe(environ: Mapping[str, str]) -> int:
    """Call `cuInit` in a new process. Returns its error code; 0 also if there is no driver, or no answer in time."""
    line = [sys.executable, "-I", "-S", "-c", _PROBE]
    try:
        process = subprocess.Popen(line, env=dict(environ), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    except OSError:
        return 0
    try:
        return int(process.communicate(timeout=PROBE_TIMEOUT)[0])
    except (subprocess.TimeoutExpired, ValueError):
        process.kill()  # without waiting: it may be stuck in the kernel
        return 0


def device_count() -> int:
    """Return the number of GPUs with which CUDA was initialised in this process, or 0. Doesn't load the driver."""
    try:
        driver = ctypes.CDLL(LIBRARY, mode=os.RTLD_NOLOAD)
    except OSError:
        return 0
    count = ctypes.c_int()
    return 0 if driver.cuDeviceGetCount(ctypes.byref(count)) else count.value  # it fails until cuInit has run


def describe(error: int) -> str:
    """Return a clause that names an error of `cuInit`."""
    return f"CUDA can't start: cuInit returns {error}" + (f" ({_ERRORS[error][0]})" if error in _ERRORS else "")


def remedy(error: int) -> str:
    """Return what to do on a node with this error of `cuInit`."""
    return _ERRORS[error][1] if error in _ERRORS else _DEFAULT_REMEDY
