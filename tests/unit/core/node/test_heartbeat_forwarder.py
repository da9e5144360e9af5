"""A node that can't reach the coordinator's node ends its ranks."""

from __future__ import annotations

import asyncio
import errno
import socket

from raylaunch._internal.core.coordinator.liveness import connect
from raylaunch._internal.core.node import rank_requests
from raylaunch._internal.core.node.rank_requests import HeartbeatForwarder


def test_a_failed_first_connection_is_tried_again(monkeypatch):
    raylet = socket.socket()
    raylet.bind(("127.0.0.1", 0))
    address, tries = raylet.getsockname(), []

    def try_to_connect(addresses: list[tuple[str, int]]) -> list[int]:
        tries.append(connect(addresses))
        raylet.listen() if len(tries) == 1 else raylet.close()
        return tries[-1]

    monkeypatch.setattr(rank_requests, "connect", try_to_connect)

    async def watch() -> str:
        ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        forwarder = HeartbeatForwarder(
            None,
            node="a",
            address=address,
            unreachable_timeout=600,
            kill_workers=lambda reason: ended.done() or ended.set_result(reason),
        )
        watching = asyncio.create_task(
            forwarder._monitor_connection()
        )  # without a coordinator, whose answer is late then
        reason = await ended
        watching.cancel()
        return reason

    assert "coordinator" in asyncio.run(watch())  # A refusal ends the ranks without the long wait.
    assert [error for (error,) in tries[:2]] == [errno.ECONNREFUSED, 0]
