"""The driver's connections to the node agents: one for each node of a run.

Agents connect to the driver by TCP, which carries most messages. Ray calls carry the others, and all messages while
there is no TCP connection. Orders are numbered, and kept until the agent confirms them. After a broken connection they
are sent again. An agent that dies, or that doesn't answer although its node can be reached, is lost with all of its
workers. The next worker on that node gets a new agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import pickle
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import ray
import ray.exceptions
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch import ray_private, tcp
from raylaunch.coordinator.commands import Command
from raylaunch.coordinator.reachability import Address, connect, raylet_addresses
from raylaunch.driver.console import Console
from raylaunch.errors import Ending, EndKind, short_id
from raylaunch.node.agent import NodeAgent
from raylaunch.node.background import Background
from raylaunch.node.ray_errors import AGENT_LOST, RefusedError, ending_of_agent
from raylaunch.protocol.board import Board
from raylaunch.protocol.config import RunConfig, WorkerConfig
from raylaunch.protocol.messages import AgentReport, Greeting, News, Orders, Received

logger = logging.getLogger("raylaunch")

#: After this many seconds without a confirmation, the driver asks an agent whether it has its orders.
CONFIRM_SECONDS = 5.0
#: How long it may take to answer, in seconds. After a cut of 10 s, TCP delivers what was sent meanwhile 3 s later.
ANSWER_SECONDS = 15.0
#: How long to wait before the next call to an agent that can't be reached, in seconds.
RETRY_SECONDS = 0.2
#: At the end of a run: how long processes may take to end after SIGKILL, and how long an agent may take to answer.
END_SECONDS = 3.0
AGENT_SECONDS = 5.0
#: How long the root cause's exception may take to reach the driver, in seconds.
EXCEPTION_SECONDS = 10.0
#: After this many messages from an agent, the driver acknowledges them. Until then the agent keeps them.
KEPT_NEWS = 100
#: How often to check whether a silent node can be reached, in seconds.
POLL_INTERVAL = 1.0


@dataclass(eq=False)
class NodeLink:
    """The connection to one agent."""

    node: str
    incarnation: int
    actor: Any
    tcp: tcp.TcpConnection | None = None
    #: The run that the agent knows, and what it has told the ranks.
    run: RunConfig | None = None
    requests: tuple[int, ...] = ()
    #: The number of the last orders.
    sent: int = 0
    #: Unconfirmed orders by number, with the run if it was new, and since when they wait.
    open_orders: dict[int, tuple[Orders, RunConfig | None]] = field(default_factory=dict)
    open_since: float = 0.0
    #: The number of the last message from the agent, and of the last one that was acknowledged.
    known: int = 0
    acknowledged: int = 0
    #: Whether the agent has been called: the first call brings the first orders.
    called: bool = False
    #: Whether the agent has answered before. Otherwise it may still be starting.
    started: bool = False
    output: asyncio.Task[None] | None = None


class Nodes:
    """All connections of a run, by node. Runs on the driver's loop.

    `heard(news)` is called for each message of an agent; `lost(node, ending)` is called when an agent is lost.
    """

    def __init__(
        self,
        config: WorkerConfig,
        heard: Callable[[News], None],
        lost: Callable[[str, Ending], None],
        console: Console,
        board: Board,
    ) -> None:
        self._config = config
        self._class = ray_private.lean_actor_class(NodeAgent)
        self._heard = heard
        self._lost = lost
        self._console = console
        self._board = board
        self._links: dict[str, NodeLink] = {}
        self._addresses: dict[str, Address] = {}
        #: How many agents each node has had.
        self._incarnations: Counter[str] = Counter()
        self._background = Background()
        self._endings = Background()
        self._door: tcp.Door | None = None
        #: Where the coordinator accepts heartbeats.
        self._coordinator_door: tcp.Door | None = None
        self._settings = ray.put(config)  # a reference is faster to send than the settings
        self._server: asyncio.Server | None = None
        self._by_tcp: dict[tcp.TcpConnection, NodeLink] = {}

    async def start(self) -> None:
        """Accept the agents' TCP connections."""
        listening = await tcp.listen(self._config.coordinator_node[0], self._hear, self._closed)
        if listening is not None:
            self._door, self._server = listening
            self._background.start(self._find_coordinator())

    async def _find_coordinator(self) -> None:
        with contextlib.suppress(ray.exceptions.RayError):  # the agents will ask it themselves
            self._coordinator_door = await self._config.coordinator.door.remote()

    def __iter__(self) -> Iterator[str]:
        """Iterate over the nodes that have an agent."""
        return iter(tuple(self._links))

    def __len__(self) -> int:
        return len(self._links)

    def _connect(self, node: str) -> NodeLink:
        """Return the connection to a node's agent. Start the agent if there is none. Raises `RefusedError`."""
        if node not in self._links:
            self._incarnations[node] += 1
            if self._incarnations.total() == 1:
                self._background.start(self._watch())
            incarnation = self._incarnations[node]
            self._links[node] = link = NodeLink(node, incarnation, self._start_agent(node, incarnation))
            self._background.start(self._listen(link))
        return self._links[node]

    def _start_agent(self, node: str, incarnation: int) -> Any:
        where = NodeAffinitySchedulingStrategy(node, soft=False)
        options = {**self._config.ray_options, "max_concurrency": 1000, "scheduling_strategy": where}
        try:
            return self._class.options(**options).remote(
                self._settings, node, incarnation, self._door, self._coordinator_door
            )
        except Exception as error:  # Ray checks some options here, such as runtime_env
            raise RefusedError(f"Ray can't start workers with these settings: {error}") from error

    def send(
        self, node: str, commands: Sequence[Command], groups: Mapping[int, PlacementGroup], run: RunConfig | None
    ) -> None:
        """Send orders to a node's agent. Raises `RefusedError`."""
        link = self._connect(node)
        link.sent += 1
        if not link.open_orders:
            link.open_since = time.monotonic()
        link.requests = self._board.requests()
        orders, new = Orders(link.sent, tuple(commands), groups, link.requests), None if run is link.run else run
        link.open_orders[link.sent], link.run = (orders, new), run or link.run
        if link.called:
            _deliver(link, orders, new)

    def share(self, run: RunConfig | None) -> None:
        """Send a new run, and what has changed on the board, to all agents."""
        for node, link in self._links.items():
            if run is not link.run or link.requests != self._board.requests():
                self.send(node, (), {}, run)

    async def result(self, node: str, worker: int) -> Any:
        """Return what `NodeAgent.result` returns, or None if the agent is gone."""
        link = self._links.get(node)
        while link is not None and self._is_open(link):
            try:
                return await link.actor.result.remote(worker)
            except ray.exceptions.ActorUnavailableError:  # the connection is broken, the agent may live
                await asyncio.sleep(RETRY_SECONDS)
            except ray.exceptions.RayActorError:  # `_listen` handles it
                return None
        return None

    async def close(self) -> None:
        """Close all TCP connections, and accept no more."""
        if self._server is not None:
            self._server.close()
        for connection in tuple(self._by_tcp):
            connection.close()
        await asyncio.sleep(0)  # asyncio closes them in its next turn

    def show_output(self, node: str) -> None:
        """Start to show the output of a node's ranks."""
        link = self._links.get(node)
        if link is not None and link.output is None:
            link.output = asyncio.get_running_loop().create_task(self._take_output(link))

    async def exception(self, node: str, worker: int) -> bytes | None:
        """Return the pickled exception that ended a worker's rank, if there is one that arrives in time."""
        link = self._links.get(node)
        if link is None:
            return None
        with contextlib.suppress(ray.exceptions.RayError, asyncio.TimeoutError):  # the node may be gone
            pickled: bytes | None = await asyncio.wait_for(link.actor.exception.remote(worker), EXCEPTION_SECONDS)
            return pickled
        return None

    def leave(self, node: str) -> None:
        """End the agent of a node that the run no longer uses."""
        link = self._links.pop(node)
        self._endings.start(self._end(link, at_once=False))

    async def end(self, *, at_once: bool) -> None:
        """End all agents, and what they have started, within a time limit."""
        links, self._links = list(self._links.values()), {}
        for link in links:
            self._endings.start(self._end(link, at_once=at_once))
        await self._endings.finish(AGENT_SECONDS + self._config.spec.timeouts.stop + END_SECONDS)
        self._background.cancel()

    # -- one connection ----------------------------------------------------------------------------------------------

    def _is_open(self, link: NodeLink) -> bool:
        return self._links.get(link.node) is link and ray.is_initialized()

    async def _listen(self, link: NodeLink) -> None:
        """Receive what an agent doesn't send by TCP, until the agent ends."""
        link.called = True
        first = [(pickle.dumps(orders), run) for orders, run in link.open_orders.values()]
        while self._is_open(link):
            try:
                report = await link.actor.next_report.remote(link.known, first)
            except ray.exceptions.ActorUnavailableError:  # the connection is broken, the agent may live
                await asyncio.sleep(RETRY_SECONDS)
                _repeat_orders(link)
            except ray.exceptions.RayError as error:
                ending = ending_of_agent(error)
                if ending is AGENT_LOST and not await self._can_be_reached(link.node):
                    ending = Ending(EndKind.NODE_LOST)  # Ray reports this only after it has declared the node dead
                return self._lose(link, ending)
            else:
                self._take(link, report)
        return None

    def _hear(self, connection: tcp.TcpConnection, message: Greeting | AgentReport) -> None:
        """Take a message from a TCP connection."""
        link = self._by_tcp.get(connection)
        if isinstance(message, Greeting):
            link = self._links.get(message.node)
            if link is None or link.incarnation != message.incarnation:  # the run no longer uses this agent
                return connection.close()
            self._by_tcp[connection] = link
            link.tcp, link.acknowledged = connection, 0
            self._confirm(link, message.obeyed)
            _repeat_orders(link)
        elif link is not None and self._is_open(link):
            self._take(link, message)
        return None

    def _closed(self, connection: tcp.TcpConnection) -> None:
        link = self._by_tcp.pop(connection, None)
        if link is not None and link.tcp is connection:
            link.tcp = None

    def _take(self, link: NodeLink, report: AgentReport) -> None:
        """Handle the messages that have not been received before."""
        self._confirm(link, report.obeyed)
        news = report.news[link.known + 1 - report.first :]
        link.known += len(news)
        for one in news:
            self._heard(one)

    def _confirm(self, link: NodeLink, obeyed: int) -> None:
        """Record that the agent is alive, and has all orders up to this number."""
        link.started, link.open_since = True, time.monotonic()
        link.open_orders = {number: orders for number, orders in link.open_orders.items() if number > obeyed}

    async def _watch(self) -> None:
        """Acknowledge messages, and find agents that don't confirm their orders although their nodes can be reached."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for link in self._links.values():
                if link.tcp is not None and link.known >= link.acknowledged + KEPT_NEWS:
                    link.tcp.send(Received(link.known))
                    link.acknowledged = link.known
            due = time.monotonic() - CONFIRM_SECONDS
            late = [
                link for link in self._links.values() if link.started and link.open_orders and link.open_since < due
            ]
            await asyncio.gather(*map(self._question, late))

    async def _question(self, link: NodeLink) -> None:
        try:
            answer = asyncio.wrap_future(link.actor.obeyed.remote().future())
            self._confirm(link, await asyncio.wait_for(answer, ANSWER_SECONDS))
            if link.open_orders and link.tcp is not None:
                link.tcp.close()
                link.tcp = None
            _repeat_orders(link)
        except ray.exceptions.RayError:
            return  # `_listen` handles it
        except asyncio.TimeoutError:
            if await self._can_be_reached(link.node):
                logger.warning("the agent on node %s doesn't answer; starting another", short_id(link.node))
                ray.kill(link.actor)
                self._lose(link, AGENT_LOST)

    async def _can_be_reached(self, node: str) -> bool:
        """Return whether a node accepts a connection."""

        def ask() -> bool:
            if not ray.is_initialized():  # otherwise ray.nodes would start a new Ray session (2.60)
                return True
            if node not in self._addresses:  # many agents may be asked at once, and a node keeps its address
                self._addresses = raylet_addresses()
            return node in self._addresses and connect([self._addresses[node]]) == [0]

        return await asyncio.get_running_loop().run_in_executor(None, ask)

    def _lose(self, link: NodeLink, ending: Ending) -> None:
        if self._is_open(link):
            del self._links[link.node]
            if link.tcp is not None:
                link.tcp.close()
            if link.output is not None:
                link.output.cancel()
            self._lost(link.node, ending)

    async def _take_output(self, link: NodeLink) -> None:
        """Show a node's output. Request the next part when this one has been written."""
        shown = 0
        with contextlib.suppress(ray.exceptions.RayError):  # `_listen` handles it
            while ray.is_initialized():
                try:
                    output = await link.actor.next_output.remote(shown)
                except ray.exceptions.ActorUnavailableError:  # the connection is broken, the agent may live
                    await asyncio.sleep(RETRY_SECONDS)
                    continue
                if output is None:
                    return
                await self._console.show(output)
                shown += 1

    async def _end(self, link: NodeLink, *, at_once: bool) -> None:
        patient = not self._config.calls_function and not at_once
        seconds = AGENT_SECONDS + (self._config.spec.timeouts.stop if patient else 0.0)
        try:
            answer = link.actor.end.remote(END_SECONDS, at_once=at_once)
            stubborn = await asyncio.wait_for(self._while_reachable(link.node, answer), seconds)
            if stubborn:
                logger.warning("node %s: processes %s don't end", short_id(link.node), stubborn)
            if link.output is not None:
                await link.output  # until the console has written the rest
        except Exception as error:
            logger.info(
                "node %s: it is not known whether all processes have ended: %s",
                short_id(link.node),
                type(error).__name__,
            )
        except asyncio.CancelledError:
            logger.warning(
                "the console lacks the rest of the output: `raylaunch logs %s` shows it", self._config.spec.run_id
            )
            raise
        finally:
            if ray.is_initialized():
                ray.kill(link.actor)

    async def _while_reachable(self, node: str, answer: Any) -> Any:
        """Return an agent's answer. Raises ConnectionError if the node can't be reached. Ray would wait a minute."""
        future = asyncio.wrap_future(answer.future())
        try:
            while not (await asyncio.wait({future}, timeout=POLL_INTERVAL))[0]:
                if not await self._can_be_reached(node):
                    raise ConnectionError("it can't be reached")
            return future.result()
        finally:
            future.cancel()


def _deliver(link: NodeLink, orders: Orders, run: RunConfig | None) -> None:
    if link.tcp is not None and run is None:  # a run holds a reference, which only Ray's calls can carry
        link.tcp.send(orders)
    else:
        link.actor.obey.remote(pickle.dumps(orders), run)


def _repeat_orders(link: NodeLink) -> None:
    """Send the unconfirmed orders again. The agent ignores those that it has."""
    for orders, run in link.open_orders.values():
        _deliver(link, orders, run)
