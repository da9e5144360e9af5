"""The node agent: the Ray actor that starts, monitors and kills the workers of one run on one node.

The driver forwards the coordinator's commands to the agent in batches, and collects the resulting events
(`driver_link.py`). The agent makes no decisions about ranks or generations. It imports neither torch nor the user's
code, so it starts quickly and stays responsive whatever the training program does.

The life of a worker
--------------------

Each stage begins with a command, and the agent reports its outcome with events:

    command        the agent ...                              events
    StartWorker    starts a process, which imports torch      WorkerStarted, WorkerReady
    ImportEarly    lets the spare import more libraries       WorkerReady
    Promote        turns the spare into a rank, and runs it   WorkerJoined, WorkerReturned
    Notify         asks the rank to save, and perhaps exit    NoticeIgnored, if the rank doesn't poll for notices
    StopWorkers    sends the rank a signal such as SIGTERM
    KillWorkers    kills the process                          WorkerLost

The agent is an async actor, and its state belongs to one event loop. A command handler never waits: it starts a
background task for any slow work, so that a stuck worker can't delay the command that kills it. A worker may die at any
time, so a command can name a worker that no longer exists. The handlers skip such workers, because their loss has
already been reported.

How failures are reported
-------------------------

1. The worker is alive and describes its own failure, such as an exception in train_fn, with an `Ending`. The agent
   emits `WorkerFailed`. Within the agent, a failure before training is raised as a `WorkerFailedError`.
2. The worker's process dies. `deaths.py` determines the cause, and the agent emits `WorkerLost`.
3. A call to the worker raises any other exception. This is usually a side effect of case 2, which gives the more
   precise cause. `_handle_call_error` decides whether the exception needs an event of its own.

If the agent itself dies, its reaper kills the processes that remain (`reaper.py`). The driver then starts another
agent on the node. The successive agents of a node are called incarnations.

Start reading at `_execute_batch`, then follow `_start_and_prepare`, `_run_rank` and `_kill_workers`. Plugins extend
these steps through the hooks in `hooks.py`.
"""

from __future__ import annotations

import asyncio
import functools
import os
import pickle
import shutil
import socket
import threading
import traceback
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.root_cause import LONGEST_WINDOW
from raylaunch._internal.core.node.cleanup_directories import clean_directory
from raylaunch._internal.core.node.deaths import DeathMonitor
from raylaunch._internal.core.node.driver_link import DriverLink, OutputReader
from raylaunch._internal.core.node.gpu_probe import DeviceProbes
from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices, JoinedRank
from raylaunch._internal.core.node.log_files import create_log_files
from raylaunch._internal.core.node.processes import ProcessHandle, exits_within, wait_for_relays
from raylaunch._internal.core.node.rank_output import Output, sources
from raylaunch._internal.core.node.rank_requests import HeartbeatForwarder, RequestServer
from raylaunch._internal.core.node.ray_errors import ending_from
from raylaunch._internal.core.node.reaper import claim_directory, kill_earlier_agents, start_reaper
from raylaunch._internal.core.node.steps import StepMonitor
from raylaunch._internal.core.node.worker import NodeWorker, WorkerFailedError, WorkerGoneError, WorkerKind, check_reply
from raylaunch._internal.core.plugin_loader import plugin_modules, process_modules
from raylaunch._internal.core.protocol.commands import (
    Assignment,
    CleanupDirectory,
    Command,
    ImportEarly,
    KillWorkers,
    Notify,
    Process,
    Promote,
    StartWorker,
    StopWorkers,
)
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.control_page import write_notice
from raylaunch._internal.core.protocol.events import (
    CudaDelayed,
    MemoryExhausted,
    NoticeIgnored,
    WorkerFailed,
    WorkerJoined,
    WorkerLost,
    WorkerReady,
    WorkerReturned,
    WorkerStarted,
)
from raylaunch._internal.core.protocol.exit_record import REPLACED
from raylaunch._internal.core.protocol.inline import from_pieces
from raylaunch._internal.core.protocol.messages import AgentEvent, AgentReply, CommandBatch, UserMessage
from raylaunch._internal.core.protocol.rank_command import NODE_COMMAND_FILE
from raylaunch._internal.core.protocol.rank_link import control_page_path
from raylaunch._internal.core.protocol.worker_calls import describe_exit_timeout
from raylaunch._internal.core.system import cuda_driver, host_names, shared_folders
from raylaunch._internal.core.system.background import Background, forward_errors, restart_thread_after_errors
from raylaunch._internal.core.system.cgroups import count_oom_kills, usable_cpus
from raylaunch._internal.core.system.env import (
    FAKE_GPUS,
    JOB_DIRECTORY,
    THREADS,
    device_order,
    node_sort_name,
    requested_node_rank,
    rocm_conflict,
)
from raylaunch._internal.core.system.paths import (
    agent_directory_path,
    import_record_path,
    log_root,
    make_agent_directory,
)
from raylaunch._internal.core.system.procfs import ancestors, initial_environ, own_process, start_time, status_fields
from raylaunch._internal.core.system.run_folders import link_latest, remove_old_logs
from raylaunch._internal.core.system.versions import versions
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.checks import other_accelerator
from raylaunch._internal.options.node_names import matching_exclusion
from raylaunch._internal.options.user_env import OTHER_DEVICE_MASKS
from raylaunch._internal.text import short_id

if TYPE_CHECKING:
    from ray.util.placement_group import PlacementGroup

#: The user is warned when a rank has waited this many seconds for the previous process on its GPUs to exit.
GPU_WAIT_WARNING_SECONDS = 5.0
#: The pause before `cuInit` is tried again after a transient error, in seconds.
CUDA_RETRY_SECONDS = 2.0
#: If an actor survives SIGKILL for this many seconds, the agent calls `ray.kill`, which frees the actor's resources.
RAY_KILL_DELAY = 5.0
#: How long the end of a run waits for the workers that Ray is killing, in seconds. The agent then sends SIGKILL.
DISMISSAL_TIMEOUT = 2.0
#: The value of `WorkerFailed.generation` for a worker that was never promoted.
_NO_GENERATION = 0


@dataclass(frozen=True)
class _FailedRank:
    """The exception of a failed rank, which the agent keeps in case the driver asks for it."""

    generation: int
    pickled_exception: bytes | None


class NodeAgent:
    """The agent of one node. The driver calls the public methods through Ray.

    Args:
        node: Ray's id of this node.
        incarnation: The number of this agent. Numbers start at 1, and a replacement agent has a higher number.
        coordinator: The handle of the coordinator actor.
        plugin_settings: See `WorkerConfig.plugin_settings`.
        pieces: The rest of the `WorkerConfig`. See `protocol/inline.py`.
    """

    def __init__(
        self, node: str, incarnation: int, coordinator: Any, plugin_settings: dict[str, Any], *pieces: bytes
    ) -> None:
        config: WorkerConfig = replace(from_pieces(pieces), plugin_settings=plugin_settings)
        shared_folders.trust(config.driver_user)
        agent_process = own_process()

        # The agent recognizes its processes by a token in their environment, and by their files in its directory. Each
        # incarnation has its own token and directory, so it can't mistake another incarnation's processes for its own.
        earlier_tokens = [f"{config.token}.{number}" for number in range(1, incarnation)]
        run_id = config.spec.run_id
        self._earlier_directories = {token: agent_directory_path(run_id, token) for token in earlier_tokens}
        config = _make_node_config(config, token=f"{config.token}.{incarnation}")
        self._config = config
        self._directory = config.directory
        self._node = node
        self._host = config.host
        claim_directory(self._directory, agent_process)

        self._driver = DriverLink(self._execute_batch)
        forward_errors(self._emit_own_error)
        self._output = OutputReader()
        self._workers: dict[int, NodeWorker] = {}
        self._oom_kills = count_oom_kills()

        # The reaper and a forkserver each need CPU time to start. The first ranks wait for
        # both, so they start in parallel.
        with ThreadPoolExecutor(1) as executor:
            reaper = executor.submit(start_reaper, config, agent_process)
            try:
                self._plugins, self._worker_kind = self._load_plugins_and_workers()
                requests = {name: handler for plugin in self._plugins for name, handler in plugin.requests.items()}
                self._requests = RequestServer(
                    coordinator, config, self._emit, heartbeat=self._handle_heartbeat, plugin_handlers=requests
                )
                reaper.result()
            finally:
                if reaper.exception() is not None:  # Without a reaper, nothing else would remove the directory.
                    shutil.rmtree(self._directory, ignore_errors=True)

        self._deaths = DeathMonitor(
            config.token, self._directory, self._worker_kind, on_lost=self._emit_lost, on_exiting=self._emit_exiting
        )
        self._heartbeats = HeartbeatForwarder(
            coordinator,
            node=node,
            address=config.coordinator_node,
            unreachable_timeout=config.spec.unreachable_seconds,
            kill_workers=self._deaths.kill_all_with_reason,
        )
        self._device_probes = DeviceProbes(config.spec.bundle_resources.get("GPU", 0.0))
        # Ray 2.55 empties CUDA_VISIBLE_DEVICES in the `os.environ` of an actor that has no GPUs.
        self._initial_env = initial_environ()
        self._earlier_agents_cleanup: asyncio.Task[None] | None = None
        self._cuda_probe: asyncio.Future[int] | None = None
        #: The failed ranks of the current and the previous generation, by worker id.
        self._failed_ranks: dict[int, _FailedRank] = {}
        #: See `CommandBatch.function`.
        self._function: Any = None
        after_poll = [plugin.steps_polled for plugin in self._plugins if plugin.steps_polled is not None]
        self._steps = StepMonitor(config.spec.timeouts.hang, self._emit, after_poll)
        self._background = Background()
        #: The kills that are waiting for a plugin's `before_kill` hook.
        self._pending_kills = Background()

        self._handlers: dict[type[Command], Callable[[Any, CommandBatch], None]] = {
            StartWorker: self._start_worker,
            ImportEarly: self._import_early,
            Promote: self._promote,
            Notify: self._notify,
            StopWorkers: self._stop_workers,
            KillWorkers: self._kill_workers,
        }
        plugin_handlers = {kind: handler for plugin in self._plugins for kind, handler in plugin.commands.items()}
        self._other_handlers = {**plugin_handlers, **self._worker_kind.command_handlers()}

        # Look up the package versions last, while the forkservers are busy with their imports.
        self._versions = versions()
        threading.Thread(
            target=_exit_when_raylet_dies, args=(config.raylet,), name="raylaunch-raylet", daemon=True
        ).start()

    def _load_plugins_and_workers(self) -> tuple[list[AgentHooks], WorkerKind]:
        services = AgentServices(
            config=self._config,
            node=self._node,
            workers=self._workers,
            driver=self._driver,
            emit=self._emit,
            output=self._output,
            call_failed=self._handle_call_error,
            emit_exiting=self._emit_exiting,
            wait_for_gpu_release=self._wait_for_gpu_release,
        )
        # The plugins come first, because they remove their settings from the config that the workers receive.
        plugins = [module.hooks(services) for module in plugin_modules(self._config.spec.plugins, "agent")]
        (workers_module,) = process_modules([self._config.worker_package], "agent")
        return plugins, workers_module.worker_kind(services)

    # -- called by the driver ----------------------------------------------------------------------------------------

    async def apply(self, batch: CommandBatch) -> None:
        """Execute a batch of commands. See `DriverLink.apply`."""
        self._driver.apply(batch)

    async def last_applied(self) -> int:
        return self._driver.last_applied

    async def next_reply(self, received: int, initial_batches: Sequence[CommandBatch]) -> AgentReply:
        """Wait for new events, and return them. See `DriverLink.next_reply`.

        The driver passes its first commands in `initial_batches`, which saves one call of `apply` per node.
        """
        if initial_batches:  # An earlier agent's processes must not remain, even if this agent never starts a worker.
            self._background.start(self._clean_up_earlier_agents())
        for batch in initial_batches:
            self._driver.apply(batch)
        return await self._driver.next_reply(received)

    async def result(self, worker: int) -> Any:
        """Collect the return value of a rank.

        Returns:
            A list with the ObjectRef of the value as its only item, or an `Ending` if the value can't be sent, or None
            if the worker is gone.
        """
        if worker not in self._workers:
            return None
        rank = self._workers[worker]
        try:
            result = await rank.result()
            await self._wait_for_exit(rank)
        except Exception as error:
            self._handle_call_error(worker, error)
            return None
        return result if isinstance(result, Ending) else [result]

    async def _wait_for_exit(self, rank: NodeWorker) -> None:
        """Give a rank's exit handlers `timeouts.exit`. They may wait for something that never ends."""
        timeout = self._config.spec.timeouts.exit
        try:
            await asyncio.wait_for(rank.finish(), timeout)
        except asyncio.TimeoutError:
            warning = describe_exit_timeout(rank.rank_label, unfinished="exit handlers", timeout=timeout)
            self._emit(UserMessage(warning))

    async def exception(self, worker: int) -> bytes | None:
        """Return the pickled exception of a rank that failed in the current or previous generation, or None."""
        failed_rank = self._failed_ranks.get(worker)
        return None if failed_rank is None else failed_rank.pickled_exception

    async def clean_directory(self, directory: CleanupDirectory) -> None:
        await asyncio.to_thread(clean_directory, directory)

    async def next_output(self, batches_shown: int) -> Output | None:
        """Wait for the next batch of rank output for the driver's console. See `OutputReader.next`."""
        return await self._output.next(batches_shown)

    async def end(self, seconds: float, *, at_once: bool) -> list[int]:
        """Kill all processes of the run on this node, and remove the agent's directory.

        Args:
            seconds: How long to wait for a process to exit after SIGKILL.
            at_once: Whether to kill scripts immediately. Otherwise they have `timeouts.shutdown` to exit after SIGTERM.

        Returns:
            The pids of the processes that are still alive.
        """
        loop = asyncio.get_running_loop()
        await self._deaths.wait_for_exits(self._dismiss(list(self._workers)), seconds=DISMISSAL_TIMEOUT)
        for worker in self._workers.values():
            worker.close()
        surviving_pids = await self._deaths.kill_workers_and_wait(seconds)
        await self._worker_kind.close(at_once=at_once)
        surviving_pids += await self._deaths.kill_descendants_and_wait(seconds)
        await self._clean_up_earlier_agents()
        await wait_for_relays(self._directory)
        for plugin in self._plugins:
            plugin.close()

        shutil.rmtree(self._directory, ignore_errors=True)
        self._output.end()
        # If Ray shuts this actor down gracefully, asyncio would log each pending task on the driver's console.
        loop.set_exception_handler(lambda *_: None)
        return surviving_pids

    # -- commands ----------------------------------------------------------------------------------------------------

    def _execute_batch(self, batch: CommandBatch) -> None:
        """Call the handler of each command in a batch."""
        if batch.function is not None:
            self._function = batch.function

        for command in batch.commands:
            try:
                if type(command) in self._handlers:
                    self._handlers[type(command)](command, batch)
                else:
                    self._other_handlers[type(command)](command)
            except Exception:
                # Continue, because the driver won't resend the batch, and a later command may have to kill ranks.
                summary = f"the agent on {socket.gethostname()} failed to execute {type(command).__name__}"
                self._emit(UserMessage(f"{summary}:\n{traceback.format_exc()}"))

    def _start_worker(self, command: StartWorker, batch: CommandBatch) -> None:
        placement_group = batch.groups[command.group]
        worker = self._worker_kind.create(command, placement_group)
        self._workers[command.worker] = worker
        self._background.start(self._start_and_prepare(command, worker, placement_group))
        self._background.start(worker.keep_spare_running())

    async def _start_and_prepare(
        self, command: StartWorker, worker: NodeWorker, placement_group: PlacementGroup
    ) -> None:
        worker_id = command.worker
        try:
            await self._clean_up_earlier_agents()
            await self._requests.serve()
            # The probe claims all GPUs of the bundle, so it must run before the actor claims its share.
            devices = await self._device_probes.bundle_devices(placement_group, command.group, command.bundle)
            process = await worker.start()
            self._register_process(worker_id, worker, process, devices)
        except WorkerFailedError as failure:
            self._emit_lost(worker_id, failure.ending)
            return
        except Exception as error:
            self._handle_call_error(worker_id, error)
            return

        try:
            reply, node_problem = await asyncio.gather(worker.prepare(), self._diagnose_node(command, process, devices))
            # An unhealthy node takes precedence, because it may be the reason why the worker failed to prepare.
            worker.port = check_reply(reply if node_problem is None else node_problem)
        except WorkerFailedError as failure:
            self._emit(WorkerFailed(worker=worker_id, generation=_NO_GENERATION, ending=failure.ending))
        except Exception as error:
            self._handle_call_error(worker_id, error)
        else:
            self._emit(WorkerReady(worker=worker_id, port=worker.port))

    async def _clean_up_earlier_agents(self) -> None:
        """Wait until the processes of earlier incarnations are gone. All callers share one cleanup task."""
        if self._earlier_agents_cleanup is None:
            # A script may be saving after SIGTERM. Its forkserver outlives the agent for up to `timeouts.shutdown`.
            grace_seconds = 0.0 if self._config.calls_function else self._config.spec.timeouts.shutdown
            cleanup = asyncio.to_thread(kill_earlier_agents, self._earlier_directories, grace_seconds)
            self._earlier_agents_cleanup = asyncio.get_running_loop().create_task(cleanup)
        await asyncio.shield(self._earlier_agents_cleanup)

    def _register_process(self, worker_id: int, worker: NodeWorker, process: Process, devices: tuple[str, ...]) -> None:
        self._deaths.watch(worker_id, process)
        self._heartbeats.start()
        event = WorkerStarted(
            worker=worker_id,
            node=self._node,
            host=self._host,
            pid=process.pid,
            pid_started=process.started,
            versions=self._versions,
            devices=devices,
            own_devices=worker.own_devices,
            device_order=device_order(self._initial_env) if devices else (),
            cpus=usable_cpus(),
            node_rank=requested_node_rank(self._initial_env),
            hostname=socket.gethostname(),
            master_addr="" if self._config.has_master_addr is None else self._config.command.master_addr,
            has_master_addr=bool(self._config.has_master_addr),
            sort_name=node_sort_name(self._initial_env, hostname=socket.gethostname()),
        )
        self._emit(event)

    def _import_early(self, command: ImportEarly, _: CommandBatch) -> None:
        if command.worker not in self._workers:
            return
        record = import_record_path(self._config.directory, rank=command.rank, generation=command.generation)
        self._background.start(self._run_early_imports(command.worker, self._workers[command.worker], record))

    async def _run_early_imports(self, worker_id: int, worker: NodeWorker, record: Path) -> None:
        """Make a spare import the libraries in a rank's import record, and report that the spare is ready again."""
        try:
            pinned_fields = await worker.import_early(record)
        except WorkerFailedError as failure:
            self._emit(WorkerFailed(worker=worker_id, generation=_NO_GENERATION, ending=failure.ending))
        except Exception as error:
            self._handle_call_error(worker_id, error)
        else:
            self._emit(WorkerReady(worker=worker_id, port=worker.port, pinned=pinned_fields))

    async def _diagnose_node(self, command: StartWorker, process: Process, devices: tuple[str, ...]) -> Ending | None:
        """Return an `Ending` that explains why the run must not use this node, or None if the node is usable."""
        node_label = f"node {socket.gethostname()} ({self._host}, id {short_id(self._node)})"

        # A node in `exclude_nodes` can receive workers if it joined the cluster after the run began.
        excluded_name = matching_exclusion(
            self._config.spec.exclude_nodes, self._node, self._host, socket.gethostname()
        )
        if excluded_name:
            message = f"{node_label} is in exclude_nodes, as {excluded_name}"
            return Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNHEALTHY_NODE)

        conflict = rocm_conflict(self._initial_env, devices)
        if conflict:
            return Ending(EndKind.CANNOT_WORK, message=f"{node_label} {conflict}", _cause=Cause.UNFIT_NODE)

        if self._config.command.refuses_gpu_nodes and await self._has_gpus():
            message = (
                f"{node_label} has GPUs, but Ray managed none at the launch, so the ranks would train on CPUs. If the"
                " node has joined later, use --use-gpu to wait for GPUs. Otherwise, start Ray there with --num-gpus=N,"
                " or request GPUs from Slurm with --gpus-per-node. To train on CPUs, use --no-use-gpu"
                " (use_gpu=False in a LaunchConfig)"
            )
            return Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNFIT_NODE)

        if self._config.command.refuses_gpu_nodes and (name := await asyncio.to_thread(_accelerator_of, self._node)):
            message = (
                f"{node_label} has the resource {name}, but the workers reserve none, so they would train on CPUs. Use"
                f" --resources-per-worker={name}=1 to wait for such nodes, or --no-use-gpu to train on CPUs"
            )
            return Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNFIT_NODE)

        error_code = await self._cuda_error(devices)
        if error_code:
            message = f"on {node_label}, {cuda_driver.describe(error_code)}; {cuda_driver.remedy(error_code)}"
            return Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNHEALTHY_NODE)

        for plugin in self._plugins:
            if plugin.check_node is not None and (ending := await plugin.check_node(command, process, devices)):
                return ending
        return None

    async def _has_gpus(self) -> bool:
        """Return whether a process without a GPU mask could use a GPU on this node."""
        if os.environ.get(FAKE_GPUS):  # CUDA doesn't know the fake GPUs of a `LocalCluster`.
            return bool(device_order(self._initial_env))
        if self._cuda_probe is None:
            environ = self._config.process_env()
            self._cuda_probe = asyncio.get_running_loop().run_in_executor(None, cuda_driver.search_gpus, environ)
        return await asyncio.shield(self._cuda_probe) == cuda_driver.CUDA_SUCCESS

    async def _cuda_error(self, devices: tuple[str, ...]) -> int:
        """Return the error code of `cuInit` on this node, or 0. A success is cached to keep recoveries fast."""
        if not devices or os.environ.get(FAKE_GPUS):
            return 0
        if self._cuda_probe is None or (self._cuda_probe.done() and self._cuda_probe.result()):
            self._cuda_probe = asyncio.create_task(self._wait_for_cuda(devices))
        return await asyncio.shield(self._cuda_probe)

    async def _wait_for_cuda(self, devices: tuple[str, ...]) -> int:
        """Repeat `cuInit` for a limited time while its error is transient, and return the last error code, or 0."""
        environ = {**self._config.process_env(), "CUDA_VISIBLE_DEVICES": ",".join(devices)}
        # The other half of the timeout remains for starting workers on another node.
        seconds = self._config.spec.timeouts.start / 2
        deadline = Deadline(seconds)

        error_code = await asyncio.to_thread(cuda_driver.probe, environ)
        if error_code in cuda_driver.TRANSIENT_ERRORS:
            problem = f"{cuda_driver.describe(error_code)}; if this lasts, {cuda_driver.remedy(error_code)}"
            self._emit(CudaDelayed(node=self._node, problem=problem, seconds=seconds))
        while error_code in cuda_driver.TRANSIENT_ERRORS and not deadline.has_passed:
            await asyncio.sleep(CUDA_RETRY_SECONDS)
            error_code = await asyncio.to_thread(cuda_driver.probe, environ)
        return error_code

    def _promote(self, command: Promote, batch: CommandBatch) -> None:
        """Turn spares into the ranks of a new generation, and discard the exceptions and logs of old generations."""
        generation = command.first.generation
        self._failed_ranks = {
            worker_id: rank for worker_id, rank in self._failed_ranks.items() if rank.generation >= generation - 1
        }

        # The unreserved GPUs come last, so that LOCAL_RANK remains the index of the rank's own GPU.
        gpu_count = self._config.command.visible_gpus
        node_mask = device_order(self._initial_env)
        node_devices = node_mask[:gpu_count] or tuple(map(str, range(gpu_count)))
        devices = tuple(dict.fromkeys([*command.first.devices, *node_devices]))
        # A needless mask would defeat a script's `setdefault` or `load_dotenv`. A function can't choose its GPUs.
        sees_all_gpus = gpu_count > 0 and not node_mask and devices == node_devices
        needs_mask = not sees_all_gpus or self._config.calls_function
        command = replace(command, first=replace(command.first, devices=devices, needs_mask=needs_mask))

        self._worker_kind.begin_generation(generation)
        for worker_id, assignment in command.assignments():
            if worker_id in self._workers:
                self._background.start(self._run_rank(worker_id, self._workers[worker_id], assignment, batch.shards))

        # In a hanging log directory, these calls would use up the pool of threads that also kills the ranks.
        threading.Thread(target=link_latest, args=(self._config.log_folder,), daemon=True).start()
        threading.Thread(target=remove_old_logs, args=(self._config.log_folder, generation), daemon=True).start()

    async def _run_rank(self, worker_id: int, worker: NodeWorker, assignment: Assignment, shards: Any) -> None:
        """Promote one worker, wait until its function or script has finished, and report the outcome."""
        generation = assignment.generation
        try:
            worker.rank_label = f"rank {assignment.rank} on {socket.gethostname()}"
            if not self._config.calls_function:
                # A script's `join` terminates the earlier ranks, whose evidence a plugin may still be saving.
                await self._pending_kills.finish(seconds=None)
            await self._wait_for_gpu_release(assignment.predecessors, worker.rank_label)
            worker.files = await create_log_files(self._config, assignment, emit=self._emit)
            worker.end_spare_phase()
            await worker.join(assignment, function=self._function, shards=shards)
            self._emit(WorkerJoined(worker=worker_id, generation=generation))
            self._monitor_rank(worker_id, worker, assignment)
            ending = await worker.run()
        except WorkerFailedError as failure:
            ending = failure.ending
        except Exception as error:
            self._handle_call_error(worker_id, error)
            return

        steps = self._steps.forget(worker_id)
        if ending.kind is EndKind.RETURNED:
            self._emit(WorkerReturned(worker=worker_id, generation=generation, left=steps.left))
        else:
            self._failed_ranks[worker_id] = _FailedRank(generation=generation, pickled_exception=worker.exception)
            self._emit(WorkerFailed(worker=worker_id, generation=generation, ending=ending))

    async def _wait_for_gpu_release(self, predecessors: Sequence[Process], waiter: str) -> None:
        """Wait until the processes that previously used a slot's GPUs have exited.

        A process may hold its GPU memory for a while even after SIGKILL, so a new rank could run out of memory. The
        memory also stays allocated until the process's forks have exited, such as the workers of a DataLoader. The
        coordinator doesn't know these forks, and forgets a worker that has exited, so the wait includes the orphans of
        all dead workers on this node. A script waits for the sessions of earlier ranks in `NodeWorker.join`.

        Args:
            predecessors: The earlier processes of the slot.
            waiter: The subject of the messages to the user, such as "rank 3 on host-a".

        Raises:
            WorkerFailedError: A process is still alive when the timeout expires.
        """
        if not self._config.use_gpu:
            return

        deadline = Deadline(self._config.slot_seconds)
        await self._wait_for_gpu_holders(predecessors, waiter=waiter, deadline=deadline)
        orphans = await self._deaths.remaining_orphans(deadline=deadline)
        await self._wait_for_gpu_holders(orphans, waiter=waiter, deadline=deadline)

    async def _wait_for_gpu_holders(self, processes: Sequence[Process], *, waiter: str, deadline: Deadline) -> None:
        for process in processes:
            seconds_until_warning = min(GPU_WAIT_WARNING_SECONDS, deadline.remaining)
            if await exits_within(process, seconds_until_warning):
                continue

            warning = f"{waiter} is waiting for process {process.pid} to exit and release its GPU memory"
            self._emit(UserMessage(warning))
            if not await exits_within(process, deadline.remaining):
                message = f"{waiter} can't start: process {process.pid} still holds its GPU after SIGKILL"
                raise WorkerFailedError(Ending(EndKind.CANNOT_WORK, message=message))

    def _notify(self, command: Notify, _: CommandBatch) -> None:
        """Write a notice to the control page of each rank, and report if a rank never checks for notices."""
        exit_records = [self._deaths.exit_record(worker_id) for worker_id in command.workers]
        pages = [control_page_path(record) for record in exit_records if record is not None]
        delivered = [write_notice(page, command) for page in pages]
        self._steps.watch_save(until_exit=command.leaves)
        if not all(delivered):
            self._emit(NoticeIgnored(generation=command.generation, leaves=command.leaves))

    def _stop_workers(self, command: StopWorkers, _: CommandBatch) -> None:
        for worker_id in command.workers:
            if worker_id in self._workers:
                self._workers[worker_id].stop(command.seconds, command.signal)

    def _kill_workers(self, command: KillWorkers, batch: CommandBatch) -> None:
        """Kill workers. A plugin may delay the kill of a worker, for example to record its stack first."""
        if command.delay:
            asyncio.get_running_loop().call_later(command.delay, self._kill_workers, replace(command, delay=0.0), batch)
            return

        hooks = [plugin.before_kill for plugin in self._plugins if plugin.before_kill is not None]
        ready_to_kill = []
        for worker_id in command.workers:
            hook_results = [hook(worker_id, command) for hook in hooks]
            pending = [work for work in hook_results if work is not None]
            if pending:
                self._pending_kills.start(self._kill_after(pending, worker_id, collect_errors=command.collect_errors))
            else:
                ready_to_kill.append(worker_id)
        self._kill_now(ready_to_kill, collect_errors=command.collect_errors)

    async def _kill_after(self, pending: Sequence[Awaitable[None]], worker_id: int, *, collect_errors: bool) -> None:
        """Kill a worker once the plugins' pending work has finished or failed."""
        try:
            for work in pending:
                await work
        finally:
            self._kill_now([worker_id], collect_errors=collect_errors)

    def _kill_now(self, workers: list[int], *, collect_errors: bool) -> None:
        for worker_id in workers:
            worker = self._workers.get(worker_id)
            if worker is None:
                continue
            if worker_id not in self._deaths:  # The worker is still starting, so there is no process to signal yet.
                worker.close()
            elif not self._config.calls_function:
                # A script runs in a separate process. Terminate it now, without waiting for the worker to exit.
                worker.stop(self._config.spec.timeouts.shutdown)
        self._background.start(self._kill_processes(workers, collect_errors=collect_errors))

    async def _kill_processes(self, workers: list[int], *, collect_errors: bool) -> None:
        """Send SIGKILL to the workers' processes, and later release the resources of any actor that survives."""
        self._dismiss(workers)
        # A script's rank is terminated instead, and reports its error by exiting.
        await self._deaths.kill(workers, collect_errors=collect_errors and self._config.calls_function)

        # A process that is stuck in the kernel (state D) survives SIGKILL, and Ray would keep its resources reserved.
        await asyncio.sleep(RAY_KILL_DELAY)
        for worker_id in workers:
            if worker_id in self._workers:
                self._workers[worker_id].kill_actor()

    def _dismiss(self, workers: list[int]) -> list[int]:
        """Call `NodeWorker.dismiss`, and return the workers that Ray is now ending."""
        dismissed = [worker for worker in workers if worker in self._workers and self._workers[worker].dismiss()]
        self._deaths.expect_exits(dismissed)
        return dismissed

    # -- events ------------------------------------------------------------------------------------------------------

    def _emit(self, event: AgentEvent) -> None:
        # These events may finish the run, after which the driver would miss any messages that plugins have buffered.
        if isinstance(event, (WorkerReturned, WorkerFailed, WorkerLost)):
            for plugin in self._plugins:
                plugin.worker_ended(event.worker)
            self._report_oom_kills()
        self._driver.emit(event)

    def _report_oom_kills(self) -> None:
        """Report the kernel's new kills. They look like any other SIGKILL, and may also hit a rank's child."""
        oom_kills = count_oom_kills()
        if oom_kills > self._oom_kills:
            self._oom_kills = oom_kills
            self._driver.emit(MemoryExhausted(node=self._node))

    def _emit_own_error(self, summary: str, text: str) -> None:
        """Show an error of this agent to the user, unless any agent has reported the same error before."""
        self._emit(UserMessage(f"in the agent on {socket.gethostname()}, {text}", topic=summary))

    def _emit_lost(self, worker_id: int, ending: Ending, killed: bool | None = None) -> None:
        """Remove a worker whose process has exited, and report the loss. See `WorkerLost.killed` for `killed`."""
        self._steps.forget(worker_id)
        if worker_id in self._workers:
            self._workers.pop(worker_id).close()
        self._emit(WorkerLost(worker=worker_id, ending=ending, killed=killed))

    def _emit_exiting(self, worker_id: int, ending: Ending) -> None:
        """Report why a process is exiting, without waiting for the exit to complete.

        An exit can take seconds, and by then the coordinator may have chosen another failure as the root cause.
        """
        self._emit(WorkerLost(worker=worker_id, ending=ending, killed=False, certain=False))

    def _handle_call_error(self, worker_id: int, error: Exception) -> None:
        """Report the exception from a call to a worker, unless `DeathMonitor` will report the failure more precisely.

        The exception may arrive before or after `DeathMonitor` notices that the process has exited.
        """
        ending = ending_from(error)
        is_watched = worker_id in self._deaths
        if worker_id in self._workers and not is_watched:
            self._emit_lost(worker_id, ending)
            return

        may_still_run = is_watched and not isinstance(error, WorkerGoneError)
        # Only Ray's error reveals a kill by Ray's memory monitor. The kernel reports a plain SIGKILL.
        if may_still_run or ending.kind is EndKind.NODE_OUT_OF_MEMORY:
            self._emit(WorkerLost(worker=worker_id, ending=ending, certain=False))

    # -- heartbeats --------------------------------------------------------------------------------------------------

    async def _handle_heartbeat(self, worker_id: int) -> bool:
        """Forward a worker's heartbeat to the coordinator, and return True, which renews the worker's lease.

        If the coordinator replies that the worker has been replaced, the agent kills the worker, but only after a
        delay. A `KillWorkers` command may still be on its way, and that command needs the worker alive in order to
        collect evidence about the root cause.
        """
        self._report_oom_kills()  # Otherwise, an old kill would seem to explain the next failure.
        reply = await self._heartbeats.send_heartbeat(worker_id)
        if reply.is_replaced:
            asyncio.get_running_loop().call_later(LONGEST_WINDOW, self._deaths.kill_with_reason, worker_id, REPLACED)
        return True

    # -- running ranks -----------------------------------------------------------------------------------------------

    def _monitor_rank(self, worker_id: int, worker: NodeWorker, assignment: Assignment) -> None:
        rank = JoinedRank(
            number=worker_id,
            worker=worker,
            assignment=assignment,
            folder=worker.files.folder,
            exit_record=self._deaths.exit_record(worker_id),
        )
        self._follow_output(rank)
        if rank.exit_record is not None:
            self._steps.watch(
                worker_id, rank.exit_record, generation=assignment.generation, node_rank=assignment.node_rank
            )
        for plugin in self._plugins:
            plugin.rank_joined(rank)

    def _follow_output(self, rank: JoinedRank) -> None:
        """Forward a rank's log files to the driver's console, except for streams that the worker forwards itself."""
        console_sources = sources(self._config.logs, self._config.command.role, rank.assignment, socket.gethostname())
        captured_sources = rank.worker.capture_output(console_sources, rank.folder)
        for source in console_sources:
            if source not in captured_sources:
                self._output.follow(source, os.path.join(rank.folder, f"{source.stream}.log"))


def _make_node_config(config: WorkerConfig, *, token: str) -> WorkerConfig:
    """Create the agent's directory, and return a copy of the config with this node's details filled in.

    The copy contains no Ray objects, so that a process can unpickle it without importing Ray.
    """
    if config.command.is_per_node and JOB_DIRECTORY in os.environ:
        path = Path(os.environ[JOB_DIRECTORY], NODE_COMMAND_FILE)
        command = pickle.loads(path.read_bytes())  # noqa: S301 - the directory is private
        # The driver's command has no directory if the ranks run in Ray's copy of a `working_dir`.
        cwd = command.cwd if config.command.cwd else ""
        command = replace(
            command,
            cwd=cwd,
            master_addr=config.command.master_addr,
            master_port=config.command.master_port,
            client_setup=config.command.client_setup,
            visible_gpus=config.command.visible_gpus,
            refuses_gpu_nodes=config.command.refuses_gpu_nodes,
        )
        config = replace(config, command=command)

    # Variables such as HOME are valid only for the driver's user.
    inherited_locally = config.inherited_locally if config.driver_user == os.getuid() else None
    return replace(
        config,
        token=token,
        inherited=inherited_locally or config.inherited,
        inherited_locally=None,
        node_threads=initial_environ().get(THREADS),
        node_masks={name: value for name, value in initial_environ().items() if name in OTHER_DEVICE_MASKS},
        log_dir=config.log_dir or log_root(),
        directory=make_agent_directory(config.spec.run_id, token),
        host=ray.util.get_node_ip_address(),
        has_master_addr=host_names.is_this_host(config.command.master_addr),
        raylet=_find_raylet(),
    )


def _find_raylet() -> Process:
    """Return the raylet that has started this agent, or the agent's parent if a container hides the raylet.

    Under `uv run`, Ray 2.60 starts each actor through uv, which remains the actor's parent, and outlives the raylet.
    """
    pid = next((pid for pid in ancestors() if status_fields(pid).get("Name") == "raylet"), os.getppid())
    return Process(pid, start_time(pid) or 0)


@restart_thread_after_errors
def _exit_when_raylet_dies(raylet: Process) -> None:
    """Wait until the raylet dies, and then exit. In Ray 2.60, an async actor would otherwise outlive its raylet."""
    with ProcessHandle(raylet) as handle:
        while not handle.wait(3600):
            pass
    os._exit(1)


@functools.cache
def _accelerator_of(node_id: str) -> str | None:
    """Return the name of a node's accelerator other than a GPU, or None. A node's resources never change."""
    return other_accelerator(next((node["Resources"] for node in ray.nodes() if node["NodeID"] == node_id), None))
