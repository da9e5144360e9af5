"""Translates torch's `LogsSpecs` into raylaunch's log settings, while the launcher builds its plan.

A `LogsSpecs` specifies the log directory, and which output streams go to files and to the console. torchrun also calls
its `reify` method, which names the log files of one host and may create their directories. raylaunch never calls
`reify`, because it keeps the files of all ranks in the run's log directory. If a subclass overrides `reify`, the user
is warned.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from importlib import metadata
from typing import TYPE_CHECKING

from raylaunch._internal.core.protocol.rank_command import Logs, PerLocalRank, Streams
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._user_paths import local_path

if TYPE_CHECKING:
    from torch.distributed.elastic.multiprocessing import LogsSpecs, Std

    from raylaunch._internal.torchrun.plan import Plan

ENTRY_POINT_GROUP = "torchrun.logs_specs"


def with_logs_specs(plan: Plan) -> Plan:
    """Return the plan with the settings of the `LogsSpecs` class that --logs-specs names, if that option is set.

    Raises:
        ConfigError: No entry point has this name, or the class raised an exception.
    """
    if plan.logs_specs is None:
        return plan
    entry_points = list(metadata.entry_points(group=ENTRY_POINT_GROUP, name=plan.logs_specs))
    if not entry_points:
        raise ConfigError(f"--logs-specs: could not find entrypoint under '{ENTRY_POINT_GROUP}[{plan.logs_specs}]' key")
    from torch.distributed.elastic.multiprocessing import Std

    def to_torch_std(streams: PerLocalRank) -> Std | dict[int, Std]:
        if isinstance(streams, Streams):
            return Std(streams.value)
        return {rank: Std(rank_streams.value) for rank, rank_streams in streams.items()}

    local_ranks = plan.logs.local_ranks_filter
    try:
        specs_class = entry_points[0].load()
        specs = specs_class(
            log_dir=plan.options.log_dir,
            redirects=to_torch_std(plan.logs.redirects),
            tee=to_torch_std(plan.logs.tee),
            local_ranks_filter=None if local_ranks is None else set(local_ranks),
        )
        logs = apply_stream_settings(specs, plan.logs)
        log_dir = log_dir_of(specs)
    except Exception as error:  # The class is user code, which may raise anything.
        raise ConfigError(f"--logs-specs={plan.logs_specs}: {type(error).__name__}: {error}") from error

    warnings = logs_specs_warnings(specs, f"--logs-specs={plan.logs_specs}")
    options = replace(plan.options, log_dir=log_dir)
    return replace(plan, logs=logs, options=options, notes=plan.notes + warnings)


def apply_stream_settings(specs: LogsSpecs, logs: Logs) -> Logs:
    """Return a copy of `logs` with the redirect, tee and rank filter settings of a `LogsSpecs`.

    torch 2.15 stores these settings in private attributes. If an attribute is missing, the setting in `logs` is kept.
    """
    ranks = getattr(specs, "_local_ranks_filter", logs.local_ranks_filter)
    return replace(
        logs,
        redirects=_from_torch_std(getattr(specs, "_redirects", logs.redirects)),
        tee=_from_torch_std(getattr(specs, "_tee", logs.tee)),
        local_ranks_filter=frozenset(ranks) if ranks else None,
    )


def logs_specs_warnings(specs: LogsSpecs, option_name: str) -> tuple[str, ...]:
    """Return a warning if a `LogsSpecs` overrides `reify`, and an empty tuple otherwise."""
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

    if type(specs).reify is DefaultLogsSpecs.reify:
        return ()
    return (
        (
            f"{option_name}: its streams and its directory are used, but not its reify method:"
            " log files have their usual names"
        ),
    )


def log_dir_of(specs: LogsSpecs) -> str | None:
    """Return the log directory of a `LogsSpecs`, or None if the user hasn't chosen a directory.

    By default, torch 2.13 creates a temporary directory, which exists only on this host and is therefore ignored.
    """
    directory: str | None = specs.root_log_dir
    default_prefix = os.path.join(tempfile.gettempdir(), "torchelastic_")
    if not directory or directory == os.devnull or directory.startswith(default_prefix):
        return None
    return os.path.abspath(local_path(directory))


def _from_torch_std(std: Std | Mapping[int, Std] | PerLocalRank) -> PerLocalRank:
    if isinstance(std, Streams):
        return std
    if isinstance(std, Mapping):
        return {
            rank: rank_streams if isinstance(rank_streams, Streams) else Streams(int(rank_streams))
            for rank, rank_streams in std.items()
        }
    return Streams(int(std))
