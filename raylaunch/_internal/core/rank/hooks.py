"""The interface between a worker's process and the plugins.

A plugin's `rank.py` defines `hooks() -> RankHooks`. The function is called once in each process that becomes a rank,
so the hooks may share the state of that process. At most one plugin's `rank.py` also defines `SOURCE_HOOKS`.

Every rank imports the plugin's `rank.py` before the user's program starts. A script can see these imports in
`sys.modules`, so `rank.py` must import neither Ray nor torch, and as few other modules as possible.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

from raylaunch._internal.core.plugin_loader import do_nothing, plugin_modules
from raylaunch._internal.core.protocol.rank_link import Request
from raylaunch._internal.core.rank.server import Handler

#: Returns a rank's shard, given the name of the dataset and the rank.
ShardGetter = Callable[[str, int], Any]


@dataclass(frozen=True, kw_only=True)
class RankHooks:
    """The callbacks that one plugin registers in a worker's process. All but `handlers` run on the main thread."""

    #: Called with the path of the worker's exit record when the process begins to publish its progress. For a function,
    #: this happens before the promotion. For a script, it happens just before the script starts.
    progress_published: Callable[[Path], None] = do_nothing
    #: The plugin's part of the rank's server, which starts after `progress_published`. Each call has a hidden thread.
    handlers: Mapping[Request, Handler] = field(default_factory=dict)
    #: Called with `CommandBatch.shards` when an actor becomes a rank of a run that has datasets. Returns the function
    #: behind `Context.get_dataset_shard`. At most one plugin has this hook.
    open_shards: Callable[[Any], ShardGetter] | None = None


@dataclass(frozen=True, kw_only=True)
class SourceHooks:
    """The callbacks with which a plugin replaces the text of the program's files, also in forkservers and spares."""

    #: Called with the agent's directory before a process imports any of the program's modules, perhaps repeatedly.
    install: Callable[[str], None] = do_nothing
    #: Returns the text that ranks use for a path, or None if they read the file. The call has no effects.
    look_up: Callable[[str], bytes | None] = do_nothing
    #: Called with the path of a script that is about to run. Returns the text that replaces the file's, or None.
    use: Callable[[str], bytes | None] = do_nothing
    #: Called instead of `use` if `runpy.run_path` will read the script.
    prepare_run_path: Callable[[str], None] = do_nothing


@functools.cache
def import_rank_modules(plugins: tuple[str, ...]) -> list[ModuleType]:
    """Import the `rank.py` of each plugin. The result is cached, so that forks needn't search for the files again."""
    return plugin_modules(plugins, "rank")


def load_rank_hooks(plugins: tuple[str, ...]) -> list[RankHooks]:
    return [module.hooks() for module in import_rank_modules(plugins)]


def source_hooks(plugins: tuple[str, ...]) -> SourceHooks:
    modules = import_rank_modules(plugins)
    return next((module.SOURCE_HOOKS for module in modules if hasattr(module, "SOURCE_HOOKS")), SourceHooks())
