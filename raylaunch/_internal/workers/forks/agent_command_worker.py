"""The node agent's proxy for a worker that runs the user's command line: a script, a module or an executable.

Such a worker consists of two forks. The store process (`rank_store.py`) hosts torch's store and answers the agent's
calls. The core regards it as the worker's process. The rank process waits until the worker is promoted, and then runs
the user's program. For a script, the rank process comes from a forkserver that imports only libraries that
the script would import anyway (ADR 28).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from signal import SIGTERM
from typing import Any

import ray

from raylaunch._internal.core.node.helper_process import read_log_tail
from raylaunch._internal.core.node.processes import ProcessHandle, ending_from_status, kill_and_wait, wait_for_relays
from raylaunch._internal.core.node.rank_output import Source
from raylaunch._internal.core.node.worker import WorkerFailedError, WorkerGoneError, check_reply
from raylaunch._internal.core.protocol.commands import Assignment, Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.events import Match
from raylaunch._internal.core.protocol.exit_record import Recorded, worker_token
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.core.system.background import Background, call_within
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks.agent_forkserver import (
    SCRIPT_FORKSERVER,
    WORKER_FORKSERVER,
    ForkserverError,
    PreloadMode,
)
from raylaunch._internal.workers.forks.agent_forkserver_client import ForkserverClient, ForkWorker
from raylaunch._internal.workers.forks.agent_sessions import RankSession, RankSessions
from raylaunch._internal.workers.forks.failure_details import explain_ending, write_error_file
from raylaunch._internal.workers.forks.latest_placeholder import fill_in
from raylaunch._internal.workers.forks.messages import ForkRequest, ImportRequest
from raylaunch._internal.workers.forks.terminals.agent import NodeTerminals
from raylaunch._internal.workers.forks.terminals.agent_pseudo_terminal import RankTerminal

#: Stands in for the rank process until that process has been forked.
_NOT_FORKED = Process(pid=0, started=0)
#: How long the report of a rank's exit waits for the rank's files, in seconds.
LOG_TIMEOUT = 5.0


class CommandWorker(ForkWorker):
    """Controls the store process and the rank process of one worker.

    Args:
        worker: the worker's id.
        config: the configuration that all workers of the node share.
        store_forkserver: the name of the forkserver that forks the store process.
        sessions: the node's rank sessions, to which `join` adds the session of this rank.
        terminals: the node's terminals, to which `capture_output` adds the terminal of this rank.
        on_forked: called once both processes have started.
        on_exiting: called with the worker's id and an `Ending` if `stop` finds that the rank has already failed, and
            `run` has not yet reported the failure.
    """

    def __init__(
        self,
        worker: int,
        config: WorkerConfig,
        *,
        store_forkserver: str = WORKER_FORKSERVER,
        sessions: RankSessions,
        terminals: NodeTerminals,
        on_forked: Callable[[], None],
        on_exiting: Callable[[int, Ending], None],
    ) -> None:
        super().__init__(worker, config, on_forked=on_forked, forkserver=store_forkserver)
        self._sessions = sessions
        self._terminals = terminals
        self._on_exiting = on_exiting
        rank_forkserver = SCRIPT_FORKSERVER if config.forks_scripts else WORKER_FORKSERVER
        self._rank_client = ForkserverClient(config.directory, rank_forkserver)
        self._rank_process = _NOT_FORKED
        self._session: RankSession | None = None
        self._rank_request: ForkRequest
        #: The paths that replace the `{latest:GLOB}` placeholders in the command line, if there are any.
        self._latest_paths: asyncio.Future[tuple[str | None, ...]] = asyncio.get_running_loop().create_future()
        #: The rank's terminal. `capture_output` replaces it between `join` and `run`.
        self._terminal = RankTerminal()
        self._program_started = False
        self._exit_emitted = False
        self._background = Background()

    async def start(self) -> Process:
        """Fork the store process and the rank process, and return the store process."""
        try:
            await self._fork(PreloadMode.PRELOAD)
            self._rank_process = await self._rank_client.fork(PreloadMode.PRELOAD)
        except WorkerGoneError:
            forkserver = self._rank_client.forkserver if self._process.pid else self._client.forkserver
            raise WorkerFailedError(self._startup_failure(forkserver)) from None
        except ForkserverError as error:
            raise WorkerFailedError(
                Ending(EndKind.CANNOT_WORK, message=str(error), _cause=Cause.WRONG_SETUP)
            ) from error
        self._rank_client.exit_status.add_done_callback(self._kill_store_if_spare)
        return self._process

    async def import_early(self, record: Path) -> tuple[str, ...]:
        """Tell the rank process to import the libraries in `record`. See `NodeWorker` for the result."""
        if not self._config.forks_scripts:
            return ()
        env = {**self._config.worker_env(), "RAYLAUNCH_TOKEN": worker_token(self._config.token, self._process)}
        self._rank_client.send(ImportRequest(record=record, env=env))
        reply: tuple[str, ...] | Ending = await self._rank_client.next_reply()
        return check_reply(reply)

    async def join(self, assignment: Assignment, *, function: Any, shards: Any) -> None:  # noqa: ARG002
        """Prepare the rank's environment and port. The user's program joins the process group itself.

        This also waits for the ranks of older generations to exit, so that `run` can start the program immediately.
        """
        rank = self._rank_settings(assignment)
        reply: ForkRequest | Ending = await self._client.call("join", rank)
        request = check_reply(reply)
        if self._client.closed:
            raise WorkerGoneError
        self._session = self._sessions.add(self._rank_process, assignment.generation)
        self._rank_request = request

        surviving_pid = await self._sessions.terminate_older(self._session.generation)
        if surviving_pid is not None:
            message = f"on {socket.gethostname()}: process {surviving_pid}, an earlier rank, didn't exit after SIGKILL"
            raise WorkerFailedError(Ending(EndKind.CANNOT_WORK, message=message))
        if self._client.closed:  # this generation was stopped during the wait
            raise WorkerGoneError

    def capture_output(self, shown_sources: Sequence[Source], log_directory: str) -> Sequence[Source]:
        """Create the rank's terminal, and return the output streams that go to the terminal instead of a file."""
        self._terminal = self._terminals.open(self._worker, shown_sources, log_directory)
        return self._terminal.sources

    async def find_latest(self) -> tuple[tuple[Match, ...], ...] | Ending:
        """Return this node's matches for each `{latest:GLOB}` placeholder, or an `Ending` if the search fails."""
        seconds = self._config.spec.timeouts.start
        patterns = ", ".join(self._config.spec.latest)
        try:
            return await asyncio.wait_for(self._client.call("find_latest", self._rank_request.cwd), seconds)
        except asyncio.TimeoutError:
            message = f"the file system hasn't listed {patterns} within {seconds:g} s (--start-timeout)"
            return Ending(EndKind.CANNOT_WORK, message=message)

    def use_latest(self, paths: tuple[str | None, ...]) -> None:
        """Provide the paths for the `{latest:GLOB}` placeholders, which `run` is waiting for."""
        self._latest_paths.set_result(paths)

    async def run(self) -> Ending:
        """Start the user's program in the rank process, wait for it to exit, and return how it terminated."""
        if self._config.spec.latest:
            await asyncio.wait((self._latest_paths, self._rank_client.exit_status), return_when=asyncio.FIRST_COMPLETED)
        if self._latest_paths.done():  # otherwise there are no placeholders, or the rank process has died
            args = fill_in(self._rank_request.args, self._latest_paths.result())
            self._rank_request = replace(self._rank_request, args=args)

        self._program_started = True
        self._rank_client.send(self._terminal.attach(self._rank_request))
        await self._keep_terminal_open()

        status = await self._rank_client.exit_status
        if status is None and self._rank_client.closed:
            raise WorkerGoneError
        if status is None:
            output = read_log_tail(self._directory, self._rank_client.forkserver)
            return Ending(EndKind.KILLED, message="its node's forkserver has died", traceback=output)
        ending = await self._build_ending(status)
        self._exit_emitted = True
        return ending

    def rank_pid(self) -> int:
        """Return the pid of the rank process, or 0 if the user's program hasn't started."""
        return self._rank_process.pid if self._program_started else 0

    def at_prompt(self) -> bool:
        return self._terminal.at_prompt()

    async def result(self) -> Any:
        """Return an object reference to `(None,)`, because a command line has no return value."""
        return await asyncio.to_thread(ray.put, (None,))

    def stop(self, seconds: float, signal: int = SIGTERM) -> None:
        """Send `signal` to the rank, and kill its session after `seconds`.

        If the rank is already exiting with an error, report that error, because it may be the root cause.
        """
        if self._program_started and not self._exit_emitted:
            # `ProcessHandle` raises OSError if the agent has run out of file descriptors.
            with contextlib.suppress(OSError), ProcessHandle(self._rank_process) as handle:
                if status := handle.exit_status():
                    self._background.start(self._emit_exiting(status))
        if self._session is not None:
            self._sessions.terminate(self._session, seconds, signal)

    def close(self) -> None:
        """Release the worker. A spare is killed immediately, while a rank has `timeouts.shutdown` seconds to exit."""
        super().close()
        if self._session is None:
            kill_and_wait(self._rank_process, 0.0)
            self._rank_client.close()
        else:
            # Close the connection last. While it is open, the forkserver doesn't reap the rank, so the session id can't
            # be reused.
            termination = self._sessions.terminate(self._session, self._config.spec.timeouts.shutdown)
            termination.add_done_callback(lambda _: self._rank_client.close())
            termination.add_done_callback(lambda _: self._terminal.release())

    def _processes(self) -> tuple[Process, ...]:
        return self._process, self._rank_process

    async def _keep_terminal_open(self) -> None:
        """Let the rank's terminal outlive the agent.

        A rank may still be saving a checkpoint after SIGTERM has killed the agent. If the terminal closed with the
        agent, the rank's next `print` would raise an exception.
        """
        if self._terminal.output is not None:
            await self._rank_client.keep_file_open(self._terminal.output.master)

    async def _build_ending(self, status: int) -> Ending:
        """Build an `Ending` from the rank's wait status, its exit record, its error file and its stderr."""
        # Read the record before any wait, because the file is removed soon after the generation has ended.
        recorded = Recorded(self._rank_request.exit_record)
        if self._terminal.output is not None:
            await self._in_thread(self._terminal.output.flush)
        await wait_for_relays(self._directory)
        ending = replace(ending_from_status(status), pid=self._rank_process.pid)
        error_file = self._rank_request.env["TORCHELASTIC_ERROR_FILE"]
        is_script = self._rank_request.entry is not Entry.PROGRAM
        explain = functools.partial(explain_ending, ending, is_script=is_script, recorded=recorded)
        try:
            # The rank doesn't write this file itself, because a hanging file system would keep it from exiting.
            if (exception := recorded.exception()) is not None:
                await self._in_thread(call_within, LOG_TIMEOUT, write_error_file, exception, error_file)
            return await self._in_thread(call_within, LOG_TIMEOUT, explain, error_file, self._rank_request.stderr)
        except OSError:
            return explain(os.devnull, os.devnull)

    async def _emit_exiting(self, status: int) -> None:
        """Report the failure of a rank that was already exiting when it was asked to stop."""
        # WorkerGoneError means that the store process died first, and that failure has been reported.
        with contextlib.suppress(WorkerGoneError):
            ending = await self._build_ending(status)
            exit_status = self._rank_client.exit_status
            connection_lost = exit_status.done() and exit_status.result() is None
            forkserver_died = connection_lost and not self._rank_client.closed
            if not forkserver_died:  # `run` reports the death of a forkserver
                self._on_exiting(self._worker, ending)

    def _kill_store_if_spare(self, _: object) -> None:
        """Kill the store process if the rank process exits before it is promoted."""
        if self._session is None:
            kill_and_wait(self._process, 0.0)
