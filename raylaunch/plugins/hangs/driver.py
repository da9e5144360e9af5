"""Writes the stacks of a generation that hangs to a file, before the agents kill its ranks."""

from __future__ import annotations

import contextlib
import logging
import threading
from pathlib import Path

from raylaunch.core.driver.hooks import Driver, DriverHooks, SessionHooks
from raylaunch.core.driver.run_handle import RunHandle
from raylaunch.core.system import shared_folders
from raylaunch.core.system.paths import log_root, rank_folder
from raylaunch.plugins.hangs.commands import KeepStacks

logger = logging.getLogger("raylaunch")

#: How long writing the ranks' stacks may delay the end of a generation that hangs, in seconds.
STACKS_SECONDS = 1.0


class StackWriter:
    """Writes stacks to the log folder of the current run. If `log_dir` is "", the logs are in Ray's session folder."""

    def __init__(self, log_dir: str) -> None:
        self._log_dir = log_dir
        self._run_id = ""

    def begin_run(self, run: RunHandle) -> None:
        """Use the folder of this run from now on."""
        self._run_id = run.spec.run_id

    def keep(self, command: KeepStacks) -> None:
        """Write the ranks' merged stacks next to their logs. Wait only briefly: the file system may hang too."""
        first = rank_folder(self._log_dir or log_root(), self._run_id, command.generation, 0)
        path = Path(first).with_name("stacks.txt")

        def write() -> None:
            with contextlib.suppress(OSError):
                shared_folders.make_log_folder(path.parent.parent)
                shared_folders.make_folder(path.parent, mode=0o777)
                shared_folders.write_text(path, command.text)
                logger.warning("the stacks of the ranks are in %s", path)

        thread = threading.Thread(target=write, name="raylaunch-stacks", daemon=True)
        thread.start()
        thread.join(STACKS_SECONDS)


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(open_session=_open_session)


def _open_session(driver: Driver) -> SessionHooks:
    writer = StackWriter(driver.config.log_dir)
    return SessionHooks(run_began=writer.begin_run, commands={KeepStacks: writer.keep})
