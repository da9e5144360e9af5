"""Turns a fork of the forkserver into a worker, or into a rank that behaves like `python -u script.py`.

The forkserver calls `become` in the fork, at the bottom of the stack. So the interpreter itself handles the command's
end, whether by an exception, sys.exit or its last line. That includes exit handlers, threads, flushes and exit code.
"""

from __future__ import annotations

import contextlib
import faulthandler
import importlib
import importlib.machinery
import io
import itertools
import os
import random
import runpy
import signal
import socket
import sys
import types
import zipfile
from collections.abc import Callable
from pathlib import Path
from traceback import walk_tb
from types import TracebackType
from typing import Any, NoReturn

from raylaunch.protocol.command import Entry
from raylaunch.protocol.exit_record import record_session
from raylaunch.protocol.failure_report import record
from raylaunch.protocol.linux import high_descriptor, set_title
from raylaunch.protocol.worker_calls import ForkRequest, own_process
from raylaunch.rank.command_store import CommandStore
from raylaunch.rank.function_rank import ForkedRank
from raylaunch.rank.progress import publish_progress
from raylaunch.rank.train_function import ending_before_call
from raylaunch.rank.worker_process import receive, send

#: A shell's exit codes for a program that doesn't exist, and for one that can't be executed.
_NOT_FOUND, _NOT_EXECUTABLE = 127, 126


def become(connection: socket.socket, preloaded_env: dict[str, str]) -> None:
    """Report this process to the agent, wait for a `ForkRequest`, and carry it out in a new session.

    `preloaded_env`: the variables that preloaded modules have set. A command gets them from its store's process.
    """
    os.setsid()
    set_title("raylaunch spare")
    send(connection, own_process())
    request: ForkRequest = receive(connection)
    serves = request.entry is Entry.FUNCTION
    if not serves:
        connection.close()
    if request.exit_record:
        record_session(request.exit_record, own_process())
    if request.cpus:
        os.sched_setaffinity(0, request.cpus)  # before there are threads, which inherit it
    _redirect(request)
    _default_signals()
    os.environ.clear()
    os.environ.update(request.env)
    os.chdir(request.cwd)
    if request.entry is Entry.PROGRAM:
        _execute([request.target, *request.args])
    if request.fresh_interpreter and serves:
        connection.set_inheritable(True)
        _execute([sys.executable, "-u", "-c", _SERVE.format(str(Path(__file__).parents[2])), str(connection.fileno())])
    if request.fresh_interpreter:
        _execute([sys.executable, "-u", *_INTERPRETED[request.entry], request.target, *request.args])
    if serves:
        os.environ.update(preloaded_env)
    if request.title:
        set_title(request.title)
    if request.exit_record:
        _hold(request.exit_record)
        publish_progress(Path(request.exit_record))
    if os.environ.get("PYTHONFAULTHANDLER"):  # Python reads it only when it starts
        faulthandler.enable()
    _reseed()
    _set_multiprocessing_dir(request.cwd)
    importlib.invalidate_caches()
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main).update(__builtins__=sys.modules["builtins"], __annotations__={})
    sys.argv = [request.target, *request.args]
    sys.orig_argv = [sys.executable, "-u", *(["-m"] if request.entry is Entry.MODULE else []), *sys.argv]
    try:
        if serves:
            sys.argv = [sys.executable]
            serve(connection)
        _RUN[request.entry](request.target, main)
    except SystemExit:
        raise
    except BaseException as error:
        if error_file := request.env.get("TORCHELASTIC_ERROR_FILE"):
            record(error, error_file, skip_frames=_our_frames(error.__traceback__))
        # The interpreter prints the exception by the command's own hook, if it has set one, and without our frames.
        sys.excepthook = _without_our_frames(sys.excepthook)
        raise


def serve(connection: socket.socket) -> NoReturn:
    """Carry out the agent's calls to a `WorkerProcess`. Exit when the connection ends."""
    set_title("raylaunch spare")
    send(connection, None)
    number, config = receive(connection)
    worker = ForkedRank(number, config) if config.calls_function else CommandStore(number, config)
    while True:
        name, arguments = receive(connection)
        try:
            answer = getattr(worker, name)(*arguments)
        except Exception as error:
            answer = ending_before_call(error)
        send(connection, answer)


def _redirect(request: ForkRequest) -> None:
    for path, flags, number in (
        (request.stdin, os.O_RDWR, 0),
        (request.stdout, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 1),
        (request.stderr, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 2),
    ):
        opened = os.open(path, flags | os.O_NOCTTY, 0o644)  # as under torchrun, a rank has no controlling terminal
        os.dup2(opened, number)  # the forkserver runs with -u, so sys.stdout and sys.stderr have no buffers
        os.close(opened)


def _default_signals() -> None:
    """Restore Python's default signal handlers, which a preloaded module may have changed."""
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGINT}:
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT):  # the launcher forwards them; Ray ignores them after `nohup ... &`
        signal.signal(number, signal.SIG_DFL)


def _execute(words: list[str]) -> NoReturn:
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them; programs expect the default
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execvp(words[0], words)  # noqa: S606 - no shell is needed
    except OSError as error:
        os.write(2, f"{words[0]}: {error.strerror}\n".encode(errors="backslashreplace"))
        os._exit(_NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE)


def _hold(exit_record: str) -> None:
    with contextlib.suppress(OSError):  # the worker has ended, and this process is about to
        high_descriptor(os.open(exit_record, os.O_RDONLY))


def _reseed() -> None:
    """Seed the random number generators: otherwise all forks would draw the same numbers."""
    random.seed()
    if "numpy.random" in sys.modules:  # numpy 2.4 imports it at its first use, which takes 15 ms, and seeds it then
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:  # torch 2.13 seeds the CPU generator when it is imported, and CUDA's when CUDA starts
        sys.modules["torch"].default_generator.seed()


def _set_multiprocessing_dir(cwd: str) -> None:
    process = sys.modules.get("multiprocessing.process")
    if process is not None:
        process.ORIGINAL_DIR = cwd  # type: ignore[attr-defined]  # set at import; spawned children start there


def _run_script(target: str, main: types.ModuleType) -> None:
    path = os.path.join(os.getcwd(), target)
    if os.path.isdir(path) or zipfile.is_zipfile(path):
        sys.path.insert(0, path)  # absolute since Python 3.9, in case the command changes its folder
        runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]  # noqa: SLF001 - python DIR
        return
    if not _safe_path():
        sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
    main.__file__ = path
    main.__loader__ = importlib.machinery.SourceFileLoader("__main__", path)
    vars(main)["__cached__"] = None
    with io.open_code(path) as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, vars(main))  # noqa: S102 - runs the user's script


def _run_module(target: str, _main: types.ModuleType) -> None:
    if not _safe_path():
        sys.path.insert(0, os.getcwd())
    sys.argv[0] = "-m"
    runpy._run_module_as_main(target)  # type: ignore[attr-defined]  # noqa: SLF001 - `python -m` calls it too


def _run_path(target: str, _main: types.ModuleType) -> None:
    runpy.run_path(target, run_name="__main__")


def _safe_path() -> bool:
    return bool(getattr(sys.flags, "safe_path", False))  # Python 3.11


#: The code of a new interpreter that runs a function. The package may not be installed. The argument is the connection.
_SERVE = """
import socket, sys
sys.path.append({!r})
from raylaunch.rank.fork import serve
connection = socket.socket(fileno=int(sys.argv.pop()))
connection.set_inheritable(False)
serve(connection)
"""
#: The arguments of `python` before the target.
_INTERPRETED = {
    Entry.SCRIPT: [],
    Entry.MODULE: ["-m"],
    Entry.RUN_PATH: ["-c", "import runpy, sys; del sys.argv[0]; runpy.run_path(sys.argv[0], run_name='__main__')"],
}
_RUN: dict[Entry, Callable[[str, types.ModuleType], None]] = {
    Entry.SCRIPT: _run_script,
    Entry.MODULE: _run_module,
    Entry.RUN_PATH: _run_path,
}

Hook = Callable[[type[BaseException], BaseException, TracebackType | None], Any]


def _our_frames(trace: TracebackType | None) -> int:
    """Return how many frames at the beginning of a traceback belong to raylaunch."""
    ours = {"<string>", __file__, str(Path(__file__).parents[1] / "node" / "forkserver.py")}
    return sum(1 for _ in itertools.takewhile(lambda at: at[0].f_code.co_filename in ours, walk_tb(trace)))


def _without_our_frames(hook: Hook) -> Hook:
    def shown(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        for _ in range(_our_frames(trace)):
            assert trace is not None, "it was counted"
            trace = trace.tb_next
        hook(kind, error.with_traceback(trace), trace)

    return shown
