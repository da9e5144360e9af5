"""Starts a node's forkserver (`forkserver.py`), and restarts it when it dies. Used by the node's agent."""

from __future__ import annotations

import enum
import json
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from raylaunch.core.node.helper_process import HelperError, printed, start_helper
from raylaunch.core.node.processes import Watch, end_process, wait_for_end
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.system.env import import_env
from raylaunch.errors import RaylaunchError

logger = logging.getLogger("raylaunch")

#: The names of a node's forkservers, and of their files in the run's folder. The first forks workers. The second
#: exists only if the ranks run a script, and forks those.
MAIN, FOR_SCRIPTS = "forkserver", "script-forkserver"
#: How long to wait before a dead forkserver is restarted, in seconds.
RESTART_SECONDS = 0.5
#: How long a forkserver may take to exit, in seconds.
END_SECONDS = 3.0


class ForkserverError(RaylaunchError):
    """The forkserver can't fork."""


class Imports(enum.Enum):
    """What a fork needs from the forkserver."""

    NONE = b"n"  # it starts a new interpreter
    PRELOAD = b"p"


class ExitStatus(int):
    """The forkserver's last message about a fork: its raw status, as from os.wait."""


@dataclass(frozen=True)
class ForkserverSettings:
    """What a forkserver imports: first at most `head` imports of the script's head, then `config.preload`."""

    config: WorkerConfig
    name: str = MAIN
    head: int = 0
    #: Why forks can't share the import after those, if an earlier forkserver has tried it.
    head_problem: str = ""

    @property
    def unforkable_file(self) -> Path:
        """The file that names an import which forks can't use, and why: a module, or a position in the head."""
        return Path(self.config.directory, f"{self.name}.unforkable")


def start_forkserver(settings: ForkserverSettings, environ: Mapping[str, str]) -> tuple[Process, IO[bytes]]:
    """Start a forkserver. Returns its process and a pipe. Once that is closed, it ends its forks and exits.

    Raises `HelperError`, OSError.
    """
    return start_helper(
        settings.name, "raylaunch.plugins.scripts.forkserver", settings, settings.config.directory, environ, "-u"
    )


def start_forkservers(config: WorkerConfig, give_up: Callable[[], None]) -> list[ForkserverSupervisor]:
    """Start the forkservers that a node needs, `MAIN` first. Raises `HelperError`, OSError."""
    environ = {**config.process_env(), **import_env(use_gpu=config.use_gpu)}
    config = replace(config, command=replace(config.command, cwd=config.cwd))  # a forkserver has another directory
    for_stores = ("torch.distributed", "raylaunch.core.rank.step_loop", "encodings.idna")
    if config.calls_function:
        preload = () if config.command.fresh_interpreter else tuple(dict.fromkeys((*config.preload, *for_stores)))
        wanted = [ForkserverSettings(replace(config, preload=preload))]
    else:
        wanted = [ForkserverSettings(replace(config, preload=for_stores, code_path=()))]
    if config.forks_scripts:
        wanted.append(ForkserverSettings(replace(config, code_path=()), FOR_SCRIPTS, head=sys.maxsize))
    with ThreadPoolExecutor() as executor:
        return list(executor.map(lambda settings: ForkserverSupervisor(settings, environ, give_up), wanted))


class ForkserverSupervisor:
    """Keeps a forkserver running until `end` is called, from a thread of its own.

    A forkserver that dies is restarted once it is `needed`. `give_up` is called if that fails.
    """

    def __init__(self, settings: ForkserverSettings, environ: Mapping[str, str], give_up: Callable[[], None]) -> None:
        """Start the first forkserver. Raises `HelperError`, OSError."""
        self._settings = settings
        self._environ = environ
        self._give_up = give_up
        self._ending = False
        #: Set when the node gets its first worker. Earlier restarts could waste another job's CPUs.
        self.needed = threading.Event()
        #: Whether a `FunctionWorker` has started successfully.
        self.has_forked = False
        #: Messages for the user about modules that are not preloaded.
        self.warnings: list[str] = []
        self._forkserver, self._pipe = start_forkserver(settings, environ)
        self._lock = threading.Lock()  # so that `end` and a restart can't overlap
        self._thread = threading.Thread(target=self._supervise, name="raylaunch-forkserver", daemon=True)
        self._thread.start()

    def lives(self) -> bool:
        """Whether the forkserver runs. False as soon as it is exiting: its ranks are killed then."""
        with Watch(self._forkserver) as watch:
            return not watch.exiting()

    def printed(self) -> str:
        """Return the end of the forkserver's output."""
        return printed(self._settings.config.directory, self._settings.name)

    def stop_preloading(self) -> None:
        """Restart the forkserver without `preload`, unless it has died or a fork has already succeeded."""
        with self._lock:
            if self._settings.config.preload and not self.has_forked and self.lives():
                self.warnings.append(
                    "preload: forks with these modules die, so each rank imports them itself."
                    " Remove the module that doesn't support forks from preload"
                )
                self._preload_only(())
                end_process(self._forkserver, END_SECONDS)

    def end(self, at_once: bool) -> None:
        """End the forkserver. Kill it if that takes too long, or `at_once`."""
        with self._lock:
            self._ending = True
            self.needed.set()
            self._pipe.close()
        with Watch(self._forkserver) as watch:
            watch.kill(signal.SIGTERM)  # has an effect only while it imports; it has no ranks then
            watch.kill(signal.SIGCONT)
        if not at_once:
            self._thread.join(END_SECONDS)
        end_process(self._forkserver, END_SECONDS)

    def _supervise(self) -> None:
        while True:
            # This kills a forkserver that stays stopped, since it can't report the end of a rank.
            wait_for_end(self._forkserver, self._settings.config.spec.timeouts.lease)
            self._pipe.close()
            if not (self._ending or self._drop_unforkable()):
                time.sleep(RESTART_SECONDS)
                self.needed.wait()
            with self._lock:
                if self._ending:
                    return
                try:
                    self._forkserver, self._pipe = start_forkserver(self._settings, self._environ)
                except (OSError, HelperError):
                    logger.exception("the node's forkserver can't be restarted")
                    self._give_up()
                    return

    def _drop_unforkable(self) -> bool:
        """Leave out the import that the last forkserver has reported. Returns whether there was one."""
        try:
            file = self._settings.unforkable_file
            which, problem = json.loads(file.read_text())
            file.unlink()
        except (OSError, ValueError):
            return False
        if isinstance(which, int):
            self._settings = replace(self._settings, head=which, head_problem=problem)
        else:
            self._preload_only(tuple(module for module in self._settings.config.preload if module != which))
            self.warnings.append(f"preload: {which} {problem}, so each rank imports it itself. Remove it from preload")
        return True

    def _preload_only(self, modules: tuple[str, ...]) -> None:
        self._settings = replace(self._settings, config=replace(self._settings.config, preload=modules))
