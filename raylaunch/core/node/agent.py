"""The node agent: one small actor on every node of a run, which starts, watches, stops and reports the node's workers.

The driver sends it command batches, and the agent reports events (`driver_link.py`). It makes no decisions about ranks
or generations, and imports neither torch nor the user's code.

Its workers don't outlive it: the reaper kills actors and stray processes. Plugins add to its work through `hooks.py`.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import ray

from raylaunch.core.coordinator.root_cause import LONGEST_WINDOW
from raylaunch.core.node.actor_worker import ActorWorker
from raylaunch.core.node.deaths import Deaths
from raylaunch.core.node.driver_link import DriverLink, OutputReader
from raylaunch.core.node.gpu_probe import DeviceProbes
from raylaunch.core.node.hooks import AgentHooks, AgentServices, JoinedRank
from raylaunch.core.node.processes import Watch, ended_within
from raylaunch.core.node.rank_output import Output, Source, sources
from raylaunch.core.node.rank_requests import HeartbeatRelay, RankRequests
from raylaunch.core.node.ray_errors import ending_from
from raylaunch.core.node.reaper import claim_folder, end_earlier_agents, start_reaper
from raylaunch.core.node.steps import StepWatch
from raylaunch.core.node.worker import NodeWorker, WorkerGoneError
from raylaunch.core.plugin_loader import plugin_modules
from raylaunch.core.protocol import commands as do
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.control_page import RankSteps, control_page_path, write_notice
from raylaunch.core.protocol.exit_record import REPLACED
from raylaunch.core.protocol.messages import AgentEvent, AgentReport, CommandBatch, UserMessage
from raylaunch.core.protocol.worker_calls import own_process
from raylaunch.core.system import cuda_driver, shared_folders
from raylaunch.core.system.background import Background
from raylaunch.core.system.env import FAKE_GPUS, device_order, rocm_conflict
from raylaunch.core.system.linux import start_time, usable_cpus
from raylaunch.core.system.paths import log_root, rank_folder, remove_old_logs, run_folder, run_folder_path
from raylaunch.errors import UNHEALTHY, Ending, EndKind, short_id
from raylaunch.options import excluded_as
from raylaunch.version import versions

#: Warn the user after a rank has waited this many seconds for its slot's previous process to exit.
NOTICE_SECONDS = 5.0
#: An actor that outlives SIGKILL by this many seconds is given up, so that its successor gets its resources.
GIVE_UP_SECONDS = 5.0


class NodeAgent:
    """One node's agent. The driver calls its public methods remotely."""

    def __init__(self, config: WorkerConfig, node: str, incarnation: int) -> None:
        shared_folders.trust(config.driver_user)
        # Each incarnation has its own folder and token, so that it can't mistake another's processes for its own.
        tokens = [f"{config.token}.{number}" for number in range(1, incarnation)]
        self._earlier_folders = [run_folder_path(config.spec.run_id, token) for token in tokens]
        actor, own = config.coordinator, own_process()
        self._config = config = _for_this_node(config, node, f"{config.token}.{incarnation}")
        self._directory, raylet, timeouts = config.directory, config.raylet, config.spec.timeouts
        claim_folder(self._directory, own)
        self._driver = DriverLink(self._execute)
        self._output = OutputReader()
        self._workers: dict[int, NodeWorker] = {}
        self._node, self._host = node, config.host
        with ThreadPoolExecutor(1) as executor:  # each start takes 0.1 s of CPU time, and ranks wait for both
            reaper = executor.submit(start_reaper, config, own)
            try:
                self._plugins = self._start_plugins()
                requests = {name: handler for plugin in self._plugins for name, handler in plugin.requests.items()}
                self._requests = RankRequests(
                    actor, config, self._emit, heartbeat=self._heartbeat, plugin_handlers=requests
                )
                reaper.result()
            finally:
                if reaper.exception() is not None:
                    shutil.rmtree(self._directory, ignore_errors=True)  # nothing else would remove it
        self._deaths = Deaths(config.token, self._directory, self._plugins, self._lost, exiting=self._exiting)
        self._relay = HeartbeatRelay(actor, config.coordinator_node, timeouts.unreachable, self._deaths.end_all)
        self._devices = DeviceProbes(config.spec.bundle_resources.get("GPU", 0.0))
        self._initial_env = _initial_env()
        self._earlier: asyncio.Task[None] | None = None
        self._cuda_probe: asyncio.Future[int] | None = None
        #: The generation and the pickled exception of each worker whose rank has failed.
        self._failed: dict[int, tuple[int, bytes | None]] = {}
        self._run: RunConfig | None = None
        after_poll = [plugin.steps_polled for plugin in self._plugins if plugin.steps_polled is not None]
        self._steps = StepWatch(timeouts.hang, self._emit, after_poll)
        self._background = Background()
        self._handlers: dict[type[do.Command], Callable[[Any, CommandBatch], None]] = {
            do.StartWorker: self._start,
            do.ImportEarly: self._import_early,
            do.PingWorkers: self._ping,
            do.Promote: self._promote,
            do.Notify: self._notify,
            do.StopWorkers: self._stop,
            do.KillWorkers: self._kill,
        }
        self._plugin_handlers = {kind: handler for plugin in self._plugins for kind, handler in plugin.commands.items()}
        self._versions = versions()  # while the plugins' helper processes import
        threading.Thread(target=_end_with, args=(raylet,), name="raylaunch-raylet", daemon=True).start()

    def _start_plugins(self) -> list[AgentHooks]:
        services = AgentServices(
            config=self._config,
            node=self._node,
            workers=self._workers,
            driver=self._driver,
            output=self._output,
            emit=self._emit,
            call_failed=self._call_failed,
            report_exiting=self._exiting,
            free_slot=self._free_slot,
        )
        modules = plugin_modules(self._config.spec.plugins, "agent")
        plugins: list[AgentHooks] = [module.hooks(services) for module in modules]
        for plugin in plugins:
            if plugin.start is not None:
                plugin.start()
        return plugins

    # -- called by the driver ----------------------------------------------------------------------------------------

    async def apply(self, batch: CommandBatch, run: RunConfig | None) -> None:
        """See `DriverLink.apply`."""
        self._driver.apply(batch, run)

    async def last_applied(self) -> int:
        """Return the number of the last batch that was applied."""
        return self._driver.last_applied

    async def next_report(self, received: int, first: Sequence[tuple[CommandBatch, RunConfig | None]]) -> AgentReport:
        """See `DriverLink.next_report`. `first`: the first batches, which saves the driver one call for each node."""
        for batch, run in first:
            self._driver.apply(batch, run)
        return await self._driver.next_report(received)

    async def result(self, worker: int) -> Any:
        """Return a rank's value as `[ObjectRef]`, an `Ending` if it has failed, or None if the worker is gone."""
        if worker not in self._workers:
            return None
        try:
            result = await self._workers[worker].result()
        except Exception as error:
            self._call_failed(worker, error)
            return None
        return result if isinstance(result, Ending) else [result]

    async def exception(self, worker: int) -> bytes | None:
        """Return the pickled exception of a rank of the last two generations, if there is one."""
        return self._failed.get(worker, (0, None))[1]

    async def next_output(self, shown: int) -> Output | None:
        """Wait for output of the ranks that the console shows. See `OutputReader.next`."""
        return await self._output.next(shown)

    async def end(self, seconds: float, *, at_once: bool) -> list[int]:
        """Kill all of the run's processes on this node. Returns the pids that are still alive after `seconds`.

        The processes of a command get `timeouts.stop` after SIGTERM, unless `at_once` is set.
        """
        loop = asyncio.get_running_loop()
        for worker in self._workers.values():
            worker.close()
        left = await self._deaths.end_workers(seconds)
        await asyncio.gather(*(plugin.close(at_once) for plugin in self._plugins if plugin.close is not None))
        left += await self._deaths.end_others(seconds)
        shutil.rmtree(self._directory, ignore_errors=True)
        self._output.end()
        # If Ray ends this actor gracefully, asyncio would report each pending task on the driver's console.
        loop.set_exception_handler(lambda *_: None)
        return left

    # -- commands ----------------------------------------------------------------------------------------------------

    def _execute(self, batch: CommandBatch, run: RunConfig | None) -> None:
        if run is not None and run.function is None and self._run is not None:
            self._run.function = None  # the run has ended, but tracebacks of failed calls still refer to this object
            for plugin in self._plugins:
                if plugin.run_ended is not None:
                    plugin.run_ended()
        self._run = run or self._run
        for command in batch.commands:
            try:
                if type(command) in self._handlers:
                    self._handlers[type(command)](command, batch)
                else:
                    self._plugin_handlers[type(command)](command)
            except Exception:  # the batch counts as applied, and a later command may have to kill ranks
                failed = f"the agent on {socket.gethostname()} can't carry out {type(command).__name__}"
                self._emit(UserMessage(f"{failed}:\n{traceback.format_exc()}"))

    def _start(self, command: do.StartWorker, batch: CommandBatch) -> None:
        worker: NodeWorker
        group = batch.groups[command.group]
        if self._config.actors:
            worker = ActorWorker(command, group, self._config)
        else:
            (create_worker,) = [plugin.create_worker for plugin in self._plugins if plugin.create_worker is not None]
            worker = create_worker(command)
        self._workers[command.worker] = worker
        self._background.start(self._prepare(command, worker, group))

    async def _prepare(self, command: do.StartWorker, worker: NodeWorker, group: Any) -> None:
        number = command.worker
        try:
            if self._earlier is None:
                end = end_earlier_agents(self._earlier_folders, self._config.spec.timeouts.stop)
                self._earlier = asyncio.get_running_loop().create_task(end)
            await asyncio.shield(self._earlier)
            await self._requests.serve()
            # Before an actor takes its share: the probe needs all GPUs of the bundle.
            devices = await self._devices.of(group, command.group, command.bundle)
            process = await worker.start()
            if isinstance(process, Ending):
                return self._lost(number, process)
            self._deaths.watch(number, process)
            for plugin in self._plugins:
                if plugin.worker_started is not None:
                    plugin.worker_started()
            started = e.WorkerStarted(
                worker=number,
                node=self._node,
                host=self._host,
                pid=process.pid,
                pid_started=process.started,
                versions=self._versions,
                devices=devices,
                own_devices=worker.own_devices,
                device_order=device_order(self._initial_env) if devices else (),
                cpus=usable_cpus(),
            )
            self._emit(started)
            port, unhealthy = await asyncio.gather(worker.prepare(), self._why_unhealthy(command, process, devices))
        except Exception as error:
            return self._call_failed(number, error)
        if unhealthy is not None:
            return self._emit(e.WorkerFailed(worker=number, generation=0, ending=unhealthy))
        if isinstance(port, Ending):
            return self._emit(e.WorkerFailed(worker=number, generation=0, ending=port))
        worker.port = port
        return self._emit(e.WorkerReady(worker=number, port=port))

    def _import_early(self, command: do.ImportEarly, _: CommandBatch) -> None:
        if command.worker in self._workers:  # otherwise its exit has already been reported
            records = [plugin.import_record(command) for plugin in self._plugins if plugin.import_record is not None]
            record = records[0] if records else None
            self._background.start(self._import(command.worker, self._workers[command.worker], record))

    async def _import(self, number: int, worker: NodeWorker, record: Path | None) -> None:
        """Have a spare import the libraries in a record. The coordinator needs an answer even if there is no record."""
        try:
            pinned = () if record is None else await worker.import_early(record)
        except Exception as error:
            return self._call_failed(number, error)
        if isinstance(pinned, Ending):
            return self._emit(e.WorkerFailed(worker=number, generation=0, ending=pinned))
        return self._emit(e.WorkerReady(worker=number, port=worker.port, pinned=pinned))

    async def _why_unhealthy(
        self, command: do.StartWorker, process: do.Process, devices: tuple[str, ...]
    ) -> Ending | None:
        """Return why this node must not be used: `exclude_nodes`, its GPU masks, CUDA, or a plugin's check."""
        config, where = self._config, f"node {short_id(self._node)} ({self._host})"
        name = excluded_as(config.spec.exclude_nodes, self._node, self._host, socket.gethostname())
        if name:  # it has joined after the run began
            return Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message=f"{where} is in exclude_nodes, as {name}")
        if conflict := rocm_conflict(self._initial_env, devices):
            return Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message=f"{where} {conflict}", fatal=True)
        if error := await self._cuda_error(devices):
            message = f"on {where}, {cuda_driver.describe(error)}; {cuda_driver.remedy(error)}"
            return Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message=message)
        for plugin in self._plugins:
            if plugin.check_node is not None and (ending := await plugin.check_node(command, process, devices)):
                return ending
        return None

    async def _cuda_error(self, devices: tuple[str, ...]) -> int:
        """Return the error of `cuInit` on this node, or 0. It is probed once, so that no recovery waits for it."""
        if not devices or os.environ.get(FAKE_GPUS):
            return 0
        if self._cuda_probe is None:
            environ = {**self._config.process_env(), "CUDA_VISIBLE_DEVICES": ",".join(devices)}
            self._cuda_probe = asyncio.get_running_loop().run_in_executor(None, cuda_driver.probe, environ)
        return await asyncio.shield(self._cuda_probe)

    def _ping(self, command: do.PingWorkers, _: CommandBatch) -> None:
        for number in command.workers:
            if number in self._workers:
                self._background.start(self._answer(number, command.ping))

    async def _answer(self, number: int, ping: int) -> None:
        try:
            await self._workers[number].answer()
        except Exception as error:
            return self._call_failed(number, error)
        return self._emit(e.WorkerAnswered(worker=number, ping=ping))

    def _promote(self, command: do.Promote, _: CommandBatch) -> None:
        assert self._run is not None, "a run is going on"
        config, generation, run = self._config, command.first.generation, self._run
        self._failed = {number: one for number, one in self._failed.items() if one[0] >= generation - 1}
        for plugin in self._plugins:
            if plugin.generation_begins is not None:
                plugin.generation_begins(generation, run)
        root = config.log_dir
        for number, assignment in command.assignments():
            if number in self._workers:  # otherwise its exit has already been reported
                self._background.start(self._run_rank(number, self._workers[number], assignment, run))
        self._background.start(asyncio.to_thread(remove_old_logs, root, run.run_id, generation, config.log_generations))

    async def _run_rank(self, number: int, worker: NodeWorker, assignment: do.Assignment, run: RunConfig) -> None:
        generation = assignment.generation
        try:
            rank = f"rank {assignment.rank} on {socket.gethostname()}"
            failed = await self._free_slot(assignment.predecessors, rank) or await worker.join(assignment, run)
            if failed is None:
                self._emit(e.WorkerJoined(worker=number, generation=generation))
                self._follow(number, worker, assignment, run)
                ending = await worker.run()
            else:
                ending = failed
        except Exception as error:
            return self._call_failed(number, error)
        steps = self._forget_rank(number)
        if ending.kind is EndKind.RETURNED:
            return self._emit(e.WorkerReturned(worker=number, generation=generation, left=steps.left))
        self._failed[number] = generation, worker.exception
        return self._emit(e.WorkerFailed(worker=number, generation=generation, ending=ending))

    async def _free_slot(self, predecessors: Sequence[do.Process], waiting: str) -> Ending | None:
        """Wait for the slot's previous processes to exit. Returns an `Ending` on timeout, otherwise None.

        They may hold GPU memory for a while even after SIGKILL, and a new rank could run out of it.
        """
        if not self._config.use_gpu:
            return None
        until = time.monotonic() + self._config.slot_seconds
        for process in predecessors:
            if not await ended_within(process, min(NOTICE_SECONDS, until - time.monotonic())):
                self._emit(
                    UserMessage(f"{waiting} waits until process {process.pid} has ended: it may hold memory of its GPU")
                )
                if not await ended_within(process, until - time.monotonic()):
                    message = (
                        f"{waiting} can't start: process {process.pid}, which had its GPU, doesn't end after SIGKILL"
                    )
                    return Ending(EndKind.CANNOT_WORK, message=message)
        return None

    def _notify(self, command: do.Notify, _: CommandBatch) -> None:
        files = [self._deaths.exit_record(number) for number in command.workers]
        delivered = [write_notice(control_page_path(file), command) for file in files if file is not None]
        if not all(delivered):
            self._emit(e.NoticeIgnored(generation=command.generation, leaves=command.leaves))

    def _stop(self, command: do.StopWorkers, _: CommandBatch) -> None:
        for number in command.workers:
            if number in self._workers:
                self._workers[number].stop(command.seconds, command.signal)

    def _kill(self, command: do.KillWorkers, _: CommandBatch) -> None:
        hooks = [plugin.before_kill for plugin in self._plugins if plugin.before_kill is not None]
        at_once = []
        for number in command.workers:
            pending = [work for hook in hooks if (work := hook(number, command.collect_errors)) is not None]
            if pending:
                self._background.start(self._kill_after(pending, number, collect_errors=command.collect_errors))
            else:
                at_once.append(number)
        self._kill_now(at_once, collect_errors=command.collect_errors)

    async def _kill_after(self, pending: Sequence[Awaitable[None]], number: int, *, collect_errors: bool) -> None:
        try:
            for work in pending:
                await work
        finally:
            self._kill_now([number], collect_errors=collect_errors)

    def _kill_now(self, workers: list[int], *, collect_errors: bool) -> None:
        for number in workers:
            if number in self._workers and number not in self._deaths:  # its process may not have started yet
                self._workers[number].close()
            elif number in self._workers and not self._config.calls_function:
                # Terminate the command now, without waiting for its store process to exit.
                self._workers[number].stop(self._config.spec.timeouts.stop)
        self._background.start(self._end_processes(workers, collect_errors=collect_errors))

    async def _end_processes(self, workers: list[int], *, collect_errors: bool) -> None:
        """Kill the workers' processes. Ray keeps the resources of an actor that is stuck in the kernel (state D)."""
        await self._deaths.kill(workers, ask=collect_errors)
        await asyncio.sleep(GIVE_UP_SECONDS)
        for number in workers:
            if isinstance(worker := self._workers.get(number), ActorWorker):
                worker.kill_actor()

    # -- events ------------------------------------------------------------------------------------------------------

    def _emit(self, event: AgentEvent) -> None:
        """Queue an event for the driver. The end of a rank may end the run, so the plugins' messages come before it."""
        if isinstance(event, (e.WorkerReturned, e.WorkerFailed, e.WorkerLost)):
            for plugin in self._plugins:
                if plugin.flush is not None:
                    plugin.flush()
        self._driver.emit(event)

    def _lost(self, number: int, ending: Ending, killed: bool | None = None) -> None:
        """Report that a worker's process has ended."""
        self._forget_rank(number)
        if number in self._workers:
            self._workers.pop(number).close()
        self._emit(e.WorkerLost(worker=number, ending=ending, killed=killed))

    def _exiting(self, number: int, ending: Ending) -> None:
        """Report why a process is exiting by itself. Its end may come too late for the root cause analysis."""
        self._emit(e.WorkerLost(worker=number, ending=ending, killed=False, certain=False))

    def _call_failed(self, number: int, error: Exception) -> None:
        """Handle a failed call to a worker. The failure may arrive before `Deaths` notices the exit."""
        ending = ending_from(error)
        watched = number in self._deaths
        if number in self._workers and not watched:
            self._lost(number, ending)
        # The process may still run. Or Ray's memory monitor has killed it, of which the kernel reports only SIGKILL.
        elif (watched and not isinstance(error, WorkerGoneError)) or ending.kind is EndKind.OUT_OF_MEMORY:
            self._emit(e.WorkerLost(worker=number, ending=ending, certain=False))

    # -- heartbeats --------------------------------------------------------------------------------------------------

    async def _heartbeat(self, number: int) -> bool:
        """Relay a worker's heartbeat to the coordinator, and kill the worker if it has been replaced.

        The reply may overtake `KillWorkers`, which first collects evidence for the root cause. So that gets its time.
        """
        if await self._relay.beat(number):
            asyncio.get_running_loop().call_later(LONGEST_WINDOW, self._deaths.end, number, REPLACED)
        return True

    # -- running ranks -----------------------------------------------------------------------------------------------

    def _follow(self, number: int, worker: NodeWorker, assignment: do.Assignment, run: RunConfig) -> None:
        """Start to follow the output and the steps of a rank that has joined."""
        rank = JoinedRank(
            number=number,
            worker=worker,
            assignment=assignment,
            run_id=run.run_id,
            folder=rank_folder(self._config.log_dir, run.run_id, assignment.generation, assignment.rank),
            exit_record=self._deaths.exit_record(number),
        )
        self._follow_output(rank)
        if rank.exit_record is not None:
            self._steps.watch(
                number, rank.exit_record, generation=assignment.generation, node_rank=assignment.node_rank
            )
        for plugin in self._plugins:
            if plugin.rank_joined is not None:
                plugin.rank_joined(rank)

    def _follow_output(self, rank: JoinedRank) -> None:
        """Follow the files of the streams that the console shows, unless a plugin captures them."""
        shown = sources(self._config.logs, self._config.command.role, rank.assignment, socket.gethostname())
        captured: list[Source] = []
        for plugin in self._plugins:
            if plugin.capture_output is not None:
                captured += plugin.capture_output(rank, shown)
        for source in shown:
            if source not in captured:
                self._output.follow(source, os.path.join(rank.folder, f"{source.stream}.log"))

    def _forget_rank(self, number: int) -> RankSteps:
        """Stop following a rank, and return its steps. Call this before reporting that the rank has ended."""
        steps = self._steps.forget(number)
        for plugin in self._plugins:
            if plugin.rank_ended is not None:
                plugin.rank_ended(number)
        return steps


def _for_this_node(config: WorkerConfig, node: str, token: str) -> WorkerConfig:
    """Create the agent's folder, and return this node's config, which can be unpickled without importing Ray."""
    home_env = config.home_env if config.home == (node, os.getuid()) else {}
    return replace(
        config,
        token=token,
        coordinator=None,
        ray_options={},
        plugin_settings=dict(config.plugin_settings),
        copied_env={**config.copied_env, **home_env},
        log_dir=config.log_dir or log_root(),
        directory=run_folder(config.spec.run_id, token),
        host=ray.util.get_node_ip_address(),
        raylet=do.Process(os.getppid(), start_time(os.getppid()) or 0),
    )


def _initial_env() -> dict[str, str]:
    """Return the environment with the node's GPU masks. Ray 2.55 empties them in an actor that has no GPUs."""
    try:
        return dict(psutil.Process().environ())
    except psutil.AccessDenied:  # the process isn't dumpable, as when its Python has file capabilities
        return dict(os.environ)


def _end_with(raylet: do.Process) -> None:
    """Exit when the raylet dies, which Ray 2.60's async actors don't do by themselves. The reaper cleans up."""
    with Watch(raylet) as watch:
        while not watch.wait(3600):
            pass
    os._exit(1)
