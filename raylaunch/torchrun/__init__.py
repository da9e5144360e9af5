"""Replacements for the torchrun executable and for `torch.distributed.launcher` that launch on a Ray cluster.

    from raylaunch.torchrun import LaunchConfig, elastic_launch  # instead of torch.distributed.launcher.api

    config = LaunchConfig(min_nodes=1, max_nodes=4, nproc_per_node=8)
    results = elastic_launch(config, train)("s3://...")

There are two front ends. `run_command.py` implements `raylaunch run`, and `launcher_api.py` implements the Python API.
Both run in the process that the user starts, which this package calls the launcher. A launch has four stages:

1. `parser.py` parses the command line, using the option tables in `options.py`. The Python API skips this stage.
2. The settings are validated and collected in a `Plan` (`plan.py`), without contacting the cluster.
3. `execution.py` connects to Ray, determines the number of workers per node, and starts the run.
4. If the run fails, `failure.py` reports the failure in torchrun's formats.

The other modules serve these stages:

    entry.py                builds the command that each rank runs
    values.py               parses the values of options
    rendezvous_options.py   interprets torchrun's rendezvous options
    logs_specs.py           translates torch's `LogsSpecs`
    attach.py               lets several launchers with the same run id share one run
    event_records.py        reports the outcome through `torch.distributed.elastic.events`
    wrap/                   puts `raylaunch run` in the place of the torchrun that another tool calls

The Python API needs torch, but `raylaunch run` doesn't. The names of the API are therefore imported on first use.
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
