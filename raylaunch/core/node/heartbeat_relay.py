"""Batches the heartbeats of a node's workers into one call to the coordinator. Runs in the node's agent."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import ray.exceptions

from raylaunch.core.coordinator.actor import HeartbeatReply
from raylaunch.core.coordinator.heartbeats import MIN_INTERVAL
from raylaunch.core.coordinator.reachability import CONNECT_ATTEMPTS, Address, connect

#: Interval between TCP probes of the coordinator's node while its reply is overdue, in seconds.
POLL_INTERVAL = 0.25


class HeartbeatRelay:
    """Collects the workers' heartbeats for the next call to the coordinator. Runs on the agent's event loop.

    `end_workers` is called, with the reason, when the raylet of the coordinator's node (`address`) could not be reached
    for `unreachable` seconds: the other nodes are about to continue without this one.
    """

    def __init__(
        self,
        coordinator: Any,
        address: Address,
        unreachable: float,
        end_workers: Callable[[str], None],
    ) -> None:
        self._coordinator = coordinator
        self._address = address
        self._unreachable = unreachable
        self._end_workers = end_workers
        #: When the coordinator's next answer is due.
        self._due = time.monotonic()
        self._waiting: dict[int, asyncio.Future[bool]] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def beat(self, worker: int) -> bool:
        """Wait until the coordinator has a worker's heartbeat. Returns whether the worker has been replaced."""
        if not self._tasks:
            self._tasks = [asyncio.get_running_loop().create_task(work) for work in (self._send_all(), self._watch())]
        if worker not in self._waiting:  # otherwise the worker has given up an earlier call
            self._waiting[worker] = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._waiting[worker])

    async def _send_all(self) -> None:
        interval = MIN_INTERVAL
        while True:
            waiting, self._waiting = self._waiting, {}
            try:
                if waiting:
                    reply: HeartbeatReply = await self._coordinator.heartbeat.remote(list(waiting))
                    interval = reply.interval
                    for worker, answer in waiting.items():
                        answer.set_result(worker in reply.ended)
                self._due = time.monotonic() + interval
            except ray.exceptions.RayError:  # restarting or gone; workers end with their lease
                for worker, answer in waiting.items():
                    if self._waiting.setdefault(worker, answer) is not answer:  # superseded by a newer heartbeat
                        answer.set_result(False)
            await asyncio.sleep(interval)

    async def _watch(self) -> None:
        """Probe the coordinator's node while its reply is overdue.

        Do nothing if it never accepts a first connection: a firewall may block this port.
        """
        for _ in range(CONNECT_ATTEMPTS):
            if await self._connects():
                break
            await asyncio.sleep(POLL_INTERVAL)
        else:
            return
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            started = time.monotonic()
            if started < self._due:
                continue
            if await self._connects():
                self._due = started
            elif time.monotonic() - self._due >= self._unreachable:
                self._end_workers(f"its node could not reach the coordinator's node for {self._unreachable:g} s")

    async def _connects(self) -> bool:
        return await asyncio.get_running_loop().run_in_executor(None, connect, [self._address]) == [0]
