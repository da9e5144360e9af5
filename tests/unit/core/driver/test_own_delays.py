"""The driver's own delays count neither against an agent nor against the coordinator. Without a cluster."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

import pytest

from raylaunch._internal.core.coordinator import actor
from raylaunch._internal.core.driver import nodes as nodes_module
from raylaunch._internal.core.driver.coordinator_link import MAX_BATCH_SIZE
from raylaunch._internal.core.driver.loop import DriverLoop
from raylaunch._internal.core.driver.nodes import NodeLink, Nodes
from raylaunch._internal.core.driver.replies import reply_within
from raylaunch._internal.options.timeouts import Timeouts


def test_a_reply_counts_although_the_driver_was_busy_for_the_whole_timeout():
    reply: Future[str] = Future()

    async def main() -> str:
        waiting = asyncio.create_task(reply_within(SimpleNamespace(future=lambda: reply), 0.05))
        await asyncio.sleep(0)
        time.sleep(0.1)  # noqa: ASYNC251 - the driver's loop is blocked
        for _ in range(5):  # Ray needs a moment to deliver the reply.
            await asyncio.sleep(0)
        reply.set_result("alive")
        return await waiting

    assert asyncio.run(main()) == "alive"


def test_a_call_without_a_reply_times_out():
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(reply_within(SimpleNamespace(future=Future), 0.01))


def test_an_agent_is_lost_only_after_the_driver_has_asked_for_a_whole_lease(monkeypatch):
    async def no_reply(*_):
        raise asyncio.TimeoutError

    async def is_reachable(_):
        return True

    monkeypatch.setattr(nodes_module, "reply_within", no_reply)
    lost = []
    nodes = object.__new__(Nodes)
    nodes.names = {}
    nodes._config = SimpleNamespace(spec=SimpleNamespace(lease_seconds=50.0))
    nodes._is_reachable = is_reachable
    nodes._declare_lost = lambda link, _: lost.append(link.node)
    link = NodeLink("a", 1, SimpleNamespace(last_applied=SimpleNamespace(remote=lambda: None)))

    def check_after_a_long_delay(times: int) -> None:
        link.waiting_since = time.monotonic() - 1000
        for _ in range(times):
            asyncio.run(nodes._check_agent(link))

    check_after_a_long_delay(times=7)
    nodes._acknowledge(link, 0)
    check_after_a_long_delay(times=7)
    assert lost == []
    check_after_a_long_delay(times=1)
    assert lost == ["a"]


def test_a_backlog_reaches_the_coordinator_in_order_and_in_bounded_calls():
    backlog = list(range(2 * MAX_BATCH_SIZE + 1))
    calls = []

    async def decide(batch):
        calls.append(batch)
        return [None] * len(batch)

    async def main() -> None:
        loop = SimpleNamespace(
            _inbox=list(backlog),
            _wakeup=asyncio.Event(),
            _link=SimpleNamespace(next_event_number=1, decide=decide, shorten_history=lambda: asyncio.sleep(0)),
            _journal=SimpleNamespace(record=lambda *_: None),
            _phase=None,
            hooks=[],
        )
        loop._wakeup.set()
        while loop._wakeup.is_set():
            loop._wakeup.clear()
            await DriverLoop._handle_inbox(loop)

    asyncio.run(main())
    assert [event for batch in calls for event in batch] == backlog
    assert max(map(len, calls)) == MAX_BATCH_SIZE


def test_many_nodes_dont_flood_a_coordinator_that_has_no_state_yet(monkeypatch):
    monkeypatch.setattr(actor, "gc", mock.Mock())
    coordinator = actor.CoordinatorActor("run", Timeouts(), driver_pid=0, owns_job=True, identity=b"")

    async def last_interval() -> float:
        replies = [await coordinator.heartbeat(f"node{number}", []) for number in range(1000)]
        return replies[-1].interval

    assert asyncio.run(last_interval()) == pytest.approx(7.5)
