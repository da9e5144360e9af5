"""Serves the ranks' requests on a Unix socket in the run's folder.

`protocol/agent_socket.py` lists the requests. The heartbeats of a node's workers are batched into one call to the
coordinator.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import ray.exceptions

from raylaunch.core.coordinator.actor import HeartbeatReply
from raylaunch.core.coordinator.liveness import CONNECT_ATTEMPTS, MIN_INTERVAL, Address, connect
from raylaunch.core.protocol.agent_socket import (
    AGENT_SOCKET,
    HEARTBEAT,
    IS_CURRENT,
    NOTICE,
    NOTICE_ONCE,
)
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.protocol.messages import AgentEvent, UserMessage
from raylaunch.core.system.background import Background
from raylaunch.core.system.linux import is_own_user

#: Retry interval for calls to a coordinator that is restarting, in seconds.
RETRY_SECONDS = 0.2


class RankRequests:
    """The request server of one node. Runs on the agent's event loop."""

    def __init__(
        self,
        coordinator: Any,
        config: WorkerConfig,
        emit: Callable[[AgentEvent], None],
        *,
        heartbeat: Callable[[int], Awaitable[bool]],
        plugin_handlers: Mapping[str, Callable[[Any], bool]],
    ) -> None:
        self._coordinator = coordinator
        self._lease = config.spec.timeouts.lease
        self._emit = emit
        self._plugin_handlers = plugin_handlers
        self._handlers: dict[str, Callable[[Any], Awaitable[bool]]] = {
            IS_CURRENT: self._is_current,
            HEARTBEAT: heartbeat,
            NOTICE: lambda text: self._forward(UserMessage(text)),
            NOTICE_ONCE: lambda message: self._forward(UserMessage(text=message["text"], topic=message["topic"])),
        }
        self._listener = _listen(config.directory)
        self._server: asyncio.Task[asyncio.AbstractServer] | None = None
        self._background = Background()

    async def serve(self) -> None:
        """Start to accept requests, if that hasn't happened yet."""
        if self._server is None:
            # Python 3.11 keeps no strong reference to a handler's task, and may garbage-collect it.
            answer = lambda reader, writer: self._background.start(self._answer(reader, writer))  # noqa: E731
            serving = asyncio.start_unix_server(answer, sock=self._listener)
            self._server = asyncio.get_running_loop().create_task(serving)
        await self._server

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, KeyError, ValueError):  # a rank may die in the middle of a request
            if is_own_user(writer.get_extra_info("socket")):
                while line := (await reader.readline()).decode():
                    kind, _, payload = line.partition(" ")
                    reply = await self._handle(kind, json.loads(payload))
                    writer.write(b"yes\n" if reply else b"no\n")
                    await writer.drain()
        writer.close()

    async def _handle(self, kind: str, payload: Any) -> bool:
        if kind in self._plugin_handlers:
            return self._plugin_handlers[kind](payload)
        return await self._handlers[kind](payload)

    async def _forward(self, event: AgentEvent) -> bool:
        self._emit(event)
        return True

    async def _is_current(self, generation: int) -> bool:
        """Ask the coordinator, and retry while it is restarting, for the length of the lease."""
        loop = asyncio.get_running_loop()
        until = loop.time() + self._lease
        while (left := until - loop.time()) > 0:
            try:
                answer = self._coordinator.is_current.remote(generation)
                return bool(await asyncio.wait_for(asyncio.wrap_future(answer.future()), left))
            except asyncio.TimeoutError:
                return False
            except ray.exceptions.RayActorError:
                await asyncio.sleep(RETRY_SECONDS)
        return False


def _listen(directory: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    folder = os.open(directory, os.O_RDONLY)  # stays open: asyncio of Python 3.13 checks the socket's path
    # systemd-tmpfiles deletes old files in /tmp, usually after 10 days, but nothing in a locked folder.
    fcntl.flock(folder, fcntl.LOCK_SH)
    listener.bind(f"/proc/self/fd/{folder}/{AGENT_SOCKET}")  # a socket's path can have at most 107 bytes
    listener.listen()
    return listener


# -- heartbeats -------------------------------------------------------------------------------------------------------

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
