"""Starts the forkservers of a node, and restarts them when they die. This module runs in the node agent.

A forkserver also exits on purpose when it has imported a library that doesn't work after a fork. The supervisor then
starts a new forkserver that skips this import. `forkserver.py` explains the details.
"""

from __future__ import annotations

import contextlib
import enum
import fcntl
import json
import logging
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from raylaunch._internal.core.node.helper_process import HelperError, read_log_tail, start_helper
from raylaunch._internal.core.node.processes import ProcessHandle, kill_and_wait, wait_for_exit
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.background import restart_thread_after_errors
from raylaunch._internal.core.system.env import import_env
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.failures.errors import RaylaunchError
from raylaunch._internal.workers.early_imports.forkserver import preamble_imports_torch
from raylaunch._internal.workers.forks.early_forkserver import DIRECTORY_VARIABLE, ForkserverOffer, adopt

logger = logging.getLogger("raylaunch")

#: The name of the forkserver that forks workers. A forkserver's socket and log file are named after it.
WORKER_FORKSERVER = "forkserver"
#: The name of the forkserver that forks the rank processes of a script. It runs only if `config.forks_scripts` is set.
SCRIPT_FORKSERVER = "script-forkserver"
#: The modules that every worker needs in order to open a store and to become a rank.
_WORKER_MODULES = ("torch.distributed", "raylaunch._internal.core.rank.step_loop", "encodings.idna")
#: How long to wait before a dead forkserver is restarted, in seconds.
RESTART_DELAY = 0.5
#: How long a forkserver may take to exit, in seconds.
EXIT_TIMEOUT = 3.0


class ForkserverError(RaylaunchError):
    """The forkserver can't fork."""


class PreloadMode(enum.Enum):
    """Whether a fork needs the forkserver's preloaded modules. The value is the first byte of a connection."""

    #: The fork will execute a new interpreter, so it can start even if preloading has failed.
    NONE = b"n"
    #: The fork will use the preloaded modules.
    PRELOAD = b"p"


class ExitStatus(int):
    """The forkserver's last message about a fork. It is a wait status, encoded as for `os.wait`."""


@dataclass(frozen=True)
class ForkserverSettings:
    """The settings that the agent passes to a new forkserver.

    The script forkserver runs the script's preamble, that is, its leading import statements. Any other forkserver
    imports the modules in `config.preload`.
    """

    config: WorkerConfig
    name: str = WORKER_FORKSERVER
    #: The maximum number of import statements to run from the script's preamble.
    max_preamble_imports: int = 0

    @property
    def is_early(self) -> bool:
        """Whether the forkserver starts before Ray, so that an agent must still adopt it."""
        return not self.config.raylet.pid

    @property
    def unforkable_file(self) -> Path:
        """The file in which a forkserver reports an import that its forks can't share.

        The file contains the JSON list `[culprit, problem]`. The culprit is either the name of a preloaded module, or
        the index of an import statement in the script's preamble. Only a preloaded module's problem is described.
        """
        return Path(self.config.directory, f"{self.name}.unforkable")


def start_forkserver(settings: ForkserverSettings, environ: Mapping[str, str]) -> tuple[Process, IO[bytes]]:
    """Start a forkserver, and return its process and the pipe to its stdin.

    Closing the pipe makes the forkserver terminate its forks and exit. Raises `HelperError` or OSError if the
    forkserver can't be started.
    """
    return start_helper(
        settings.name,
        module="raylaunch._internal.workers.forks.forkserver",
        settings=settings,
        directory=settings.config.directory,
        environ=environ,
        python_options=["-u"],
    )


@contextlib.contextmanager
def early_forkserver(config: WorkerConfig | None) -> Iterator[None]:
    """Start a script's forkservers for the agent of a Ray node that this process starts during the block.

    Nothing happens if `config` is None. If the start fails, the agent tries again and reports the error.
    """
    with contextlib.ExitStack() as cleanup:
        if config is not None:
            with contextlib.suppress(HelperError, OSError):
                directory = tempfile.mkdtemp(prefix="raylaunch-")
                cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
                lock = os.open(directory, os.O_RDONLY)
                cleanup.callback(os.close, lock)
                fcntl.flock(lock, fcntl.LOCK_SH)  # systemd-tmpfiles would remove the socket after some days.
                config = replace(config, directory=directory)
                environ = _forkserver_env(config)
                all_settings = _needed_forkservers(config)
                with ThreadPoolExecutor() as executor:
                    started = executor.map(lambda settings: start_forkserver(settings, environ), all_settings)
                for settings, (process, pipe) in zip(all_settings, started, strict=True):
                    cleanup.enter_context(pipe)
                    cleanup.callback(kill_and_wait, process, 0.0)
                    ForkserverOffer(process=process, config=settings.config, environ=environ).publish(settings.name)
                cleanup.enter_context(environment({DIRECTORY_VARIABLE: directory}))
        yield


def _forkserver_env(config: WorkerConfig) -> dict[str, str]:
    return {**config.process_env(), **import_env(use_gpu=config.use_gpu)}


def start_forkservers(config: WorkerConfig, give_up: Callable[[], None]) -> list[ForkserverSupervisor]:
    """Start the forkservers that the node needs, and return their supervisors.

    The first forkserver forks the workers, and the last forks a script's ranks. The workers' stores need torch, so one
    forkserver does both only if the script begins by importing torch.

    Raises `HelperError` or OSError if a forkserver can't be started.
    """
    environ = _forkserver_env(config)
    # Resolve the ranks' working directory here, because a forkserver doesn't run in the agent's directory.
    config = replace(config, command=replace(config.command, cwd=config.cwd))
    all_settings = _needed_forkservers(config)
    with ThreadPoolExecutor() as executor:
        return list(executor.map(lambda settings: ForkserverSupervisor(settings, environ, give_up), all_settings))


def _needed_forkservers(config: WorkerConfig) -> list[ForkserverSettings]:
    if not config.calls_function:
        worker_config = replace(config, preload=_WORKER_MODULES)
    elif config.command.fresh_interpreter:
        worker_config = replace(config, preload=())
    else:
        unique_modules = dict.fromkeys((*config.preload, *_WORKER_MODULES))
        worker_config = replace(config, preload=tuple(unique_modules))

    script_settings = ForkserverSettings(config, name=SCRIPT_FORKSERVER, max_preamble_imports=sys.maxsize)
    all_settings = [script_settings] if config.forks_scripts else []
    if not config.forks_scripts or not preamble_imports_torch(config.command):
        all_settings.insert(0, ForkserverSettings(worker_config))
    return all_settings


class ForkserverSupervisor:
    """Keeps a forkserver running until `shut_down` is called.

    A background thread waits for the forkserver to die, and restarts it once the `needed` event is set. If the restart
    fails, the thread calls `give_up`.
    """

    def __init__(self, settings: ForkserverSettings, environ: Mapping[str, str], give_up: Callable[[], None]) -> None:
        """Start the first forkserver. Raises `HelperError` or OSError on failure."""
        self.name = settings.name
        self._settings = settings
        self._environ = environ
        self._give_up = give_up
        self._shutting_down = False
        #: Set when the node's first worker is created. Until then, the node's CPUs may belong to another job, so a
        #: forkserver that has crashed is not restarted.
        self.needed = threading.Event()
        #: Whether a `FunctionWorker` has started successfully.
        self.has_forked = False
        #: Messages for the user about modules that are not preloaded.
        self.warnings: list[str] = []
        adopted = adopt(self.name, settings.config, environ)
        self._forkserver, self._pipe = adopted or start_forkserver(settings, environ)
        self._lock = threading.Lock()  # so that `shut_down` and a restart can't overlap
        self._thread = threading.Thread(target=self._supervise, name="raylaunch-forkserver", daemon=True)
        self._thread.start()

    def is_alive(self) -> bool:
        """Return whether the forkserver is running. An exiting forkserver counts as dead, since its forks die too."""
        with ProcessHandle(self._forkserver) as handle:
            return not handle.exiting()

    def output_tail(self) -> str:
        return read_log_tail(self._settings.config.directory, self._settings.name)

    def stop_preloading(self) -> None:
        """Restart the forkserver without any preloaded modules, on the suspicion that they make forks crash.

        This does nothing if a fork has already succeeded, or if the forkserver itself has died.
        """
        with self._lock:
            if self._settings.config.preload and not self.has_forked and self.is_alive():
                self.warnings.append(
                    "preload: forks with these modules die, so each rank imports them itself."
                    " Remove the module that doesn't support forks from preload"
                )
                self._set_preload(())
                kill_and_wait(self._forkserver, EXIT_TIMEOUT)

    def shut_down(self, at_once: bool) -> None:
        """Ask the forkserver to exit, and kill it after `EXIT_TIMEOUT`, or immediately if `at_once` is set."""
        with self._lock:
            self._shutting_down = True
            self.needed.set()
            self._pipe.close()
        with ProcessHandle(self._forkserver) as handle:
            # A forkserver that is still importing doesn't notice the closed pipe, so send SIGTERM too. No fork is
            # harmed, because the forkserver ignores SIGTERM once it has begun to serve requests.
            handle.kill(signal.SIGTERM)
            handle.kill(signal.SIGCONT)
        if not at_once:
            self._thread.join(EXIT_TIMEOUT)
        kill_and_wait(self._forkserver, EXIT_TIMEOUT)

    @restart_thread_after_errors
    def _supervise(self) -> None:
        """Restart the forkserver whenever it exits, until `shut_down` is called."""
        while True:
            # A forkserver can't report a rank's exit while it is stopped by a signal. So `wait_for_exit` kills a
            # forkserver that stays stopped for the length of a lease.
            wait_for_exit(self._forkserver, self._settings.config.spec.lease_seconds)
            self._pipe.close()
            exit_was_expected = self._shutting_down or self._drop_unforkable_import()
            if not exit_was_expected:
                time.sleep(RESTART_DELAY)
                self.needed.wait()
            with self._lock:
                if self._shutting_down:
                    return
                try:
                    self._settings.unforkable_file.unlink(missing_ok=True)  # It may link to an early forkserver's file.
                    self._forkserver, self._pipe = start_forkserver(self._settings, self._environ)
                except (OSError, HelperError):
                    logger.exception("the node's forkserver can't be restarted")
                    self._give_up()
                    return

    def _drop_unforkable_import(self) -> bool:
        """If the last forkserver reported an import that forks can't share, remove that import from the settings.

        Returns whether there was such a message.
        """
        try:
            file = self._settings.unforkable_file
            culprit, problem = json.loads(file.read_text())
            file.unlink()
        except (OSError, ValueError):
            return False

        if isinstance(culprit, int):
            self._settings = replace(self._settings, max_preamble_imports=culprit)
        else:
            self._set_preload(tuple(module for module in self._settings.config.preload if module != culprit))
            self.warnings.append(
                f"preload: {culprit} {problem}, so each rank imports it itself. Remove it from preload"
            )
        return True

    def _set_preload(self, modules: tuple[str, ...]) -> None:
        self._settings = replace(self._settings, config=replace(self._settings.config, preload=modules))
