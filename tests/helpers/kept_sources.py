"""Prepares the store of kept sources for a `Project`, as an agent does."""

from __future__ import annotations

import os
import time
from pathlib import Path

from raylaunch._internal.plugins.kept_sources.store import SourceStore


def begin_run(project) -> None:
    """Make a project's run keep its sources, and begin its first generation."""
    project.agent.close()  # This socket never replies, and a rank waits for the reply when it reports an edit.
    store = SourceStore(project.config.directory)
    store.create(script=str(project.folder / project.config.command.target))
    began_at = time.monotonic() + 0.02  # The kernel stamps files with a coarse clock.
    store.set_times(unedited_at=began_at, first_generation_at=began_at)


def retarget(link: Path, target: str | Path) -> None:
    """Create or replace a link atomically, as a kubelet or a deployment tool does."""
    os.symlink(target, f"{link}.new")
    os.replace(f"{link}.new", link)
