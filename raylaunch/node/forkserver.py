"""The forkserver: a plain process on each node that imports torch once and forks the node's workers.

It uses neither CUDA nor Python threads. The agent starts it (`forkserver_supervisor.py`). For each worker the
agent connects to its socket in the run's folder (`forkserver_client.py`). Calls and answers are pickled:

    store(host, port)        -> (process, port): a fork that holds a TCPStore until the connection ends. If the fork
                             ends first, the connection is closed.
    prepare()                -> None: a fork that waits for its order
    run(order)               -> the pid of that fork, or 0 if it was stopped before; and after its end, its `Ending`
    stop(seconds)            ends the rank's session: SIGTERM now, SIGKILL after this time
    worker(order, with_ray)  -> process: a fork that takes over the connection (`rank/function_rank.py`)

A call that fails is answered with a `ForkserverError`. When a connection ends, its rank's session is ended: SIGTERM,
then SIGKILL after the run's `timeouts.stop`. Processes that have left the session are ended by the agent.

A command starts only when all sessions of older generations have ended. The forkserver exits when the agent and all
commands have ended, and functions end with it. When the raylet ends, the forkserver kills its ranks and exits at once.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import errno
import faulthandler
import gc
import importlib
import json
import os
import pickle
import selectors
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from raylaunch.coordinator.commands import Process
from raylaunch.linux import is_own_user, open_pidfd, set_title, start_time
from raylaunch.node.forkserver_supervisor import SOCKET, UNFIT_FILE, ForkserverError, ForkserverSettings
from raylaunch.node.helper_process import detach, say_started
from raylaunch.node.process_sessions import RankSession, RankSessions
from raylaunch.node.processes import Watch, ending_from_status, sign_in
from raylaunch.rank.fork import ForkOrder, become, become_when_ordered
from raylaunch.rank.function_file import cloudpickle
from raylaunch.rank.function_rank import SIZE_BYTES, frame
from raylaunch.rank.process_group import import_ddp_module, open_store

#: How long to retry a port that the user has chosen, in seconds: the previous generation's store may still hold it.
PORT_SECONDS = 3.0
#: How long the agent may take to read the exit status of a process that runs a function, in seconds.
EXPLAIN_SECONDS = 1.0
#: How long a spare may take to read its order, in seconds. Only one that is stopped takes long.
ORDER_SECONDS = 3.0
_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)


@dataclass
class Store:
    """The forked process that holds a worker's store."""

    pid: int
    pidfd: int
    #: Pipe from which the store's port is read. -1: it was read.
    pipe: int


@dataclass
class Spare:
    """The forked process that becomes the worker's rank when it gets its order."""

    pid: int
    pidfd: int
    orders: socket.socket


@dataclass(eq=False)
class Client:
    """The connection of one worker."""

    connection: socket.socket
    received: bytearray = field(default_factory=bytearray)
    store: Store | None = None
    spare: Spare | None = None
    waiting: ForkOrder | None = None
    session: RankSession | None = None


class _Forked(BaseException):
    """Raised in a forked process to leave the forkserver's stack. `job` is what the process then runs."""

    def __init__(self, job: Callable[[], None]) -> None:
        super().__init__()
        self.job = job


class Forkserver:
    """The event loop of the forkserver. It has one thread, which waits for readable file descriptors."""

    def __init__(self, settings: ForkserverSettings, listener: socket.socket) -> None:
        self._settings = settings
        self._pid = os.getpid()
        self._selector = selectors.DefaultSelector()
        self._clients: set[Client] = set()
        self._sessions = RankSessions(self._selector, self._session_gone, settings.slot_seconds)
        self._agent_lives = True
        self._raylet = Watch(settings.raylet)
        self._listener = listener
        self._failed = ""
        #: By pidfd: the pid of each function's worker, and the time of its end.
        self._workers: dict[int, int] = {}
        self._ended_workers: dict[int, float] = {}
        self._calls: dict[str, Callable[..., None]] = {
            "store": self._open_store,
            "prepare": self._prepare,
            "run": self._run,
            "stop": self._stop,
            "worker": self._start_worker,
        }
        self._selector.register(listener, selectors.EVENT_READ, self._accept)
        self._selector.register(0, selectors.EVENT_READ, self._agent_gone)
        if self._raylet.fileno() >= 0:
            self._selector.register(self._raylet, selectors.EVENT_READ, self._raylet_gone)

    def preload(self) -> None:
        """Import the modules that ranks need. If that fails, calls of `store` try again, and report the reason.

        Exit if a module can't be used in forks: the next forkserver doesn't preload it.
        """
        sys.path += [path for path in self._settings.code_path if path not in sys.path and os.path.isdir(path)]
        # If an import hangs, print where, and exit: the next forkserver tries again.
        faulthandler.dump_traceback_later(self._settings.import_seconds, exit=True)
        gc.disable()  # garbage collection takes a tenth of torch's import time
        try:
            for name in self._settings.preload:
                importlib.import_module(name)
                if problem := _problem_in_forks():
                    Path(self._settings.directory, UNFIT_FILE).write_text(json.dumps([name, problem]))
                    os._exit(0)
            if self._settings.calls_function:
                cloudpickle()
                import_ddp_module()
            self._failed = ""
        except BaseException as error:  # a module may raise anything, also SystemExit
            traceback.print_exc()
            wanted = list(self._settings.preload)
            reason = f"preload={wanted!r} can't be imported there: {type(error).__name__}: {error}"
            self._failed = self._failed or reason  # a second import may fail only because of the first
        faulthandler.cancel_dump_traceback_later()
        gc.enable()
        gc.freeze()  # otherwise the garbage collector of each fork would copy every page

    def serve(self) -> Callable[[], None] | None:
        """Serve until the agent and all commands are gone, and return None. In a fork, return what the fork has to run.

        SIGTERM is ignored here, since it may be sent to all processes of a job: if the forkserver ended, so would its
        ranks.
        """
        signal.signal(signal.SIGTERM, self._terminated)
        try:
            while self._agent_lives or self._clients or self._sessions:
                for key, _ in self._selector.select(self._go_on()):
                    if self._selector.get_map().get(key.fd) is key:  # an earlier callback may have removed it
                        key.data()
        except _Forked as forked:
            job = forked.job
        else:
            return None
        return job  # after the except clause, so that exceptions of the command have no __context__

    def _go_on(self) -> float | None:
        """Carry out what is due. Returns the seconds until the next call is needed, or None."""
        waits = (self._sessions.go_on(), self._reap_workers())
        return min((left for left in waits if left is not None), default=None)

    # -- workers -----------------------------------------------------------------------------------------------------

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        if not is_own_user(connection):
            connection.close()
            return
        client = Client(connection)
        self._clients.add(client)
        self._selector.register(connection, selectors.EVENT_READ, lambda: self._receive(client))

    def _receive(self, client: Client) -> None:
        try:
            data = client.connection.recv(1 << 20)
        except OSError:
            data = b""
        if not data:
            self._drop(client, self._settings.stop_seconds)
            return
        client.received += data
        while len(client.received) >= (end := SIZE_BYTES + int.from_bytes(client.received[:SIZE_BYTES], "big")):
            name, arguments = pickle.loads(client.received[SIZE_BYTES:end])  # noqa: S301 - by the agent
            del client.received[:end]
            try:
                self._calls[name](client, *arguments)
            except OSError as error:  # no more processes or file descriptors
                _tell(client, ForkserverError(f"it can't be started: {error}"))

    def _stop(self, client: Client, seconds: float) -> None:
        if client.waiting is not None:
            client.waiting = None
            _tell(client, 0)
            _tell(client, ending_from_status(signal.SIGTERM))
        elif client.session is not None and client.session in self._sessions:
            self._sessions.end(client.session, seconds)

    def _drop(self, client: Client, seconds: float) -> None:
        """Close a worker's connection, and end its store and its rank's session."""
        self._clients.discard(client)
        self._selector.unregister(client.connection)
        client.connection.close()
        if client.store is not None:
            self._close_store(client.store)
        if client.spare is not None:
            os.kill(client.spare.pid, signal.SIGKILL)
            os.waitpid(self._release(client.spare), 0)
        if client.session is not None and client.session in self._sessions:
            self._sessions.end(client.session, seconds)

    # -- stores ------------------------------------------------------------------------------------------------------

    def _open_store(self, client: Client, host: str, port: int) -> None:
        if self._failed:  # perhaps long ago, while another job used the node
            self.preload()
        if self._failed:
            _tell(client, ForkserverError(self._failed))
            return
        reader, writer = os.pipe()
        pid = self._fork(lambda: _hold_store(host, port, writer))
        os.close(writer)
        store = client.store = Store(pid, open_pidfd(pid), reader)
        self._selector.register(reader, selectors.EVENT_READ, lambda: self._store_opened(client, store))
        self._selector.register(store.pidfd, selectors.EVENT_READ, lambda: self._store_gone(client))

    def _store_opened(self, client: Client, store: Store) -> None:
        said = os.read(store.pipe, 10_000)
        self._selector.unregister(store.pipe)
        os.close(store.pipe)
        store.pipe = -1
        if said:
            _tell(client, pickle.loads(said))  # noqa: S301 - by `_hold_store`

    def _store_gone(self, client: Client) -> None:
        """Handle the end of a store's process: it was killed, or it has reported why it can't open a store."""
        assert client.store is not None
        if client.store.pipe >= 0:
            self._store_opened(client, client.store)
        self._drop(client, self._settings.stop_seconds)

    def _close_store(self, store: Store) -> None:
        if store.pipe >= 0:
            self._selector.unregister(store.pipe)
            os.close(store.pipe)
        self._selector.unregister(store.pidfd)
        os.close(store.pidfd)
        os.kill(store.pid, signal.SIGKILL)
        os.waitpid(store.pid, 0)

    # -- ranks -------------------------------------------------------------------------------------------------------

    def _run(self, client: Client, order: ForkOrder) -> None:
        client.waiting = order
        self._start_waiting()

    def _start_waiting(self) -> None:
        """Start the waiting ranks that may start, and end the sessions of older generations."""
        for client in list(self._clients):
            order = client.waiting
            if order is not None and not self._sessions.end_older(order.generation, self._settings.stop_seconds):
                client.waiting = None
                try:
                    self._start(client, order)
                except OSError as error:  # no more processes or file descriptors
                    _tell(client, ForkserverError(f"it can't be started: {error}"))

    def _session_gone(self, stuck: int) -> None:
        """Start the ranks that waited for a session. If its rank doesn't end (`stuck`: its pid), they fail instead."""
        for client in [client for client in self._clients if stuck and client.waiting is not None]:
            client.waiting = None
            _tell(client, ForkserverError(f"process {stuck}, an earlier rank, doesn't end after SIGKILL"))
        self._start_waiting()

    def _prepare(self, client: Client) -> None:
        """Fork the process that becomes the worker's rank."""
        ours, its = socket.socketpair()

        def job() -> None:
            ours.close()
            become_when_ordered(its)

        pid = self._fork(job)
        its.close()
        ours.settimeout(ORDER_SECONDS)
        client.spare = Spare(pid, open_pidfd(pid), ours)
        self._selector.register(client.spare.pidfd, selectors.EVENT_READ, lambda: self._drop(client, 0.0))
        _tell(client, None)

    def _release(self, spare: Spare) -> int:
        """Stop watching a spare, and close the connection to it. Returns its pid."""
        self._selector.unregister(spare.pidfd)
        os.close(spare.pidfd)
        spare.orders.close()
        return spare.pid

    def _start(self, client: Client, order: ForkOrder) -> None:
        assert client.spare is not None, "`prepare` was called"
        client.spare.orders.sendall(pickle.dumps(order))
        pid, client.spare = self._release(client.spare), None
        client.session = self._sessions.add(
            pid, order.generation, lambda status: _tell(client, ending_from_status(status))
        )
        _tell(client, pid)

    # -- processes that run functions --------------------------------------------------------------------------------

    def _start_worker(self, client: Client, order: ForkOrder, with_ray: bool) -> None:
        """Start a process that the agent watches and ends. If a preloaded module fails, close the connection."""
        if with_ray and not order.fresh_interpreter:
            _import_ray()
        if order.fresh_interpreter or not self._failed:
            pid = self._fork(lambda: become(order, client.connection), keep=client)
            pidfd = open_pidfd(pid)
            self._workers[pidfd] = pid
            self._selector.register(pidfd, selectors.EVENT_READ, lambda: self._worker_ended(pidfd))
        self._drop(client, 0.0)

    def _worker_ended(self, pidfd: int) -> None:
        self._selector.unregister(pidfd)
        self._ended_workers[pidfd] = time.monotonic()

    def _reap_workers(self) -> float | None:
        """Reap processes a second after their end. Until then the agent can read the exit status from the zombie.

        Returns the seconds until the next one is due, or None.
        """
        now = time.monotonic()
        for pidfd, at in list(self._ended_workers.items()):  # in the order of their ends
            if now < at + EXPLAIN_SECONDS:
                return at + EXPLAIN_SECONDS - now
            del self._ended_workers[pidfd]
            os.waitpid(self._workers.pop(pidfd), 0)
            os.close(pidfd)
        return None

    # -- forks and shutdown ------------------------------------------------------------------------------------------

    def _fork(self, job: Callable[[], None], keep: Client | None = None) -> int:
        """Fork, and return the pid. In the fork, close the forkserver's files and raise `_Forked`.

        `keep`: the client whose connection stays open in the fork.
        """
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
        self._close(keep)
        raise _Forked(job)

    def _close(self, keep: Client | None) -> None:
        self._selector.close()
        self._sessions.close()
        self._raylet.close()
        self._listener.close()
        for pidfd in self._workers:
            os.close(pidfd)
        for client in self._clients:
            if client is not keep:
                client.connection.close()
            if client.spare is not None:
                client.spare.orders.close()
                os.close(client.spare.pidfd)
            if client.store is not None:
                os.close(client.store.pidfd)
                if client.store.pipe >= 0:
                    os.close(client.store.pipe)
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, 0)
        os.close(null)

    def _terminated(self, number: int, _: object) -> None:
        if os.getpid() != self._pid:  # a fork that has not become a rank yet
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)

    def _agent_gone(self) -> None:
        self._selector.unregister(0)
        self._agent_lives = False

    def _raylet_gone(self) -> None:
        """Kill all ranks and stop serving."""
        self._selector.unregister(self._raylet)
        self._agent_lives = False
        for client in list(self._clients):
            self._drop(client, 0.0)
        self._sessions.end_all(0.0)


def _tell(client: Client, answer: Any) -> None:
    with contextlib.suppress(OSError):  # the connection has ended: `_receive` will notice
        client.connection.sendall(frame(answer))


def _import_ray() -> None:
    """Import Ray once for all later forks. If that fails, each of them reports the error."""
    with contextlib.suppress(Exception):
        importlib.import_module("raylaunch.ray_private").import_worker_modules()
    gc.freeze()


def _problem_in_forks() -> str:
    """Return why forks of this process can't use what it has imported, or ''."""
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
        return "initialises CUDA"
    return "starts threads" if threading.active_count() > 1 else ""


def _hold_store(host: str, port: int, answer: int) -> NoReturn:
    """Open a store, write its process and port to the pipe `answer`, and wait until SIGKILL."""
    until = time.monotonic() + PORT_SECONDS
    store = None
    while store is None:
        try:
            store, port = open_store(host, port)
        except BaseException as error:
            if isinstance(error, OSError) and error.errno == errno.EADDRINUSE and time.monotonic() < until:
                time.sleep(0.02)
                continue
            where = f"{host}:{port}" if port else host
            text = f"can't open a store at {where}: {type(error).__name__}: {error}"[:1000]
            os.write(answer, pickle.dumps(ForkserverError(text)))
            os._exit(1)
    set_title(f"raylaunch store at port {port}")
    os.write(answer, pickle.dumps((Process(os.getpid(), start_time(os.getpid()) or 0), port)))
    os.close(answer)
    while True:
        signal.pause()


def main() -> None:
    """Run the forkserver. In its forks, run the store or the rank."""
    if sys.path and sys.path[0] == "":
        del sys.path[0]  # added by -c; a command adds its own entry
    settings = ForkserverSettings.parse(detach("forkserver"))
    faulthandler.enable(all_threads=False)  # a preloaded module may crash
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # Ray 2.60 blocks SIGINT in its workers
    sign_in(settings.directory)  # so that the reaper finds this process
    listener = _listen(settings.directory)
    say_started()
    forkserver = Forkserver(settings, listener)
    del listener  # so that a fork can close it
    forkserver.preload()
    job = forkserver.serve()
    del forkserver
    if job is None:
        atexit._run_exitfuncs()  # noqa: SLF001 - as multiprocessing does
        os._exit(0)  # Python would take up to a second to unload torch, and the run's end waits for this process
    job()


def _listen(directory: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    os.chdir(directory)  # a socket's path can have at most 107 bytes
    Path(SOCKET).unlink(missing_ok=True)  # left by an earlier forkserver
    listener.bind(SOCKET)
    listener.listen(1024)
    os.chdir("/")
    return listener
