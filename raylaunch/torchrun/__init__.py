"""A replacement for `torch.distributed.launcher` that launches on a Ray cluster.

    from raylaunch.torchrun import LaunchConfig, elastic_launch  # instead of torch.distributed.launcher.api

    config = LaunchConfig(min_nodes=1, max_nodes=4, nproc_per_node=8)
    results = elastic_launch(config, train)("s3://...")

The names of this API need torch, and are therefore imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylaunch.torchrun._launcher_api import (
        ChildFailedError,
        LaunchConfig,
        NumaOptions,
        ProcessFailure,
        SignalException,
        elastic_launch,
        launch_agent,
        record,
    )

__all__ = [
    "ChildFailedError",
    "LaunchConfig",
    "NumaOptions",
    "ProcessFailure",
    "SignalException",
    "elastic_launch",
    "launch_agent",
    "record",
]


# A type checker that saw this function would accept any misspelled name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from raylaunch.torchrun import _launcher_api

        return getattr(_launcher_api, name)
