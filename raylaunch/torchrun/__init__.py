"""torchrun on Ray: its command line, and the API of torch.distributed.launcher.

    from raylaunch.torchrun import LaunchConfig, elastic_launch  # instead of torch.distributed.launcher.api

    results = elastic_launch(LaunchConfig(min_nodes=1, max_nodes=4, nproc_per_node=8), train)("s3://...")

`options` defines the options and `parser` parses them. `plan` turns them into a plan, with the help of `entry`,
`rendezvous_options` and `values`. `execution` adds what depends on the cluster, and runs the plan.
`run_command` is the command, `launcher_api` the API. The API needs torch and the command doesn't, so the API's names
are imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylaunch.torchrun.launcher_api import (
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


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from raylaunch.torchrun import launcher_api

    return getattr(launcher_api, name)
