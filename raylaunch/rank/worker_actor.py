"""Turns a worker's process into a Ray actor in its bundle, when the process imports Ray. ADR 16 has the reasons.

1. The worker listens at a socket, and asks its agent for an actor (`node/function_worker.py`).
2. Ray starts a process for the actor. It sends its command line to the socket (`handover/sitecustomize.py`).
3. The worker registers with Ray by that command line, and the other process exits.
4. Ray calls `WorkerActor.hold` in a thread of the worker. The main thread stays free for train_fn.

If no command line arrives, the worker connects to the cluster as a job of its own.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
import threading
import types
from collections.abc import Callable, Iterator, Mapping
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from raylaunch.agent_socket import ACTOR, NOTICE, ask_agent
from raylaunch.linux import is_own_user, set_title

#: How long Ray may take to start a process for the actor, and then to create the actor, in seconds.
ACTOR_SECONDS = 30.0
#: The variable with the address at which the worker waits.
_ADDRESS = "RAYLAUNCH_HANDOVER"
#: The name of the thread that executes Ray's calls.
_THREAD = "raylaunch-actor"


class WorkerActor:
    """The actor of a worker."""

    def hold(self, address: str, pid: int) -> None:
        """Tell the worker that it is an actor now, and wait forever. Return if Ray has used another process.

        An actor without a running call polls for signals, which takes the GIL from train_fn (Ray 2.60).
        """
        if os.getpid() == pid:
            report_outcome(address, "")
            threading.Event().wait()


def handover_env(address: str, env_vars: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for the actor's runtime_env. `env_vars`: those that it inherits."""
    paths = [str(Path(__file__).with_name("handover"))]
    if os.environ.get("PYTHONPATH"):
        # Ray 2.60 doesn't expand variables for podman, which sets `container`. Tasks would lose the image's path.
        usual = os.environ["PYTHONPATH"] if "container" in os.environ else "${PYTHONPATH}"
        paths.append(env_vars.get("PYTHONPATH", usual))
    return {"PYTHONPATH": os.pathsep.join(paths), _ADDRESS: address}


def report_outcome(address: str, problem: str) -> None:
    """Send the outcome to the worker that waits at this address: an error, or "" for success."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)
        connection.connect(f"\0{address}")
        connection.sendall(json.dumps(problem).encode() + b"\n")


def after_ray_import(connect: Callable[[], None]) -> None:
    """Call `connect` as soon as this process has imported Ray, which may be now."""
    if "ray" in sys.modules:
        connect()
    else:
        sys.meta_path.insert(0, _RayFinder(connect))


def connect_to_ray(worker: int, directory: str, namespace: str) -> None:
    """Become an actor, or else a driver in this namespace. `directory`: the agent's folder. Raises ConnectionError."""
    from raylaunch import ray_private  # imports Ray

    address = f"raylaunch-{os.urandom(16).hex()}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{address}")
        listener.listen()
        listener.settimeout(ACTOR_SECONDS)
        if ask_agent(directory, f"{ACTOR} {json.dumps([worker, address])}", None):
            problem = _become_actor(listener)
            if not problem:
                return
            text = f"on {socket.gethostname()}: a worker uses Ray as a job of its own, not as an actor: {problem}"
            ask_agent(directory, f"{NOTICE} {json.dumps(text)}", 0)
    ray_private.connect_as_driver(namespace)


def _become_actor(listener: socket.socket) -> str:
    """Register with Ray, and wait until the actor exists. Returns why no command line has arrived, or ""."""
    from raylaunch import ray_private

    with _process_kept():
        with _received(listener) as arguments:
            if isinstance(arguments, str):
                return arguments
            ray_private.register_worker(arguments)
        ray_private.clear_in_tasks(_ADDRESS)  # only tasks with equal variables share Ray's processes
        threading.Thread(target=ray_private.execute_calls, name=_THREAD, daemon=True).start()
        with _received(listener) as problem:
            if problem:
                raise ConnectionError(f"this worker can't become a Ray actor: {problem}")
    return ""


@contextlib.contextmanager
def _received(listener: socket.socket) -> Iterator[list[str] | str]:
    """Yield the next message: a command line, or an outcome. Confirm it after the block."""
    with contextlib.ExitStack() as stack:
        line = b""
        while not line:
            try:
                connection = stack.enter_context(listener.accept()[0])
            except TimeoutError:
                yield f"Ray hasn't created the actor in {ACTOR_SECONDS:g} s"
                return
            if is_own_user(connection):
                line = stack.enter_context(connection.makefile("rb")).readline()
        yield json.loads(line)
        with contextlib.suppress(OSError):  # only the sender of a command line waits for this
            connection.send(b"1")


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
