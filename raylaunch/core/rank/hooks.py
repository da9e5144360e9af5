"""The hooks that a plugin can have in a worker's process.

A plugin's `rank.py` defines `hooks() -> RankHooks`. The function is called once in each process that becomes a rank,
so the hooks may share the state of that process.

That module is imported before the user's program in every rank, also in a script's. It must therefore import neither
Ray nor torch, and as few other modules as possible: a script can see them in `sys.modules`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from raylaunch.core.plugin_loader import plugin_modules
from raylaunch.errors import Ending

#: Returns a rank's shard, given the name of the dataset and the rank.
ShardGetter = Callable[[str, int], Any]


@dataclass(frozen=True, kw_only=True)
class RankHooks:
    """The functions of one plugin that a worker's process calls. All calls are made on the main thread."""

    #: Called with the worker's exit record when the process starts to publish its progress. A function's worker does so
    #: before its promotion, and a script's rank just before the script starts.
    progress_published: Callable[[Path], None] | None = None
    #: Called in a function's spare, with the import record of the rank in its slot. Returns `WorkerReady.pinned`, or
    #: the reason why the process can't become a rank anymore.
    import_early: Callable[[Path], tuple[str, ...] | Ending] | None = None
    #: Called with `RunConfig.shards` when an actor becomes a rank of a run that has datasets. Returns the function
    #: behind `Context.dataset_shard`. At most one plugin has this hook.
    open_shards: Callable[[Any], ShardGetter] | None = None
    #: Called with the agent's folder when the process has become a function's rank, just before it loads train_fn.
    before_function_loads: Callable[[str], None] | None = None


@functools.cache
def import_rank_modules(plugins: tuple[str, ...]) -> list[ModuleType]:
    """Import the plugins' `rank.py`. The result is cached, so that forks of this process needn't search for files."""
    return plugin_modules(plugins, "rank")


def load_rank_hooks(plugins: tuple[str, ...]) -> list[RankHooks]:
    """Return the hooks of these plugins for this process."""
    return [module.hooks() for module in import_rank_modules(plugins)]
