"""Reads from torch's LogsSpecs where the output of each local rank goes.

Its `reify` names log files for the workers of one machine, and may create folders for them. raylaunch doesn't call it,
because each rank's files are in the run's folder. If a LogsSpecs has its own `reify`, the user gets a message.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from importlib import metadata
from typing import TYPE_CHECKING, Any

from raylaunch.core.protocol.command import Logs, PerLocalRank, Streams
from raylaunch.errors import ConfigError

if TYPE_CHECKING:
    from raylaunch.torchrun.plan import Plan

GROUP = "torchrun.logs_specs"


def with_logs_specs(asked: Plan) -> Plan:
    """Apply the LogsSpecs that --logs-specs names to the plan. Raises `ConfigError`."""
    if asked.logs_specs is None:
        return asked
    found = list(metadata.entry_points(group=GROUP, name=asked.logs_specs))
    if not found:
        raise ConfigError(f"--logs-specs: could not find entrypoint under '{GROUP}[{asked.logs_specs}]' key")
    from torch.distributed.elastic.multiprocessing import Std

    def as_std(streams: PerLocalRank) -> Any:
        if isinstance(streams, Streams):
            return Std(streams.value)
        return {rank: Std(one.value) for rank, one in streams.items()}

    chosen = asked.logs.local_ranks_filter
    try:
        specs = found[0].load()(
            log_dir=asked.options.log_dir,
            redirects=as_std(asked.logs.redirects),
            tee=as_std(asked.logs.tee),
            local_ranks_filter=None if chosen is None else set(chosen),
        )
        logs, log_dir = logs_of(specs, asked.logs), log_dir_of(specs)
    except Exception as error:  # the class is the user's code
        raise ConfigError(f"--logs-specs={asked.logs_specs}: {type(error).__name__}: {error}") from error
    notes = (*asked.notes, *notes_on(specs, f"--logs-specs={asked.logs_specs}"))
    return replace(asked, logs=logs, options=replace(asked.options, log_dir=log_dir), notes=notes)


def logs_of(specs: Any, logs: Logs) -> Logs:
    """Return `logs` with the streams that a LogsSpecs has chosen.

    They are in private fields (torch 2.15). A LogsSpecs may lack them, and then changes nothing.
    """
    ranks = getattr(specs, "_local_ranks_filter", logs.local_ranks_filter)
    return replace(
        logs,
        redirects=_streams(getattr(specs, "_redirects", logs.redirects)),
        tee=_streams(getattr(specs, "_tee", logs.tee)),
        local_ranks_filter=frozenset(ranks) if ranks else None,
    )


def notes_on(specs: Any, label: str) -> tuple[str, ...]:
    """Return messages for the user about a LogsSpecs. `label` is its name in them."""
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

    if type(specs).reify is DefaultLogsSpecs.reify:
        return ()
    return (
        f"{label}: its streams and its folder are used, but not its reify method: log files have their usual names",
    )


def log_dir_of(specs: Any) -> str | None:
    """Return the log folder of a LogsSpecs; None for torch's default (2.13), a temporary folder on this machine."""
    folder: str | None = specs.root_log_dir
    own = os.path.join(tempfile.gettempdir(), "torchelastic_")
    if not folder or folder == os.devnull or folder.startswith(own):
        return None
    return os.path.abspath(folder)


def _streams(std: Any) -> PerLocalRank:
    if isinstance(std, Streams):
        return std
    if isinstance(std, Mapping):
        return {rank: one if isinstance(one, Streams) else Streams(int(one)) for rank, one in std.items()}
    return Streams(int(std))
