"""Calls NVIDIA's driver library directly, to detect problems that torch doesn't report.

torch counts GPUs through NVML, which lists them even if CUDA can't be initialized. torch also doesn't know whether
another library has already initialized CUDA. The agent uses this module to check its node, and a rank uses it before
selecting its device, and when it may hang.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import sys
from collections.abc import Mapping

LIBRARY = "libcuda.so.1"
#: The code that driver functions return on success.
CUDA_SUCCESS = 0
CUDA_ERROR_NO_DEVICE = 100
#: Timeout for `cuInit` in a new process, in seconds. The value isn't based on a measurement. It is generous, because
#: the first call is slow on a node without NVIDIA's persistence daemon.
PROBE_TIMEOUT = 60.0
#: The code that `probe` returns if `cuInit` hangs. CUDA's own codes aren't negative.
TIMED_OUT = -1
#: The errors that may end by themselves while a node boots. Above all, 802 is normal while the fabric manager starts.
TRANSIENT_ERRORS = (3, 100, 802, 999)
OLD_DRIVER_REMEDY = "upgrade NVIDIA's driver, or install a build of torch for the driver's major version of CUDA"

#: CU_STREAM_CAPTURE_MODE_RELAXED and CU_EVENT_BLOCKING_SYNC in cuda.h.
_CAPTURE_MODE_RELAXED = 2
_EVENT_BLOCKING_SYNC = 1
_PROBE_SCRIPT = f"import ctypes; print(ctypes.CDLL({LIBRARY!r}).cuInit(0))"
#: torch's ROCm build brings its own runtime library, so only torch can tell whether AMD's GPUs are usable.
_TORCH_SCRIPT = f"import torch; print({CUDA_SUCCESS} if torch.cuda.is_available() else {CUDA_ERROR_NO_DEVICE})"
_DEFAULT_REMEDY = "look at `nvidia-smi` and `dmesg` there; reset the GPUs, or restart the node"
#: The name and the remedy for each common error code of `cuInit`. The codes are defined in cuda.h.
_ERRORS = {
    3: ("CUDA_ERROR_NOT_INITIALIZED", _DEFAULT_REMEDY),
    34: ("CUDA_ERROR_STUB_LIBRARY", "remove CUDA's stubs directory from LD_LIBRARY_PATH there"),
    100: ("CUDA_ERROR_NO_DEVICE", "look at `nvidia-smi` there, and whether the container still has its GPUs"),
    802: ("CUDA_ERROR_SYSTEM_NOT_READY", "start NVIDIA's fabric manager there: `systemctl start nvidia-fabricmanager`"),
    803: ("CUDA_ERROR_SYSTEM_DRIVER_MISMATCH", f"use the {LIBRARY} of the loaded driver; after an upgrade, reboot"),
    804: ("CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE", "remove CUDA's compat package there, or upgrade the driver"),
    999: ("CUDA_ERROR_UNKNOWN", _DEFAULT_REMEDY),
}


def initialize() -> int:
    """Call `cuInit` without holding the GIL, and return its error code. A missing driver library counts as success."""
    try:
        return int(ctypes.CDLL(LIBRARY).cuInit(0))
    except OSError:
        return CUDA_SUCCESS


def probe(environ: Mapping[str, str]) -> int:
    """Call `cuInit` in a new process with the given environment, and return its error code.

    A call that hangs returns `TIMED_OUT`. An inconclusive probe, such as one without the driver library, is a success.
    """
    return _run_probe(["-I", "-S", "-c", _PROBE_SCRIPT], environ, inconclusive=CUDA_SUCCESS)


def search_gpus(environ: Mapping[str, str]) -> int:
    """Return `CUDA_SUCCESS` only if a new process can use a GPU. Device files also exist for the GPUs of other jobs."""
    has_amd_driver = os.access("/dev/kfd", os.W_OK)
    arguments = ["-c", _TORCH_SCRIPT] if has_amd_driver else ["-I", "-S", "-c", _PROBE_SCRIPT]
    return _run_probe(arguments, environ, inconclusive=CUDA_ERROR_NO_DEVICE)


def _run_probe(arguments: list[str], environ: Mapping[str, str], *, inconclusive: int) -> int:
    command_line = [sys.executable, *arguments]
    try:
        process = subprocess.Popen(command_line, env=dict(environ), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    except OSError:
        return inconclusive

    try:
        output, _ = process.communicate(timeout=PROBE_TIMEOUT)
        return int(output)
    except subprocess.TimeoutExpired:
        process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # The process may be stuck in the kernel.
            process.communicate(timeout=1.0)
        return TIMED_OUT
    except ValueError:
        return inconclusive


def device_count() -> int:
    """Return the number of GPUs that CUDA sees, or 0 if CUDA isn't initialized. This never loads the driver library."""
    try:
        driver = ctypes.CDLL(LIBRARY, mode=os.RTLD_NOLOAD)
    except OSError:
        return 0
    count = ctypes.c_int()
    error = driver.cuDeviceGetCount(ctypes.byref(count))  # This call fails unless `cuInit` has been called.
    return count.value if error == CUDA_SUCCESS else 0


def wait_for_default_streams() -> None:
    """Wait for the work that this process has queued so far on the default stream of each GPU that it uses.

    The wait holds neither the GIL nor a CPU core, and doesn't disturb another thread's capture of a CUDA graph. It
    changes the calling thread's context, so call it in a thread of its own. After an error, it returns at once.
    """
    for device in range(device_count()):
        driver = ctypes.CDLL(LIBRARY)
        is_in_use = ctypes.c_int()
        driver.cuDevicePrimaryCtxGetState(device, ctypes.byref(ctypes.c_uint()), ctypes.byref(is_in_use))
        if not is_in_use:  # A new context would take memory of that GPU.
            continue
        context = ctypes.c_void_p()
        driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), device)
        driver.cuCtxSetCurrent(context)
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))
        # This call fails while a blocking stream is captured. Any use of the default stream would end that capture.
        if driver.cuStreamIsCapturing(None, ctypes.byref(ctypes.c_int())) == CUDA_SUCCESS:
            event = ctypes.c_void_p()
            driver.cuEventCreate(ctypes.byref(event), _EVENT_BLOCKING_SYNC)
            driver.cuEventRecord(event, None)
            driver.cuEventSynchronize(event)
            driver.cuEventDestroy_v2(event)
        driver.cuDevicePrimaryCtxRelease_v2(device)


def gpu_uuids() -> dict[str, str]:
    """Return the UUIDs of this host's NVIDIA GPUs by index, without initializing CUDA."""
    import pynvml  # Few runs need it, so it shouldn't delay the launch.

    try:
        pynvml.nvmlInit()
        handles = [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]
        # The old distribution `pynvml` may shadow nvidia-ml-py's module. Before its release 11.5, it returns bytes.
        return {str(index): os.fsdecode(pynvml.nvmlDeviceGetUUID(handle)) for index, handle in enumerate(handles)}
    except pynvml.NVMLError:  # For example, the host has no NVIDIA driver.
        return {}


def describe_old_driver(torch_cuda: str | None) -> str:
    """Name both versions if the driver is too old for `torch.version.cuda`, and otherwise return "".

    A driver also runs programs for later minor versions (https://docs.nvidia.com/deploy/cuda-compatibility/).
    """
    if not torch_cuda:
        return ""
    version = ctypes.c_int()
    with contextlib.suppress(OSError):
        ctypes.CDLL(LIBRARY).cuDriverGetVersion(ctypes.byref(version))  # This call doesn't initialize CUDA.
    major, minor = divmod(version.value // 10, 100)  # 12040 means 12.4.
    if not 0 < major < int(torch_cuda.partition(".")[0]):
        return ""
    return f"NVIDIA's driver supports CUDA {major}.{minor}, but torch was built for CUDA {torch_cuda}"


def describe(error: int) -> str:
    if error == TIMED_OUT:
        return f"CUDA can't start: cuInit hasn't returned after {PROBE_TIMEOUT:g} s"
    description = f"CUDA can't start: cuInit returns {error}"
    if error not in _ERRORS:
        return description
    name, _ = _ERRORS[error]
    return f"{description} ({name})"


def remedy(error: int) -> str:
    _, advice = _ERRORS.get(error, ("", _DEFAULT_REMEDY))
    return advice
