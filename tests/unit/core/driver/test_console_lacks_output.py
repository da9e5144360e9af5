"""If the wait for the console is interrupted, the run says where to find the missing output."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace

from raylaunch._internal.core.driver.nodes import NodeLink, Nodes
from raylaunch._internal.core.system.background import Background


class Agent:
    """Its processes have ended."""

    def __init__(self) -> None:
        self.end = SimpleNamespace(remote=lambda seconds, at_once: self)

    def future(self) -> Future[list[int]]:
        answer: Future[list[int]] = Future()
        answer.set_result([])
        return answer


def test_output_that_the_console_lacks_is_mentioned(caplog):
    nodes = object.__new__(Nodes)
    nodes._config = SimpleNamespace(spec=SimpleNamespace(run_id="my-run"), calls_function=True)
    nodes._last_outputs = Background()

    async def main() -> None:
        link = NodeLink("a", 1, Agent())
        link.output_task = asyncio.create_task(asyncio.sleep(100))  # a slow console
        await nodes._shut_down_agent(link, immediately=False)
        await nodes._last_outputs.finish(seconds=0)
        nodes._last_outputs.cancel()
        await nodes.finish_output()

    asyncio.run(main())
    assert "`raylaunch logs my-run` shows the rest" in caplog.text
