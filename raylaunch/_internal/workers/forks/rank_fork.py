"""Sets up a new fork of the forkserver, and runs either a worker or the user's program in it.

The forkserver calls `run_in_fork` in each fork, which waits for the agent's `ForkRequest`. Depending on the request,
the fork then serves the agent's calls as a `WorkerProcess`, executes another program, or runs a Python script or
module.

A script must behave as it does under `python -u script.py`. Most of this module therefore resets state that the fork
has inherited: the environment, the standard streams, signal handlers, random seeds, `sys.argv`, `sys.path` and the
`__main__` module. When the script returns or raises an exception, the fork exits like any Python program:
the interpreter itself joins threads, runs exit handlers, flushes files and sets the exit code.

With `--no-preload`, or if the libraries were imported for another version of the program, the fork discards its
imports by executing a new interpreter first.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import importlib
import importlib.machinery
import io
import os
import pickle
import pkgutil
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

from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.core.protocol.exit_record import record_ending, record_session
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.core.rank import rank_setup, seeds
from raylaunch._internal.core.rank.hooks import load_rank_hooks, source_hooks
from raylaunch._internal.core.rank.preload import forget_modules, shadowed_modules
from raylaunch._internal.core.system.descriptors import high_descriptor, open_memory_file
from raylaunch._internal.core.system.process_control import set_title
from raylaunch._internal.core.system.procfs import own_process
from raylaunch._internal.core.system.temporary_env import set_environment
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.workers.early_imports.forkserver import ScriptPreamble
from raylaunch._internal.workers.early_imports.forkserver_reader import script_directory
from raylaunch._internal.workers.early_imports.rank import EarlyImports
from raylaunch._internal.workers.forks.messages import SIZE_BYTES, ForkRequest, ImportRequest, encode_message
from raylaunch._internal.workers.forks.rank_function import ForkedRank
from raylaunch._internal.workers.forks.rank_store import StoreProcess
from raylaunch._internal.workers.function_rank import ending_from_setup_error

#: A shell's exit codes for a program that doesn't exist, and for one that can't be executed.
_EXIT_NOT_FOUND = 127
_EXIT_NOT_EXECUTABLE = 126
_EDITED_WARNING = (
    "the script, a module or a .env file has been edited or can't be read, so the ranks start in new interpreters and"
    " import their libraries again. To keep restarts fast, edit a copy while the run lasts"
)


def run_in_fork(connection: socket.socket, early_imports: EarlyImports, preamble: ScriptPreamble) -> None:
    """Report this process to the agent, wait for a `ForkRequest`, and carry it out in a new session."""
    os.setsid()
    set_title("raylaunch spare")
    send(connection, own_process())
    _reseed(preamble)
    _enable_faulthandler()

    request = _wait_for_fork_request(connection, early_imports, preamble)
    worker_connection = None
    if request.entry is Entry.FUNCTION:
        worker_connection = connection
    else:
        connection.close()  # the user's program receives no calls from the agent

    rank_setup.redirect(0, request.stdin, os.O_RDWR)
    rank_setup.redirect_output(request.stdout, request.stderr)  # the forkserver runs with -u, so nothing is buffered
    if request.exit_record:  # The fork is about to run the user's command line.
        record_session(request.exit_record, own_process())
        rank_setup.relay_output(os.path.dirname(request.exit_record))
    rank_setup.bind_to_cpus(request.cpus)
    _reset_signal_handlers()
    rank_setup.replace_environ(request.env)
    os.chdir(request.cwd)
    if request.entry is Entry.PROGRAM:
        _execute([request.target, *request.args])

    uses_early_imports = request.entry is not Entry.FUNCTION and not request.fresh_interpreter
    is_edited = uses_early_imports and (preamble.is_outdated() or early_imports.is_outdated(request.plugins))
    if is_edited:
        show_message(os.path.dirname(request.exit_record), _EDITED_WARNING, topic=_EDITED_WARNING)
    if request.fresh_interpreter or is_edited:
        _start_interpreter(request, worker_connection)
    _set_multiprocessing_dir(request.cwd)
    importlib.invalidate_caches()
    _run(request, early_imports, worker_connection)


def _wait_for_fork_request(
    connection: socket.socket, early_imports: EarlyImports, preamble: ScriptPreamble
) -> ForkRequest:
    """Carry out the agent's import requests until the `ForkRequest` arrives, and return that request."""
    while True:
        request: ForkRequest | ImportRequest = receive(connection)
        if not isinstance(request, ImportRequest):
            return request
        rank_setup.replace_environ(request.env)
        set_environment(early_imports.env_changes)
        if preamble.is_outdated():  # the rank will start a new interpreter, so the imports would be wasted
            send(connection, ())
        else:
            send(connection, early_imports.replay(request.record))


def _start_interpreter(request: ForkRequest, connection: socket.socket | None) -> NoReturn:
    """Replace this process with a new interpreter, which continues in `_resume`."""
    request_fd = open_memory_file("raylaunch-request")
    os.pwrite(request_fd, pickle.dumps(request), 0)
    descriptors = [request_fd]
    if connection is not None:
        descriptors.append(connection.fileno())
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)

    package_parent = str(Path(__file__).parents[4])
    program = _RESUME_PROGRAM.format(package_parent)
    _execute([sys.executable, "-u", "-c", program, *map(str, descriptors)])


def _resume(request_fd: int, connection_fd: int | None = None) -> None:
    """Carry out the `ForkRequest` in the new interpreter that `_start_interpreter` has executed."""
    set_title("raylaunch spare")
    with open(request_fd, "rb") as file:
        request = pickle.load(file)  # noqa: S301 - this process wrote the file before the exec

    connection = None
    if connection_fd is not None:
        os.set_inheritable(connection_fd, False)
        connection = socket.socket(fileno=connection_fd)
    _run(request, EarlyImports(), connection)


def _run(request: ForkRequest, early_imports: EarlyImports, connection: socket.socket | None) -> None:
    """Serve the agent's calls if there is a `connection`, and otherwise run the user's script or module."""
    if request.title:
        set_title(request.title)
    if connection is None:
        _open_exit_record(request.exit_record)
    if os.environ.get("PYTHONFAULTHANDLER"):  # Python reads this variable only at startup
        faulthandler.enable()
    if request.gloo_interface:
        # torch 2.13 reads this variable in C++. It is absent from `os.environ`, as under torchrun, so that the script's
        # `setdefault` or `load_dotenv` can choose another interface.
        os.putenv("GLOO_SOCKET_IFNAME", request.gloo_interface)
    main = _reset_main_module()
    sys.argv = [request.target, *request.args]
    python_flags = ["-u", "-m"] if request.entry is Entry.MODULE else ["-u"]
    sys.orig_argv = [sys.executable, *python_flags, *sys.argv]

    try:
        if connection is not None:
            set_environment(early_imports.env_changes)
            serve(connection)  # never returns
        # Do this before changing `sys.path`, because it imports modules that the user's files could shadow.
        rank_setup.publish_progress(Path(request.exit_record), load_rank_hooks(request.plugins))
        seeds.seed_rank()
        source_hooks(request.plugins).install(os.path.dirname(request.exit_record))
        _set_import_path(request)
        if request.client_setup:
            pkgutil.resolve_name(request.client_setup)()
        script = "" if request.entry is Entry.MODULE else os.path.abspath(request.target)
        early_imports.start_program(os.path.dirname(request.exit_record), script)
        _RUNNERS[request.entry](request, main)
    except SystemExit as system_exit:
        handled_error = system_exit.__context__
        if system_exit.code and isinstance(handled_error, Exception):
            sys.last_type = type(handled_error)  # State reads this name, which Python sets only for an uncaught error.
            record_ending(request.exit_record, ending_of(handled_error), "handled")
        raise
    except BaseException as error:
        ending = ending_of(error, skip_frames=_count_raylaunch_frames(error.__traceback__))
        record_ending(request.exit_record, ending)
        # Let the interpreter print the exception, through the script's own hook if the script has set one.
        sys.excepthook = _hide_raylaunch_frames(sys.excepthook)
        raise


@functools.cache
def _enable_faulthandler() -> int:
    """Enable faulthandler once, and return its file descriptor, which `_run` redirects to the exit record.

    This must precede the early imports, so that a library's own signal handlers take precedence. A Java runtime, for
    example, receives SIGSEGV in normal operation.
    """
    descriptor = high_descriptor(os.open(os.devnull, os.O_WRONLY))
    faulthandler.enable(descriptor, all_threads=True)
    return descriptor


def _reset_main_module() -> types.ModuleType:
    """Empty the `__main__` module, so that it looks as it does in a new interpreter, and return it."""
    # The module object must stay the same. `multiprocessing` has also registered it as `__mp_main__`, and looks there
    # for the classes of objects that spawned children send back.
    main = sys.modules["__main__"]
    namespace = vars(main)
    namespace.clear()
    namespace.update(vars(types.ModuleType("__main__")))
    namespace["__builtins__"] = sys.modules["builtins"]
    if sys.version_info < (3, 14):  # Since 3.14, an empty dictionary would hide the script's deferred annotations.
        main.__annotations__ = {}
    return main


def _set_import_path(request: ForkRequest) -> None:
    """Prepend the same directory to `sys.path` that Python would prepend for this program.

    If a file in that directory has the name of a module that is already imported, the module is removed from
    `sys.modules`, so that the program imports the file.
    """
    path = os.path.join(os.getcwd(), request.target)
    if request.entry is Entry.MODULE:
        directory = None if getattr(sys.flags, "safe_path", False) else os.getcwd()
    elif request.entry is Entry.SCRIPT:
        # The entry is an absolute path, in case the script changes its working directory.
        directory = path if _is_directory_or_zip(path) else script_directory(path)
    else:
        directory = None
    if directory:
        sys.path.insert(0, directory)
        forget_modules(shadowed_modules(directory))


def serve(connection: socket.socket) -> NoReturn:
    """Create a `WorkerProcess`, and dispatch the agent's calls to it. Exit when the connection closes."""
    set_title("raylaunch spare")
    send(connection, None)  # tells the agent that this process is ready
    worker_id, config = receive(connection)
    worker = ForkedRank(worker_id, config) if config.calls_function else StoreProcess(worker_id, config)
    while True:
        name, arguments = receive(connection)
        try:
            reply = getattr(worker, name)(*arguments)
        except Exception as error:
            reply = ending_from_setup_error(error)
        send(connection, reply)


def send(connection: socket.socket, message: Any) -> None:
    """Send a message to the agent. Exit if the connection is closed."""
    try:
        connection.sendall(encode_message(message))
    except OSError:
        os._exit(0)


def receive(connection: socket.socket) -> Any:
    """Return the agent's next message. Exit if the connection is closed."""
    size = int.from_bytes(_read_exactly(connection, SIZE_BYTES), "big")
    return pickle.loads(_read_exactly(connection, size))  # noqa: S301 - sent by the node agent


def _read_exactly(connection: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes. Exit if the connection closes first."""
    data = b""
    with contextlib.suppress(OSError):
        while len(data) < size:
            chunk = connection.recv(size - len(data))
            if not chunk:
                break
            data += chunk
    if len(data) < size:
        os._exit(0)
    return data


def _reset_signal_handlers() -> None:
    for signum in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGINT}:
        if callable(signal.getsignal(signum)):
            signal.signal(signum, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The launcher forwards these signals, but they are inherited as ignored if Ray was started with `nohup ... &`.
    for signum in (signal.SIGHUP, signal.SIGQUIT):
        signal.signal(signum, signal.SIG_DFL)


def _execute(argv: list[str]) -> NoReturn:
    """Replace this process with a program. If that fails, print the error and exit as a shell would."""
    # Python ignores these signals, but other programs expect the default action.
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signum, signal.SIG_DFL)
    try:
        os.execvp(argv[0], argv)  # noqa: S606 - no shell is needed
    except OSError as error:
        os.write(2, f"{argv[0]}: {error.strerror}\n".encode(errors="backslashreplace"))
        os._exit(_EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else _EXIT_NOT_EXECUTABLE)


def _open_exit_record(exit_record: str) -> None:
    """Direct faulthandler to the exit record. The agent also recognizes the rank's forks by this open file."""
    with contextlib.suppress(OSError):  # the worker is gone, so this process is about to be killed
        descriptor = os.open(exit_record, os.O_WRONLY | os.O_APPEND)
        os.dup2(descriptor, _enable_faulthandler(), inheritable=False)
        os.close(descriptor)


def _reseed(preamble: ScriptPreamble) -> None:
    """Reseed the random number generators, because all forks would otherwise draw the same numbers."""
    for generator in preamble.random_generators:
        generator.seed()
    seeds.seed_spare()


def _set_multiprocessing_dir(cwd: str) -> None:
    """Update the directory that `multiprocessing` recorded at its import, and passes on to spawned children."""
    process = sys.modules.get("multiprocessing.process")
    if process is not None:
        process.ORIGINAL_DIR = cwd  # type: ignore[attr-defined]


def _run_script(request: ForkRequest, main: types.ModuleType) -> None:
    """Run a script, a directory or a zip file, as `python TARGET` does."""
    path = os.path.join(os.getcwd(), request.target)
    if _is_directory_or_zip(path):
        runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]  # noqa: SLF001 - python DIR
        return
    main.__file__ = path
    main.__loader__ = importlib.machinery.SourceFileLoader("__main__", path)
    vars(main)["__cached__"] = None
    text = source_hooks(request.plugins).use(path)
    if text is None:
        with io.open_code(path) as file:
            text = file.read()
    code = compile(text, path, "exec", dont_inherit=True)
    exec(code, vars(main))  # noqa: S102 - runs the user's script


def _run_module(request: ForkRequest, _main: types.ModuleType) -> None:
    """Run a module, as `python -m TARGET` does."""
    sys.argv[0] = "-m"
    runpy._run_module_as_main(request.target)  # type: ignore[attr-defined]  # noqa: SLF001 - as `python -m` does


def _run_path(request: ForkRequest, _main: types.ModuleType) -> None:
    """Run a script, as `torchrun --run-path` does."""
    source_hooks(request.plugins).prepare_run_path(request.target)
    runpy.run_path(request.target, run_name="__main__")


def _is_directory_or_zip(path: str) -> bool:
    return os.path.isdir(path) or zipfile.is_zipfile(path)


#: The program that a new interpreter runs. Its arguments are file descriptors. It temporarily adds raylaunch's location
#: to `sys.path`, because raylaunch may not be installed on this node.
_RESUME_PROGRAM = """
import sys
sys.path[:] = [*filter(None, sys.path), {!r}]
from raylaunch._internal.workers.forks.rank_fork import _resume
del sys.path[-1]
_resume(*map(int, sys.argv[1:]))
"""
_RUNNERS: dict[Entry, Callable[[ForkRequest, types.ModuleType], None]] = {
    Entry.SCRIPT: _run_script,
    Entry.MODULE: _run_module,
    Entry.RUN_PATH: _run_path,
}

ExceptHook = Callable[[type[BaseException], BaseException, TracebackType | None], Any]


def _count_raylaunch_frames(trace: TracebackType | None) -> int:
    """Return how many frames at the beginning of a traceback belong to raylaunch."""
    raylaunch_files = {"<string>", __file__, str(Path(__file__).with_name("forkserver.py"))}
    count = 0
    for stack_frame, _ in walk_tb(trace):
        if stack_frame.f_code.co_filename not in raylaunch_files:
            break
        count += 1
    return count


def _hide_raylaunch_frames(hook: ExceptHook) -> ExceptHook:
    """Wrap an exception hook so that it receives the traceback without raylaunch's leading frames."""

    def trimming_hook(error_type: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        for _ in range(_count_raylaunch_frames(trace)):
            assert trace is not None, "the traceback has at least as many frames as were counted"
            trace = trace.tb_next
        hook(error_type, error.with_traceback(trace), trace)

    return trimming_hook
