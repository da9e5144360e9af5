"""The driver fetches return values, also if one gets lost on the way. Without a cluster."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest
import ray.exceptions

from raylaunch._internal.core.driver.executor import Executor
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import CollectResult


class Agents:
    """The agent gives a reference each time that it is asked. The first one leads to no value."""

    def __init__(self, error: Exception) -> None:
        self.answers: list[Any] = [error, ("value",)]

    async def result(self, node: str, worker: int) -> list[asyncio.Future[Any]]:
        answer, reference = self.answers.pop(0), asyncio.get_running_loop().create_future()
        if isinstance(answer, Exception):
            reference.set_exception(answer)
        else:
            reference.set_result(answer)
        return [reference]


@pytest.mark.parametrize("loss", [ray.exceptions.ObjectLostError, ray.exceptions.OwnerDiedError])
def test_a_lost_value_is_fetched_again(loss):
    events: list[e.Event] = []
    executor = object.__new__(Executor)
    executor._nodes, executor._worker_nodes, executor.values = Agents(loss("00" * 28, None, "")), {7: "node"}, {}
    executor._post = events.append
    asyncio.run(executor._collect_result(CollectResult(worker=7, generation=1)))
    assert executor.values == {7: "value"}
    (collected,) = events
    assert isinstance(collected, e.ResultCollected)
    assert collected.at <= time.monotonic()


def test_a_value_that_cannot_load_ends_the_run():
    """The message has one line."""
    events: list[e.Event] = []
    executor = object.__new__(Executor)
    error = ray.exceptions.RaySystemError(ModuleNotFoundError("No module named 'model'"), "Traceback (most ...")
    executor._nodes, executor._worker_nodes, executor.values = Agents(error), {7: "node"}, {}
    executor._post = events.append
    asyncio.run(executor._collect_result(CollectResult(worker=7, generation=1)))
    (failed,) = events
    assert isinstance(failed, e.WorkerFailed)
    assert failed.ending.message.endswith("""driver: ModuleNotFoundError("No module named 'model'")""")
