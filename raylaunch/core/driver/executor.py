"""Carries out the coordinator's commands. Those about workers go to the node agents.

The results of a command become events for the coordinator.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import ray.exceptions
from ray.util.placement_group import PlacementGroup, remove_placement_group

from raylaunch import ray_private
from raylaunch.core.driver import placement
from raylaunch.core.driver.caller import BorrowedBundles, Caller
from raylaunch.core.driver.console import Console
from raylaunch.core.driver.hooks import SessionHooks
from raylaunch.core.driver.nodes import RETRY_SECONDS, Nodes
from raylaunch.core.node.ray_errors import RefusedError, ending_from, is_loss
from raylaunch.core.protocol import commands as do
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.messages import AgentEvent, UserMessage
from raylaunch.core.system.background import Background
from raylaunch.core.system.env import without_values
from raylaunch.errors import UNHEALTHY, Ending, EndKind, short_id

logger = logging.getLogger("raylaunch")

#: How long background tasks may take at the end of a run, in seconds.
FINISH_SECONDS = 5.0

#: How many agents start early after each survey. Each delays the driver's loop by some milliseconds.
PRESTART_AT_ONCE = 32


class Executor:
    """The placement groups, workers and values of a run. Runs on the driver's loop."""

    def __init__(
        self,
        config: WorkerConfig,
        caller: Caller,
        post: Callable[[e.Event], None],
        console: Console,
    ) -> None:
        self._spec = config.spec
        self._config = config
        self._console = console
        self._post = post
        job_env = ray.get_runtime_context().runtime_env
        own_env = config.ray_options.get("runtime_env", {})
        self._variables = {**job_env.get("env_vars", {}), **(own_env.get("env_vars") or {})}
        #: The plugins' hooks. The loop sets them, because the plugins need this executor first.
        self.hooks: Sequence[SessionHooks] = ()
        self._nodes = Nodes(config, self._on_event, self._agent_lost, console)
        self.exception = self._nodes.exception
        self._groups: dict[int, asyncio.Future[PlacementGroup]] = {}
        #: If the run uses its caller's bundles, it has no groups of its own.
        self._borrowed = (
            BorrowedBundles(caller.group, config.spec.borrowed) if caller.group and config.spec.borrowed else None
        )
        #: The nodes of each group's bundles, for placed groups.
        self._placed: dict[int, tuple[str, ...]] = {}
        #: Nodes with released bundles, on which workers may still live.
        self._released: set[str] = set()
        #: Nodes that have had bundles of the run, and nodes whose agents were started before their first bundle.
        self._ever_used: set[str] = set()
        self._awaited: set[str] = set()
        #: Each node's value of `topology_label`, as last read from Ray.
        self._domains: dict[str, str] = {}
        #: Nodes that have reported themselves unhealthy. They don't count towards the cluster's size.
        self.unhealthy: frozenset[str] = frozenset()
        #: The node of each living worker.
        self._workers: dict[int, str] = {}
        #: Workers that start when Ray has placed their bundle again.
        self._waiting: dict[int, asyncio.Task[None]] = {}
        self._background = Background()
        self._releases = Background()
        self._first_survey = Background()
        #: Set after the first attempt to start agents.
        self.prestarted = threading.Event()
        self.values: dict[int, Any] = {}
        #: The current run.
        self.run: RunConfig | None = None
        #: Whether commands get SIGKILL at the end without time to handle SIGTERM.
        self.at_once = False
        #: The topics of the `UserMessage`s that the current run has shown.
        self._shown_topics: set[str] = set()

    def start(self) -> None:
        """Start the first agents while the coordinator starts."""
        self._first_survey.start(self._survey_once())

    async def _survey_once(self) -> None:
        with contextlib.suppress(Exception):  # the driver loop tries again
            self.prestart(await asyncio.get_running_loop().run_in_executor(None, placement.survey, self._spec))
        self.prestarted.set()

    def prestart(self, survey: placement.Survey) -> None:
        """Start agents, with their forkservers if any, on the nodes that the run is waiting for. See ADR 17."""
        if not ray.is_initialized():  # otherwise Ray 2.60 would start a new session
            return
        awaited = frozenset() if survey.others_waiting else survey.needed - self._ever_used
        for node in (self._awaited - awaited).intersection(self._nodes):
            self._nodes.leave(node)
        self._awaited &= awaited
        for node in sorted(awaited - self._awaited)[:PRESTART_AT_ONCE]:
            self._awaited.add(node)
            with contextlib.suppress(RefusedError):  # the first worker will report the same error
                self._nodes.send(node, (), {}, self.run)

    # -- commands ----------------------------------------------------------------------------------------------------

    def begin(self, run: RunConfig) -> None:
        """Begin a run. Its config is sent to the agents while the coordinator decides."""
        self.run, self.at_once = run, False
        self._nodes.send_run(run)

    def release_call(self, run: RunConfig) -> None:
        """Make the agents free the function, the arguments and the snapshots of a run that has ended."""
        self._nodes.send_run(RunConfig(run.run_id, None, run.max_restarts))
        self._shown_topics.clear()

    def carry_out(self, commands: Sequence[do.Command]) -> None:
        """Carry out commands, with one message to each node."""
        by_node: dict[str, list[do.Command]] = {}
        releases = [command for command in commands if isinstance(command, do.ReleaseBundles)]
        for command in commands:
            for hooks in self.hooks:
                if type(command) in hooks.commands:
                    hooks.commands[type(command)](command)
            if isinstance(command, do.Promote) and command.first.rank == 0:
                self._before_generation([promotion for promotion in commands if isinstance(promotion, do.Promote)])
            if isinstance(command, do.RequestBundles):
                self._request_bundles(command)
            elif isinstance(command, do.StartWorker):
                self._start_worker(command, by_node)
            elif isinstance(command, do.Promote):
                nodes = [self._workers[worker] for worker in command.workers if worker in self._workers]
                if nodes:  # otherwise they have all ended, and the events are on their way
                    by_node.setdefault(nodes[0], []).append(command)
                    self._promoted(nodes[0], command)
            elif isinstance(command, do.ImportEarly) and command.worker in self._workers:
                by_node.setdefault(self._workers[command.worker], []).append(command)
            elif isinstance(command, do.CollectResult):
                self._background.start(self._collect(command))
            elif isinstance(command, do.WorkersCommand):
                for node, workers in self._by_node(command.workers).items():
                    by_node.setdefault(node, []).append(replace(command, workers=tuple(workers)))
        for node, for_node in by_node.items():
            self.send(node, for_node)
        for release in releases:  # last: the same decision may have started and killed workers in them
            self._release_bundles(release)

    def send(self, node: str, commands: list[do.Command]) -> None:
        """Send commands to the agent of a node."""
        groups = {one.group: self._groups[one.group].result() for one in commands if isinstance(one, do.StartWorker)}
        if self._borrowed:
            commands = [self._borrowed.translate(command) for command in commands]
        try:
            self._nodes.send(node, commands, groups, self.run)
        except RefusedError as error:
            self._agent_lost(node, ending_from(error))

    def _by_node(self, workers: Sequence[int]) -> dict[str, list[int]]:
        found: dict[str, list[int]] = {}
        for worker in workers:
            if worker in self._waiting:
                self._waiting.pop(worker).cancel()
                self._post(e.WorkerLost(worker=worker, ending=Ending(EndKind.KILLED), killed=True))
            elif worker in self._workers:
                found.setdefault(self._workers[worker], []).append(worker)
        return found

    def _before_generation(self, promotions: Sequence[do.Promote]) -> None:
        by_rank = sorted(promotions, key=lambda promotion: promotion.first.rank)
        workers = [worker for promotion in by_rank for worker in promotion.workers]
        nodes = [self._workers.get(worker, "") for worker in workers]
        for hooks in self.hooks:
            if hooks.before_generation is not None:
                hooks.before_generation(workers, nodes)

    def _promoted(self, node: str, command: do.Promote) -> None:
        if command.first.rank == 0:
            assert self.run is not None, "a run is going on"
            self.values.clear()
            self._console.begin_generation(self.run.run_id, command.first.world_size)
        if any(self._console.shows(rank) for _, rank in command.assignments()):
            self._nodes.show_output(node)
            for hooks in self.hooks:
                if hooks.before_output is not None:
                    hooks.before_output(node)

    # -- for plugins (see `Workers` in hooks.py) -----------------------------------------------------------------------

    def has_bundles(self) -> bool:
        """Return whether Ray has placed any bundles of the run."""
        return bool(self._placed)

    def node_of(self, worker: int) -> str | None:
        """Return the node of a worker, or None if the worker has ended."""
        return self._workers.get(worker)

    def shown_nodes(self) -> list[str]:
        """Return the nodes whose output the console shows."""
        return self._nodes.shown()

    def set_shards(self, shards: Any) -> None:
        """Set `RunConfig.shards`, which the agents get with the next promotions."""
        assert self.run is not None, "a run is going on"
        self.run = replace(self.run, shards=shards)

    # -- placement groups --------------------------------------------------------------------------------------------

    def _request_bundles(self, command: do.RequestBundles) -> None:
        """Request a group. `BundlesPlaced` or `BundlesLost` follows, unless the group is released before."""
        loop = asyncio.get_running_loop()
        if self._borrowed:
            self._groups[command.group] = loop.create_task(self._borrowed.take(command))
        else:
            self._groups[command.group] = loop.run_in_executor(None, placement.create_group, self._spec, command)
        self._background.start(self._await_group(command.group))

    async def _await_group(self, number: int) -> None:
        try:
            nodes = await self._place(number)
        except Exception as error:  # Ray has refused the group, or it was removed
            if number in self._groups:
                self._post(e.BundlesLost(group=number, reason=f"{type(error).__name__}: {error}"))
        else:
            if number in self._groups:
                self._post(e.BundlesPlaced(group=number, nodes=nodes))

    async def _place(self, number: int) -> tuple[str, ...]:
        """Wait until Ray has placed all bundles of a group. Returns their nodes."""
        group = await self._groups[number]
        nodes = await self._borrowed.placed(number) if self._borrowed else ("",)
        while "" in nodes:  # a bundle that was lost again meanwhile has no node
            await group.ready()
            nodes = await asyncio.get_running_loop().run_in_executor(None, placement.nodes_of, group)
        if self._spec.topology_label is not None:
            await self._report_domains(self._spec.topology_label, nodes)
        if number in self._groups:
            self._placed[number] = nodes
            self._ever_used.update(nodes)
            self._awaited.difference_update(nodes)
        return nodes

    async def _report_domains(self, label: str, nodes: Sequence[str]) -> None:
        """Post the domains of the nodes that the run uses for the first time."""
        if not self._domains.keys() >= set(nodes):
            self._domains |= await asyncio.get_running_loop().run_in_executor(None, placement.label_values, label)
        new = {node: self._domains.get(node, "") for node in nodes if node not in self._ever_used}
        if new:
            self._post(e.DomainsFound(domains=new))
        if missing := [short_id(node) for node, domain in new.items() if not domain]:
            which = f"node {missing[0]}" + (f" and {len(missing) - 1} more" if len(missing) > 1 else "")
            logger.warning("topology_label: %s is missing on %s; such nodes count as one domain", label, which)

    def _release_bundles(self, command: do.ReleaseBundles) -> None:
        for number in command.groups:
            self._released.update(self._placed.pop(number, ()))
            self._release(number)
        self._leave_unused()

    def _leave_unused(self) -> None:
        """End the agents that the run no longer needs: an autoscaler may release idle nodes."""
        used = {node for nodes in self._placed.values() for node in nodes} | set(self._workers.values())
        for node in self._nodes:
            if self._placed and node not in used and node not in self._awaited:
                self._nodes.leave(node)
        self._released &= used

    def _release(self, number: int) -> None:
        group = self._groups.pop(number)
        if self._borrowed:
            group.cancel()
            self._borrowed.give_back(number)
        else:
            self._releases.start(self._remove(group))

    async def _remove(self, group: asyncio.Future[PlacementGroup]) -> None:
        with contextlib.suppress(Exception):  # the group could not be created
            await asyncio.get_running_loop().run_in_executor(None, remove_placement_group, await group)

    def node_count(self) -> int:
        """Return the number of nodes with an agent."""
        return len(self._nodes)

    def placement_groups(self) -> list[PlacementGroup]:
        """Return the groups that exist."""
        return [group.result() for group in self._groups.values() if group.done() and group.exception() is None]

    # -- workers -----------------------------------------------------------------------------------------------------

    def _start_worker(self, command: do.StartWorker, by_node: dict[str, list[do.Command]]) -> None:
        """Start a worker. `WorkerStarted` and `WorkerReady` follow, or `WorkerFailed` or `WorkerLost`."""
        if command.node:
            self._workers[command.worker] = command.node
            by_node.setdefault(command.node, []).append(command)
        else:
            start = self._start_when_placed(command)
            self._waiting[command.worker] = asyncio.get_running_loop().create_task(start)

    async def _start_when_placed(self, command: do.StartWorker) -> None:
        """Start a worker whose bundle was lost with its node, once Ray has placed the bundle again."""
        try:
            node = (await self._place(command.group))[command.bundle]
        except Exception as error:  # the group was removed
            del self._waiting[command.worker]
            return self._post(e.WorkerLost(worker=command.worker, ending=ending_from(error)))
        del self._waiting[command.worker]
        self._workers[command.worker] = node
        return self.send(node, [command])

    # -- events of the agents ----------------------------------------------------------------------------------------

    def _show(self, message: UserMessage) -> None:
        """Log an agent's message, unless this run has already shown a message on the same topic."""
        if message.topic in self._shown_topics:
            return
        if message.topic:
            self._shown_topics.add(message.topic)
        logger.log(message.level, "%s", message.text)

    def _on_event(self, event: AgentEvent) -> None:
        if isinstance(event, UserMessage):
            self._show(event)
            return
        handlers = [hooks.messages[type(event)] for hooks in self.hooks if type(event) in hooks.messages]
        for handler in handlers:
            handler(event)
        if not isinstance(event, e.Event):
            if not handlers:
                logger.error("no plugin handles an agent's %s; please report it", type(event).__name__)
            return
        if isinstance(event, e.WorkerStarted) and self._config.actors:
            ray_private.hidden_workers().append((event.host, event.pid))
        if (
            isinstance(event, e.WorkerLost)
            and event.certain
            and self._workers.pop(event.worker, None) in self._released
        ):
            self._leave_unused()
        if isinstance(event, (e.WorkerLost, e.WorkerFailed)) and event.ending.kind is EndKind.CANNOT_WORK:
            event = replace(event, ending=self._without_secrets(event.ending))
        if isinstance(event, e.WorkerFailed) and not event.generation and event.worker in self._workers:
            self._record_unhealthy(self._workers[event.worker], event.ending)
        self._post(event)

    def _record_unhealthy(self, node: str, ending: Ending) -> None:
        if ending.error_type == UNHEALTHY and not ending.fatal:
            self.unhealthy |= {node}

    def _agent_lost(self, node: str, ending: Ending) -> None:
        """Report the workers of a lost agent as lost. The next agent there waits until their processes have ended."""
        ending = self._without_secrets(ending)
        # The newest first: those are the spares, with which the coordinator would otherwise form the next generation.
        for worker in sorted((worker for worker, where in self._workers.items() if where == node), reverse=True):
            del self._workers[worker]
            self._post(e.WorkerLost(worker=worker, ending=ending))

    async def _collect(self, command: do.CollectResult) -> None:
        """Fetch a function's return value. `ResultCollected` or `WorkerFailed` follows, unless the worker is lost."""
        worker, generation = command.worker, command.generation
        while worker in self._workers:
            result = await self._nodes.result(self._workers[worker], worker)
            if result is None:  # the event is on its way
                return
            if not isinstance(result, Ending):
                try:
                    (reference,) = result
                    (self.values[worker],) = await reference
                except Exception as error:
                    if is_loss(error):  # either the worker is lost, which its agent reports, or only the value
                        await asyncio.sleep(RETRY_SECONDS)
                        continue
                    # The value can't be loaded here, and a retry can't help.
                    reason = getattr(error, "client_exc", None) or error
                    message = f"its return value can't be sent to the driver: {reason!r}"
                    result = Ending(EndKind.CANNOT_WORK, message=message, traceback=str(error), fatal=True)
            now = time.monotonic()
            if isinstance(result, Ending):
                self._post(e.WorkerFailed(at=now, worker=worker, generation=generation, ending=result))
            else:
                self._post(e.ResultCollected(at=now, worker=worker, generation=generation))
            return

    def without_secrets(self, text: str) -> str:
        """Return a message of Ray without the values of runtime_env's variables. Ray 2.61 prints uv's options."""
        return without_values(text, self._variables)

    def _without_secrets(self, ending: Ending) -> Ending:
        message, traceback = map(self.without_secrets, (ending.message, ending.traceback))
        return replace(ending, message=message, traceback=traceback)

    # -- the end -----------------------------------------------------------------------------------------------------

    async def end(self) -> None:
        """End the run's processes on all nodes and remove its placement groups, with a timeout."""
        for task in self._waiting.values():
            task.cancel()
        self._first_survey.cancel()
        await self._nodes.end(at_once=self.at_once)
        for number in list(self._groups):
            self._release(number)
        for hooks in self.hooks:
            if hooks.release is not None:
                await hooks.release()
        self._background.cancel()
        await self._background.finish(FINISH_SECONDS)
        await self._releases.finish(FINISH_SECONDS)
