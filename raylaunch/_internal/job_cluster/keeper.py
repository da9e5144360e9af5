"""The keeper: a helper process that starts a launcher's Ray node, and kills that node when the launcher exits.

Ray must outlive the signals that stop a job, because the ranks need Ray while they save. A terminal signals its whole
process group, and Slurm's `proctrack/linuxproc` signals all descendants of a task. The keeper is therefore a daemon,
which belongs to neither set. It is also a subreaper, so every process of the node remains its descendant.

The keeper's stdin is a pipe from the launcher. The pipe closes however the launcher ends, even after SIGKILL. The
keeper also exits if Ray fails to start, or if the raylet exits. The launcher learns of both events through that exit.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from raylaunch._internal.core.node.helper_process import detach, report_started
from raylaunch._internal.core.node.processes import is_shared_memory_cleaner
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.env import JOB_DIRECTORY
from raylaunch._internal.core.system.linux import become_subreaper
from raylaunch._internal.core.system.paths import AGENT_DIRECTORY_PREFIX
from raylaunch._internal.workers.forks.agent_forkserver import early_forkserver

#: How long killed processes may take to exit, in seconds. Freeing the memory of a GPU takes several seconds.
KILL_TIMEOUT = 30.0
#: How long the processes that remove the ranks' files from /dev/shm may take, in seconds.
CLEANER_SECONDS = 3.0
POLL_INTERVAL = 0.2


class KeeperSettings(NamedTuple):
    """The settings that a launcher passes to its keeper."""

    #: The command line of `ray start`.
    command: tuple[str, ...]
    cwd: str
    directory: str
    forkserver_config: WorkerConfig | None = None


def main() -> None:
    settings: KeeperSettings = detach()
    become_subreaper()
    # Unlike SIG_IGN, a handler isn't inherited by Ray's processes.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda *_: None)
    report_started()

    with early_forkserver(settings.forkserver_config):
        try:
            ray_start = subprocess.Popen(settings.command, cwd=settings.cwd, stdin=subprocess.DEVNULL, stdout=2)
            _wait_for_end(ray_start)
        finally:
            kill_processes(settings.directory, parent=psutil.Process())


def _wait_for_end(ray_start: subprocess.Popen[bytes]) -> None:
    """Return when the launcher has exited, `ray start` has failed, or the raylet has exited."""
    while ray_start.poll() is None:
        if _launcher_exits_soon():
            return
    if ray_start.returncode != 0:
        return

    raylets = {child.pid for child in psutil.Process().children() if child.name() == "raylet"}
    while raylets and not _launcher_exits_soon():
        raylets -= _reap_children()


def _launcher_exits_soon() -> bool:
    """Wait for one poll interval, and return whether the launcher's pipe has closed."""
    readable, _, _ = select.select([0], [], [], POLL_INTERVAL)
    return bool(readable)


def _reap_children() -> set[int]:
    """Reap the children that have exited, and return their pids."""
    pids = set()
    with contextlib.suppress(ChildProcessError):
        while pid := os.waitpid(-1, os.WNOHANG)[0]:
            pids.add(pid)
    return pids


def kill_processes(directory: str, *, parent: psutil.Process | None = None) -> None:
    """Kill the descendants of `parent` and the job's other processes, and remove the directories of their agents.

    The other processes, such as the job's program, have `directory` in their variable `JOB_DIRECTORY`.
    """
    started_at = time.monotonic()
    # The search is repeated, because a process may fork just before it is killed.
    while (elapsed := time.monotonic() - started_at) < KILL_TIMEOUT:
        processes = _marked_processes(directory)
        if parent is not None:
            _reap_children()
            processes += parent.children(recursive=True)
        if not processes:
            break
        for process in processes:
            if elapsed < CLEANER_SECONDS and is_shared_memory_cleaner(process.pid):
                continue
            with contextlib.suppress(psutil.Error):
                process.kill()
        time.sleep(0.02)

    # The agents' reapers have been killed too. An agent's directory has the import records, which may contain secrets.
    for agent_directory in Path(directory).glob(f"{AGENT_DIRECTORY_PREFIX}*"):
        shutil.rmtree(agent_directory, ignore_errors=True)


def _marked_processes(directory: str) -> list[psutil.Process]:
    processes = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):  # The process has exited, or belongs to another user.
            if process.pid != os.getpid() and process.environ().get(JOB_DIRECTORY) == directory:
                processes.append(process)
    return processes
