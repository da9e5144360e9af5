"""Turns a fork of the forkserver into a worker, or into a rank that behaves like `python -u script.py`.

The forkserver calls `become` in the fork, at the bottom of the stack. So the interpreter itself handles the command's
end, whether by an exception, sys.exit or its last line. That includes exit handlers, threads, flushes and exit code.

If what was imported early no longer fits the program, or with `--no-preload`, the fork becomes a new interpreter first.
"""

from __future__ import annotations

import contextlib
import faulthandler
import importlib
import importlib.machinery
import io
import itertools
import os
import pickle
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

from raylaunch.core.protocol.command import Entry
from raylaunch.core.protocol.exit_record import record_session
from raylaunch.core.protocol.worker_calls import own_process
from raylaunch.core.rank import rank_setup
from raylaunch.core.rank.function_rank import ending_before_call
from raylaunch.core.rank.hooks import load_rank_hooks
from raylaunch.core.rank.import_hooks import when_imported
from raylaunch.core.rank.progress import after_each_step
from raylaunch.core.system.linux import high_descriptor, open_memory_file, set_title
from raylaunch.plugins.early_imports.forkserver import Head, script_folder, shadowed_modules
from raylaunch.plugins.early_imports.rank import EarlyImports
from raylaunch.plugins.early_imports.rank_advice import send_advice
from raylaunch.plugins.early_imports.rank_effects import apply
from raylaunch.plugins.scripts.failure_report import record
from raylaunch.plugins.scripts.messages import SIZE_BYTES, ForkRequest, ImportRequest, frame
from raylaunch.plugins.scripts.rank_function import ForkedRank
from raylaunch.plugins.scripts.rank_store import CommandStore

#: A shell's exit codes for a program that doesn't exist, and for one that can't be executed.
_NOT_FOUND, _NOT_EXECUTABLE = 127, 126
_EDITED = (
    "the script or one of its modules has been edited, so the ranks start in new interpreters and import their"
    " libraries again. To keep restarts fast, edit a copy while the run lasts"
)


def become(connection: socket.socket, early: EarlyImports, head: Head) -> None:
    """Report this process to the agent, wait for a `ForkRequest`, and carry it out in a new session."""
    os.setsid()
    set_title("raylaunch spare")
    send(connection, own_process())
    _reseed(head)
    while isinstance(request := receive(connection), ImportRequest):
        rank_setup.replace_environ(request.env)
        apply(early.variables)
        send(connection, () if head.is_outdated() else early.replay(request.record))
    serves = request.entry is Entry.FUNCTION
    if not serves:
        connection.close()
    if request.exit_record:
        record_session(request.exit_record, own_process())
    rank_setup.bind_to_cpus(request.cpus)
    rank_setup.redirect(0, request.stdin, os.O_RDWR)
    rank_setup.redirect_output(request.stdout, request.stderr)  # the forkserver runs with -u, so nothing is buffered
    _default_signals()
    rank_setup.replace_environ(request.env)
    os.chdir(request.cwd)
    if request.entry is Entry.PROGRAM:
        _execute([request.target, *request.args])
    is_edited = not request.fresh_interpreter and (head.is_outdated() or early.is_outdated())
    if is_edited:
        send_advice(os.path.dirname(request.exit_record), "edited", _EDITED)
    if request.fresh_interpreter or is_edited:
        _start_interpreter(request, connection if serves else None)
    _set_multiprocessing_dir(request.cwd)
    importlib.invalidate_caches()
    _run(request, early, connection if serves else None)


def _start_interpreter(request: ForkRequest, connection: socket.socket | None) -> NoReturn:
    """Replace this process by a new interpreter, which continues in `_resume`."""
    descriptors = [open_memory_file("raylaunch-request"), *([connection.fileno()] if connection else [])]
    os.pwrite(descriptors[0], pickle.dumps(request), 0)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)
    _execute([sys.executable, "-u", "-c", _RESUME.format(str(Path(__file__).parents[3])), *map(str, descriptors)])


def _resume(descriptor: int, *connections: int) -> None:
    set_title("raylaunch spare")
    with open(descriptor, "rb") as file:
        request = pickle.load(file)  # noqa: S301 - by this process
    for connection in connections:
        os.set_inheritable(connection, False)
    _run(request, EarlyImports(), socket.socket(fileno=connections[0]) if connections else None)


def _run(request: ForkRequest, early: EarlyImports, connection: socket.socket | None) -> None:
    """Run the command, or serve the agent's calls on `connection`."""
    if request.title:
        set_title(request.title)
    if os.environ.get("PYTHONFAULTHANDLER"):  # Python reads it only when it starts
        faulthandler.enable()
    # The same object: `multiprocessing` has it as `__mp_main__` too, for classes that spawned children return.
    main = sys.modules["__main__"]
    vars(main).clear()
    vars(main).update(vars(types.ModuleType("__main__")), __builtins__=sys.modules["builtins"])
    if sys.version_info < (3, 14):  # In later releases, this would hide the script's deferred annotations.
        main.__annotations__ = {}
    sys.argv = [request.target, *request.args]
    sys.orig_argv = [sys.executable, "-u", *(["-m"] if request.entry is Entry.MODULE else []), *sys.argv]
    try:
        if connection is not None:
            apply(early.variables)
            serve(connection)
        _hold(request.exit_record)
        # This comes first, because it imports modules that the user's files could shadow.
        rank_setup.publish_progress(Path(request.exit_record), load_rank_hooks(request.plugins))
        _set_import_path(request)
        _record_imports(request, early)
        _RUN[request.entry](request.target, main)
    except SystemExit:
        raise
    except BaseException as error:
        if error_file := request.env.get("TORCHELASTIC_ERROR_FILE"):
            record(error, error_file, skip_frames=_our_frames(error.__traceback__))
        # The interpreter prints the exception by the command's own hook, if it has set one, and without our frames.
        sys.excepthook = _without_our_frames(sys.excepthook)
        raise


def _record_imports(request: ForkRequest, early: EarlyImports) -> None:
    """Record the rank's imports until its first step."""
    script = "" if request.entry is Entry.MODULE else os.path.abspath(request.target)
    recorder = early.start_program(os.path.dirname(request.exit_record), script)
    when_imported("torch", lambda: after_each_step(recorder.stop))


def _set_import_path(request: ForkRequest) -> None:
    """Put in front of `sys.path` what Python would. Its files override modules that raylaunch has imported."""
    path = os.path.join(os.getcwd(), request.target)
    if request.entry is Entry.MODULE:
        folder = "" if getattr(sys.flags, "safe_path", False) else os.getcwd()
    elif request.entry is Entry.SCRIPT:
        folder = path if _is_archive(path) else script_folder(path)  # absolute, in case the command changes its folder
    else:
        folder = ""
    if folder:
        sys.path.insert(0, folder)
        shadowed = shadowed_modules(folder)
        for name in [name for name in sys.modules if name.partition(".")[0] in shadowed]:
            del sys.modules[name]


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


def send(connection: socket.socket, message: Any) -> None:
    """Send a message to the agent. Exit if the connection has ended."""
    try:
        connection.sendall(frame(message))
    except OSError:
        os._exit(0)


def receive(connection: socket.socket) -> Any:
    """Return the agent's next message. Exit if the connection has ended."""
    size = int.from_bytes(_read(connection, SIZE_BYTES), "big")
    return pickle.loads(_read(connection, size))  # noqa: S301 - by the node's agent


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    with contextlib.suppress(OSError):
        while len(data) < size and (more := connection.recv(size - len(data))):
            data += more
    if len(data) < size:
        os._exit(0)
    return data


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


def _reseed(head: Head) -> None:
    """Seed the random number generators: otherwise all forks would draw the same numbers."""
    random.seed()
    for generator in head.generators:
        generator.seed()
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
    if _is_archive(path):
        runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]  # noqa: SLF001 - python DIR
        return
    main.__file__ = path
    main.__loader__ = importlib.machinery.SourceFileLoader("__main__", path)
    vars(main)["__cached__"] = None
    with io.open_code(path) as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, vars(main))  # noqa: S102 - runs the user's script


def _run_module(target: str, _main: types.ModuleType) -> None:
    sys.argv[0] = "-m"
    runpy._run_module_as_main(target)  # type: ignore[attr-defined]  # noqa: SLF001 - `python -m` calls it too


def _run_path(target: str, _main: types.ModuleType) -> None:
    runpy.run_path(target, run_name="__main__")


def _is_archive(path: str) -> bool:
    return os.path.isdir(path) or zipfile.is_zipfile(path)


#: The code of a new interpreter. The package may not be installed. The arguments are file descriptors.
_RESUME = """
import sys
sys.path[:] = [*filter(None, sys.path), {!r}]
from raylaunch.plugins.scripts.rank_fork import _resume
del sys.path[-1]
_resume(*map(int, sys.argv[1:]))
"""
_RUN: dict[Entry, Callable[[str, types.ModuleType], None]] = {
    Entry.SCRIPT: _run_script,
    Entry.MODULE: _run_module,
    Entry.RUN_PATH: _run_path,
}

Hook = Callable[[type[BaseException], BaseException, TracebackType | None], Any]


def _our_frames(trace: TracebackType | None) -> int:
    """Return how many frames at the beginning of a traceback belong to raylaunch."""
    ours = {"<string>", __file__, str(Path(__file__).with_name("forkserver.py"))}
    return sum(1 for _ in itertools.takewhile(lambda at: at[0].f_code.co_filename in ours, walk_tb(trace)))


def _without_our_frames(hook: Hook) -> Hook:
    def shown(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        for _ in range(_our_frames(trace)):
            assert trace is not None, "it was counted"
            trace = trace.tb_next
        hook(kind, error.with_traceback(trace), trace)

    return shown
