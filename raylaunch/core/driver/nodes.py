"""The driver's connections to the node agents: one for each node of a run.

Command batches are numbered, and kept until the agent acknowledges them. After a broken connection they are sent
again. An agent that dies, or that doesn't answer although its node is reachable, is lost with all of its workers. The
next worker on that node gets a new agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import ray
import ray.exceptions
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch.core.coordinator.liveness import Address, connect, raylet_addresses
from raylaunch.core.driver.console import Console
from raylaunch.core.node.agent import NodeAgent
from raylaunch.core.node.ray_errors import AGENT_LOST, RefusedError, ending_of_agent
from raylaunch.core.protocol.commands import Command
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.messages import AgentEvent, AgentReport, CommandBatch
from raylaunch.core.system.background import Background
from raylaunch.errors import Ending, EndKind, short_id

logger = logging.getLogger("raylaunch")

#: Tell the user if the processes on a node have not ended after this many seconds.
SLOW_END_SECONDS = 3.0
#: Ask an agent which batch it has applied if one stays unacknowledged for this many seconds.
ACK_SECONDS = 5.0
#: Timeout for its reply, in seconds. After a 10 s network partition, TCP takes another 3 s to retransmit.
ANSWER_SECONDS = 15.0
#: Retry interval for calls to an unreachable agent, in seconds.
RETRY_SECONDS = 0.2
#: At the end of a run: how long processes may take to end after SIGKILL, and how long an agent may take to answer.
END_SECONDS = 3.0
AGENT_SECONDS = 5.0
#: How long the root cause's exception may take to reach the driver, in seconds.
EXCEPTION_SECONDS = 10.0
#: Poll interval for unacknowledged batches and silent nodes, in seconds.
POLL_INTERVAL = 1.0


@dataclass(eq=False)
class NodeLink:
    """The connection to one agent."""

    node: str
    incarnation: int
    actor: Any
    #: The run that the agent knows.
    run: RunConfig | None = None
    #: The number of the last batch.
    sent: int = 0
    #: Unacknowledged batches by number, each with the run if it was new, and when the wait for them began.
    unacknowledged: dict[int, tuple[CommandBatch, RunConfig | None]] = field(default_factory=dict)
    open_since: float = 0.0
    #: The number of the agent's last event.
    received: int = 0
    #: Whether the agent has been called: the first call carries the first batches.
    called: bool = False
    #: Whether the agent has answered before. Otherwise it may still be starting.
    started: bool = False
    #: Whether the agent has ended the node's processes.
    ended: bool = False
    output: asyncio.Task[None] | None = None


class Nodes:
    """All connections of a run, by node. Runs on the driver's loop.

    `on_event(event)` is called for each event of an agent; `lost(node, ending)` is called when an agent is lost.
    """

    def __init__(
        self,
        config: WorkerConfig,
        on_event: Callable[[AgentEvent], None],
        lost: Callable[[str, Ending], None],
        console: Console,
    ) -> None:
        self._config = config
        self._class = ray.remote(enable_task_events=False)(NodeAgent)  # its calls would flood `ray list tasks`
        self._on_event = on_event
        self._lost = lost
        self._console = console
        self._links: dict[str, NodeLink] = {}
        self._addresses: dict[str, Address] = {}
        #: How many agents each node has had.
        self._incarnations: Counter[str] = Counter()
        self._background = Background()
        self._endings = Background()
        self._settings = ray.put(config)  # a reference is faster to send than the settings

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
            return self._class.options(**options).remote(self._settings, node, incarnation)
        except Exception as error:  # Ray checks some options here, such as runtime_env
            raise RefusedError(f"Ray can't start workers with these settings: {error}") from error

    def send(
        self, node: str, commands: Sequence[Command], groups: Mapping[int, PlacementGroup], run: RunConfig | None
    ) -> None:
        """Send commands to a node's agent. Raises `RefusedError`."""
        link = self._connect(node)
        link.sent += 1
        if not link.unacknowledged:
            link.open_since = time.monotonic()
        batch = CommandBatch(link.sent, tuple(commands), groups)
        new = None if run is link.run else run
        link.unacknowledged[link.sent], link.run = (batch, new), run or link.run
        if link.called:
            link.actor.apply.remote(batch, new)

    def send_run(self, run: RunConfig) -> None:
        """Send a new run to all agents."""
        for node, link in self._links.items():
            if run is not link.run:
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

    def show_output(self, node: str) -> None:
        """Start to show the output of a node's ranks."""
        link = self._links.get(node)
        if link is not None and link.output is None:
            link.output = asyncio.get_running_loop().create_task(self._take_output(link))

    def shown(self) -> list[str]:
        """Return the nodes whose output is shown."""
        return [node for node, link in self._links.items() if link.output is not None]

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
        """End all agents and their processes, with a timeout."""
        links, self._links = list(self._links.values()), {}
        for link in links:
            self._endings.start(self._end(link, at_once=at_once))
        if not self._config.calls_function and not at_once:
            self._background.start(self._log_slow_end(links))
        await self._endings.finish(AGENT_SECONDS + self._config.spec.timeouts.stop + END_SECONDS)
        self._background.cancel()

    async def _log_slow_end(self, links: list[NodeLink]) -> None:
        await asyncio.sleep(SLOW_END_SECONDS)
        left = self._config.spec.timeouts.stop - SLOW_END_SECONDS
        if left > 0 and (nodes := [short_id(link.node) for link in links if not link.ended]):
            logger.warning(
                "waiting for the processes on %s to end after SIGTERM; they get SIGKILL within %.0f s. To wait less,"
                " set --shutdown-timeout",
                f"node {nodes[0]}" if len(nodes) == 1 else f"{len(nodes)} nodes",
                left,
            )

    # -- one connection ----------------------------------------------------------------------------------------------

    def _is_open(self, link: NodeLink) -> bool:
        return self._links.get(link.node) is link and ray.is_initialized()

    async def _listen(self, link: NodeLink) -> None:
        """Long-poll an agent's events until it ends."""
        link.called = True
        first = list(link.unacknowledged.values())
        while self._is_open(link):
            try:
                report = await link.actor.next_report.remote(link.received, first)
            except ray.exceptions.ActorUnavailableError:  # the connection is broken, the agent may live
                await asyncio.sleep(RETRY_SECONDS)
                _resend(link)
            except ray.exceptions.RayError as error:
                ending = ending_of_agent(error)
                if ending is AGENT_LOST and not await self._is_reachable(link.node):
                    ending = Ending(EndKind.NODE_LOST)  # Ray reports this only after it has declared the node dead
                return self._lose(link, ending)
            else:
                first = []
                self._take(link, report)
        return None

    def _take(self, link: NodeLink, report: AgentReport) -> None:
        """Handle a report's events, except duplicates."""
        self._acknowledge(link, report.last_applied)
        events = report.events[link.received + 1 - report.first :]
        link.received += len(events)
        for one in events:
            self._on_event(one)

    def _acknowledge(self, link: NodeLink, last_applied: int) -> None:
        """Record that the agent is alive, and has applied all batches up to this number."""
        link.started, link.open_since = True, time.monotonic()
        link.unacknowledged = {number: batch for number, batch in link.unacknowledged.items() if number > last_applied}

    async def _watch(self) -> None:
        """Find agents that don't acknowledge their commands although their nodes are reachable."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            due = time.monotonic() - ACK_SECONDS
            late = [
                link for link in self._links.values() if link.started and link.unacknowledged and link.open_since < due
            ]
            await asyncio.gather(*map(self._check_agent, late))

    async def _check_agent(self, link: NodeLink) -> None:
        try:
            answer = asyncio.wrap_future(link.actor.last_applied.remote().future())
            self._acknowledge(link, await asyncio.wait_for(answer, ANSWER_SECONDS))
            _resend(link)
        except ray.exceptions.RayError:
            return  # `_listen` handles it
        except asyncio.TimeoutError:
            if await self._is_reachable(link.node):
                logger.warning("the agent on node %s doesn't answer; starting another", short_id(link.node))
                self._lose(link, AGENT_LOST)

    async def _is_reachable(self, node: str) -> bool:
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
            ray.kill(link.actor)  # it may still run, and with it its workers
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
        graceful = not self._config.calls_function and not at_once
        seconds = AGENT_SECONDS + (self._config.spec.timeouts.stop if graceful else 0.0)
        try:
            answer = link.actor.end.remote(END_SECONDS, at_once=at_once)
            survivors = await asyncio.wait_for(self._while_reachable(link.node, answer), seconds)
            link.ended = True
            if survivors:
                logger.warning("node %s: processes %s don't end", short_id(link.node), survivors)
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
                "the console lacks the rest of the output: `raylaunch logs %s` shows it; choose the ranks with --rank,"
                " and the number of lines with --tail",
                self._config.spec.run_id,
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
                if not await self._is_reachable(node):
                    raise ConnectionError("it can't be reached")
            return future.result()
        finally:
            future.cancel()


def _resend(link: NodeLink) -> None:
    """Send the unacknowledged batches again. The agent ignores those that it has."""
    if not ray.is_initialized():  # otherwise the call would start a new Ray session (2.60)
        return
    for batch, run in link.unacknowledged.values():
        link.actor.apply.remote(batch, run)
