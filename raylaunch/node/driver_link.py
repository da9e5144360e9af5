"""The agent's side of its connection to the driver: takes numbered orders, and sends numbered news.

The driver always has a call to `next_report` open, which also tells it when the agent ends. While the agent has a TCP
connection to the driver, its reports go there instead, and so do most orders.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raylaunch import tcp
from raylaunch.protocol.config import RunConfig
from raylaunch.protocol.messages import AgentReport, Greeting, News, Orders, Received

#: How long to wait before the next attempt to connect, in seconds.
RETRY_SECONDS = 5.0
#: Each report confirms the orders so far. If there is no news for this many seconds, an empty report does.
QUIET_SECONDS = 2.0


class DriverLink:
    """Runs on the agent's event loop.

    `door`: where the driver listens; None: nowhere. `carry_out(orders, run)` is called for all orders, in the order of
    their numbers. `run` is None if it is still the same.
    """

    def __init__(
        self,
        node: str,
        incarnation: int,
        door: tcp.Door | None,
        carry_out: Callable[[Orders, RunConfig | None], None],
    ) -> None:
        self._node = node
        self._incarnation = incarnation
        self._door = door
        self._carry_out = carry_out
        self._orders: dict[int, tuple[Orders, RunConfig | None]] = {}
        #: The number of the last orders that were carried out.
        self.obeyed = 0
        #: News that the driver may not have yet. The first one has the number `_received + 1`.
        self._news: list[News] = []
        self._received = 0
        #: The number of the last news that the TCP connection has taken.
        self._sent = 0
        self._changed = asyncio.Event()
        #: Whether reports must go by Ray: there is no TCP connection, and the last attempt to connect has failed.
        self._by_ray = door is None
        self._connection: tcp.TcpConnection | None = None
        self._closed = asyncio.Event()
        self._connecting: asyncio.Task[None] | None = None
        self._flushing = False
        self._confirmation: asyncio.TimerHandle | None = None

    def obey(self, orders: Orders, run: RunConfig | None = None) -> None:
        """Carry out orders in the order of their numbers. Repeated ones are ignored."""
        if orders.number > self.obeyed:
            # Calls of an actor with asyncio may overtake one another (Ray 2.60).
            self._orders[orders.number] = orders, run
        while self.obeyed + 1 in self._orders:
            self.obeyed += 1
            self._carry_out(*self._orders.pop(self.obeyed))
        if self._confirmation is None:
            self._confirmation = asyncio.get_running_loop().call_later(QUIET_SECONDS, self._flush)

    def say(self, news: News) -> None:
        """Send news to the driver."""
        self._news.append(news)
        self._changed.set()
        self._flush_soon()

    async def next_report(self, known: int) -> AgentReport:
        """Wait for news that can't be sent by TCP. `known`: the number of the last news that the driver has."""
        if self._door is not None and self._connecting is None:
            self._connecting = asyncio.get_running_loop().create_task(self._stay_connected(self._door))
        self._forget(known)
        while not self._by_ray or not self._news:
            self._changed.clear()
            await self._changed.wait()
        return AgentReport(self.obeyed, self._received + 1, tuple(self._news))

    def _forget(self, known: int) -> None:
        """Forget news that the driver has."""
        if known > self._received:
            del self._news[: known - self._received]
            self._received = known

    # -- by TCP ------------------------------------------------------------------------------------------------------

    async def _stay_connected(self, door: tcp.Door) -> None:
        while True:
            self._closed.clear()
            try:
                self._connection = await tcp.connect(door, self._hear, lambda _: self._closed.set())
            except OSError:  # a firewall blocks it, or the driver can't be reached
                pass
            else:
                self._by_ray = False
                self._connection.send(Greeting(self._node, self._incarnation, self.obeyed))
                self._sent = self._received
                if self._news:
                    self._flush_soon()
                await self._closed.wait()
                self._connection = None
            self._by_ray = True
            self._changed.set()
            await asyncio.sleep(RETRY_SECONDS)

    def _hear(self, _: tcp.TcpConnection, message: Orders | Received) -> None:
        if isinstance(message, Received):
            self._forget(message.news)
        else:
            self.obey(message)

    def _flush_soon(self) -> None:
        """Send one report of all that happens in this iteration of the event loop."""
        if self._connection is not None and not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        if self._confirmation is not None:
            self._confirmation.cancel()
        self._flushing, self._confirmation = False, None
        if self._connection is not None:
            first = max(self._sent, self._received) + 1
            news = tuple(self._news[first - self._received - 1 :])
            self._sent = first + len(news) - 1
            self._connection.send(AgentReport(self.obeyed, first, news))
