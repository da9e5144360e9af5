"""Leads a worker's readings of the program's files through the node's store. See the package's docstring."""

from __future__ import annotations

from pathlib import Path

from raylaunch._internal.core.rank.hooks import RankHooks, SourceHooks
from raylaunch._internal.core.rank.progress import after_each_step
from raylaunch._internal.core.rank.step_loop import state_loop_listeners, step_listeners
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.plugins.kept_sources import rank_configs, rank_modules

SOURCE_HOOKS = SourceHooks(
    install=rank_modules.install,
    look_up=rank_modules.kept_text,
    use=rank_modules.use,
    prepare_run_path=rank_modules.prepare_run_path,
)


def hooks() -> RankHooks:
    return RankHooks(progress_published=_follow_steps)


def _follow_steps(_exit_record: Path) -> None:
    rank_configs.begin_setup()
    step_listeners.extend([rank_configs.end_setup, rank_configs.finish_writes])
    state_loop_listeners.append(rank_configs.finish_writes)
    when_imported("torch", lambda: after_each_step(rank_configs.end_setup))
