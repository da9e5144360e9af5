"""Accepts the requests of `raylaunch profile`, and passes them to the training thread, which runs the profiler."""

from __future__ import annotations

import contextlib
import os
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylaunch._internal.core.protocol.rank_link import Channel, Request
from raylaunch._internal.core.rank.hooks import RankHooks
from raylaunch._internal.core.rank.progress import after_each_step
from raylaunch._internal.core.rank.step_loop import step_listeners
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.plugins.profile.messages import TraceRequest

if TYPE_CHECKING:
    from raylaunch._internal.plugins.profile.rank_trace import Trace


def hooks() -> RankHooks:
    watcher = _StepWatcher()
    return RankHooks(progress_published=watcher.watch, handlers={Request.PROFILE: watcher.serve})


class _StepWatcher:
    def __init__(self) -> None:
        self._requests: deque[tuple[Channel, TraceRequest]] = deque()
        self._trace: Trace | None = None

    def watch(self, exit_record: Path) -> None:
        self._exit_record = exit_record
        os.register_at_fork(after_in_child=self._requests.clear)
        when_imported("torch", lambda: after_each_step(self._after_step))
        step_listeners.append(self._after_step)

    def serve(self, channel: Channel, arguments: Any) -> None:
        """Queue a request, and pause its recording as soon as the request ends."""
        channel.socket.setblocking(False)  # A command that has been suspended must not hold up the training.
        self._requests.append((channel, TraceRequest(*arguments)))
        channel.is_closed(wait=True)
        if self._trace is not None and self._trace.channel is channel:
            self._trace.pause()

    def _after_step(self) -> None:
        if self._trace is not None and not self._trace.has_ended:
            self._trace.after_step()
        elif self._requests:
            channel, request = self._requests.popleft()
            with contextlib.suppress(Exception):  # A profile must not fail the training. The command gives up instead.
                from raylaunch._internal.plugins.profile.rank_trace import Trace

                self._trace = Trace(self._exit_record, channel, request)
