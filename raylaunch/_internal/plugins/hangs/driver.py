"""Carries out the `KeepStacks` command in the driver, by writing the stacks of a hung generation to a file."""

from __future__ import annotations

import contextlib
import functools
import logging
from pathlib import Path

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.background import call_within, log_errors
from raylaunch._internal.core.system.run_folders import make_submission_folder, rank_folder
from raylaunch._internal.plugins.hangs.commands import KeepStacks

logger = logging.getLogger("raylaunch")

#: How long the driver waits for the file before it continues with the next command, in seconds.
WRITE_TIMEOUT = 1.0


def _write_stacks(config: WorkerConfig, command: KeepStacks) -> None:
    """Write the ranks' stacks next to their logs.

    The file system may be hanging too, so a separate thread writes the file, and this function waits only briefly.
    """
    rank_0_directory = rank_folder(config.log_folder, command.generation, 0)
    path = Path(rank_0_directory).with_name("stacks.txt")

    def write() -> None:
        with log_errors(f"save the ranks' stacks to {path}"):
            make_submission_folder(config.log_folder)
            shared_folders.make_folder(path.parent, mode=0o777)
            shared_folders.write_text(path, command.text)
            logger.warning("rank stacks saved to %s (each node adds torch's flight recorder to its logs)", path)

    with contextlib.suppress(TimeoutError):
        call_within(WRITE_TIMEOUT, write)


def _keep_stacks(driver: Driver, command: KeepStacks) -> None:
    for node in command.nodes:
        driver.workers.reply(node, KeepStacks(generation=command.generation, text=""))
    _write_stacks(driver.config, command)


def hooks(driver: Driver) -> RunHooks:
    return RunHooks(commands={KeepStacks: functools.partial(_keep_stacks, driver)})
