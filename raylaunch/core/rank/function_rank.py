"""The lifecycle of a worker whose rank calls a function.

The node's agent calls the methods of `FunctionRank` one after the other:

    prepare -> (import_early, answer) -> join -> run -> collect -> finish

They run on the main thread, so signal handlers and asyncio.run work in train_fn. The process is a Ray actor
(`worker_actor.py`) or, with `isolation="process"`, a fork that gets the calls over a socket
(`plugins/scripts/rank_function.py`).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import multiprocessing
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import FrameType, ModuleType
from typing import IO, Any, NoReturn

from raylaunch.context import context_in, enter_context
from raylaunch.core.pickling.pickled_call import Dumps, NoRetry, PayloadError, load
from raylaunch.core.protocol.agent_socket import NOTICE, ask_agent
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.protocol.worker_calls import RankSettings, cannot_send, unhealthy
from raylaunch.core.rank import cpu_pickler, log_settings, process_group, rank_setup
from raylaunch.core.rank.collateral import is_collateral
from raylaunch.core.rank.hooks import ShardGetter, load_rank_hooks
from raylaunch.core.rank.preload import add_code_path, cannot_import, gc_paused, import_without_rank
from raylaunch.core.rank.process_group import CannotJoinError, DeviceError
from raylaunch.core.rank.progress import after_each_step
from raylaunch.core.rank.worker_process import WorkerProcess
from raylaunch.core.system.paths import no_logs
from raylaunch.errors import UNHEALTHY, Ending, EndKind, ending_of
from raylaunch.exception_pickling import pickle_exception

#: Warn the user if train_fn's threads are still running this many seconds after it has returned.
NOTICE_SECONDS = 10.0


class FunctionRank(WorkerProcess):
    """train_fn in a process: its imports, its process group, its call and its value.

    `pickler`: the cloudpickle module with which the driver has pickled the call.
    """

    def __init__(self, number: int, config: WorkerConfig, pickler: ModuleType) -> None:
        super().__init__(number, config)
        self._pickler = pickler
        self._hooks = load_rank_hooks(config.spec.plugins)
        add_code_path(config.code_path)
        if sys.version_info >= (3, 14):
            # A DataLoader's workers come from multiprocessing's forkserver, which gets torch by importing the script.
            # A function has no script, so each worker would import torch again, in each epoch.
            multiprocessing.set_forkserver_preload(["__main__", "torch"])
        self._exit_record.serve_exit_requests(self._pending_error)
        self._call: Callable[[], Any] | None = None
        self._no_retry: NoRetry = ()
        self._value: Any = None
        #: See `Context.dataset_shard`. Only an actor has shards.
        self._shards: ShardGetter | None = None
        self._training = False
        #: The default process group, if train_fn has made a step.
        self._group: Any = None

    def prepare(self) -> int | Ending:
        """Import `preload`, and open a store for the group. Returns its port. Does not use a GPU."""
        sys.argv = list(self._config.argv)
        with contextlib.suppress(OSError):  # `enter_driver_directory` tells the user.
            os.chdir(self._config.cwd)
        try:
            with gc_paused():
                spoilt = [problem for name in self._config.preload if (problem := self._preload(name))]
        except BaseException as error:  # a module may raise anything, also SystemExit
            text, trace = cannot_import(self._config.preload, error), traceback.format_exc()
            return Ending(EndKind.CANNOT_WORK, message=text, traceback=trace, fatal=True)
        if spoilt:
            message = f"preload: {', '.join(spoilt)}, so each rank imports it itself. Remove it from preload"
            return Ending(EndKind.CANNOT_WORK, message=message)
        port = self._open_store()  # imports torch, if `preload` doesn't
        rank_setup.publish_progress(self._exit_record.path, self._hooks)
        after_each_step(self._keep_group)
        return port

    def _preload(self, name: str) -> str:
        """Import a module, unless it needs a rank. Returns why this process is spoilt, or ""."""
        needs_rank = Path(self._config.directory, f"needs-rank-{name}")  # for the node's later workers
        if needs_rank.exists() or not (variable := import_without_rank(name)):
            return ""
        needs_rank.touch()
        return f"{name} reads {variable}"

    def import_early(self, record: Path) -> tuple[str, ...] | Ending:
        """Import what a rank has recorded. Returns `WorkerReady.pinned`, or why this process can't become a rank."""
        pinned: set[str] = set()
        for plugin in self._hooks:
            if plugin.import_early is not None:
                outcome = plugin.import_early(record)
                if isinstance(outcome, Ending):
                    return outcome
                pinned.update(outcome)
        return tuple(sorted(pinned))

    def _join(
        self, rank: RankSettings, pickled: IO[bytes], references: Sequence[Any] = (), buffers: Sequence[Any] = ()
    ) -> Ending | None:
        """Set environment, device and function, and join the process group. Returns why that failed, or None."""
        config, assignment = self._config, rank.assignment
        try:
            files = self._set_up(rank)
            self._redirect(files.stdout, files.stderr)
        except OSError as error:
            return unhealthy(config.host, no_logs(config.log_dir, error))
        self._exit_record.record_stderr()
        rank_setup.bind_to_cpus(rank.cpus)
        driver = rank.driver
        assert driver is not None, "the run calls a function"
        sys.argv = list(driver.argv)
        rank_setup.enter_driver_directory(config, driver.cwd, fallback=rank.ray_cwd)
        log_settings.set_levels(driver.logs)
        log_settings.install_handler(driver.logs)
        enter_context(replace(context_in(os.environ), _shards=self._shards))
        for plugin in self._hooks:
            if plugin.before_function_loads is not None:
                plugin.before_function_loads(config.directory)
        try:
            call, self._no_retry = load(pickled, references, buffers)
            # Loading has imported modules that set their levels. In the driver, the script had the last word.
            log_settings.set_levels(driver.logs)
            process_group.join(
                assignment,
                backend=config.spec.backend,
                use_gpu=config.use_gpu,
                virtual_local_rank=config.spec.virtual_local_rank,
                timeout=config.spec.timeouts.process_group,
            )
        except BaseException as error:
            return ending_before_call(error)
        self._call = call  # set last: `run` is called even if joining has failed
        return None

    def run(self) -> tuple[Ending, bytes | None]:
        """Run train_fn. Returns how it ended, and its pickled exception, if there is one that can be pickled."""
        if self._call is None:
            return Ending(EndKind.KILLED, message="it did not join the process group"), None
        rank = os.getpid()
        self._training = True
        dumps = functools.partial(cpu_pickler.dumps, self._pickler)
        ending, self._value, pickled = run_function(self._call, no_retry=self._no_retry, dumps=dumps)
        self._training = False
        if ending.traceback:
            _print(ending.traceback)
        if os.getpid() != rank:  # this is a child that train_fn has forked
            os._exit(0 if ending.kind is EndKind.RETURNED else ending.exit_code or 1)
        return ending, pickled

    def _dump_value(self, file: IO[bytes]) -> Ending | None:
        """Wait for train_fn's threads, as Python does at exit: they may still write a checkpoint. Pickle its value."""
        notice = threading.Timer(NOTICE_SECONDS, _name_threads, (self._config.directory,))
        notice.daemon = True
        notice.start()
        threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 - as multiprocessing does
        notice.cancel()
        try:
            cpu_pickler.dump(self._pickler, self._value, file)
            file.flush()
        except Exception as error:  # a pickler may raise anything
            return cannot_send(error)
        return None

    def finish(self) -> None:
        """Leave the process group, and run the program's exit handlers. The agent then kills this process.

        Peers that still wait for this rank fail when it leaves the process group. It leaves only here, when the
        coordinator knows that it has returned, so that the coordinator can name the cause of their failure.
        """
        process_group.leave()
        self._group = None
        atexit._run_exitfuncs()  # noqa: SLF001 - as multiprocessing does

    def _redirect(self, stdout: str, stderr: str) -> None:
        """Redirect stdout and stderr of this process to files, also for its C libraries."""
        sys.stdout.flush()
        sys.stderr.flush()
        rank_setup.redirect_output(stdout, stderr)

    def _keep_group(self) -> None:
        """Hold a reference to the process group until train_fn has ended.

        Otherwise freeing the last DDP model may run the group's destructor, which deadlocks if one of gloo's threads
        needs the GIL at that moment (torch 2.13).
        """
        self._group = process_group.current() or self._group

    def _pending_error(self) -> Ending | None:
        """Return the pending error of a train_fn that has left its process group, else None.

        In `try: ... finally: destroy_process_group(); finish_slowly()` peers fail while the exception still propagates.
        """
        if not self._training or self._config.spec.backend is None or process_group.is_joined():
            return None
        found: Any = sys._current_exceptions().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented
        error = found[1] if isinstance(found, tuple) else found  # a tuple of three before Python 3.12
        if error is None:
            return Ending(EndKind.LEFT)
        if is_collateral(error):
            return None
        return ending_of(error, fatal=isinstance(error, self._no_retry))


def _print(text: str) -> None:
    """Write to the rank's own log. The disk may be full, and train_fn may have closed or replaced sys.stderr."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        print(text, file=sys.stderr, flush=True)  # noqa: T201


def _name_threads(directory: str) -> None:
    """Warn the user about the threads that the run waits for."""
    main = threading.main_thread()
    names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main]
    where = f"rank {os.environ['RANK']} on {socket.gethostname()}"
    text = f"{where}: train_fn has returned, but the run waits for its threads: {', '.join(names)}"
    ask_agent(directory, f"{NOTICE} {json.dumps(text)}", 0)


class Terminated(SystemExit):
    """Raised in train_fn by SIGTERM. Like sys.exit, it ends the function."""


def run_function(call: Callable[[], Any], *, no_retry: NoRetry = (), dumps: Dumps) -> tuple[Ending, Any, bytes | None]:
    """Make the call. Returns how it ended, its value, and its pickled exception if that can be sent. Never raises.

    SIGTERM raises `Terminated` in it, so that it can clean up.
    """
    terminated = False

    def terminate(number: int, _: FrameType | None) -> NoReturn:
        nonlocal terminated
        terminated = True
        raise Terminated(128 + number)

    before = signal.signal(signal.SIGTERM, terminate)
    try:
        return Ending(EndKind.RETURNED), call(), None
    except BaseException as raised:  # also SystemExit and KeyboardInterrupt
        error, own_frames = raised, 1
        if isinstance(raised, Terminated) and raised.__context__ is not None:
            # SIGTERM came while another exception propagated: report that one. It was raised below this frame.
            error, own_frames = raised.__context__, 0
        collateral = is_collateral(error)
        # gloo's errors about a lost peer are RuntimeErrors, but not those that the user means by `no_retry`.
        fatal = isinstance(error, no_retry) and not collateral
        ending = ending_of(error, collateral=collateral, fatal=fatal, skip_frames=own_frames)
        if terminated and ending.kind is EndKind.EXITED:
            ending = Ending(EndKind.SIGNALED, signal=signal.SIGTERM)
        return ending, None, None if ending.kind is EndKind.RETURNED else pickle_exception(error, dumps)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL if before is None else before)


def ending_before_call(error: BaseException) -> Ending:
    """Return the `Ending` of a rank that could not load its function or join the process group."""
    ending = ending_of(error, collateral=is_collateral(error))
    if not isinstance(error, (PayloadError, CannotJoinError, DeviceError)):
        return ending
    fatal = not isinstance(error, DeviceError)
    return Ending(EndKind.CANNOT_WORK, None, None, UNHEALTHY, ending.message, ending.traceback, fatal=fatal)
