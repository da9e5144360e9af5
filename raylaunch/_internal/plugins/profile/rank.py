"""Looks for a request of `raylaunch profile` after a step. Most steps only read the clock."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from raylaunch._internal.core.rank.hooks import RankHooks
from raylaunch._internal.core.rank.progress import after_each_step
from raylaunch._internal.core.rank.step_loop import step_listeners
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.plugins.profile.messages import socket_path

if TYPE_CHECKING:
    from raylaunch._internal.plugins.profile.rank_trace import Trace

#: The shortest time between two looks for the socket, in seconds.
LOOK_INTERVAL = 0.25


def hooks() -> RankHooks:
    return RankHooks(progress_published=_watch_steps)


def _watch_steps(exit_record: Path) -> None:
    watcher = _StepWatcher(exit_record)
    when_imported("torch", lambda: after_each_step(watcher.after_step))
    step_listeners.append(watcher.after_step)


class _StepWatcher:
    def __init__(self, exit_record: Path) -> None:
        self._exit_record = exit_record
        self._socket_path = socket_path(exit_record)
        self._pid = os.getpid()
        self._next_look_at = 0.0
        self._trace: Trace | None = None

    def after_step(self) -> None:
        if self._trace is not None and not self._trace.has_ended:
            self._trace.after_step()
        elif (now := time.monotonic()) >= self._next_look_at:
            self._next_look_at = now + LOOK_INTERVAL
            if os.path.exists(self._socket_path) and os.getpid() == self._pid:
                with contextlib.suppress(Exception):  # For example, a killed command has left its socket behind.
                    from raylaunch._internal.plugins.profile.rank_trace import Trace

                    self._trace = Trace(self._exit_record)
