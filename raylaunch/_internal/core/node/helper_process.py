"""Starts the agent's helper processes, such as the reaper and the forkserver.

A helper is a plain Python process that Ray doesn't know about, so it can outlive the agent. It starts in three steps:

1. The agent calls `start_helper`, which runs the `main` function of a module in a new interpreter.
2. `main` calls `detach`, which forks a daemon and reads the helper's settings from stdin.
3. The daemon calls `announce_start`, which sends its pid to the agent. `start_helper` then returns.

The helper's stderr goes to a log file in the agent's directory, from which error messages can quote. A worker has such
a log file too, called its startup log, until it is promoted.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.process_control import set_title
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.failures.errors import RaylaunchError
from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.failures.tracebacks import TRACEBACK_LIMIT

#: The code that a helper executes. raylaunch's parent directory is on sys.path only during the import, so that ranks
#: forked from the forkserver inherit the sys.path of a fresh interpreter.
_BOOTSTRAP = "import sys; sys.path.insert(0, {path!r}); import {name} as helper; del sys.path[0]; helper.main()"


class HelperError(RaylaunchError):
    """A helper process could not be started. The message ends with the process's output."""


def start_helper(
    name: str,
    *,
    module: str,
    settings: Any,
    directory: str,
    environ: Mapping[str, str],
    python_options: Sequence[str] = (),
) -> tuple[Process, IO[bytes]]:
    """Start a helper process, and wait until it reports its pid.

    Args:
        name: The helper's name in its process title, its log file and error messages.
        module: The name of the module whose `main` function the helper runs.
        settings: A picklable object, which `detach` returns in the helper.
        directory: The agent's directory.
        environ: The helper's environment.
        python_options: Command-line options for the interpreter.

    Returns:
        The helper's process, and the pipe to its stdin.

    Raises:
        HelperError: The helper exited during its start.
        OSError: The process or its log file can't be created.
    """
    shared_folders.make_folder(directory)
    bootstrap = _BOOTSTRAP.format(path=str(Path(__file__).parents[4]), name=module)
    log_path(directory, name).unlink(missing_ok=True)  # An earlier helper may still be writing to the old file.
    with log_path(directory, name).open("xb") as log:
        starter = subprocess.Popen(
            [sys.executable, *python_options, "-c", bootstrap],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
            cwd="/",
            env=dict(environ),
        )
    assert starter.stdin is not None
    assert starter.stdout is not None

    title = f"{os.path.basename(directory)} {name}"
    with contextlib.suppress(BrokenPipeError):  # The process has already exited, which is reported below.
        starter.stdin.write(pickle.dumps((title, settings)))
    with starter.stdout as pipe:
        fields = pipe.readline().split()

    code = starter.wait()
    if code or not fields:
        starter.stdin.close()
        raise HelperError(
            f"the {name} process can't start: {_describe_failed_start(code)}\n{read_log_tail(directory, name)}"
        )
    pid, started = fields
    return Process(int(pid), int(started)), starter.stdin


def _describe_failed_start(returncode: int) -> str:
    """Describe a failed start, given the return code of the process that should have forked the daemon."""
    if returncode < 0:
        return f"killed by {signal_name(-returncode)}"
    if returncode > 0:
        return f"exit code {returncode}"
    return "it exited before reporting its pid"


def read_log_tail(directory: str, name: str) -> str:
    """Return the last part of a helper's log or a worker's startup log, or "" if the file can't be read."""
    return shared_folders.read_tail(log_path(directory, name), max_bytes=TRACEBACK_LIMIT).rstrip()


def detach() -> Any:
    """Turn this process into a daemon, and return the settings that were passed to `start_helper`.

    A helper can't remain the agent's child, because Ray 2.60 kills an actor's direct children when the actor exits.
    """
    if os.fork():
        os._exit(0)
    # The settings arrive on stdin, because command-line arguments would be visible to all users.
    with open(0, "rb", closefd=False) as stdin:
        title, settings = pickle.load(stdin)  # noqa: S301 - the data comes from the agent
    set_title(title)
    return settings


def announce_start() -> None:
    """Report this process's pid and start time to `start_helper`, on stdout."""
    os.write(1, f"{os.getpid()} {start_time(os.getpid())}\n".encode())
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 1)
    os.close(devnull)


def startup_log_name(worker: int) -> str:
    """Return the name of the log that a worker writes until it becomes a rank."""
    return f"worker-{worker}"


def log_path(directory: str, name: str) -> Path:
    return Path(directory) / f"{name}.log"
