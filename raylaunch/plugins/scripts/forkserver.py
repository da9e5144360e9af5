"""The forkserver: a plain process on each node that imports libraries once and forks the node's workers or ranks.

It uses neither CUDA nor Python threads. The agent starts it (`agent_forkserver.py`), and opens one connection to its
socket for each fork (`agent_forkserver_client.py`). The first byte says what the fork needs (`Imports`). The fork takes
over the connection (`rank_fork.py`). When it has ended, the forkserver sends its `ExitStatus`.

A fork stays a zombie until the agent closes the connection. Until then /proc has its exit status, and no other process
can get its pid. The forkserver exits when the agent or the raylet has ended, and its forks end with it.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import ctypes
import faulthandler
import importlib
import json
import os
import selectors
import signal
import socket
import sys
import threading
import traceback
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from raylaunch.core.node.helper_process import detach, report_started
from raylaunch.core.node.processes import Watch, register_process
from raylaunch.core.protocol.commands import Process
from raylaunch.core.rank.hooks import import_rank_modules
from raylaunch.core.rank.preload import add_code_path, cannot_import, gc_paused, import_without_rank
from raylaunch.core.system import cuda_driver, shared_folders
from raylaunch.core.system.linux import is_own_user, start_time
from raylaunch.plugins.early_imports.forkserver import Head, UnshareableError
from raylaunch.plugins.early_imports.rank import EarlyImports
from raylaunch.plugins.early_imports.rank_effects import difference
from raylaunch.plugins.scripts.agent_forkserver import (
    FOR_SCRIPTS,
    ExitStatus,
    ForkserverError,
    ForkserverSettings,
    Imports,
)
from raylaunch.plugins.scripts.agent_sessions import RankSessions
from raylaunch.plugins.scripts.messages import frame
from raylaunch.plugins.scripts.rank_fork import become

#: The module that the first DDP model or optimizer of a process imports (torch 2.15).
DDP_MODULE = "torch._dynamo"
_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)


@dataclass(eq=False)
class Fork:
    """A forked process that hasn't been reaped."""

    process: Process
    watch: Watch
    connection: socket.socket


class Forkserver:
    """The event loop of the forkserver. It has one thread, which waits for readable file descriptors."""

    def __init__(self, settings: ForkserverSettings, listener: socket.socket) -> None:
        self._settings = settings
        self._config = config = settings.config
        self._pid = os.getpid()
        self._selector = selectors.DefaultSelector()
        self._forks: set[Fork] = set()
        self._raylet = Watch(config.raylet)
        self._listener = listener
        self._failed = ""
        self.early = EarlyImports()
        self.head = Head(config.command, config.command.cwd, self.early, use_gpu=config.use_gpu)
        for file in (0, listener, self._raylet):  # stdin ends with the agent
            self._selector.register(file, selectors.EVENT_READ)

    @gc_paused()
    def run_head(self) -> None:
        """Run the script's head. Exit if forks can't share an import: the next forkserver stops before it."""
        if self._settings.name != FOR_SCRIPTS:
            return
        unforkable = self._settings.unforkable_file
        for position, statement in enumerate(self.head.statements(self._settings.head, self._settings.head_problem)):
            unforkable.write_text(json.dumps([position, "crashes or hangs before the ranks start"]))
            try:
                with self._time_limit():
                    self.head.run(statement)
            except UnshareableError as error:
                problem = str(error)
            except BaseException as error:  # the ranks will import it themselves, and show any error
                problem = f"raises {type(error).__name__} before the ranks start"
            else:
                problem = _problem_in_forks()
            if problem:
                unforkable.write_text(json.dumps([position, problem]))
                self._give_way()
            unforkable.unlink()

    @gc_paused()
    def preload(self) -> None:
        """Import `preload`. A failed import is retried when a fork is requested.

        Exit if a module can't be used in forks: the next forkserver doesn't preload it.
        """
        add_code_path(self._config.code_path)
        if self._config.calls_function:
            sys.argv = list(self._config.argv)
        before = dict(os.environ)
        with contextlib.suppress(OSError):  # torch opens TORCH_LOGS_OUT when it is imported, which may be relative
            os.chdir(self._config.command.cwd)
        try:
            with self._time_limit():
                for name in self._config.preload:
                    self._preload_module(name)
                if self._config.calls_function:
                    _import_ddp_module()
            self._failed = ""
        except BaseException as error:  # a module may raise anything, also SystemExit
            traceback.print_exc()
            reason = cannot_import(self._config.preload, error)
            self._failed = self._failed or reason  # a second import may fail only because of the first
        os.chdir("/")
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if a module ignores it, there are no exit statuses
        if self._config.calls_function:
            self.early.variables.update(difference(before, os.environ))

    def _preload_module(self, name: str) -> None:
        with self.head.importing() if self._settings.name == FOR_SCRIPTS else contextlib.nullcontext():
            variable = import_without_rank(name)
        if problem := f"reads {variable}" if variable else _problem_in_forks():
            self._settings.unforkable_file.write_text(json.dumps([name, problem]))
            self._give_way()

    @contextlib.contextmanager
    def _time_limit(self) -> Iterator[None]:
        """If an import hangs, print where, and exit before the coordinator's timeout. Another forkserver follows."""
        faulthandler.dump_traceback_later(0.9 * self._config.spec.timeouts.start, exit=True)
        try:
            yield
        finally:
            faulthandler.cancel_dump_traceback_later()

    def _give_way(self) -> NoReturn:
        """Exit, and have the waiting clients connect to the next forkserver."""
        with contextlib.suppress(OSError):  # BlockingIOError: no client is left
            Path(self._config.directory, f"{self._settings.name}.sock").unlink()
            self._listener.setblocking(False)
            while True:
                connection, _ = self._listener.accept()
                connection.settimeout(1.0)
                with contextlib.suppress(OSError):
                    connection.recv(1)  # unread data would reset the connection
                _send(connection, None)
        os._exit(0)

    def serve(self) -> socket.socket | None:
        """Serve until the agent or the raylet has ended, and return None. In a fork, return its connection.

        SIGTERM is ignored here, since it may be sent to all processes of a job: if the forkserver ended, so would its
        ranks.
        """
        signal.signal(signal.SIGTERM, self._terminated)
        while True:
            ready = {key.fileobj: key.data for key, _ in self._selector.select()}
            if 0 in ready or self._raylet in ready:
                return None
            for file, fork in ready.items():
                if file is self._listener:
                    if connection := self._accept():
                        return connection
                elif file is fork.watch:
                    self._report(fork)
                else:
                    self._reap(fork)

    async def end_sessions(self) -> None:
        """End the sessions that the agent has left. Usually the reaper kills them first.

        SIGTERM to all processes of a job ends the reaper too. The ranks then have time to save, until the raylet ends.
        """
        sessions = RankSessions(self._config.spec.timeouts.stop, kill_timeout=1.0)
        for fork in self._forks:
            sessions.add(fork.process, generation=0)
        asyncio.get_running_loop().add_reader(self._raylet, sessions.kill_all)
        await sessions.end_older()

    def _accept(self) -> socket.socket | None:
        """Fork for a new connection. Returns the connection in the fork, and None in the forkserver."""
        connection, _ = self._listener.accept()
        connection.settimeout(None)  # a preloaded module may have set a default
        try:
            if not is_own_user(connection):
                raise PermissionError
            self._import(Imports(connection.recv(1)))
            pid = self._fork()
            if not pid:
                return connection
            process = Process(pid, start_time(pid) or 0)
            fork = Fork(process, Watch(process), connection)
        except (ForkserverError, OSError, ValueError) as error:  # OSError: no more processes or file descriptors
            _send(connection, ForkserverError(f"it can't be started: {error}"))
            connection.close()
        else:
            self._forks.add(fork)
            self._selector.register(fork.watch, selectors.EVENT_READ, fork)
        return None

    def _import(self, imports: Imports) -> None:
        if imports is not Imports.NONE and self._failed:  # the cause of the failure may be gone by now
            if not self._forks:  # a crash in the import would kill them
                self.preload()
            if self._failed:
                raise ForkserverError(self._failed)

    def _report(self, fork: Fork) -> None:
        self._selector.unregister(fork.watch)
        self._selector.register(fork.connection, selectors.EVENT_READ, fork)
        result = os.waitid(os.P_PID, fork.process.pid, os.WEXITED | os.WNOWAIT)
        assert result is not None, "it has ended"
        _send(
            fork.connection, ExitStatus(result.si_status << 8 if result.si_code == os.CLD_EXITED else result.si_status)
        )

    def _reap(self, fork: Fork) -> None:
        with contextlib.suppress(OSError):
            if fork.connection.recv(1 << 16):  # discard a call sent to the dead fork
                return
        self._selector.unregister(fork.connection)
        self._forks.remove(fork)
        fork.connection.close()
        fork.watch.close()
        os.waitpid(fork.process.pid, 0)

    def _fork(self) -> int:
        """Fork, and return the pid. In the fork, close the forkserver's files and return 0."""
        with warnings.catch_warnings():
            # Python 3.12 warns if there are other threads. Those of preloaded libraries, such as OpenBLAS, support
            # forks.
            warnings.simplefilter("ignore", DeprecationWarning)
            pid = os.fork()
        if pid:
            return pid
        faulthandler.disable()
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != self._pid:
            os._exit(1)
        for file in (self._selector, self._raylet, self._listener):
            file.close()
        for fork in self._forks:
            fork.connection.close()
            fork.watch.close()
        return 0

    def _terminated(self, number: int, _: object) -> None:
        if os.getpid() != self._pid:  # a fork that has not become a rank yet
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)


def _send(connection: socket.socket, answer: Any) -> None:
    with contextlib.suppress(OSError):  # the agent has closed the connection
        connection.sendall(frame(answer))


def _import_ddp_module() -> None:
    """Import what DDP and optimizers need, if torch is imported (ADR 15). Ignore errors."""
    if "torch" in sys.modules:
        with contextlib.suppress(BaseException):
            importlib.import_module(DDP_MODULE)


def _problem_in_forks() -> str:
    """Return why forks of this process can't use what it has imported, or ''."""
    if cuda_driver.device_count() or ("torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()):
        return "initialises CUDA"
    return "starts threads" if threading.active_count() > 1 else ""


def main() -> None:
    """Run the forkserver. In its forks, execute the agent's `ForkRequest`."""
    if sys.path and sys.path[0] == "":
        del sys.path[0]  # added by -c; a command adds its own entry
    settings: ForkserverSettings = detach()
    config = settings.config
    shared_folders.trust(config.driver_user)
    faulthandler.enable(all_threads=False)  # a preloaded module may crash
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # Ray 2.60 blocks SIGINT in its workers
    register_process(config.directory)  # so that the reaper finds this process
    listener = _listen(config.directory, f"{settings.name}.sock")
    report_started()
    import_rank_modules(config.spec.plugins)  # before the head, so that no rank has to import them
    forkserver = Forkserver(settings, listener)
    forkserver.run_head()
    forkserver.preload()
    connection = forkserver.serve()
    if connection is None:
        if not config.calls_function:
            asyncio.run(forkserver.end_sessions())
        atexit._run_exitfuncs()  # noqa: SLF001 - as multiprocessing does
        os._exit(0)  # Python would take up to a second to unload torch, and the run's end waits for this process
    become(connection, forkserver.early, forkserver.head)


def _listen(directory: str, name: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    os.chdir(directory)  # a socket's path can have at most 107 bytes
    Path(name).unlink(missing_ok=True)  # left by an earlier forkserver
    listener.bind(name)
    listener.listen(1024)
    os.chdir("/")
    return listener
