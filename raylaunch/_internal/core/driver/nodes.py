"""Starts one agent on each node that the run uses, and communicates with the agents on behalf of the `Executor`.

The driver sends commands to an agent in batches, and long-polls the agent for events and for the output of its ranks. A
Ray call can fail even though the agent is alive. The driver therefore numbers the batches, keeps each batch until the
agent acknowledges it, and resends the batch after a connection failure (see `protocol/messages.py`).

An agent is *lost* if it dies, or if it stops replying although its node is reachable. All of its workers are then lost
too. The next command for that node starts a new agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import pickle
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import ray
import ray.exceptions
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.liveness import Address, connect, raylet_addresses
from raylaunch._internal.core.driver.console import Console
from raylaunch._internal.core.driver.other_version import blame_other_version
from raylaunch._internal.core.driver.replies import reply_within
from raylaunch._internal.core.node.agent import NodeAgent
from raylaunch._internal.core.node.processes import KILL_TIMEOUT
from raylaunch._internal.core.node.ray_errors import AGENT_LOST, RefusedError, ending_of_agent
from raylaunch._internal.core.protocol.commands import CleanupDirectory, Command
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.inline import to_pieces
from raylaunch._internal.core.protocol.messages import AgentEvent, AgentReply, CommandBatch
from raylaunch._internal.core.system.background import Background, restart_after_errors, result_within
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.timeouts import MAX_RETRANSMISSION_SECONDS
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.text import short_id

if TYPE_CHECKING:
    from ray.actor import ActorHandle

logger = logging.getLogger("raylaunch")

#: During shutdown, the user is warned if processes are still running after this many seconds.
SLOW_EXIT_WARNING_DELAY = 3.0
#: If a batch remains unacknowledged for this many seconds, the driver asks the agent which batch it applied last. The
#: driver waits equally long for the reply, and then asks again.
ACK_TIMEOUT = 5.0
#: Retry interval for calls to an unreachable agent, in seconds.
RETRY_INTERVAL = 0.2
#: How long an agent may take to shut down, in seconds, not counting the grace period of its processes.
AGENT_SHUTDOWN_TIMEOUT = 5.0
#: How long the root cause's exception may take to reach the driver, in seconds.
EXCEPTION_TIMEOUT = 10.0
#: How long an agent may take to delete the temporary checkpoints in a directory, in seconds.
DELETION_TIMEOUT = 300.0
#: Poll interval for unacknowledged batches and silent nodes, in seconds.
POLL_INTERVAL = 1.0
#: An outage counts as over if the node hasn't been reported as silent for this many seconds.
OUTAGE_END_DELAY = 3.0


@dataclass(eq=False)
class NodeLink:
    """The state of the driver's connection to one agent."""

    node: str
    #: Counts the agents on this node: 1 for the first agent, 2 for its replacement, and so on.
    incarnation: int
    actor: ActorHandle[Any]
    #: Whether a batch has carried `Nodes.function` to the agent.
    has_function: bool = False
    #: The sequence number of the last batch that was sent.
    last_sent_batch: int = 0
    #: The unacknowledged batches by sequence number.
    unacknowledged: dict[int, CommandBatch] = field(default_factory=dict)
    #: When the driver began to wait for the next acknowledgment.
    waiting_since: float = 0.0
    #: How many checks in a row the agent has left unanswered.
    unanswered_checks: int = 0
    #: When the node was last found unreachable while the driver waited for an acknowledgment.
    unreachable_at: float = -math.inf
    #: When the connection is tested after an outage of the node, or None if no test is due.
    test_at: Deadline | None = None
    #: The sequence number of the last event that was received.
    last_received_event: int = 0
    #: Whether the driver has begun to poll for events. Until then, `send` only queues its batches, and the first poll
    #: delivers them to the agent.
    is_polling: bool = False
    #: Whether the agent has ever replied. Until then, it may still be starting.
    has_replied: bool = False
    #: Whether the agent has replied to the request to terminate its processes.
    has_shut_down: bool = False
    #: The task that forwards the output of the node's ranks, if the console shows any of these ranks.
    output_task: asyncio.Task[None] | None = None
    #: The number of chunks of output that were received.
    received_chunks: int = 0


#: See `_keep_drivers_node_alive`.
_stored_objects: list[Any] = []


def _keep_drivers_node_alive() -> None:
    """Store an object until this process ends, because the program still needs its node after the run.

    Ray 2.60 ends a draining node, and thus a driver there, as soon as the node has no workers and no stored objects.
    A driver in a task or an actor is a worker itself.
    """
    if not ray_private.in_worker():
        _stored_objects[:] = [ray.put(None)]


class Nodes:
    """Manages the connections to all agents of a run. Its methods run on the driver loop.

    `on_event` is called with each message from an agent. `on_agent_lost` is called with a node id and an `Ending` when
    the agent on that node is lost.
    """

    def __init__(
        self,
        config: WorkerConfig,
        on_event: Callable[[AgentEvent], None],
        on_agent_lost: Callable[[str, Ending], None],
        console: Console,
    ) -> None:
        self._config = config
        # Task events are disabled because the calls to agents would flood `ray list tasks`.
        self._agent_class = ray.remote(enable_task_events=False)(NodeAgent)  # type: ignore[call-overload]
        self._on_event = on_event
        self._on_agent_lost = on_agent_lost
        self._console = console
        self._links: dict[str, NodeLink] = {}
        self._addresses: dict[str, Address] = {}
        #: The result of `placement.node_names`, which the executor updates.
        self.names: dict[str, str] = {}
        #: How many agents each node has had.
        self._incarnations: Counter[str] = Counter()
        self._background = Background()
        self._shutdowns = Background()
        #: The tasks that wait for the remaining output of agents that have shut down.
        self._last_outputs = Background()
        _keep_drivers_node_alive()
        plain_config = replace(config, coordinator=None, ray_options={}, plugin_settings={})
        self._local_pieces = to_pieces(plain_config)
        self._remote_pieces = to_pieces(replace(plain_config, inherited_locally=None))
        #: See `CommandBatch.function`. It isn't part of the config, so that agents start while Ray stores the call.
        self.function: Any = None

    def __iter__(self) -> Iterator[str]:
        """Iterate over the nodes that have an agent."""
        return iter(tuple(self._links))

    def __len__(self) -> int:
        return len(self._links)

    def _get_or_start_agent(self, node: str) -> NodeLink:
        if node not in self._links:
            self._incarnations[node] += 1
            is_first_agent = self._incarnations.total() == 1
            if is_first_agent:
                self._background.start(self._watch_acknowledgements())
            incarnation = self._incarnations[node]
            link = NodeLink(node=node, incarnation=incarnation, actor=self._start_agent(node, incarnation))
            self._links[node] = link
            self._background.start(self._listen(link))
        return self._links[node]

    def _start_agent(self, node: str, incarnation: int) -> Any:
        strategy = NodeAffinitySchedulingStrategy(node, soft=False)
        options = {**self._config.ray_options, "max_concurrency": 1000, "scheduling_strategy": strategy}
        address = self._address_of(node)
        is_local = address is not None and address[0] == self._config.coordinator_node[0]
        pieces = self._local_pieces if is_local else self._remote_pieces
        try:
            # The agents don't share a stored copy of the plugins' settings, for the reason in `store_function_again`.
            return self._agent_class.options(**options).remote(
                node, incarnation, self._config.coordinator, self._config.plugin_settings, *pieces
            )
        except Exception as error:  # Ray validates some options, such as runtime_env, at this point.
            raise RefusedError(f"Ray can't start workers with these settings: {error}") from error

    def _address_of(self, node: str) -> Address | None:
        """Return the address of a node's raylet, or None if Ray doesn't know the node."""
        if node not in self._addresses:
            self._addresses = raylet_addresses()
        return self._addresses.get(node)

    def send(
        self, node: str, commands: Sequence[Command], groups: Mapping[int, PlacementGroup], *, shards: Any = None
    ) -> None:
        """Send a batch of commands to a node's agent, along with the run's function if the agent doesn't have it yet.

        Raises:
            RefusedError: The node has no agent, and Ray rejects the options for starting one.
        """
        link = self._get_or_start_agent(node)
        link.last_sent_batch += 1
        if not link.unacknowledged:
            link.waiting_since = time.monotonic()

        batch = CommandBatch(
            number=link.last_sent_batch,
            commands=tuple(commands),
            groups=groups,
            function=None if link.has_function else self.function,
            shards=shards,
        )
        link.has_function = self.function is not None
        link.unacknowledged[link.last_sent_batch] = batch
        if link.is_polling:
            link.actor.apply.remote(batch)

    def store_function_again(self) -> None:
        """Replace `function` by a copy that only the driver's node holds.

        Ray 2.60 fetches an object from a random node that holds it. If that node is silent, Ray tries again after
        10 s, and doubles that pause each time.
        """
        if self.function is None:
            return
        call = ray.get(self.function)
        buffers = tuple(data if isinstance(data, bytearray) else pickle.PickleBuffer(data) for data in call.buffers)
        self.function = ray.put(replace(call, buffers=buffers))
        for link in self._links.values():
            link.has_function = False

    async def result(self, node: str, worker: int) -> Any:
        """Ask an agent for a worker's result (see `NodeAgent.result`). Return None if the agent is lost."""
        link = self._links.get(node)
        while link is not None and self._is_open(link):
            try:
                return await link.actor.result.remote(worker)
            except ray.exceptions.ActorUnavailableError:  # The connection has failed, but the agent may be alive.
                await asyncio.sleep(RETRY_INTERVAL)
            except ray.exceptions.RayActorError:  # `_listen` handles the death of the agent.
                return None
        return None

    def show_output(self, node: str) -> None:
        link = self._links.get(node)
        if link is not None and link.output_task is None:
            link.output_task = asyncio.get_running_loop().create_task(self._forward_output(link))

    def shown_nodes(self) -> list[str]:
        return [node for node, link in self._links.items() if link.output_task is not None]

    async def fetch_exception(self, node: str, worker: int) -> bytes | None:
        """Return the pickled exception of a failed rank, or None if there is none or it doesn't arrive in time."""
        link = self._links.get(node)
        if link is None:
            return None
        answer: Awaitable[bytes | None] = link.actor.exception.remote(worker)
        # The node may have died.
        return await result_within(answer, EXCEPTION_TIMEOUT, expected=(ray.exceptions.RayError,))

    async def clean_directory(self, node: str, directory: CleanupDirectory) -> None:
        """Let an agent delete a library's temporary checkpoints in a directory. A failure causes only a warning."""
        try:
            deletion = self._links[node].actor.clean_directory.remote(directory)
            await asyncio.wait_for(deletion, DELETION_TIMEOUT)
        except (KeyError, ray.exceptions.RayError, asyncio.TimeoutError) as error:  # The node may have died.
            logger.warning(
                "the run has succeeded, but raylaunch couldn't delete its copy of the training: %r. Delete"
                " %s/_raylaunch* yourself, or the next run will continue from that copy",
                getattr(error, "cause", error),
                directory.path,
            )

    def stop_agent(self, node: str) -> None:
        """Shut down the agent of a node that the run no longer uses, in the background."""
        link = self._links.pop(node)
        self._shutdowns.start(self._shut_down_agent(link, immediately=False))

    async def shut_down(self, *, immediately: bool) -> None:
        """Shut down all agents and their workers. With `immediately`, scripts have no time to handle SIGTERM.

        An agent remains until the console has shown its output. `finish_output` waits for that.
        """
        links = list(self._links.values())
        self._links = {}
        for link in links:
            self._shutdowns.start(self._shut_down_agent(link, immediately=immediately))

        if not self._config.calls_function and not immediately:
            self._background.start(self._warn_about_slow_exit(links))
        await self._shutdowns.finish(AGENT_SHUTDOWN_TIMEOUT + self._config.spec.timeouts.shutdown + KILL_TIMEOUT)
        self._background.cancel()

    def note_outage(self, node: str) -> None:
        """Test the connection to a silent node's agent when the outage is over.

        The agent's side may close the connection after 20 s, and the outage hides that from the driver. Without a
        new call, the long poll would miss all events until the driver's keepalive ping, after five minutes (Ray 2.60).
        """
        if node in self._links:
            self._links[node].test_at = Deadline(OUTAGE_END_DELAY)

    def name_of(self, node: str) -> str:
        return self.names.get(node) or short_id(node)

    async def finish_output(self) -> None:
        """Wait until the console has shown all output. There is no timeout, because the reader may pause at will."""
        await self._last_outputs.finish(seconds=None)

    async def _warn_about_slow_exit(self, links: list[NodeLink]) -> None:
        await asyncio.sleep(SLOW_EXIT_WARNING_DELAY)
        remaining_seconds = self._config.spec.timeouts.shutdown - SLOW_EXIT_WARNING_DELAY
        nodes = [self.name_of(link.node) for link in links if not link.has_shut_down]
        if remaining_seconds > 0 and nodes:
            logger.warning(
                "waiting for the processes on %s to exit after SIGTERM (SIGKILL within %.0f s). To wait less,"
                " set --shutdown-timeout",
                f"node {nodes[0]}" if len(nodes) == 1 else f"{len(nodes)} nodes",
                remaining_seconds,
            )

    # -- one connection ------------------------------------------------------------------------------------------------

    def _is_open(self, link: NodeLink) -> bool:
        """Return whether the agent is still in use, and the driver is still connected to Ray."""
        return self._links.get(link.node) is link and ray.is_initialized()

    @restart_after_errors
    async def _listen(self, link: NodeLink) -> None:
        """Long-poll an agent for events until the agent is stopped or lost."""
        link.is_polling = True
        initial_batches = list(link.unacknowledged.values())
        while self._is_open(link):
            try:
                reply = await link.actor.next_reply.remote(link.last_received_event, initial_batches)
            except ray.exceptions.ActorUnavailableError:  # The connection has failed, but the agent may be alive.
                await asyncio.sleep(RETRY_INTERVAL)
                _resend(link)
            except ray.exceptions.RayError as error:
                runtime_env = self._config.ray_options.get("runtime_env")
                ending = await blame_other_version(ending_of_agent(error), node=link.node, runtime_env=runtime_env)
                if ending is AGENT_LOST and not await self._is_reachable(link.node):
                    # The whole node is unreachable. Report the loss now, without waiting for Ray to declare it dead.
                    ending = Ending(EndKind.NODE_LOST)
                self._declare_lost(link, ending)
                return
            else:
                initial_batches = []
                self._handle_reply(link, reply)

    def _handle_reply(self, link: NodeLink, reply: AgentReply) -> None:
        """Pass on the events in an agent's reply, skipping any events that were received before."""
        self._acknowledge(link, reply.last_applied)
        duplicate_count = link.last_received_event + 1 - reply.first
        new_events = reply.events[duplicate_count:]
        for event in new_events:
            link.last_received_event += 1  # If the handler fails, the next poll returns the remaining events.
            self._on_event(event)

    def _acknowledge(self, link: NodeLink, last_applied: int) -> None:
        """Record that the agent is alive, and has applied all batches up to this number."""
        link.has_replied = True
        link.unanswered_checks = 0
        link.waiting_since = time.monotonic()
        link.unacknowledged = {number: batch for number, batch in link.unacknowledged.items() if number > last_applied}

    @restart_after_errors
    async def _watch_acknowledgements(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for link in self._links.values():
                if link.test_at is not None and link.test_at.has_passed and ray.is_initialized():
                    link.test_at = None
                    link.actor.last_applied.remote()  # On a closed connection, this call makes `_listen` reconnect.

            cutoff = time.monotonic() - ACK_TIMEOUT
            waiting_links = [link for link in self._links.values() if link.has_replied and link.unacknowledged]
            overdue_links = [link for link in waiting_links if link.waiting_since < cutoff]
            await asyncio.gather(*map(self._check_agent, overdue_links))

    async def _check_agent(self, link: NodeLink) -> None:
        """Resend the batches that an agent has missed. Declare the agent lost if it hangs on a reachable node."""
        try:
            last_applied = await reply_within(link.actor.last_applied.remote(), ACK_TIMEOUT)
            self._acknowledge(link, last_applied)
            _resend(link)
        except ray.exceptions.RayError:
            return  # `_listen` handles the death of the agent.
        except asyncio.TimeoutError:
            if not await self._is_reachable(link.node):
                link.unreachable_at = time.monotonic()
            # An agent may hold snapshots, so it must outlast a cut of any length, and TCP's pause after that cut.
            silent_since = max(link.waiting_since, link.unreachable_at + MAX_RETRANSMISSION_SECONDS)
            # The clock alone would include the time in which the driver was too busy to ask.
            link.unanswered_checks += 1
            watched_seconds = ACK_TIMEOUT + link.unanswered_checks * (POLL_INTERVAL + ACK_TIMEOUT)
            if min(time.monotonic() - silent_since, watched_seconds) > self._config.spec.lease_seconds:
                logger.warning("the agent on node %s doesn't answer; starting another", self.name_of(link.node))
                self._declare_lost(link, AGENT_LOST)

    async def _is_reachable(self, node: str) -> bool:
        """Return whether the node's raylet accepts a TCP connection."""

        def probe() -> bool:
            if not ray.is_initialized():  # `ray.nodes` would initialize Ray again (Ray 2.60).
                return True
            # The addresses are cached, because they never change and many nodes may be probed at the same time.
            address = self._address_of(node)
            return address is not None and connect([address]) == [0]

        return await asyncio.get_running_loop().run_in_executor(None, probe)

    def _declare_lost(self, link: NodeLink, ending: Ending) -> None:
        if self._is_open(link):
            del self._links[link.node]
            ray.kill(link.actor)  # The agent and its workers may still be running.
            if link.output_task is not None:
                link.output_task.cancel()
            self._on_agent_lost(link.node, ending)

    @restart_after_errors
    async def _forward_output(self, link: NodeLink) -> None:
        """Copy a node's output to the console. A chunk is requested only after the previous chunk has been written."""
        # `_listen` handles the death of the agent.
        with contextlib.suppress(ray.exceptions.RayActorError, ray.exceptions.OutOfMemoryError):
            while ray.is_initialized():
                try:
                    output = await link.actor.next_output.remote(link.received_chunks)
                except ray.exceptions.ActorUnavailableError:  # The connection has failed, but the agent may be alive.
                    await asyncio.sleep(RETRY_INTERVAL)
                    continue
                if output is None:
                    return
                link.received_chunks += 1
                await self._console.show(output)

    async def _shut_down_agent(self, link: NodeLink, *, immediately: bool) -> None:
        """Tell an agent to terminate its workers, and leave the agent to `_kill_after_output`."""
        timeout = AGENT_SHUTDOWN_TIMEOUT
        # A replacement agent may still have to start, and to kill the processes of the agent before it.
        needs_more_time = not self._config.calls_function or link.incarnation > 1
        if needs_more_time and not immediately:
            timeout += self._config.spec.timeouts.shutdown

        try:
            answer = link.actor.end.remote(KILL_TIMEOUT, at_once=immediately)
            survivors = await asyncio.wait_for(self._await_while_reachable(link.node, answer), timeout)
            link.has_shut_down = True
            if survivors:
                logger.warning(
                    "node %s: processes %s are still running after SIGKILL", self.name_of(link.node), survivors
                )
        except Exception as error:
            logger.info(
                "node %s: can't confirm that all processes have exited (%s)",
                self.name_of(link.node),
                type(error).__name__,
            )
        finally:
            self._last_outputs.start(self._kill_after_output(link))

    async def _kill_after_output(self, link: NodeLink) -> None:
        try:
            if link.has_shut_down and link.output_task is not None:
                await link.output_task
        except asyncio.CancelledError:
            logger.warning(
                "console output is incomplete: `raylaunch logs %s` shows the rest; choose the ranks with --rank,"
                " and the number of lines with --tail",
                self._config.spec.run_id,
            )
            raise
        finally:
            if ray.is_initialized():
                ray.kill(link.actor)

    async def _await_while_reachable(self, node: str, answer: Any) -> Any:
        """Wait for an agent's reply, but raise `ConnectionError` as soon as its node is unreachable.

        Ray itself would take a minute to fail the call.
        """
        future = asyncio.wrap_future(answer.future())
        try:
            while True:
                completed, _ = await asyncio.wait({future}, timeout=POLL_INTERVAL)
                if completed:
                    return future.result()
                if not await self._is_reachable(node):
                    raise ConnectionError("the node is unreachable")
        finally:
            future.cancel()


def _resend(link: NodeLink) -> None:
    """Send the unacknowledged batches again. The agent ignores duplicates."""
    if not ray.is_initialized():  # Ray 2.60 would reinitialize itself after a shutdown.
        return
    for batch in link.unacknowledged.values():
        link.actor.apply.remote(batch)
