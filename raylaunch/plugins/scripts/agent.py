"""The hooks through which a node agent starts its forkservers, and creates forked workers instead of Ray actors."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket

from raylaunch.core.node.hooks import AgentHooks, AgentServices
from raylaunch.core.node.worker import NodeWorker
from raylaunch.core.protocol.commands import StartWorker
from raylaunch.core.protocol.config import RunConfig
from raylaunch.core.protocol.messages import UserMessage
from raylaunch.core.system.background import Background
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.scripts.agent_command_worker import CommandWorker
from raylaunch.plugins.scripts.agent_forkserver import ForkserverSupervisor, start_forkservers
from raylaunch.plugins.scripts.agent_function_worker import FunctionFile, FunctionWorker
from raylaunch.plugins.scripts.agent_sessions import RankSessions


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the hooks that start and stop forked workers, or no hooks if the run's workers are Ray actors."""
    if agent.config.actors:
        return AgentHooks()
    manager = ForkManager(agent)
    return AgentHooks(
        start=manager.start,
        create_worker=manager.create_worker,
        worker_started=manager.report_warnings,
        generation_begins=manager.report_slow_exits,
        explain_death=manager.explain_death,
        owns_process=lambda process: process in manager.sessions,
        kill_processes=manager.sessions.kill_all,
        close=manager.close,
    )


class ForkManager:
    """Owns the forkservers of a node, and the process sessions of the node's ranks."""

    def __init__(self, agent: AgentServices) -> None:
        self._agent = agent
        self._config = agent.config
        self.sessions = RankSessions(
            stop_seconds=self._config.spec.timeouts.stop, kill_timeout=self._config.slot_seconds
        )
        #: The worker forkserver, followed by the script forkserver if the run needs one.
        self._forkservers: list[ForkserverSupervisor] = []
        self._function_file = FunctionFile(self._config.directory)
        self._background = Background()

    def start(self) -> None:
        """Start the forkservers.

        If a forkserver dies later and can't be restarted, the agent exits. The agent that replaces it calls this method
        again, and reports the error.
        """
        self._forkservers = start_forkservers(self._config, give_up=lambda: os._exit(1))

    def create_worker(self, command: StartWorker) -> NodeWorker:
        """Return a new worker, whose process has not started yet."""
        for forkserver in self._forkservers:
            forkserver.needed.set()
        if self._config.calls_function:
            return FunctionWorker(command.worker, self._config, self._forkservers[0], self._function_file)
        return CommandWorker(command.worker, self._config, self.sessions, self._agent.report_exiting)

    def report_warnings(self) -> None:
        """Tell the user about the modules that the forkservers couldn't preload."""
        for forkserver in self._forkservers:
            while forkserver.warnings:
                warning = forkserver.warnings.pop(0)
                self._agent.emit(UserMessage(f"on {socket.gethostname()}: {warning}", topic=warning))

    def report_slow_exits(self, generation: int, _: RunConfig) -> None:
        """Start a task that tells the user if ranks of older generations are slow to exit."""
        self._background.start(self.sessions.report_older(generation, self._agent.emit))

    def explain_death(self) -> Ending | None:
        """Return the `Ending` for a worker that died with its forkserver, or None if the forkserver is alive."""
        forkserver = self._forkservers[0]
        if forkserver.is_alive():
            return None
        return Ending(EndKind.KILLED, message="its node's forkserver has died", traceback=forkserver.output_tail())

    async def close(self, at_once: bool) -> None:
        """Terminate the ranks' sessions, and then the forkservers.

        Unless `at_once` is set, the ranks have `timeouts.stop` seconds to exit after SIGTERM.
        """
        timeout = 0.0 if at_once else self._config.spec.timeouts.stop
        with contextlib.suppress(asyncio.TimeoutError):  # the agent kills the remaining processes
            await asyncio.wait_for(self.sessions.terminate_older(), timeout)

        loop = asyncio.get_running_loop()
        shutdowns = [loop.run_in_executor(None, forkserver.shut_down, at_once) for forkserver in self._forkservers]
        await asyncio.gather(*shutdowns)
