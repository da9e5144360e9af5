"""Plain Python processes that a node's agent starts and that may outlive it: the forkserver and the reaper.

The agent calls `start_helper`. The new process runs its module's `main`, which calls `detach` and `report_started`.
Its output goes to a file in the run's folder, for error messages.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

from raylaunch.core.protocol.commands import Process
from raylaunch.core.system import shared_folders
from raylaunch.core.system.linux import set_title, start_time
from raylaunch.errors import TRACEBACK_LIMIT, RaylaunchError, signal_name

#: A helper's bootstrap code. The package's folder is on sys.path only for this import, so that a forkserver's
#: ranks get the sys.path of a fresh interpreter.
_BOOTSTRAP = "import sys; sys.path.insert(0, {path!r}); import {name} as helper; del sys.path[0]; helper.main()"


class HelperError(RaylaunchError):
    """A helper process could not be started. The message ends with the process's output."""


def start_helper(
    name: str, module: str, settings: Any, directory: str, environ: Mapping[str, str], *options: str
) -> tuple[Process, IO[bytes]]:
    """Start a process that runs `main` of a module, with these options of Python. Returns it and its stdin.

    Raises `HelperError`, OSError.
    """
    shared_folders.make_folder(directory)
    bootstrap = _BOOTSTRAP.format(path=str(Path(__file__).parents[3]), name=module)
    log_path(directory, name).unlink(missing_ok=True)  # an earlier helper may still write to it
    with log_path(directory, name).open("xb") as log:
        starter = subprocess.Popen(
            [sys.executable, *options, "-c", bootstrap],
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
    with contextlib.suppress(BrokenPipeError):  # it has already ended
        starter.stdin.write(pickle.dumps((f"{os.path.basename(directory)} {name}", settings)))
    with starter.stdout as pipe:
        fields = pipe.readline().split()
    code = starter.wait()
    if code or not fields:
        starter.stdin.close()
        how = f"killed by {signal_name(-code)}" if code < 0 else f"exit code {code}" if code else "its fork has ended"
        raise HelperError(f"the {name} process can't start: {how}\n{printed(directory, name)}")
    pid, started = fields
    return Process(int(pid), int(started)), starter.stdin


def printed(directory: str, name: str) -> str:
    """Return the end of the output of this node's newest process of this name."""
    try:
        with log_path(directory, name).open("rb") as log:
            log.seek(max(0, os.fstat(log.fileno()).st_size - TRACEBACK_LIMIT))
            return log.read().decode(errors="replace").rstrip()
    except OSError:
        return ""


def detach() -> Any:
    """Daemonize, and return the settings. Ray 2.60 kills a worker's direct children when the worker exits."""
    if os.fork():
        os._exit(0)
    with open(0, "rb", closefd=False) as given:  # arguments would be visible to all users
        title, settings = pickle.load(given)  # noqa: S301 - by the node's agent
    set_title(title)
    return settings


def report_started() -> None:
    """Report this process's pid and start time to `start_helper`, on stdout."""
    os.write(1, f"{os.getpid()} {start_time(os.getpid())}\n".encode())
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.close(null)


def worker_log(worker: int) -> str:
    """Return the name of the log that a worker writes until it becomes a rank."""
    return f"worker-{worker}"


def log_path(directory: str, name: str) -> Path:
    """Return the file with the output of a process in the run's folder."""
    return Path(directory) / f"{name}.log"
