"""The forkserver: a process on each node that imports libraries once, and then forks the node's workers or ranks.

Importing torch takes seconds, while forking a process that has already imported torch takes milliseconds. The node
agent therefore starts a forkserver (`agent_forkserver.py`), and asks it for a fork whenever it needs a process.
If a launcher starts Ray, it starts the forkserver too, and the agent adopts that process (`early_forkserver.py`).

**Imports.** Not everything survives a fork. The child has none of its parent's other threads, and it can't use CUDA if
the parent has initialized CUDA. A library that reads a variable such as RANK during its import would also see the wrong
value. The only way to learn whether a library does any of this is to import it, and an import can't be undone. So the
forkserver checks itself after each import. If it finds a problem, it names the import in a file and exits. The agent
then starts a new forkserver, which leaves that import to the ranks.

**Protocol.** The forkserver listens on a Unix socket, and each connection belongs to exactly one fork:

1. The agent connects (`agent_forkserver_client.py`), and sends one byte, a `PreloadMode`.
2. The forkserver forks. If it can't, it replies with a `ForkserverError`. If it is about to be restarted, it replies
   with None, and the agent connects again.
3. The fork inherits the connection, and sends its pid. From then on, the agent talks directly to the fork
   (`rank_fork.py`). The forkserver keeps its own copy of the connection open, but doesn't read from it.
4. When the fork exits, the forkserver sends the `ExitStatus`, but doesn't reap the fork yet. As long as the fork is a
   zombie, /proc shows its exit status and no other process can receive its pid. So the agent can safely send signals to
   the fork's session.
5. The agent closes the connection, and the forkserver reaps the fork.

**Control flow.** Like `os.fork`, `Forkserver.serve` returns in more than one process. It returns in every new fork, so
that the user's program runs directly under `main`, outside the event loop and its exception handlers. In the forkserver
itself, it returns only when the agent has closed the forkserver's stdin or has died, or when the raylet has died. The
forkserver then exits, and Linux kills any remaining forks (PR_SET_PDEATHSIG).
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import faulthandler
import importlib
import itertools
import json
import os
import selectors
import shutil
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

from raylaunch._internal.core.node.helper_process import announce_start, detach
from raylaunch._internal.core.node.processes import ProcessHandle, register_process
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.rank.hooks import import_rank_modules, source_hooks
from raylaunch._internal.core.rank.preload import (
    describe_import_error,
    gc_paused,
    import_without_rank,
    modules_for_start,
    set_import_path,
)
from raylaunch._internal.core.system import cuda_driver, shared_folders
from raylaunch._internal.core.system.descriptors import is_own_user, short_path
from raylaunch._internal.core.system.libc import libc
from raylaunch._internal.core.system.paths import enter_if_possible
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.workers.early_imports.forkserver import ScriptPreamble
from raylaunch._internal.workers.early_imports.rank import EarlyImports
from raylaunch._internal.workers.early_imports.rank_effects import diff_environ
from raylaunch._internal.workers.forks.agent_forkserver import (
    SCRIPT_FORKSERVER,
    ExitStatus,
    ForkserverError,
    ForkserverSettings,
    PreloadMode,
)
from raylaunch._internal.workers.forks.agent_sessions import RankSessions
from raylaunch._internal.workers.forks.early_forkserver import wait_for_adoption
from raylaunch._internal.workers.forks.messages import encode_message
from raylaunch._internal.workers.forks.rank_fork import run_in_fork

#: torch 2.13 imports this module when a process creates its first DDP model or optimizer.
DDP_MODULE = "torch._dynamo"
_STDIN = 0
_PR_SET_PDEATHSIG = 1


@dataclass(eq=False)
class Fork:
    """A forked process that hasn't been reaped."""

    process: Process
    handle: ProcessHandle
    connection: socket.socket


class Forkserver:
    """Imports the libraries, and then serves the agent's requests in a single-threaded event loop."""

    def __init__(self, settings: ForkserverSettings, listener: socket.socket) -> None:
        self._settings = settings
        config = settings.config
        self._config = config
        self._pid = os.getpid()
        self._selector = selectors.DefaultSelector()
        self._forks: set[Fork] = set()
        self._raylet: ProcessHandle
        self._listener = listener
        #: The error message if preloading has failed.
        self._preload_error: str | None = None
        self.early_imports = EarlyImports()
        self.preamble = ScriptPreamble(config, self.early_imports)

    @gc_paused()
    def run_preamble(self) -> None:
        """Run the script's preamble (its leading imports), if this is the script forkserver.

        If forks can't share one of the imports, this process exits. The next forkserver stops before that import.
        """
        if self._settings.name != SCRIPT_FORKSERVER:
            return
        unforkable_file = self._settings.unforkable_file
        imports = itertools.islice(self.preamble.imports(), self._settings.max_preamble_imports)
        for position, statement in enumerate(imports):
            # Blame the import in advance, because this process can't write the file after a crash.
            unforkable_file.write_text(json.dumps([position, None]))
            try:
                with self._import_timeout():
                    self.preamble.run(statement)
            except BaseException:  # the ranks will repeat the import, and show any error
                self._exit_for_restart()
            if _find_fork_hazard():
                self._exit_for_restart()
            unforkable_file.unlink()

    @gc_paused()
    def preload(self) -> None:
        """Import the modules in `config.preload`. For a script, which imports them in its own order, only find them.

        If an import raises an exception, it is retried when a fork is requested. If forks can't share a module, this
        process exits, and the next forkserver skips the module.
        """
        if self._config.calls_function:
            set_import_path(self._config.import_path())
            source_hooks(self._config.spec.plugins).install(self._config.directory)
            sys.argv = list(self._config.argv)
        environ_before = dict(os.environ)
        # When torch is imported, it opens the file TORCH_LOGS_OUT, whose path may be relative.
        enter_if_possible(self._config.command.cwd)
        try:
            with self._import_timeout():
                if self._settings.name == SCRIPT_FORKSERVER:
                    self.preamble.require_modules(self._config.preload)
                else:
                    for name in modules_for_start(self._config.preload):
                        self._preload_module(name)
                if self._config.calls_function and "torch" in self._config.preload:
                    _import_ddp_module()
            self._preload_error = None
        except BaseException as error:  # a module may raise anything, also SystemExit
            traceback.print_exc()
            reason = describe_import_error(self._config.preload, error)
            # Keep the first error. A later error may just be a side effect of the first, half-finished import.
            if self._preload_error is None:
                self._preload_error = reason

        os.chdir("/")
        # If a module has set SIGCHLD to be ignored, Linux would discard the exit statuses of the forks.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        if self._config.calls_function:
            self.early_imports.env_changes.update(diff_environ(environ_before, os.environ))

    def _preload_module(self, name: str) -> None:
        """Import one module, and exit if forks can't share it."""
        rank_variable = import_without_rank(name)
        problem = f"reads {rank_variable}" if rank_variable else _find_fork_hazard()
        if problem:
            self._settings.unforkable_file.write_text(json.dumps([name, problem]))
            self._exit_for_restart()

    @contextlib.contextmanager
    def _import_timeout(self) -> Iterator[None]:
        """If the block hangs, print the stack and exit, shortly before the coordinator's start timeout expires."""
        faulthandler.dump_traceback_later(0.9 * self._config.spec.timeouts.start, exit=True)
        try:
            yield
        finally:
            faulthandler.cancel_dump_traceback_later()

    def _exit_for_restart(self) -> NoReturn:
        """Tell the waiting clients to connect to the next forkserver, and exit."""
        with contextlib.suppress(OSError):  # `accept` raises BlockingIOError after the last client
            Path(self._config.directory, f"{self._settings.name}.sock").unlink()
            self._listener.setblocking(False)
            while True:
                connection, _ = self._listener.accept()
                connection.settimeout(1.0)
                _discard_input(connection)  # unread data would reset the connection
                _send(connection, None)
        os._exit(0)

    def serve(self) -> socket.socket | None:
        """Serve requests for forks.

        In each new fork, this method returns the fork's connection to the agent. In the forkserver, it returns None
        once the agent or the raylet is gone.

        The forkserver ignores SIGTERM from now on. A job scheduler may send SIGTERM to all processes of a job, and the
        forkserver's exit would kill the ranks before they could save.
        """
        raylet = wait_for_adoption(self._listener) if self._settings.is_early else self._config.raylet
        if raylet is None:
            return None
        self._raylet = ProcessHandle(raylet)
        # Stdin is a pipe from the agent, which becomes readable when the agent closes it or dies.
        for source in (_STDIN, self._listener, self._raylet):
            self._selector.register(source, selectors.EVENT_READ)

        signal.signal(signal.SIGTERM, self._handle_sigterm)
        while True:
            ready = {key.fileobj: key.data for key, _ in self._selector.select()}
            if _STDIN in ready or self._raylet in ready:
                return None
            for file, fork in ready.items():
                if file is self._listener:
                    connection = self._accept()
                    if connection is not None:
                        return connection
                elif file is fork.handle:
                    self._send_exit(fork)
                else:
                    self._reap(fork)

    async def terminate_sessions(self) -> None:
        """Terminate the rank sessions that the agent has left behind.

        Usually the node's reaper process kills them first. But if SIGTERM was sent to all processes of a job, the
        reaper has died too. The ranks then have `timeouts.shutdown` seconds to save, unless the raylet exits earlier.
        """
        if not self._forks:
            return
        sessions = RankSessions(self._config.spec.timeouts.shutdown, kill_timeout=1.0)
        for fork in self._forks:
            sessions.add(fork.process, generation=0)
        asyncio.get_running_loop().add_reader(self._raylet, sessions.kill_all)
        await sessions.terminate_older()

    def _accept(self) -> socket.socket | None:
        """Fork for a new connection. Returns the connection in the fork, and None in the forkserver."""
        connection, _ = self._listener.accept()
        connection.settimeout(None)  # a preloaded module may have set a default
        try:
            if not is_own_user(connection):
                raise PermissionError
            self._ensure_preloaded(PreloadMode(connection.recv(1)))
            pid = self._fork()
            if pid == 0:
                return connection
            process = Process(pid=pid, started=start_time(pid) or 0)
            fork = Fork(process=process, handle=ProcessHandle(process), connection=connection)
        except (ForkserverError, OSError, ValueError) as error:  # OSError: out of processes or file descriptors
            _send(connection, ForkserverError(f"the process can't be started: {error}"))
            connection.close()
        else:
            self._forks.add(fork)
            self._selector.register(fork.handle, selectors.EVENT_READ, fork)
        return None

    def _ensure_preloaded(self, mode: PreloadMode) -> None:
        """Raise `ForkserverError` if the fork needs the preloaded modules, and they can't be imported."""
        if mode is PreloadMode.NONE or self._preload_error is None:
            return
        # The cause of the failure may be gone by now. But don't retry while there are forks, because a crash during the
        # import would kill them.
        if not self._forks:
            self.preload()
        if self._preload_error is not None:
            raise ForkserverError(self._preload_error)

    def _send_exit(self, fork: Fork) -> None:
        """Send a fork's exit status to the agent, without reaping the fork."""
        self._selector.unregister(fork.handle)
        self._selector.register(fork.connection, selectors.EVENT_READ, fork)
        result = os.waitid(os.P_PID, fork.process.pid, os.WEXITED | os.WNOWAIT)
        assert result is not None, "the fork has exited"
        # A wait status contains an exit code in its high byte, or a signal number in its low byte.
        status = result.si_status << 8 if result.si_code == os.CLD_EXITED else result.si_status
        _send(fork.connection, ExitStatus(status))

    def _reap(self, fork: Fork) -> None:
        """Reap a fork that has exited, if the agent has closed the fork's connection."""
        if _discard_input(fork.connection):  # a call sent to the dead fork
            return
        self._selector.unregister(fork.connection)
        self._forks.remove(fork)
        fork.connection.close()
        fork.handle.close()
        os.waitpid(fork.process.pid, 0)

    def _fork(self) -> int:
        """Fork, and return the pid. In the fork, close the forkserver's files and return 0."""
        with warnings.catch_warnings():
            # Python 3.12 warns if the process has other threads. Here these can only be native threads of preloaded
            # libraries, such as OpenBLAS, which support forking.
            warnings.simplefilter("ignore", DeprecationWarning)
            pid = os.fork()
        if pid:
            return pid

        faulthandler.disable()
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != self._pid:  # the forkserver died before the prctl call
            os._exit(1)
        for file in (self._selector, self._raylet, self._listener):
            file.close()
        for fork in self._forks:
            fork.connection.close()
            fork.handle.close()
        return 0

    def _handle_sigterm(self, signum: int, _: object) -> None:
        """Ignore SIGTERM in the forkserver, but let it terminate a fork that has inherited this handler."""
        if os.getpid() != self._pid:  # a fork that has not become a rank yet
            signal.signal(signum, signal.SIG_DFL)
            os.kill(os.getpid(), signum)


def _discard_input(connection: socket.socket) -> bool:
    """Read and drop what the agent has sent. Return False if there is nothing, as on a closed connection."""
    with contextlib.suppress(OSError):
        return bool(connection.recv(1 << 16))
    return False


def _send(connection: socket.socket, message: Any) -> None:
    with contextlib.suppress(OSError):  # the agent has closed the connection
        connection.sendall(encode_message(message))


def _import_ddp_module() -> None:
    """Import `DDP_MODULE` if torch has been imported (ADR 28). This is only an optimization, so ignore errors."""
    if "torch" in sys.modules:
        with contextlib.suppress(BaseException):
            importlib.import_module(DDP_MODULE)


def _find_fork_hazard() -> str | None:
    """Describe how the last import has made this process unsafe to fork, or return None if forking is safe."""
    if cuda_driver.device_count():
        return "initializes CUDA"
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
        return "initializes CUDA"
    if threading.active_count() > 1:
        return "starts threads"
    return None


def main() -> None:
    """Run the forkserver. In its forks, execute the agent's `ForkRequest`."""
    if sys.path and sys.path[0] == "":
        # `python -c` has added this entry. Each rank later adds the right entry for its own program.
        del sys.path[0]
    settings: ForkserverSettings = detach()
    config = settings.config
    shared_folders.trust(config.driver_user)
    faulthandler.enable(all_threads=False)  # a preloaded module may crash
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # Ray 2.60 blocks SIGINT in its workers
    register_process(config.directory)  # so that the reaper finds this process
    listener = _listen(config.directory, f"{settings.name}.sock")
    announce_start()

    # Import the plugins before the script's preamble runs, so that no rank has to import them.
    import_rank_modules(config.spec.plugins)
    forkserver = Forkserver(settings, listener)
    forkserver.run_preamble()
    forkserver.preload()

    connection = forkserver.serve()
    if connection is None:  # this process is the forkserver, not a fork
        if not config.calls_function:
            asyncio.run(forkserver.terminate_sessions())
        if settings.is_early:  # The launcher may have been killed before it could remove this directory.
            shutil.rmtree(config.directory, ignore_errors=True)
        atexit._run_exitfuncs()  # noqa: SLF001 - as multiprocessing does
        # A normal exit takes up to a second to unload torch, which would delay the end of the run.
        os._exit(0)
    run_in_fork(connection, forkserver.early_imports, forkserver.preamble)


def _listen(directory: str, name: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    with short_path(Path(directory, name)) as address:
        Path(address).unlink(missing_ok=True)  # left by an earlier forkserver
        listener.bind(address)
    listener.listen(1024)
    return listener
