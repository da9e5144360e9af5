"""GPU masks: the environment variables, such as CUDA_VISIBLE_DEVICES, that limit a process to some GPUs.

Ray assigns GPUs from the mask with which a node's Ray was started. The mask of a driver has no effect on that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


def device_order(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the GPUs of the mask from which Ray assigns them, in its order, or () if there is no mask."""
    return _devices(environ.get(CUDA) or environ.get(HIP, ""))


def violated_mask(environ: Mapping[str, str], devices: Sequence[str], names: Sequence[str] = (CUDA, HIP, ROCR)) -> str:
    """Return the first of these masks that lacks one of `devices`, as `NAME=value`, or "". Empty masks don't count."""
    for name in names:
        if (mask := _devices(environ.get(name, ""))) and not set(devices) <= set(mask):
            return f"{name}={environ[name]}"
    return ""


def rocm_conflict(environ: Mapping[str, str], devices: Sequence[str]) -> str:
    """Return why ranks can't use these GPUs on a node whose Ray has this environment, or "".

    A rank gets Ray's ids in CUDA_VISIBLE_DEVICES, which ROCm reads too, and none of ROCm's masks. So the ids must be
    indices of the whole machine. They aren't if they count within ROCR_VISIBLE_DEVICES, which Ray 2.60 doesn't read.
    """
    mask = violated_mask(environ, [device for device in devices if device.isdigit()], (ROCR, HIP))
    if not mask:
        return ""
    return (
        f"was started with {mask}, but Ray has assigned GPU {','.join(devices)}, so ranks would use the wrong GPUs."
        f" Start Ray there without {ROCR}, and with the machine's GPU indices in {HIP} and {CUDA}"
    )


def _devices(mask: str) -> tuple[str, ...]:
    return tuple(mask.split(",")) if mask else ()
