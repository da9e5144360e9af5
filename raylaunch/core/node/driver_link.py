"""The agent's end of its channel to the driver: applies command batches in order, and buffers events.

The driver long-polls `next_report`. It detects the agent's death by the failure of that call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raylaunch.core.protocol.config import RunConfig
from raylaunch.core.protocol.messages import AgentEvent, AgentReport, CommandBatch


class DriverLink:
    """Runs on the agent's event loop. `execute(batch, run)` is called once for each batch, in order."""

    def __init__(self, execute: Callable[[CommandBatch, RunConfig | None], None]) -> None:
        self._execute = execute
        #: Batches received out of order. Ray 2.60 doesn't order the calls to an async actor.
        self._pending: dict[int, tuple[CommandBatch, RunConfig | None]] = {}
        self.last_applied = 0
        #: Unacknowledged events. The first one has the number `_acknowledged + 1`.
        self._events: list[AgentEvent] = []
        self._acknowledged = 0
        self._emitted = asyncio.Event()

    def apply(self, batch: CommandBatch, run: RunConfig | None) -> None:
        """Execute a batch once all earlier ones have been. `run`: the current run, if it has changed."""
        if batch.number > self.last_applied:
            self._pending[batch.number] = batch, run
        while self.last_applied + 1 in self._pending:
            self.last_applied += 1
            self._execute(*self._pending.pop(self.last_applied))

    @property
    def is_idle(self) -> bool:
        """Whether the driver has acknowledged all events."""
        return not self._events

    def emit(self, event: AgentEvent) -> None:
        """Queue an event for the driver."""
        self._events.append(event)
        self._emitted.set()

    async def next_report(self, received: int) -> AgentReport:
        """Wait for events after number `received`, which acknowledges the earlier ones."""
        if received > self._acknowledged:
            del self._events[: received - self._acknowledged]
            self._acknowledged = received
        while not self._events:
            self._emitted.clear()
            await self._emitted.wait()
        return AgentReport(self.last_applied, self._acknowledged + 1, tuple(self._events))
