"""The keeper: a helper process that starts a launcher's Ray node, and kills that node when the launcher exits.

Ray must outlive the signals that stop a job, because the ranks need Ray while they save. A terminal signals its whole
process group, and Slurm's `proctrack/linuxproc` signals all descendants of a task. The keeper is therefore a daemon,
which belongs to neither set. It is also a subreaper, so every process of the node remains its descendant.

The keeper kills the node when its *owner*, the launcher, exits for any reason or writes to the keeper's stdin. The
keeper also exits if Ray fails to start, or if the raylet exits. The launcher learns of both events through that exit.

A `LocalCluster` starts Ray itself, so its keeper only cleans up. After a SIGKILL of the owner, Ray's agents would
otherwise linger for a minute (Ray 2.60), and processes in new Unix sessions would never exit.
"""

from __future__ import annotations

import contextlib
import select
import shutil
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import psutil

from raylaunch._internal.core.node.helper_process import announce_start, detach, start_helper
from raylaunch._internal.core.node.processes import (
    ProcessHandle,
    find_marked,
    find_tree,
    kill_tree,
)
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import NODE_COMMAND_FILE
from raylaunch._internal.core.system.paths import AGENT_DIRECTORY_PREFIX
from raylaunch._internal.core.system.process_control import become_subreaper, reap_children

#: How long killed processes may take to exit, in seconds. Freeing the memory of a GPU takes several seconds.
KILL_TIMEOUT = 30.0
POLL_INTERVAL = 0.2
LOG_NAME = "keeper"


class KeeperSettings(NamedTuple):
    """The settings that an owner passes to its keeper."""

    owner: Process
    #: The name and the value of an environment variable that all processes to be killed have inherited.
    marker: tuple[str, str]
    #: The command line of `ray start`, unless the owner starts Ray itself.
    command: tuple[str, ...] = ()
    cwd: str | None = None
    #: The private directory of a job's node, which contains the directories of the agents.
    job_directory: str | None = None
    #: The content of `NODE_COMMAND_FILE`, which may have secret arguments. The keeper writes that file itself, so that
    #: a killed owner can't leave the file behind.
    pickled_rank_command: bytes = b""
    forkserver_config: WorkerConfig | None = None


class Keeper:
    """Starts a keeper, whose log file is in `log_directory`. Raises `HelperError` or OSError if the start fails."""

    def __init__(self, settings: KeeperSettings, *, log_directory: str, environ: Mapping[str, str]) -> None:
        self._settings = settings
        process, self._pipe = start_helper(
            LOG_NAME, module=__name__, settings=settings, directory=log_directory, environ=environ
        )
        self.handle = ProcessHandle(process)

    def close(self) -> None:
        """Kill Ray's processes and everything that they have started, and wait for the keeper's exit."""
        # Closing the pipe isn't enough, because a fork of the owner may keep the pipe open.
        with contextlib.suppress(BrokenPipeError), self._pipe:
            self._pipe.write(b"\n")
        with self.handle:
            self.handle.wait(KILL_TIMEOUT)
        _kill_processes(self._settings)  # The keeper itself may have been killed.


def main() -> None:
    settings: KeeperSettings = detach()
    become_subreaper()
    # Unlike SIG_IGN, a handler isn't inherited by Ray's processes.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda *_: None)
    announce_start()

    with ProcessHandle(settings.owner) as owner, _forkserver_if_needed(settings.forkserver_config):
        try:
            if settings.job_directory is not None:
                Path(settings.job_directory, NODE_COMMAND_FILE).write_bytes(settings.pickled_rank_command)
            if settings.command:
                _run_ray(settings, owner)
            else:
                _wait_for_owner(owner, timeout=None)
        finally:
            _kill_processes(settings, parent=psutil.Process())
            reap_children()


def _forkserver_if_needed(config: WorkerConfig | None) -> contextlib.AbstractContextManager[None]:
    if config is None:
        return contextlib.nullcontext()
    # `agent_forkserver` imports a plugin, and the keeper of a `LocalCluster` must work without plugins.
    from raylaunch._internal.workers.forks.agent_forkserver import early_forkserver

    return early_forkserver(config)


def _run_ray(settings: KeeperSettings, owner: ProcessHandle) -> None:
    """Start Ray, and return when the owner has finished, `ray start` has failed, or the raylet has exited."""
    ray_start = subprocess.Popen(settings.command, cwd=settings.cwd, stdin=subprocess.DEVNULL, stdout=2)
    while ray_start.poll() is None:
        if _wait_for_owner(owner, timeout=POLL_INTERVAL):
            return
    if ray_start.returncode != 0:
        return

    raylets = {child.pid for child in psutil.Process().children() if child.name() == "raylet"}
    while raylets and not _wait_for_owner(owner, timeout=POLL_INTERVAL):
        raylets -= reap_children()


def _wait_for_owner(owner: ProcessHandle, *, timeout: float | None) -> bool:
    """Return whether the owner exits or calls `Keeper.close` within `timeout` seconds."""
    if not owner.alive():
        return True
    readable, _, _ = select.select([0, owner.fileno()], [], [], timeout)
    return bool(readable)


def _kill_processes(settings: KeeperSettings, *, parent: psutil.Process | None = None) -> None:
    """Kill the descendants of `parent` and the marked processes, and remove a job's files that may have secrets."""
    kill_tree(
        lambda: [*find_marked(settings.marker), *(find_tree(parent) if parent else ())],
        KILL_TIMEOUT,
        ends_cleaners=True,
    )

    # The agents' reapers have been killed too. An agent's directory has the import records, which may contain secrets.
    if settings.job_directory is not None:
        for agent_directory in Path(settings.job_directory).glob(f"{AGENT_DIRECTORY_PREFIX}*"):
            shutil.rmtree(agent_directory, ignore_errors=True)
        with contextlib.suppress(OSError):  # Both the keeper and its owner come here.
            Path(settings.job_directory, NODE_COMMAND_FILE).unlink()
