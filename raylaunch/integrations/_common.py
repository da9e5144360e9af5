"""Checks the arguments of the integrations, and gives their warnings and refusals."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from raylaunch._client import Client
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._framework import Messages, check_arguments, check_ignore_warnings, integer, is_auto, is_new_run


def check_state_options(
    path: Any, *, skip_frozen: Any, save_interval_seconds: Any, keep: Any, ignore_warnings: Any, **others: Any
) -> dict[str, Any]:
    """Validate an integration's arguments for State before training begins, and return all of them except `path`."""
    if skip_frozen is None:
        raise StateError("skip_frozen=None: pass [] to save all parameters, or 'auto' to skip a PEFT model's base")
    check_ignore_warnings(ignore_warnings)
    check_arguments(
        {"model": None},
        path=path,
        per_rank={},
        skip_frozen=[] if is_auto(skip_frozen) else skip_frozen,
        save_interval_seconds=None if is_auto(save_interval_seconds) else save_interval_seconds,
        **others,
    )
    return {
        "skip_frozen": skip_frozen if is_auto(skip_frozen) else list(skip_frozen),
        "save_interval_seconds": save_interval_seconds,
        "keep": integer("keep", keep, minimum=1),
        "ignore_warnings": ignore_warnings,
        **others,
    }


def refuse_mistake(name: str, text: str, *, ignored: Collection[str]) -> None:
    """Raise `StateError` unless the program accepts the mistake. A restart only warns, so that its run isn't lost."""
    if name in ignored:
        return
    if is_new_run():
        raise StateError(f'{text}. To accept this behavior, pass ignore_warnings=["{name}"] to Snapshots or train')
    warn_once(text, topic=name)


def warn_once(text: str, *, topic: str) -> None:
    """Print rank 0's warning on the run's console, once per topic. Outside a run, log the warning instead."""
    Messages(rank=get_context().rank, client=Client()).warn_once_per_run(text, topic=topic)
