"""The agent's server for requests from workers and their child processes.

The server listens on a Unix socket in the agent's directory. A request is one line with a name and a JSON payload, and
the reply is "yes" or "no". `protocol/agent_socket.py` contains the client, and lists the requests.

The most frequent request is the heartbeat. `HeartbeatForwarder` combines the heartbeats of all workers on the node into
one call to the coordinator, and kills the workers if the node is cut off from the coordinator.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import json
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import ray.exceptions

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.actor import HeartbeatReply
from raylaunch._internal.core.coordinator.liveness import CONNECT_ATTEMPTS, MIN_INTERVAL, Address, connect
from raylaunch._internal.core.protocol.agent_socket import AGENT_SOCKET, HEARTBEAT, IS_CURRENT, SHOW_MESSAGE, STATE_USED
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.events import StateAction, StateUsed
from raylaunch._internal.core.protocol.messages import AgentEvent, UserMessage
from raylaunch._internal.core.system.background import Background, log_errors, restart_after_errors
from raylaunch._internal.core.system.descriptors import is_own_user

if TYPE_CHECKING:
    from ray.actor import ActorHandle

#: Retry interval for calls to a coordinator that is restarting, in seconds.
RETRY_SECONDS = 0.2

#: Takes the payload of a request, and returns the reply. A handler that has to wait is a coroutine function.
RequestHandler = Callable[[Any], bool | Awaitable[bool]]


class RequestServer:
    """The request server of one node. Runs on the agent's event loop."""

    def __init__(
        self,
        coordinator: ActorHandle[Any],
        config: WorkerConfig,
        emit: Callable[[AgentEvent], None],
        *,
        heartbeat: Callable[[int], Awaitable[bool]],
        plugin_handlers: Mapping[str, RequestHandler],
    ) -> None:
        self._coordinator = coordinator
        self._lease = config.spec.lease_seconds
        self._emit = emit
        self._handlers: dict[str, RequestHandler] = {
            IS_CURRENT: self._is_current,
            HEARTBEAT: heartbeat,
            SHOW_MESSAGE: lambda message: self._forward(UserMessage(text=message["text"], topic=message["topic"])),
            STATE_USED: lambda fields: self._forward(StateUsed(**{**fields, "action": StateAction(fields["action"])})),
            **plugin_handlers,
        }
        self._listener = _listen(config.directory)
        self._server: asyncio.Task[asyncio.AbstractServer] | None = None
        self._background = Background()

    async def serve(self) -> None:
        """Start to accept requests, if that hasn't happened yet."""
        if self._server is None:
            serving = asyncio.start_unix_server(self._on_connection, sock=self._listener)
            self._server = asyncio.get_running_loop().create_task(serving)
        await self._server

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # asyncio could create this task, but Python 3.11 keeps no strong reference to it and may garbage-collect it.
        self._background.start(self._serve_connection(reader, writer))

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the requests of one client until it disconnects. Clients of other users are rejected."""
        # A rank may die in the middle of a request.
        with log_errors("answer the request of a rank", expected=(ConnectionError,)):
            if is_own_user(writer.get_extra_info("socket")):
                while (line := await reader.readline()).endswith(b"\n"):
                    kind, _, payload = line.decode().partition(" ")
                    reply = await self._handle(kind, json.loads(payload))
                    writer.write(b"yes\n" if reply else b"no\n")
                    await writer.drain()
        writer.close()

    async def _handle(self, kind: str, payload: Any) -> bool:
        reply = self._handlers[kind](payload)
        return await reply if isinstance(reply, Awaitable) else reply

    def _forward(self, event: AgentEvent) -> bool:
        self._emit(event)
        return True

    async def _is_current(self, generation: int) -> bool:
        """Ask the coordinator whether a generation is still the current one.

        Retry while the coordinator restarts, and return False if there is no reply within the length of a lease.
        """
        deadline = Deadline(self._lease)
        while not deadline.has_passed:
            try:
                answer = self._coordinator.is_current.remote(generation)
                return bool(await asyncio.wait_for(asyncio.wrap_future(answer.future()), deadline.remaining))
            except asyncio.TimeoutError:
                return False
            except ray.exceptions.RayActorError:
                await asyncio.sleep(RETRY_SECONDS)
        return False


def _listen(directory: str) -> socket.socket:
    """Create the listening socket in the agent's directory, and protect the directory from automatic cleanup."""
    listener = socket.socket(socket.AF_UNIX)
    # This descriptor stays open, because it is part of the socket's path, which asyncio checks in Python 3.13.
    directory_fd = os.open(directory, os.O_RDONLY)
    # systemd-tmpfiles deletes old files in /tmp, usually after 10 days, but it skips locked directories.
    fcntl.flock(directory_fd, fcntl.LOCK_SH)
    # The real path may exceed the limit of 107 bytes for a socket address.
    listener.bind(f"/proc/self/fd/{directory_fd}/{AGENT_SOCKET}")
    listener.listen()
    return listener


# -- heartbeats -------------------------------------------------------------------------------------------------------

#: Interval between TCP probes of the coordinator's node while its reply is overdue, in seconds.
POLL_INTERVAL = 0.25


@dataclass(frozen=True)
class HeartbeatResult:
    """The outcome of one worker's heartbeat."""

    #: Whether the coordinator no longer counts the worker as a part of the run.
    is_replaced: bool


class HeartbeatForwarder:
    """Collects the workers' heartbeats for the next call to the coordinator. Runs on the agent's event loop.

    The forwarder also fences the node. If the coordinator's node is unreachable, the other nodes will soon continue
    without this node, so its workers must not keep running.

    Args:
        coordinator: The handle of the coordinator's actor.
        node: Ray's id of this node.
        address: The address of the raylet on the coordinator's node.
        unreachable_timeout: How many seconds that raylet may be unreachable before the workers are killed.
        kill_workers: Kills all workers on this node. Its argument is the reason.
    """

    def __init__(
        self,
        coordinator: ActorHandle[Any],
        *,
        node: str,
        address: Address,
        unreachable_timeout: float,
        kill_workers: Callable[[str], None],
    ) -> None:
        self._coordinator = coordinator
        self._node = node
        self._address = address
        self._unreachable_timeout = unreachable_timeout
        self._kill_workers = kill_workers
        #: The monotonic time by which the coordinator's next reply is expected.
        self._reply_due_at = time.monotonic()
        #: The heartbeats for the next call to the coordinator, by worker id.
        self._queued: dict[int, asyncio.Future[HeartbeatResult]] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Begin to call the coordinator, if that hasn't happened yet."""
        if not self._tasks:
            self._tasks = [asyncio.create_task(self._send_batches()), asyncio.create_task(self._monitor_connection())]

    async def send_heartbeat(self, worker: int) -> HeartbeatResult:
        """Add a worker's heartbeat to the next call to the coordinator, and wait for the result."""
        # A heartbeat is already queued if the worker's previous request has timed out.
        if worker not in self._queued:
            self._queued[worker] = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._queued[worker])

    @restart_after_errors
    async def _send_batches(self) -> None:
        """Send the queued heartbeats periodically, at the interval that the coordinator requests.

        An empty batch is sent too, so that the coordinator can tell a silent worker from a silent node.
        """
        interval = MIN_INTERVAL
        while True:
            batch = self._queued
            self._queued = {}
            try:
                reply: HeartbeatReply = await self._coordinator.heartbeat.remote(self._node, list(batch))
                interval = reply.interval
                for worker, future in batch.items():
                    future.set_result(HeartbeatResult(is_replaced=worker in reply.ended))
                self._reply_due_at = time.monotonic() + interval
            except ray.exceptions.RayError:
                # The coordinator may be restarting. If it is gone for good, the workers exit when their leases expire.
                self._requeue(batch)
            await asyncio.sleep(interval)

    def _requeue(self, batch: Mapping[int, asyncio.Future[HeartbeatResult]]) -> None:
        """Queue undelivered heartbeats again, except for workers that have sent a newer heartbeat meanwhile."""
        for worker, future in batch.items():
            if worker in self._queued:
                future.set_result(HeartbeatResult(is_replaced=False))
            else:
                self._queued[worker] = future

    @restart_after_errors
    async def _monitor_connection(self) -> None:
        """Probe the coordinator's node whenever a reply is overdue, and kill the workers if it stays unreachable.

        If the initial probes all fail, a firewall may be blocking the port. Later probes would then prove nothing, so
        monitoring stops.
        """
        for _ in range(CONNECT_ATTEMPTS):
            if await self._probe() == 0:
                await self._fence_when_unreachable()
            await asyncio.sleep(POLL_INTERVAL)

    @restart_after_errors
    async def _fence_when_unreachable(self) -> None:
        """Never return. A restart of this loop skips the initial probes, which would fail during an outage."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            probe_started_at = time.monotonic()
            if probe_started_at < self._reply_due_at:
                continue
            error_code = await self._probe()
            if error_code == 0:
                self._reply_due_at = probe_started_at
            elif error_code == errno.ECONNREFUSED:
                self._kill_workers("Ray has ended on the coordinator's node")
            elif time.monotonic() - self._reply_due_at >= self._unreachable_timeout:
                self._kill_workers(
                    f"its node could not reach the coordinator's node for {self._unreachable_timeout:g} s"
                )

    async def _probe(self) -> int:
        (error_code,) = await asyncio.get_running_loop().run_in_executor(None, connect, [self._address])
        return error_code
