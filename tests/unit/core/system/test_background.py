"""No background task of the driver or an agent ends unnoticed."""

from __future__ import annotations

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import ray
import ray.exceptions

from raylaunch._internal.core.driver.loop import DriverLoop
from raylaunch._internal.core.driver.nodes import NodeLink, Nodes
from raylaunch._internal.core.protocol.events import NodeUnreachable
from raylaunch._internal.core.protocol.messages import AgentReply
from raylaunch._internal.core.system import background


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(background, "RESTART_DELAY", 0.0)


def logged_errors(caplog) -> list[type]:
    return [record.exc_info[0] for record in caplog.records]


def test_a_thread_continues_and_logs_each_kind_of_error_once(caplog):
    errors = [KeyError(), OSError(), OSError()]

    @background.restart_thread_after_errors
    def poll() -> None:
        if errors:
            raise errors.pop()

    poll()
    assert not errors
    assert logged_errors(caplog) == [OSError, KeyError]


def test_the_watch_for_silent_nodes_outlasts_errors_of_ray(monkeypatch, caplog):
    """The coordinator calls `ray.nodes()`, which raises while Ray's control store is unavailable."""
    event = NodeUnreachable(node="a", seconds=1.0, refused=False)
    errors = [ray.exceptions.RpcError("unavailable")] * 3
    posted = []

    async def next_silent():
        if errors:
            raise errors.pop()
        return [event]

    monkeypatch.setattr(ray, "is_initialized", lambda: not posted)
    coordinator = SimpleNamespace(next_silent=SimpleNamespace(remote=next_silent))
    loop = SimpleNamespace(
        _coordinator=coordinator, _executor=SimpleNamespace(note_outage=lambda _: None), post=posted.append
    )
    asyncio.run(DriverLoop._listen_for_missed_heartbeats(loop))
    assert posted == [event]
    assert logged_errors(caplog) == [ray.exceptions.RpcError]


def test_a_failed_handler_loses_no_other_event_of_an_agent(caplog):
    events = ("first", "malformed", "last")
    handled = []

    async def next_reply(received, _batches):
        return AgentReply(last_applied=0, first=received + 1, events=events[received:])

    def handle(event):
        if event == "malformed":
            raise ValueError(event)
        handled.append(event)

    nodes = object.__new__(Nodes)
    nodes._on_event = handle
    nodes._is_open = lambda link: link.last_received_event < len(events)
    agent = SimpleNamespace(next_reply=SimpleNamespace(remote=next_reply))
    asyncio.run(nodes._listen(NodeLink(node="a", incarnation=1, actor=agent)))
    assert handled == ["first", "last"]
    assert logged_errors(caplog) == [ValueError]


def test_the_errors_of_tasks_callbacks_and_threads_are_forwarded(monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    origins = ["task", "callback", "thread", "pool"]

    def fail(origin: str) -> None:
        raise LookupError(origin)

    async def task() -> None:
        fail("task")

    async def main() -> list[str]:
        texts = asyncio.Queue()
        background.forward_errors(lambda _summary, text: texts.put_nowait(text))
        background.Background().start(task())
        asyncio.get_running_loop().call_soon(fail, "callback")
        threading.Thread(target=fail, args=("thread",)).start()
        with ThreadPoolExecutor() as pool:
            pool.submit(fail, "pool").add_done_callback(background.log_failure)
        return [await asyncio.wait_for(texts.get(), 60) for _ in origins]

    last_lines = {text.splitlines()[-1] for text in asyncio.run(main())}
    assert last_lines == {f"LookupError: {origin}" for origin in origins}
