"""The life of a worker that runs a training function, as seen from inside its process.

The node's agent drives a `FunctionRank` by calling these methods, one at a time:

1. `prepare` does the slow work that doesn't depend on the rank. It imports the modules in `preload`, and opens a
   TCPStore in case this worker becomes rank 0. The worker is now a spare, and may remain one for hours.
2. `import_early` is optional. It imports the libraries that a running rank has already imported.
3. `join` promotes the spare. It sets up the rank's environment, unpickles train_fn and joins the process group. The
   function is unpickled only now, because unpickling imports the user's modules, which may read RANK or start CUDA.
4. `run` calls train_fn, and reports whether it returned or raised. The return value stays in this process.
5. `collect` waits for the threads that train_fn has started, and then pickles the return value.
6. `finish` runs the `atexit` handlers, and destroys the process group.

The agent finally kills the process, so the interpreter never shuts down normally. Steps 5 and 6 make up for that by
doing the parts of a normal shutdown on which programs rely. Each of these steps may take `timeouts.exit`.

All methods run on the main thread, so train_fn can install signal handlers and call `asyncio.run`. Their return values
are replies to the agent. An expected failure is therefore returned as an `Ending` instead of being raised, because the
agent can't unpickle the user's exceptions without importing the user's code.

`join` and `collect` depend on how data reaches the process, so subclasses define them on top of `_join` and
`_dump_value`. The default subclass is a Ray actor (`workers/actors/rank_function.py`). With `isolation="process"`,
the worker is a forked process that receives the calls over a socket (`workers/forks/rank_function.py`).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import itertools
import multiprocessing
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType, ModuleType
from typing import IO, TYPE_CHECKING, Any, NamedTuple, NoReturn

from raylaunch._internal.core.pickling.pickled_call import Dumps, NoRetry, PayloadError, load
from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.worker_calls import (
    RankSettings,
    describe_exit_timeout,
    unsendable_result_ending,
)
from raylaunch._internal.core.rank import (
    cpu_pickler,
    current,
    log_settings,
    process_group,
    rank_setup,
    seeds,
    spawn_settings,
)
from raylaunch._internal.core.rank.hooks import load_rank_hooks, source_hooks
from raylaunch._internal.core.rank.preload import (
    describe_import_error,
    gc_paused,
    import_without_rank,
    modules_for_start,
    set_import_path,
)
from raylaunch._internal.core.rank.process_group import DeviceError, JoinSetupError
from raylaunch._internal.core.rank.progress import after_each_step
from raylaunch._internal.core.rank.torch_settings import apply_settings
from raylaunch._internal.core.rank.worker_process import WorkerProcess, print_to_log
from raylaunch._internal.core.system.paths import enter_if_possible
from raylaunch._internal.core.system.timer import calling_if_slow
from raylaunch._internal.core.system.user_forks import restore_in_forks
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import ending_of, is_collateral
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.failures.exception_pickling import pickle_exception
from raylaunch._internal.workers.early_imports.rank import EarlyImports
from raylaunch._internal.workers.early_imports.rank_effects import treat_as_frameworks

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

#: Tell the user if threads or exit handlers are still running this many seconds after train_fn has returned.
SLOW_EXIT_SECONDS = 5.0
#: The message of the error that a second call of `init_process_group` raises (torch 2.13).
_SECOND_JOIN = "initialize the default process group twice"
#: pdb quits as soon as it reads the empty stdin of a function's rank.
_DEBUGGER_ADVICE = (
    "the debugger has quit. Unless you have quit it yourself, the reason is that a function's rank has no terminal."
    " With the default isolation, pass env={'RAY_DEBUG': 'legacy'} and run `ray debug` on the rank's node, or pass"
    " env={'RAY_DEBUG': '1'} for Ray's debugger in VS Code. Breakpoints also work in a script that `raylaunch run` has"
    " started in a terminal"
)
_SEED_ADVICE = (
    "the driver has seeded torch, but train_fn hasn't, and the ranks don't inherit the seed. Each rank draws other"
    " random numbers, such as other initial weights, or another result of an unseeded random_split. Call"
    " torch.manual_seed in train_fn: with the same seed for equal numbers, or with the seed plus the rank for different"
    ' numbers. If the ranks need no seed, set os.environ["RAYLAUNCH_ALLOW"] = "seed" before the run'
)


class FunctionRank(WorkerProcess):
    """A worker that prepares as a spare, joins a process group, and calls train_fn.

    Args:
        worker_id: The coordinator's id of this worker.
        config: The settings that all workers on this node share.
        pickler: The cloudpickle module with which the driver pickled train_fn.
    """

    def __init__(self, worker_id: int, config: WorkerConfig, pickler: ModuleType) -> None:
        super().__init__(worker_id, config)
        self._pickler = pickler
        self._hooks = load_rank_hooks(config.spec.plugins)
        self._early_imports = EarlyImports()
        set_import_path(config.import_path())
        source_hooks(config.spec.plugins).install(config.directory)

        #: train_fn with its arguments bound, or None until the worker has joined the process group.
        self._call: Callable[[], Any] | None = None
        self._no_restart_on: NoRetry = ()
        self._value: Any = None
        self._is_training = False
        self._must_check_seed = False
        #: The place of the script's seed, if this rank may still refuse the run for missing that seed.
        self._top_level_seed = ""
        self._refusal: Ending | None = None
        #: The default process group, or None before the first optimizer step. See `_keep_process_group_alive`.
        self._process_group: ProcessGroup | None = None

    def prepare(self) -> int | Ending:
        """Import the modules in `preload` and open a TCPStore, without using a GPU.

        Returns:
            The port of the store, or an `Ending` if this process can't become a rank.
        """
        sys.argv = list(self._config.argv)
        enter_if_possible(self._config.cwd)

        seeds.seed_spare()
        try:
            with gc_paused():
                rank_dependencies = self._import_preload_modules()
        except BaseException as error:  # A module may raise anything, including SystemExit.
            message = describe_import_error(self._config.preload, error)
            return Ending(
                EndKind.CANNOT_WORK, message=message, traceback=traceback.format_exc(), _cause=Cause.WRONG_SETUP
            )
        if rank_dependencies:
            details = ", ".join(f"{module} reads {variable}" for module, variable in rank_dependencies.items())
            message = f"preload: {details}, so each rank imports it itself. Remove it from preload"
            return Ending(EndKind.CANNOT_WORK, message=message)

        with gc_paused():
            port = self._open_store()  # This imports torch if `preload` hasn't done so.
        on_exit = functools.partial(self._exit_record.exit_on_request, self._pending_error)
        rank_setup.publish_progress(self._exit_record.path, self._hooks, on_exit=on_exit)
        after_each_step(self._keep_process_group_alive)
        after_each_step(self._check_seed)
        return port

    def _import_preload_modules(self) -> dict[str, str]:
        """Import the modules in `preload`, and return `{module: variable}` for any that read a variable like RANK.

        Such a module has seen a missing or wrong value, so this process must not become a rank. A marker file tells
        later workers on this node to skip the module.
        """
        rank_dependencies = {}
        for module in modules_for_start(self._config.preload):
            marker = Path(self._config.directory, f"needs-rank-{module}")
            if marker.exists():
                continue
            variable = import_without_rank(module)
            if variable:
                marker.touch()
                rank_dependencies[module] = variable
        return rank_dependencies

    def import_early(self, record: Path) -> tuple[str, ...] | Ending:
        """Import the libraries in `record`, a file that lists the imports of a running rank.

        Returns:
            The names of the `Assignment` fields on which the imports depend (see `WorkerReady.pinned`), or an `Ending`
            if the imports have made this process unfit to become a rank.
        """
        return () if self._config.spec.preload is None else self._early_imports.replay(record)

    def _join(
        self, rank: RankSettings, pickled: IO[bytes], references: Sequence[Any] = (), buffers: Sequence[Any] = ()
    ) -> Ending | None:
        """Set this process up as a rank, unpickle train_fn, and join the process group.

        Returns:
            The reply for the agent, which is None on success and an `Ending` on failure.
        """
        config = self._config
        self._set_up(rank)
        self._redirect(rank.files.stdout, rank.files.stderr)
        self._exit_record.record_stderr()
        rank_setup.relay_output(config.directory)
        rank_setup.bind_to_cpus(rank.cpus)

        assert config.log_settings is not None, "a run with a function always has the driver's settings"
        sys.argv = list(config.argv)
        rank_setup.enter_driver_directory(config, config.command.cwd, fallback=rank.ray_cwd)
        log_settings.set_levels(config.log_settings)
        log_settings.install_handler(config.log_settings)
        spawn_settings.apply(config.spawn_settings)

        current.build_context()
        seeds.seed_rank()
        treat_as_frameworks(config.preload)
        self._early_imports.start_program(config.directory)

        try:
            call, self._no_restart_on = load(pickled, references, buffers)
            # Unpickling imports modules, which may set their own log levels. The driver's levels take precedence.
            log_settings.set_levels(config.log_settings)
            apply_settings(config.torch_settings)
            process_group.join(
                rank.assignment,
                backend=config.spec.backend,
                use_gpu=config.use_gpu,
                virtual_local_rank=config.spec.virtual_local_rank,
                timeout=config.spec.timeouts.start,
                collective_timeout=config.spec.timeouts.collective,
            )
        except BaseException as error:
            return self._explain_second_join(ending_from_setup_error(error))

        # The agent calls `run` even if joining has failed, so train_fn becomes available only on success.
        self._call = call
        self._must_check_seed = config.is_driver_seeded and rank.assignment.rank == 0
        self._top_level_seed = config.top_level_seed if rank.assignment.generation == 1 else ""
        return None

    def run(self) -> tuple[Ending, bytes | None]:
        """Call train_fn, and return its `Ending` and its pickled exception. See `FunctionOutcome`."""
        if self._call is None:
            return Ending(EndKind.KILLED, message="it did not join the process group"), None

        rank_pid = os.getpid()
        self._is_training = True
        dumps = functools.partial(cpu_pickler.dumps, self._pickler)
        outcome = run_function(self._call, no_restart_on=self._no_restart_on, dumps=dumps)
        self._value = outcome.value
        self._is_training = False

        ending = self._refusal or self._explain_second_join(outcome.ending)
        if ending.traceback:
            print_to_log(ending.traceback)
        # If train_fn called os.fork, the child process arrives here too. Only the rank may reply to the agent.
        if os.getpid() != rank_pid:
            if ending.kind is EndKind.RETURNED:
                os._exit(0)
            os._exit(ending.exit_code or 1)
        if ending.kind is EndKind.RETURNED:
            self._check_seed()
        return ending, outcome.pickled_exception

    def _check_seed(self) -> None:
        """Refuse or warn if only the driver has a seed. This runs after the first optimizer step, or else at the end.

        The seed isn't copied, because a program may just as well rely on different noise in each rank. A function that
        has returned only gets the warning, because a refusal would lose its result.
        """
        is_seed_missed = self._must_check_seed and not seeds.is_rank_seeded()
        self._must_check_seed = False
        if is_seed_missed and self._top_level_seed and self._is_training and seeds.has_rank_drawn():
            message = f"{self._top_level_seed}: {_SEED_ADVICE}"
            self._refusal = Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.WRONG_SETUP)
            raise SystemExit(message)  # A loop that skips failed steps with `except Exception` must end too.
        if is_seed_missed:
            show_message(self._config.directory, _SEED_ADVICE, topic="seed", seconds=1.0)

    def _explain_second_join(self, ending: Ending) -> Ending:
        """Return `ending`, or a fatal `Ending` with advice if the program has initialized a second process group."""
        if self._config.spec.backend is None or _SECOND_JOIN not in ending.message:
            return ending
        message = (
            "the program calls init_process_group, but raylaunch has already created the process group. Remove that"
            " call, or pass backend=None to keep it"
        )
        return Ending(EndKind.CANNOT_WORK, message=message, traceback=ending.traceback, _cause=Cause.WRONG_SETUP)

    def _dump_value(self, file: IO[bytes]) -> Ending | None:
        """Wait for train_fn's non-daemon threads, which may complete its return value, and pickle that value.

        Returns:
            None on success, or the `Ending` to send to the agent if the value can't be pickled.
        """
        with _announced_if_slow(self._config):
            _wait_for_threads(self._config)
        try:
            cpu_pickler.dump(self._pickler, self._value, file)
            file.flush()
        except Exception as error:  # Pickling runs the user's code, which may raise anything.
            return unsendable_result_ending(error)
        return None

    def finish(self) -> None:
        """Run the program's exit handlers, and destroy the process group. The agent then kills this process.

        If a peer is still waiting for this rank in a collective, that collective raises an error. By now the
        coordinator knows that this rank has returned, so it can report the early return as the cause of such failures.
        """
        with _announced_if_slow(self._config):
            atexit._run_exitfuncs()  # noqa: SLF001 - as multiprocessing does
        process_group.leave()
        self._process_group = None

    def _redirect(self, stdout: str, stderr: str) -> None:
        """Redirect this process's stdout and stderr to files, including the output of C libraries."""
        sys.stdout.flush()
        sys.stderr.flush()
        rank_setup.redirect_output(stdout, stderr)

    def _keep_process_group_alive(self) -> None:
        """Keep a reference to the default process group until `finish`.

        Otherwise freeing the last DDP model may run the group's destructor, which deadlocks if one of gloo's threads
        needs the GIL at that moment (torch 2.13).
        """
        self._process_group = process_group.current() or self._process_group

    def _pending_error(self) -> Ending | None:
        """Return a failure that train_fn hasn't reported yet. The agent asks for it just before killing this rank.

        Consider `try: ... finally: destroy_process_group(); slow_cleanup()`. After an exception, the peers fail as
        soon as the process group is destroyed, but train_fn raises the exception only after the cleanup. Killing
        the rank now would lose the root cause, so a background thread calls this method to inspect the main thread.

        The result is None if train_fn hasn't destroyed its process group, or if its exception is collateral.
        """
        expects_process_group = self._is_training and self._config.spec.backend is not None
        if not expects_process_group or process_group.is_joined():
            return None

        main_thread_id = threading.main_thread().ident or 0
        error: Any = sys._current_exceptions().get(main_thread_id)  # noqa: SLF001 - a documented function
        if isinstance(error, tuple):  # Before Python 3.12, the entry is (type, exception, traceback).
            error = error[1]
        if error is None:
            return Ending(EndKind.LEFT)
        if is_collateral(error):
            return None
        return ending_of(error, no_restart_on=self._no_restart_on)


def _wait_for_threads(config: WorkerConfig) -> None:
    """Wait for the non-daemon threads, as Python does at exit. That wait has no timeout, so an alarm ends it."""
    timeout = config.spec.timeouts.exit
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        signal.setitimer(signal.ITIMER_REAL, timeout)
        threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 - as multiprocessing does
        signal.setitimer(signal.ITIMER_REAL, 0)
    except KeyboardInterrupt:
        warning = describe_exit_timeout(_rank_label(), unfinished="threads", timeout=timeout)
        show_message(config.directory, warning, seconds=1.0)


def _rank_label() -> str:
    return f"rank {os.environ.get('RANK')} on {socket.gethostname()}"


def _announced_if_slow(config: WorkerConfig) -> contextlib.AbstractContextManager[None]:
    return calling_if_slow(lambda: _announce_slow_exit(config), seconds=SLOW_EXIT_SECONDS)


def _announce_slow_exit(config: WorkerConfig) -> None:
    """Tell the user what keeps the run from finishing. Of the ranks with the same reason, only the first is shown."""
    main = threading.main_thread()
    threads = [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main]
    children = [child.name for child in multiprocessing.active_children() if not child.daemon]
    reason = ", ".join([*threads, *children]) or "its exit handlers"
    text = (
        f"{_rank_label()} has returned, and is waiting for {reason}, for up to"
        f" {config.spec.timeouts.exit:g} s (timeouts.exit)"
    )
    show_message(config.directory, text, topic=f"slow exit: {reason}")


class Terminated(SystemExit):
    """Raised inside train_fn when the process receives SIGTERM. It unwinds the stack as `sys.exit` does."""


class FunctionOutcome(NamedTuple):
    """The outcome of calling train_fn."""

    ending: Ending
    #: The return value, or None if train_fn raised an exception.
    value: Any = None
    #: The exception that train_fn raised, or None if there is no exception or if it can't be pickled.
    pickled_exception: bytes | None = None


def run_function(call: Callable[[], Any], *, no_restart_on: NoRetry = (), dumps: Dumps) -> FunctionOutcome:
    """Call train_fn, and return its outcome. This function never raises.

    During the call, SIGTERM raises `Terminated`, so that train_fn can clean up.

    Args:
        call: train_fn with its arguments bound.
        no_restart_on: The exception types that fail the run without a restart.
        dumps: The function with which to pickle an exception.
    """
    received_sigterm = False

    def terminate(signal_number: int, _: FrameType | None) -> NoReturn:
        nonlocal received_sigterm
        received_sigterm = True
        raise Terminated(128 + signal_number)

    previous_handler = signal.signal(signal.SIGTERM, terminate)
    restore_in_forks(signal.SIGTERM, previous_handler)
    try:
        return FunctionOutcome(Ending(EndKind.RETURNED), value=call())
    except BaseException as raised:  # This includes SystemExit and KeyboardInterrupt.
        error = raised
        # Hide this function in the user's traceback, and the wrappers that raylaunch's tools for tests have added.
        modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(raised.__traceback__)]
        wrappers = itertools.takewhile(lambda module: str(module).startswith("raylaunch.testing."), modules[1:])
        skip_frames = 1 + len(list(wrappers))
        if isinstance(raised, Terminated) and raised.__context__ is not None:
            # SIGTERM arrived while train_fn was handling another exception, which is the real failure. That exception
            # never reached this function, so its traceback has no frame to hide.
            error = raised.__context__
            skip_frames = 0

        is_requested_exit = isinstance(error, SystemExit) and not isinstance(error, Terminated)
        if not is_requested_exit or isinstance(error.__context__, Exception):
            # Python sets this name for an uncaught exception. `sys.last_value` would keep the open files unflushed.
            sys.last_type = type(error)
        ending = ending_of(error, no_restart_on=no_restart_on, skip_frames=skip_frames)
        if received_sigterm and ending.kind is EndKind.EXITED:
            ending = Ending(EndKind.SIGNALED, signal=signal.SIGTERM)

        if _is_debugger_exit(error):
            ending = Ending(
                EndKind.CANNOT_WORK, message=_DEBUGGER_ADVICE, traceback=ending.traceback, _cause=Cause.WRONG_SETUP
            )

        if ending.kind is EndKind.RETURNED:  # train_fn called sys.exit(0).
            return FunctionOutcome(ending)
        return FunctionOutcome(ending, pickled_exception=pickle_exception(error, dumps))
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL if previous_handler is None else previous_handler)


def _is_debugger_exit(error: BaseException) -> bool:
    """Return whether pdb has quit. It raises BdbQuit, or SystemExit since Python 3.14."""
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)]
    return type(error).__name__ == "BdbQuit" or (type(error) is SystemExit and modules[-1:] == ["pdb"])


def ending_from_setup_error(error: BaseException) -> Ending:
    """Return the `Ending` of a rank that could not load its function or join the process group."""
    ending = ending_of(error)
    if not isinstance(error, (PayloadError, JoinSetupError, DeviceError)):
        return ending

    if isinstance(error.__cause__, ConfigError) and isinstance(error, PayloadError):
        return Ending(EndKind.CANNOT_WORK, message=str(error), _cause=Cause.WRONG_SETUP)

    # A broken GPU affects only this node. The other errors would recur after a restart.
    cause = Cause.UNHEALTHY_NODE if isinstance(error, DeviceError) else Cause.UNFIT_NODE
    return Ending(EndKind.CANNOT_WORK, message=ending.message, traceback=ending.traceback, _cause=cause)
