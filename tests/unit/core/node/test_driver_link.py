"""The agent's channel to the driver loses and repeats nothing, whichever calls fail or overtake one another."""

from __future__ import annotations

import asyncio

from raylaunch._internal.core.node.driver_link import DriverLink
from raylaunch._internal.core.protocol.events import Tick
from raylaunch._internal.core.protocol.messages import AgentReply, CommandBatch

FIRST, SECOND = Tick(at=1.0), Tick(at=2.0)


def test_batches_are_applied_once_and_in_order():
    applied = []
    link = DriverLink(lambda batch: applied.append(batch.number))
    for number in (2, 1, 1, 3, 2):
        link.apply(CommandBatch(number, (), {}))
    assert applied == [1, 2, 3]


def test_events_are_repeated_until_they_are_acknowledged():
    async def main() -> None:
        link = DriverLink(lambda *_: None)
        link.emit(FIRST)
        assert await link.next_reply(0) == AgentReply(0, 1, (FIRST,))
        link.emit(SECOND)
        assert await link.next_reply(0) == AgentReply(0, 1, (FIRST, SECOND))  # the first answer was lost
        assert await link.next_reply(1) == AgentReply(0, 2, (SECOND,))

    asyncio.run(main())
