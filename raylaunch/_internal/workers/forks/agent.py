"""The agent's part of forked workers: it creates them, and carries out the commands that only scripts need."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from raylaunch._internal.core.node.hooks import AgentServices
from raylaunch._internal.core.node.worker import NodeWorker, WorkerKind
from raylaunch._internal.core.protocol.commands import FindLatest, Process, StartWorker, UseLatest
from raylaunch._internal.core.protocol.events import LatestFound, WorkerFailed
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.core.system.background import Background, result_within
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks.agent_command_worker import CommandWorker
from raylaunch._internal.workers.forks.agent_forkserver import start_forkservers
from raylaunch._internal.workers.forks.agent_function_worker import FunctionFile, FunctionWorker
from raylaunch._internal.workers.forks.agent_sessions import RankSessions
from raylaunch._internal.workers.forks.terminals.agent import NodeTerminals
from raylaunch._internal.workers.forks.terminals.messages import Keys, Resize

if TYPE_CHECKING:
    from ray.util.placement_group import PlacementGroup


def worker_kind(agent: AgentServices) -> WorkerKind:
    return Forks(agent)


class Forks(WorkerKind):
    """Workers that are forks. This object owns the node's forkservers, and the process sessions of the node's ranks.

    The constructor starts the forkservers. If a forkserver dies later and can't be restarted, the agent exits. The
    agent that replaces it tries again, and reports the error.
    """

    def __init__(self, agent: AgentServices) -> None:
        self._config = agent.config
        self._workers = agent.workers
        self._emit = agent.emit
        self._call_failed = agent.call_failed
        self._emit_exiting = agent.emit_exiting
        self._terminals = NodeTerminals(agent.config, output=agent.output, emit=agent.emit)
        self._sessions = RankSessions(
            stop_seconds=self._config.spec.timeouts.shutdown, kill_timeout=self._config.slot_seconds
        )
        #: The forkserver of the workers, followed by that of a script's ranks if they need another forkserver.
        self._forkservers = start_forkservers(self._config, give_up=lambda: os._exit(1))
        self._function_file = FunctionFile(self._config.directory)
        self._background = Background()

    def create(self, command: StartWorker, placement_group: PlacementGroup) -> NodeWorker:  # noqa: ARG002 - forks aren't scheduled
        """Return a new worker, whose process has not started yet."""
        for forkserver in self._forkservers:
            forkserver.needed.set()
        if self._config.calls_function:
            return FunctionWorker(
                command.worker,
                self._config,
                forkserver=self._forkservers[0],
                file=self._function_file,
                on_forked=self._emit_warnings,
            )
        return CommandWorker(
            command.worker,
            self._config,
            store_forkserver=self._forkservers[0].name,
            sessions=self._sessions,
            terminals=self._terminals,
            on_forked=self._emit_warnings,
            on_exiting=self._emit_exiting,
        )

    def command_handlers(self) -> Mapping[type, Callable[[Any], object]]:
        return {
            Keys: self._terminals.write_keys,
            Resize: self._terminals.resize,
            FindLatest: lambda command: self._background.start(self._find_latest(command)),
            UseLatest: self._use_latest,
        }

    def begin_generation(self, generation: int) -> None:
        """Start a task that tells the user if ranks of older generations are slow to exit."""
        self._background.start(self._sessions.emit_older(generation, self._emit))

    def explain_death(self) -> Ending | None:
        """Return the `Ending` for a worker that died with its forkserver, or None if the forkserver is alive."""
        forkserver = self._forkservers[0]
        if forkserver.is_alive():
            return None
        return Ending(EndKind.KILLED, message="its node's forkserver has died", traceback=forkserver.output_tail())

    def owns(self, process: Process) -> bool:
        """Return whether a process belongs to a rank's session, whose members have `timeouts.shutdown` to exit."""
        return process in self._sessions

    def kill_owned_processes(self) -> None:
        self._sessions.kill_all()

    async def close(self, *, at_once: bool) -> None:
        """Terminate the ranks' sessions, and then the forkservers.

        Unless `at_once` is set, the ranks have `timeouts.shutdown` seconds to exit after SIGTERM.
        """
        timeout = 0.0 if at_once else self._config.spec.timeouts.shutdown
        await result_within(self._sessions.terminate_older(), timeout)  # The agent kills the remaining processes.

        loop = asyncio.get_running_loop()
        shutdowns = [loop.run_in_executor(None, forkserver.shut_down, at_once) for forkserver in self._forkservers]
        await asyncio.gather(*shutdowns)

    def _emit_warnings(self) -> None:
        """Tell the user about the modules that the forkservers couldn't preload."""
        for forkserver in self._forkservers:
            while forkserver.warnings:
                warning = forkserver.warnings.pop(0)
                self._emit(UserMessage(f"on {socket.gethostname()}: {warning}", topic=warning))

    async def _find_latest(self, command: FindLatest) -> None:
        """Ask a worker to search for checkpoints, and report the matches or the failure to the coordinator."""
        (worker_id,) = command.workers
        worker = self._workers.get(worker_id)
        if not isinstance(worker, CommandWorker):
            return
        try:
            result = await worker.find_latest()
        except Exception as error:
            self._call_failed(worker_id, error)
            return
        if isinstance(result, Ending):
            self._emit(WorkerFailed(worker=worker_id, generation=command.generation, ending=result))
        else:
            self._emit(LatestFound(generation=command.generation, matches=result))

    def _use_latest(self, command: UseLatest) -> None:
        for worker in map(self._workers.get, command.workers):
            if isinstance(worker, CommandWorker):
                worker.use_latest(command.paths)
