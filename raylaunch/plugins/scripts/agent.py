"""Gives a node's agent the forked workers, for commands and for functions with `isolation="process"`."""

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
    """Return the hooks that start and end forked workers. A run with actors needs none."""
    if agent.config.actors:
        return AgentHooks()
    forks = NodeForks(agent)
    return AgentHooks(
        start=forks.start,
        create_worker=forks.create_worker,
        worker_started=forks.report_warnings,
        generation_begins=forks.report_older_sessions,
        explain_death=forks.explain_death,
        owns_process=lambda process: process in forks.sessions,
        kill_processes=forks.sessions.kill_all,
        close=forks.close,
    )


class NodeForks:
    """The forkservers of a node, and the process sessions of its ranks."""

    def __init__(self, agent: AgentServices) -> None:
        self._agent = agent
        self._config = agent.config
        self.sessions = RankSessions(self._config.spec.timeouts.stop, self._config.slot_seconds)
        #: The first forkserver forks the workers.
        self._forkservers: list[ForkserverSupervisor] = []
        self._function_file = FunctionFile(self._config.directory)
        self._background = Background()

    def start(self) -> None:
        """Start the forkservers. If a later restart fails, the agent exits, and the next agent reports the reason."""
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

    def report_older_sessions(self, generation: int, _: RunConfig) -> None:
        """Report the ranks of older generations if they keep this generation waiting."""
        self._background.start(self.sessions.report_older(generation, self._agent.emit))

    def explain_death(self) -> Ending | None:
        """Return the `Ending` of a worker if its forkserver has ended, which kills all forks."""
        forkserver = self._forkservers[0]
        if forkserver.lives():
            return None
        return Ending(EndKind.KILLED, message="its node's forkserver has ended", traceback=forkserver.printed())

    async def close(self, at_once: bool) -> None:
        """End the sessions, which get `timeouts.stop` after SIGTERM unless `at_once` is set, and the forkservers."""
        loop = asyncio.get_running_loop()
        with contextlib.suppress(asyncio.TimeoutError):  # the agent kills the remaining processes
            await asyncio.wait_for(self.sessions.end_older(), 0.0 if at_once else self._config.spec.timeouts.stop)
        await asyncio.gather(*(loop.run_in_executor(None, forkserver.end, at_once) for forkserver in self._forkservers))
