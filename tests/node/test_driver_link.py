"""The agent's connection to the driver: by TCP, and by Ray's calls where TCP is blocked or breaks. Without Ray."""

from __future__ import annotations

import asyncio
import pickle
import socket
from dataclasses import dataclass, field
from typing import Any

from raylaunch import tcp
from raylaunch.coordinator.events import Tick
from raylaunch.node.driver_link import DriverLink
from raylaunch.protocol.messages import AgentReport, Greeting, Orders, Received

FIRST, SECOND, THIRD = Tick(1.0), Tick(2.0), Tick(3.0)


@dataclass
class FakeDriver:
    """Accepts connections, and records what comes."""

    heard: asyncio.Queue[Any] = field(default_factory=asyncio.Queue)
    connection: Any = None
    server: Any = None

    async def listen(self) -> tcp.Door:
        listening = await tcp.listen("127.0.0.1", self._hear, lambda _: None)
        assert listening is not None
        door, self.server = listening
        return door

    async def close(self) -> None:
        self.server.close()
        await asyncio.sleep(0)

    def _hear(self, connection: tcp.TcpConnection, message: Any) -> None:
        self.connection = connection
        self.heard.put_nowait(message)


def test_a_broken_connection_loses_nothing():
    async def story() -> None:
        driver, obeyed = FakeDriver(), []
        link = DriverLink("a", 1, await driver.listen(), lambda orders, _: obeyed.append(orders.number))
        call = asyncio.create_task(link.next_report(0))
        assert await driver.heard.get() == Greeting("a", 1, 0)
        link.say(FIRST)
        assert await driver.heard.get() == AgentReport(0, 1, (FIRST,))
        driver.connection.send(Received(1))
        driver.connection.send(Orders(2, (), {}))  # it waits for the first
        driver.connection.send(Orders(1, (), {}))
        while (await driver.heard.get()).obeyed != 2:
            pass
        assert obeyed == [1, 2]
        link.say(SECOND)
        assert (await driver.heard.get()).news == (SECOND,)
        driver.connection.close()
        link.say(THIRD)
        assert await call == AgentReport(2, 2, (SECOND, THIRD))  # by the driver's call: it hasn't confirmed the second
        await driver.close()

    asyncio.run(story())


def test_a_blocked_port_is_no_obstacle():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]  # nothing listens there from now on

    async def story() -> None:
        link = DriverLink("a", 1, tcp.Door("127.0.0.1", port, b"x" * 32), lambda *_: None)
        link.say(FIRST)
        assert await link.next_report(0) == AgentReport(0, 1, (FIRST,))

    asyncio.run(story())


def test_strangers_are_not_heard():
    """A message is unpickled, which can run any code."""

    async def story() -> None:
        driver = FakeDriver()
        door = await driver.listen()
        reader, writer = await asyncio.open_connection(door.host, door.port)
        data = pickle.dumps("boo")
        writer.write(b"y" * len(door.secret) + len(data).to_bytes(8, "big") + data)
        assert await reader.read() == b""
        assert driver.heard.empty()
        writer.close()
        await driver.close()

    asyncio.run(story())
