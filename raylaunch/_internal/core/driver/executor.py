"""Executes the coordinator's commands on behalf of the driver loop.

The executor creates and removes placement groups itself, and forwards commands about workers to the agents on their
nodes (see `nodes.py`). It doesn't wait for a command to complete. Instead, it posts the result as an event.

The coordinator refers to placement groups and workers by integer ids. The executor maps these ids to Ray's
`PlacementGroup` objects and to nodes. Start reading at `Executor.carry_out`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import ray.exceptions
from ray.util.placement_group import PlacementGroup, remove_placement_group

from raylaunch._internal.core.driver import placement
from raylaunch._internal.core.driver.caller import Caller, ClaimedBundles
from raylaunch._internal.core.driver.console import Console
from raylaunch._internal.core.driver.environment import runtime_env_variables
from raylaunch._internal.core.driver.hooks import RunHooks
from raylaunch._internal.core.driver.nodes import RETRY_INTERVAL, Nodes
from raylaunch._internal.core.node.ray_errors import AGENT_LOST, RefusedError, ending_from, is_loss
from raylaunch._internal.core.protocol import events
from raylaunch._internal.core.protocol.commands import (
    CleanupDirectory,
    CollectResult,
    Command,
    ImportEarly,
    Promote,
    ReleaseBundles,
    RequestBundles,
    StartWorker,
    WorkersCommand,
)
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import AgentEvent, UserMessage
from raylaunch._internal.core.system.background import Background, log_errors
from raylaunch._internal.core.system.masking import without_values
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.text import list_first

logger = logging.getLogger("raylaunch")

#: How long `shut_down` waits for background tasks, in seconds.
SHUTDOWN_TIMEOUT = 5.0

#: How many agents `prestart` starts in one call. Starting an agent blocks the driver loop for a few milliseconds.
MAX_PRESTARTS_PER_SURVEY = 32


class Executor:
    """Manages the placement groups, workers and return values of a run. Its methods run on the driver loop."""

    def __init__(
        self,
        config: WorkerConfig,
        caller: Caller,
        post: Callable[[events.Event], None],
        console: Console,
    ) -> None:
        self._spec = config.spec
        self._config = config
        self._console = console
        self._post = post

        self._secret_env_vars = runtime_env_variables(config)

        #: The plugins' hooks. The loop sets this attribute later, because plugins need the executor to create hooks.
        self.hooks: Sequence[RunHooks] = ()
        self._nodes = Nodes(config, self._on_event, self._on_agent_lost, console)
        self.fetch_exception = self._nodes.fetch_exception

        self._groups: dict[int, asyncio.Future[PlacementGroup]] = {}
        #: Set if the run uses the placement group of the calling task instead of creating its own (see `caller.py`).
        self._claimed: ClaimedBundles | None = None
        if caller.group and config.spec.claimed_bundles:
            self._claimed = ClaimedBundles(caller.group, config.spec.claimed_bundles)
        #: For each placement group that Ray has placed, the node of each bundle.
        self._bundle_nodes: dict[int, tuple[str, ...]] = {}
        #: Nodes on which bundles have been released, but where workers may still be running.
        self._released_nodes: set[str] = set()
        #: Nodes on which Ray has placed a bundle of the run at any time.
        self._previously_used_nodes: set[str] = set()
        #: Nodes that have an agent because of `prestart`, but no bundle yet.
        self._prestarted_nodes: set[str] = set()
        #: Each node's value of `topology_label`, as last read from Ray.
        self._domains: dict[str, str] = {}
        #: Nodes that have reported themselves unhealthy. They don't count towards the cluster's size.
        self.unhealthy_nodes: frozenset[str] = frozenset()
        #: The ids of the placement groups that the latest generation uses.
        self.used_groups: frozenset[int] = frozenset()
        #: The id of each live worker's placement group, by worker id.
        self._worker_groups: dict[int, int] = {}

        #: The node of each live worker, by worker id.
        self._worker_nodes: dict[int, str] = {}
        #: The `_start_when_placed` tasks of workers whose bundles have no node at the moment, by worker id.
        self._pending_starts: dict[int, asyncio.Task[None]] = {}

        self._background = Background()
        #: The tasks that remove placement groups. `shut_down` gives them time to finish.
        self._releases = Background()
        #: The task that runs `_survey_once`.
        self._first_survey = Background()
        #: Set after the first attempt to start agents.
        self.prestarted = threading.Event()

        #: The return values that have been fetched so far, by worker id.
        self.values: dict[int, Any] = {}
        #: The node of the latest generation's rank 0.
        self._first_node = ""
        #: The nodes whose ranks have fetched the stored function.
        self._function_holders: set[str] = set()
        #: The nodes that have been reported as silent since the function was stored.
        self._silent_nodes: set[str] = set()
        #: The shards of the latest generation. See `CommandBatch.shards`.
        self._shards: Any = None
        #: The plugins' commands for the nodes to which `carry_out` is about to send a batch. This saves a call each.
        self._held_replies: dict[str, list[Command]] = {}
        #: Whether `shut_down` sends SIGKILL to scripts without first giving them time to handle SIGTERM.
        self.kill_immediately = False
        #: The topics on which a `UserMessage` has already been logged.
        self._shown_topics: set[str] = set()

    def start(self) -> None:
        """Start the first agents in the background, without waiting for the coordinator."""
        self._first_survey.start(self._survey_once())

    async def _survey_once(self) -> None:
        """Poll the state of the cluster (a *survey*), and start agents on the nodes that the run will need."""
        # The driver loop repeats the survey regularly. Thread pools raise RuntimeError while Python is exiting.
        with log_errors("start the agents early", expected=(ray.exceptions.RayError, RuntimeError)):
            survey = await asyncio.get_running_loop().run_in_executor(None, placement.survey, self._spec)
            self.prestart(survey)
        self.prestarted.set()

    def prestart(self, survey: placement.Survey) -> None:
        """Start agents on the nodes that the run will need, before Ray has placed any bundles there (ADR 3).

        This overlaps the startup of agents and forkservers with the wait for resources. A prestarted agent is stopped
        again if its node is no longer needed, or if other jobs are waiting for resources.
        """
        if not ray.is_initialized():  # Ray 2.60 would reinitialize itself after a shutdown.
            return

        needed_nodes = frozenset() if survey.others.requests else survey.needed - self._previously_used_nodes
        unneeded_nodes = self._prestarted_nodes - needed_nodes
        for node in unneeded_nodes.intersection(self._nodes):
            self._nodes.stop_agent(node)
        self._prestarted_nodes &= needed_nodes

        new_nodes = sorted(needed_nodes - self._prestarted_nodes)
        for node in new_nodes[:MAX_PRESTARTS_PER_SURVEY]:
            self._prestarted_nodes.add(node)
            with contextlib.suppress(RefusedError):  # The same error is reported when the first worker starts.
                self._nodes.send(node, (), {})  # An empty batch is enough to start the agent.

    # -- commands ------------------------------------------------------------------------------------------------------

    def set_function(self, function: Any) -> None:
        """Set `CommandBatch.function`, which each agent receives together with its next commands."""
        self._nodes.function = function

    def release_objects(self) -> None:
        """Free the run's arguments, shards and return values without waiting for the garbage collector."""
        self._nodes.function = None
        self._shards = None
        self.values.clear()

    def carry_out(self, commands: Sequence[Command]) -> None:
        """Execute the commands of one decision. All commands for the same node are sent as one batch."""
        commands_by_node: dict[str, list[Command]] = {}
        for command in commands:
            for hooks in self.hooks:
                if type(command) in hooks.commands:
                    hooks.commands[type(command)](command)
            self._dispatch(command, commands_by_node)

        promotions = [command for command in commands if isinstance(command, Promote)]
        self._held_replies = {node: [] for node in commands_by_node}
        if promotions:
            self._before_generation(promotions)
        for node, node_commands in commands_by_node.items():
            self.send(node, self._held_replies.pop(node) + node_commands)

        # Bundles are released last, because the same decision may start and kill workers in these bundles.
        for command in commands:
            if isinstance(command, ReleaseBundles):
                self._release_bundles(command)

    def _dispatch(self, command: Command, commands_by_node: dict[str, list[Command]]) -> None:
        """Start to execute a command in the driver, or add it to `commands_by_node` if it is meant for agents."""
        if isinstance(command, RequestBundles):
            self._request_bundles(command)
        elif isinstance(command, StartWorker):
            self._start_worker(command, commands_by_node)
        elif isinstance(command, Promote):
            # All workers in the command share a node. If they have all died, the command is dropped, because their
            # `WorkerLost` events are already on the way to the coordinator.
            nodes = [self._worker_nodes[worker] for worker in command.workers if worker in self._worker_nodes]
            if nodes:
                commands_by_node.setdefault(nodes[0], []).append(command)
                self._on_promotion(nodes[0], command)
        elif isinstance(command, ImportEarly) and command.worker in self._worker_nodes:
            commands_by_node.setdefault(self._worker_nodes[command.worker], []).append(command)
        elif isinstance(command, CollectResult):
            self._background.start(self._collect_result(command))
        elif isinstance(command, WorkersCommand):
            self._cancel_pending_starts(command.workers)
            for node, workers in self._workers_by_node(command.workers).items():
                commands_by_node.setdefault(node, []).append(replace(command, workers=tuple(workers)))

    def send(self, node: str, commands: list[Command]) -> None:
        group_ids = {command.worker: command.group for command in commands if isinstance(command, StartWorker)}
        self._worker_groups.update(group_ids)
        groups = {group_id: self._groups[group_id].result() for group_id in group_ids.values()}
        if self._claimed:
            commands = [self._claimed.translate(command) for command in commands]
        has_promotion = any(isinstance(command, Promote) for command in commands)
        try:
            self._nodes.send(node, commands, groups, shards=self._shards if has_promotion else None)
        except RefusedError as error:
            self._on_agent_lost(node, ending_from(error))

    def note_outage(self, node: str) -> None:
        """Record that a node has been reported as silent."""
        self._silent_nodes.add(node)
        self._nodes.note_outage(node)

    def reply(self, node: str, command: Command) -> None:
        """Send a command to a node's agent, unless that agent has left the run."""
        if node in self._held_replies:
            self._held_replies[node].append(command)
        elif node in self._nodes:
            self.send(node, [command])

    def send_to_shown_nodes(self, command: Command, *, worker: int | None) -> None:
        """Send a command to the nodes whose output the console shows. If a worker is given, only its node counts."""
        for node in self._nodes.shown_nodes():
            if worker is None or node == self._worker_nodes.get(worker):
                self.send(node, [command])

    def _cancel_pending_starts(self, workers: Sequence[int]) -> None:
        """Cancel the start of each worker that is still waiting for its bundle, and report the worker as killed."""
        for worker in workers:
            if worker in self._pending_starts:
                self._pending_starts.pop(worker).cancel()
                self._post(events.WorkerLost(worker=worker, ending=Ending(EndKind.KILLED), killed=True))

    def _workers_by_node(self, workers: Sequence[int]) -> dict[str, list[int]]:
        """Group workers by their node, omitting workers that aren't running."""
        workers_by_node: dict[str, list[int]] = {}
        for worker in workers:
            if worker in self._worker_nodes:
                workers_by_node.setdefault(self._worker_nodes[worker], []).append(worker)
        return workers_by_node

    def _before_generation(self, promotions: Sequence[Promote]) -> None:
        """Make the function available to the new generation, and tell the plugins about its workers and nodes."""
        by_rank = sorted(promotions, key=lambda promotion: promotion.first.rank)
        workers = [worker for promotion in by_rank for worker in promotion.workers]
        nodes = [self._worker_nodes.get(worker, "") for worker in workers]
        has_new_node = not self._function_holders.issuperset(nodes)
        if has_new_node and self._function_holders & self._silent_nodes:
            self._nodes.store_function_again()
            self._function_holders.clear()
            self._silent_nodes.clear()
        self._function_holders.update(nodes)
        self.used_groups = frozenset(self._worker_groups.get(worker, 0) for worker in workers)
        for hooks in self.hooks:
            hooks.before_generation(workers, nodes)

    def _on_promotion(self, node: str, command: Promote) -> None:
        """Prepare for the output and the return values of the new ranks on a node."""
        self.unhealthy_nodes -= {node}  # The node has passed a later check.
        if command.first.rank == 0:
            self._first_node = node
            self.values.clear()
            self._console.begin_generation(self._spec.run_id, command.first.world_size)

        if any(self._console.shows(assignment) for _, assignment in command.assignments()):
            self._nodes.show_output(node)

    # -- for plugins (see `Workers` in hooks.py) -----------------------------------------------------------------------

    def has_bundles(self) -> bool:
        return bool(self._bundle_nodes)

    def set_shards(self, shards: Any) -> None:
        """Set `CommandBatch.shards`. The agents receive the new value together with the next `Promote` commands."""
        self._shards = shards

    # -- placement groups ----------------------------------------------------------------------------------------------

    def _request_bundles(self, command: RequestBundles) -> None:
        loop = asyncio.get_running_loop()
        if self._claimed:
            self._groups[command.group] = loop.create_task(self._claimed.take(command))
        else:
            self._groups[command.group] = loop.run_in_executor(None, placement.create_group, self._spec, command)
        self._background.start(self._post_placement(command.group))

    async def _post_placement(self, group_id: int) -> None:
        """Wait for a placement group and post `BundlesPlaced` or `BundlesLost`, unless it is released first."""
        try:
            nodes = await self._wait_for_placement(group_id)
        except Exception as error:  # Ray has rejected or removed the placement group.
            if group_id in self._groups:
                self._post(events.BundlesLost(group=group_id, reason=f"{type(error).__name__}: {error}"))
        else:
            if group_id in self._groups:
                self._post(events.BundlesPlaced(group=group_id, nodes=nodes))

    async def _wait_for_placement(self, group_id: int) -> tuple[str, ...]:
        """Wait until Ray has placed all bundles of a placement group, and return the node of each bundle."""
        group = await self._groups[group_id]
        nodes = await self._claimed.wait_for_nodes(group_id) if self._claimed else None
        # A bundle can lose its node again between `ready()` and the lookup.
        while nodes is None or placement.NO_NODE in nodes:
            await group.ready()
            nodes = await asyncio.get_running_loop().run_in_executor(None, placement.nodes_of, group)

        await self._post_new_nodes(nodes)
        if group_id in self._groups:
            self._bundle_nodes[group_id] = nodes
            self._previously_used_nodes.update(nodes)
            self._prestarted_nodes.difference_update(nodes)
        return nodes

    async def _post_new_nodes(self, nodes: Sequence[str]) -> None:
        """Post the name and the topology domain of each node that is new to the run."""
        label = self._spec.topology_label
        if any(node not in self._nodes.names for node in nodes):
            table = await asyncio.to_thread(placement.all_nodes)
            self._nodes.names |= placement.node_names(table)
            self._domains |= {node["NodeID"]: node["Labels"].get(label, "") for node in table}
        names = {node: self._nodes.name_of(node) for node in nodes if node not in self._previously_used_nodes}
        domains = {} if label is None else {node: self._domains.get(node, "") for node in names}
        if names:
            self._post(events.NodesFound(domains=domains, names=names))

        unlabeled_nodes = [names[node] for node, domain in domains.items() if not domain]
        if unlabeled_nodes:
            location = list_first(unlabeled_nodes, limit=1)
            logger.warning("topology_label: %s is missing on node %s; such nodes count as one domain", label, location)

    def _release_bundles(self, command: ReleaseBundles) -> None:
        for group_id in command.groups:
            self._released_nodes.update(self._bundle_nodes.pop(group_id, ()))
            self._release_group(group_id)
        self._stop_unused_agents()

    def _stop_unused_agents(self) -> None:
        """Stop the agents that the run no longer needs, so that an autoscaler can remove their nodes."""
        used_nodes = set(self._worker_nodes.values())
        for nodes in self._bundle_nodes.values():
            used_nodes.update(nodes)

        for node in self._nodes:
            is_needed = node in used_nodes or node in self._prestarted_nodes
            if self.has_bundles() and not is_needed:
                self._nodes.stop_agent(node)
        self._released_nodes &= used_nodes

    def _release_group(self, group_id: int) -> None:
        group = self._groups.pop(group_id)
        if self._claimed:
            group.cancel()
            self._claimed.give_back(group_id)
        else:
            self._releases.start(self._remove_group(group))

    async def _remove_group(self, group: asyncio.Future[PlacementGroup]) -> None:
        await asyncio.wait([group])
        if group.exception() is None:  # Otherwise, the coordinator knows the error, and there is nothing to remove.
            # Ray removes the group by itself when the driver disconnects, or when Python exits (RuntimeError).
            with log_errors("remove a placement group", expected=(ray.exceptions.RayError, RuntimeError)):
                await asyncio.get_running_loop().run_in_executor(None, remove_placement_group, group.result())

    def node_count(self) -> int:
        """Return the number of nodes with an agent."""
        return len(self._nodes)

    def placement_groups(self) -> list[PlacementGroup]:
        """Return the run's placement groups, both placed and pending."""
        return [group.result() for group in self._groups.values() if group.done() and group.exception() is None]

    # -- workers -------------------------------------------------------------------------------------------------------

    def _start_worker(self, command: StartWorker, commands_by_node: dict[str, list[Command]]) -> None:
        """Add the command to the batch for the bundle's node, or postpone it if the bundle has no node."""
        if command.node:
            self._worker_nodes[command.worker] = command.node
            commands_by_node.setdefault(command.node, []).append(command)
        else:
            self._pending_starts[command.worker] = self._background.start(self._start_when_placed(command))

    async def _start_when_placed(self, command: StartWorker) -> None:
        """Wait until Ray has moved a bundle from a dead node to a new node, and then start the worker there."""
        try:
            nodes = await self._wait_for_placement(command.group)
            node = nodes[command.bundle]
        except Exception as error:  # The placement group has been removed.
            del self._pending_starts[command.worker]
            self._post(events.WorkerLost(worker=command.worker, ending=ending_from(error)))
            return

        del self._pending_starts[command.worker]
        self._worker_nodes[command.worker] = node
        self.send(node, [command])

    # -- messages from the agents --------------------------------------------------------------------------------------

    def show_message(self, message: UserMessage) -> None:
        """Log a message, unless this run has already shown a message on the same topic."""
        if message.topic in self._shown_topics:
            return
        if message.topic:
            self._shown_topics.add(message.topic)
        logger.warning("%s", message.text)
        for hooks in self.hooks:
            hooks.after_message(message)

    def _on_event(self, event: AgentEvent) -> None:
        """Pass a message from an agent to the user, the plugins or the coordinator, depending on its type."""
        if isinstance(event, UserMessage):
            self.show_message(event)
            return

        handlers = [hooks.messages[type(event)] for hooks in self.hooks if type(event) in hooks.messages]
        for handler in handlers:
            handler(event)
        if not isinstance(event, events.Event):
            if not handlers:
                logger.error("no plugin handles an agent's %s; please report it", type(event).__name__)
            return

        if isinstance(event, events.WorkerStarted) and self._config.actors:
            ray_private.hidden_workers().append((event.host, event.pid))
        if isinstance(event, events.WorkerLost) and event.certain:
            node = self._worker_nodes.pop(event.worker, None)
            self._worker_groups.pop(event.worker, None)
            if node in self._released_nodes:
                self._stop_unused_agents()
        if isinstance(event, (events.WorkerLost, events.WorkerFailed)) and event.ending.kind is EndKind.CANNOT_WORK:
            event = replace(event, ending=self._redact_ending(event.ending))
        if isinstance(event, events.WorkerFailed) and not event.generation and event.worker in self._worker_nodes:
            self._record_unhealthy(self._worker_nodes[event.worker], event.ending)
        self._post(event)

    def _record_unhealthy(self, node: str, ending: Ending) -> None:
        if ending._cause is Cause.UNHEALTHY_NODE:
            self.unhealthy_nodes |= {node}

    def _on_agent_lost(self, node: str, ending: Ending) -> None:
        """Report all workers of a lost agent as lost. The node's next agent will wait for their processes to exit."""
        is_node_alive = ending is AGENT_LOST
        ending = self._redact_ending(ending)
        workers = [worker for worker, worker_node in self._worker_nodes.items() if worker_node == node]
        # The spares have the highest ids, and are reported first. If a rank were reported first, the coordinator would
        # try to form the next generation from the dead spares.
        for worker in sorted(workers, reverse=True):
            del self._worker_nodes[worker]
            self._worker_groups.pop(worker, None)
            self._post(events.WorkerLost(worker=worker, ending=ending))

        # The agent's reaper may have died too. Then only a new agent can kill the workers' children, so start that
        # agent even if the run is about to end, or to leave the node.
        if workers and is_node_alive:
            self.send(node, [])
            self._stop_unused_agents()

    async def _collect_result(self, command: CollectResult) -> None:
        """Fetch a rank's return value and post `ResultCollected` or `WorkerFailed`, unless the worker is lost."""
        worker = command.worker
        generation = command.generation
        while worker in self._worker_nodes:
            result = await self._nodes.result(self._worker_nodes[worker], worker)
            if result is None:  # The worker is lost, which is reported separately.
                return

            if not isinstance(result, Ending):
                try:
                    # The reference and the value each arrive wrapped in a sequence of one element.
                    (reference,) = result
                    (self.values[worker],) = await reference
                except Exception as error:
                    if is_loss(error):
                        # Ray has lost the object, so ask again. If the worker has died too, its agent will report that.
                        await asyncio.sleep(RETRY_INTERVAL)
                        continue
                    # The driver can't unpickle the value, so a retry wouldn't help.
                    reason = getattr(error, "client_exc", None) or error
                    message = f"its return value can't be sent to the driver: {reason!r}"
                    result = Ending(
                        EndKind.CANNOT_WORK, message=message, traceback=str(error), _cause=Cause.WRONG_SETUP
                    )

            if isinstance(result, Ending):
                self._post(events.WorkerFailed(worker=worker, generation=generation, ending=result))
            else:
                self._post(events.ResultCollected(worker=worker, generation=generation))
            return

    def without_secrets(self, text: str) -> str:
        """Remove the values of the runtime_env's environment variables from one of Ray's error messages.

        The values may be secrets, and Ray can include them in errors. For example, Ray 2.61 prints the options of uv.
        """
        return without_values(text, self._secret_env_vars.values())

    def _redact_ending(self, ending: Ending) -> Ending:
        message = self.without_secrets(ending.message)
        traceback = self.without_secrets(ending.traceback)
        return replace(ending, message=message, traceback=traceback)

    # -- shutdown ------------------------------------------------------------------------------------------------------

    async def clean_directories(self, directories: Sequence[CleanupDirectory]) -> None:
        """Clean up `Finish.directories_to_clean`. An inner directory comes first, so that its parent can be empty."""
        for directory in sorted(directories, reverse=True):
            await self._nodes.clean_directory(self._first_node, directory)

    async def finish_output(self) -> None:
        await self._nodes.finish_output()

    async def shut_down(self) -> None:
        """Terminate the run's processes on all nodes and remove its placement groups, waiting a bounded time."""
        for task in self._pending_starts.values():
            task.cancel()
        self._first_survey.cancel()

        try:
            await self._nodes.shut_down(immediately=self.kill_immediately)
        finally:  # Ctrl-C ends the wait for the processes, but the driver may live on, as a notebook does.
            if ray.is_initialized():
                await self._release_resources()

    async def _release_resources(self) -> None:
        for group_id in list(self._groups):
            self._release_group(group_id)
        for hooks in self.hooks:
            if hooks.release is not None:
                await hooks.release()

        self._background.cancel()
        await self._background.finish(SHUTDOWN_TIMEOUT)
        await self._releases.finish(SHUTDOWN_TIMEOUT)
