"""A worker whose rank runs a command: a script, a module or a program.

It has two forks. The worker's own process holds the store (`rank_store.py`). The other fork becomes the rank. For a
script it comes from a forkserver of its own, which has imported nothing that the script wouldn't (ADR 28).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from signal import SIGCONT, SIGTERM
from typing import Any

import ray

from raylaunch.core.node.helper_process import printed
from raylaunch.core.node.processes import Watch, end_process, ending_from_status
from raylaunch.core.node.worker import WorkerGoneError
from raylaunch.core.protocol.commands import Assignment, Process
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.exit_record import token_of
from raylaunch.core.system.background import Background
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.latest_checkpoint.events import Match
from raylaunch.plugins.latest_checkpoint.placeholder import fill_in
from raylaunch.plugins.scripts.agent_forkserver import FOR_SCRIPTS, MAIN, ForkserverError, Imports
from raylaunch.plugins.scripts.agent_forkserver_client import ForkserverClient, ForkWorker
from raylaunch.plugins.scripts.agent_sessions import RankSession, RankSessions
from raylaunch.plugins.scripts.failure_report import explain_ending
from raylaunch.plugins.scripts.messages import ForkRequest, ImportRequest
from raylaunch.plugins.terminals.agent_pseudo_terminal import RankTerminal


class CommandWorker(ForkWorker):
    """A store process and a rank process.

    `exiting(worker, ending)` is called if `stop` finds that the rank has failed, and `run` hasn't returned that yet.
    """

    def __init__(
        self, worker: int, config: WorkerConfig, sessions: RankSessions, exiting: Callable[[int, Ending], None]
    ) -> None:
        super().__init__(worker, config)
        self._sessions = sessions
        self._exiting = exiting
        self._rank_client = ForkserverClient(config.directory, FOR_SCRIPTS if config.forks_scripts else MAIN)
        self._rank_process = Process(0, 0)
        self._session: RankSession | None = None
        self._rank_request: ForkRequest
        #: The paths for the command's placeholders, if it has any.
        self._latest: asyncio.Future[tuple[str | None, ...]] = asyncio.get_running_loop().create_future()
        #: The rank's terminal. The plugin `terminals` sets it between `join` and `run`.
        self.terminal = RankTerminal()
        self._started = False
        self._reported = False
        self._background = Background()

    async def start(self) -> Process | Ending:
        """See `NodeWorker`."""
        try:
            await self._fork(Imports.PRELOAD)
            self._rank_process = await self._rank_client.fork(Imports.PRELOAD)
        except WorkerGoneError:
            return self._died_at_start(self._rank_client.forkserver if self._process.pid else MAIN)
        except ForkserverError as error:
            return Ending(EndKind.CANNOT_WORK, message=str(error), fatal=True)
        self._rank_client.ended.add_done_callback(self._end_if_spare)
        return self._process

    async def import_early(self, record: Path) -> tuple[str, ...] | Ending:
        """See `NodeWorker`."""
        if not self._config.forks_scripts:
            return ()
        env = {**self._config.worker_env(), "RAYLAUNCH_TOKEN": token_of(self._config.token, self._process)}
        self._rank_client.send(ImportRequest(record, env))
        answer: asyncio.Future[tuple[str, ...] | Ending] = self._rank_client.next_answer()
        while not answer.done():
            with Watch(self._rank_process) as watch:
                watch.kill(SIGCONT)  # it sends no heartbeats, and the next generation would wait for it
            await asyncio.wait([answer], timeout=1.0)
        return answer.result()

    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """See `NodeWorker`. The rank joins the process group itself; here its files and port are checked.

        Returns when the sessions of older generations have ended, so that the command can start at once.
        """
        for process in (self._process, self._rank_process):
            with Watch(process) as watch:
                watch.kill(SIGCONT)  # all other ranks would wait for a spare that was stopped
        rank = self._rank(assignment, run)
        request: ForkRequest | Ending = await self._client.call("join", rank, os.getcwd())
        if isinstance(request, Ending):
            return request
        if self._client.closed:
            raise WorkerGoneError
        self._rank_request, self._session = request, self._sessions.add(self._rank_process, assignment.generation)
        if stuck := await self._sessions.end_older(self._session.generation):
            message = f"on {socket.gethostname()}: process {stuck}, an earlier rank, doesn't end after SIGKILL"
            return Ending(EndKind.CANNOT_WORK, message=message)
        if self._client.closed:  # its generation has ended meanwhile
            raise WorkerGoneError
        return None

    async def find_latest(self) -> tuple[tuple[Match, ...], ...] | Ending:
        """Return the matches of the command's placeholders on this node, or why they are unknown."""
        seconds, patterns = self._config.spec.timeouts.start, ", ".join(self._config.spec.latest)
        try:
            return await asyncio.wait_for(self._client.call("find_latest", self._rank_request.cwd), seconds)
        except asyncio.TimeoutError:
            message = f"the file system hasn't listed {patterns} within {seconds:g} s (--start-timeout)"
            return Ending(EndKind.CANNOT_WORK, message=message)

    def use_latest(self, paths: tuple[str | None, ...]) -> None:
        """Let the command start, with these paths for its placeholders."""
        self._latest.set_result(paths)

    async def run(self) -> Ending:
        """See `NodeWorker`."""
        if self._config.spec.latest:
            await asyncio.wait((self._latest, self._rank_client.ended), return_when=asyncio.FIRST_COMPLETED)
        if self._latest.done():  # otherwise there are no placeholders, or the process has ended
            args = fill_in(self._rank_request.args, self._latest.result())
            self._rank_request = replace(self._rank_request, args=args)
        self._started = True
        self._rank_client.send(self.terminal.attach(self._rank_request))
        await self._keep_terminal_open()
        status = await self._rank_client.ended
        if status is None and self._rank_client.closed:
            raise WorkerGoneError
        if status is None:
            output = printed(self._directory, self._rank_client.forkserver)
            return Ending(EndKind.KILLED, message="its node's forkserver has ended", traceback=output)
        ending = await self._explain(status)
        self._reported = True
        return ending

    def rank_pid(self) -> int:
        """See `NodeWorker`."""
        return self._rank_process.pid if self._started else 0

    def at_prompt(self) -> bool:
        """See `NodeWorker`."""
        return self.terminal.at_prompt()

    async def result(self) -> Any:
        """See `NodeWorker`. A command has no value."""
        return await asyncio.to_thread(ray.put, (None,))

    def stop(self, seconds: float, signal: int = SIGTERM) -> None:
        """See `NodeWorker`. A rank that is already exiting is reported: it may be the root cause."""
        if self._started and not self._reported:
            with contextlib.suppress(OSError), Watch(self._rank_process) as watch:  # no file descriptors are left
                if status := watch.exit_status():
                    self._background.start(self._report_exiting(status))
        if self._session is not None:
            self._sessions.end(self._session, seconds, signal)

    def close(self) -> None:
        """See `NodeWorker`. The rank has `timeouts.stop` to end."""
        super().close()
        if self._session is None:
            end_process(self._rank_process, 0.0)
            self._rank_client.close()
        else:  # the connection keeps the session's id from being reused
            ending = self._sessions.end(self._session, self._config.spec.timeouts.stop)
            ending.add_done_callback(lambda _: self._rank_client.close())
            ending.add_done_callback(lambda _: self.terminal.release())

    async def _keep_terminal_open(self) -> None:
        """Let the rank's terminal outlive the agent. Otherwise `print` would raise in a rank that saves on SIGTERM."""
        if self.terminal.output is not None:
            await self._rank_client.deposit(self.terminal.output.master)

    async def _explain(self, status: int) -> Ending:
        if self.terminal.output is not None:
            await self._in_thread(self.terminal.output.flush)
        ending, request = replace(ending_from_status(status), pid=self._rank_process.pid), self._rank_request
        return await self._in_thread(explain_ending, ending, request.env["TORCHELASTIC_ERROR_FILE"], request.stderr)

    async def _report_exiting(self, status: int) -> None:
        with contextlib.suppress(WorkerGoneError):  # the store process has ended first, which was reported
            ending, ended = await self._explain(status), self._rank_client.ended
            if not (ended.done() and ended.result() is None and not self._rank_client.closed):
                self._exiting(self._worker, ending)  # otherwise the forkserver's end has killed it, which `run` reports

    def _end_if_spare(self, _: object) -> None:
        """Kill the store process if the rank process exits before it is promoted."""
        if self._session is None:
            end_process(self._process, 0.0)
