"""Runs asyncio tasks that no caller awaits. The driver and the node agents use this module."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

logger = logging.getLogger("raylaunch")


class Background:
    """A set of background tasks. It protects the tasks from garbage collection, and logs their exceptions."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a task. The coroutine must handle its errors, so any exception is logged as a bug."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def finish(self, seconds: float | None) -> None:
        """Wait up to `seconds`, or without a limit if that is None, for the current tasks to finish."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=seconds)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            logger.error("a background task of raylaunch failed; please report this bug", exc_info=task.exception())


def mark_exception_retrieved(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the exception of a future that nobody awaits."""
    if not future.cancelled():
        future.exception()
