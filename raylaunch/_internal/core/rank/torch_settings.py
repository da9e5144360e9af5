"""Carries torch's global settings, such as the default dtype, from the driver to the ranks of a function.

A child of `torch.multiprocessing.spawn` imports the main script again, and thereby repeats the settings below the
script's imports. A rank doesn't run the script, so the driver sends the settings that differ from torch's defaults. The
values are plain data, because they pass through the agents, which don't import torch. No setting initializes CUDA.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

#: The settings that are attributes below `torch.backends`, with their defaults in torch 2.13.
_BACKEND_DEFAULTS = {
    "cudnn.enabled": True,
    "cudnn.benchmark": False,
    "cudnn.deterministic": False,
    "cudnn.allow_tf32": True,
    "cuda.matmul.allow_fp16_reduced_precision_reduction": True,
    "cuda.matmul.allow_bf16_reduced_precision_reduction": True,
    "cuda.matmul.allow_fp16_accumulation": False,
    "fp32_precision": "none",
    "cudnn.fp32_precision": "none",
    "cuda.matmul.fp32_precision": "none",
    "mkldnn.matmul.fp32_precision": "none",
    "cudnn.conv.fp32_precision": "tf32",
    "cudnn.rnn.fp32_precision": "tf32",
}
_ATTENTION_KERNELS = ("flash_sdp", "mem_efficient_sdp", "math_sdp", "cudnn_sdp")


class _Setting(NamedTuple):
    getter: Callable[[], Any]
    setter: Callable[[Any], object]
    default: Any

    def read(self) -> Any:
        try:
            return self.getter()
        except (AttributeError, RuntimeError):
            # torch 2.13 refuses to read the older settings for TF32 once a program has used `fp32_precision`.
            return self.default


def changed_settings() -> dict[str, Any]:
    """Return this process's settings that differ from their defaults. This function doesn't import torch."""
    if "torch" not in sys.modules:
        return {}
    return {name: setting.read() for name, setting in _table().items() if setting.read() != setting.default}


def apply_settings(values: Mapping[str, Any]) -> None:
    """Apply the result of `changed_settings`."""
    table = _table()
    for name, value in values.items():
        # A general setting for TF32 implies the specific settings. Setting these too would detach them from it.
        if table[name].read() != value:
            table[name].setter(value)


def _table() -> dict[str, _Setting]:
    import torch

    def attribute(path: str, *, default: Any) -> _Setting:
        *parents, name = path.split(".")
        return _Setting(
            getter=lambda: functools.reduce(getattr, [*parents, name], torch.backends),
            setter=lambda value: setattr(functools.reduce(getattr, parents, torch.backends), name, value),
            default=default,
        )

    table = {
        "default_dtype": _Setting(
            getter=lambda: str(torch.get_default_dtype()).removeprefix("torch."),
            setter=lambda name: torch.set_default_dtype(getattr(torch, name)),
            default="float32",
        ),
        "deterministic_algorithms": _Setting(
            getter=torch.get_deterministic_debug_mode,
            setter=lambda mode: torch.use_deterministic_algorithms(True, warn_only=mode == 1),
            default=0,
        ),
        "detect_anomaly": _Setting(
            getter=lambda: (torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()),
            setter=lambda flags: torch.autograd.set_detect_anomaly(*flags),
            default=(False, True),
        ),
        "sharing_strategy": _Setting(
            getter=torch.multiprocessing.get_sharing_strategy,
            setter=torch.multiprocessing.set_sharing_strategy,
            default="file_descriptor",
        ),
        "cuda.matmul.allow_tf32": attribute("cuda.matmul.allow_tf32", default=False),
        "float32_matmul_precision": _Setting(
            getter=torch.get_float32_matmul_precision, setter=torch.set_float32_matmul_precision, default="highest"
        ),
    }
    table.update({path: attribute(path, default=default) for path, default in _BACKEND_DEFAULTS.items()})
    for kernel in _ATTENTION_KERNELS:
        getter = getattr(torch.backends.cuda, f"{kernel}_enabled")
        table[kernel] = _Setting(getter=getter, setter=getattr(torch.backends.cuda, f"enable_{kernel}"), default=True)
    return table
