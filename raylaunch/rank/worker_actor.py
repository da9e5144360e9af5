"""Turns a worker's process into a Ray actor in its bundle, when the process imports Ray. ADR 16 has the reasons.

1. The worker asks its agent for an actor that has a random mark in its runtime_env (`node/function_worker.py`).
2. Ray starts a process for the actor. The worker finds it by the mark, and stops it before it has imported Ray.
3. The worker registers with Ray by the command line of that process, and kills the process.
4. Ray calls `WorkerActor.hold` in a thread of the worker. The main thread stays free for train_fn.

If the actor can't be created, the worker connects to the cluster as a job of its own.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
import types
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from raylaunch.protocol.agent_socket import ACTOR, NOTICE, ask_agent
from raylaunch.protocol.linux import command_line, open_pidfd, send_signal, set_title

#: The variable with the mark.
MARK = "RAYLAUNCH_HANDOVER"
#: How long Ray may take to start a process for the actor, in seconds.
ACTOR_SECONDS = 30.0
#: How often to look for Ray's process, in seconds. It can be replaced until it has imported Ray, for about 0.3 s.
POLL_INTERVAL = 0.005
#: The name of the thread that executes Ray's calls.
_THREAD = "raylaunch-actor"


class WorkerActor:
    """The actor of a worker."""

    def pid(self) -> int:
        """Return the actor's pid. It differs from the worker's if the worker has missed Ray's process."""
        return os.getpid()

    def hold(self) -> None:
        """Wait forever. An actor without a call polls for signals, which takes the GIL from train_fn (Ray 2.60)."""
        threading.Event().wait()


def after_ray_import(connect: Callable[[], None]) -> None:
    """Call `connect` as soon as this process has imported Ray, which may be now."""
    if "ray" in sys.modules:
        connect()
    else:
        sys.meta_path.insert(0, _RayFinder(connect))


def connect_to_ray(worker: int, directory: str, namespace: str) -> None:
    """Become an actor, or else a driver in this namespace. `directory`: the agent's folder. Raises ConnectionError."""
    from raylaunch import ray_private  # imports Ray

    mark, older = os.urandom(16).hex(), set(os.listdir("/proc"))
    is_actor: queue.SimpleQueue[bool] = queue.SimpleQueue()
    question = f"{ACTOR} {json.dumps([worker, mark])}"
    threading.Thread(target=lambda: is_actor.put(ask_agent(directory, question, None)), daemon=True).start()
    until = time.monotonic() + ACTOR_SECONDS
    with _process_kept():
        while is_actor.empty() and time.monotonic() < until:
            if any(_replace(int(name), mark) for name in set(os.listdir("/proc")) - older if name.isdigit()):
                ray_private.clear_in_tasks(MARK)  # only tasks with equal variables share Ray's processes
                threading.Thread(target=ray_private.execute_calls, name=_THREAD, daemon=True).start()
                if not is_actor.get():
                    raise ConnectionError("this worker can't become a Ray actor: the driver's log has the reason")
                return
            time.sleep(POLL_INTERVAL)
    if is_actor.empty():
        text = no_actor(f"Ray has started no process for it in {ACTOR_SECONDS:g} s")
        ask_agent(directory, f"{NOTICE} {json.dumps(text)}", 0)
    ray_private.connect_as_driver(namespace)


def no_actor(reason: str) -> str:
    """Return the message about a worker that hasn't become an actor."""
    return f"on {socket.gethostname()}: a worker can't become a Ray actor: {reason}"


def _replace(pid: int, mark: str) -> bool:
    """If this is Ray's process for the marked actor, register in its place and return True."""
    from raylaunch import ray_private

    if not ray_private.worker_arguments(command_line(pid), mark):
        return False
    with contextlib.ExitStack() as stack:
        try:
            stack.callback(os.close, process := open_pidfd(pid))
            # If this worker dies before it has registered, a shell lets the process continue. Otherwise Ray 2.60 would
            # wait 60 s for the registration, and start fewer other workers meanwhile.
            guard = ["/bin/sh", "-c", f"read _; kill -CONT {pid}"]
            shell = stack.enter_context(subprocess.Popen(guard, stdin=subprocess.PIPE, env={}, start_new_session=True))
            stack.callback(shell.kill)
            stack.callback(_signal, process, signal.SIGCONT)
            send_signal(process, signal.SIGSTOP)
        except OSError:
            return False
        arguments = ray_private.worker_arguments(command_line(pid), mark)  # it may have left setup_worker.py by now
        if arguments:
            ray_private.register_worker(arguments)
            _signal(process, signal.SIGKILL)
        return bool(arguments)


def _signal(pidfd: int, number: int) -> None:
    with contextlib.suppress(OSError):  # it has ended
        send_signal(pidfd, number)


@contextlib.contextmanager
def _process_kept() -> Iterator[None]:
    """Restore what Ray (2.60) changes in a new actor: its output files, title, visible GPUs and import order."""
    files = {number: os.dup(number) for number in (1, 2)}
    title = os.fsdecode(Path("/proc/self/cmdline").read_bytes().partition(b"\0")[0])
    devices = {name: value for name, value in os.environ.items() if name.endswith("_VISIBLE_DEVICES")}
    paths = list(sys.path)
    stdout, stderr = (os.fdopen(number, "w", buffering=1, closefd=False) for number in files)  # Ray needs real files
    try:
        with contextlib.redirect_stdout(stdout), contextlib.redirect_stderr(stderr):
            yield
    finally:
        for number, saved in files.items():
            os.dup2(saved, number)
            os.close(saved)
        set_title(title)
        os.environ.update(devices)
        sys.path[:] = dict.fromkeys(paths + sys.path)


class _InOtherThreads:
    """True, except in the actor's thread. As a module's `_initializing`, it makes all other imports of it wait."""

    def __bool__(self) -> bool:
        return threading.current_thread().name != _THREAD


class _RayFinder:
    """An import hook that calls a function after the import of Ray, but not in forks such as a DataLoader's."""

    def __init__(self, connect: Callable[[], None]) -> None:
        self._connect = connect
        self._pid = os.getpid()

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != "ray" or os.getpid() != self._pid:
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_connect(module: types.ModuleType) -> None:
            execute(module)
            sys.meta_path.remove(self)
            spec._initializing = _InOtherThreads()  # type: ignore[attr-defined]  # noqa: SLF001 - Python 3.10 to 3.13
            self._connect()

        spec.loader.exec_module = execute_and_connect  # type: ignore[method-assign]
        return spec
