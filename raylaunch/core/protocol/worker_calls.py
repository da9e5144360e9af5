"""The arguments of an agent's calls to its workers, and their encoding on the socket of a fork."""

from __future__ import annotations

import os
import pickle
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch.core.protocol.command import Entry
from raylaunch.core.protocol.commands import Assignment, Process
from raylaunch.core.protocol.driver_settings import DriverSettings
from raylaunch.core.system.linux import start_time
from raylaunch.errors import UNHEALTHY, Ending, EndKind, ending_of

#: The size of a message's length prefix, in bytes.
SIZE_BYTES = 8


@dataclass(frozen=True)
class ForkRequest:
    """What a new fork has to run. With `Entry.FUNCTION` it becomes a `WorkerProcess`."""

    entry: Entry
    target: str
    args: tuple[str, ...]
    cwd: str
    #: All environment variables.
    env: dict[str, str]
    #: The files or pseudo-terminals for stdout and stderr.
    stdout: str
    stderr: str
    fresh_interpreter: bool
    #: The worker's exit record, by which the rank's own processes are found (see `processes.strays`). "": none.
    exit_record: str = ""
    #: The CPUs to which the rank is bound. Empty: all.
    cpus: tuple[int, ...] = ()
    #: What `ps` shows for the process. "": no change. A program keeps its own command line.
    title: str = ""
    stdin: str = os.devnull
    #: The run's plugins, whose hooks a script's rank calls. A `WorkerProcess` takes them from its config instead.
    plugins: tuple[str, ...] = ()


@dataclass(frozen=True)
class ImportRequest:
    """Asks a script's spare to import what a rank has recorded. It precedes the `ForkRequest`."""

    record: Path
    #: All environment variables, except those of a rank.
    env: dict[str, str]


@dataclass(frozen=True)
class RankSettings:
    """What a worker needs to become a rank."""

    assignment: Assignment
    run_id: str
    max_restarts: int
    #: The CPUs to which the rank is bound. Empty: all.
    cpus: tuple[int, ...]
    #: A message for the rank's stderr.
    note: str
    #: What a function's rank inherits from the driver.
    driver: DriverSettings | None = None
    #: The directory of Ray's workers on this node. A function's rank runs there if it doesn't run in the driver's.
    ray_cwd: str = ""


def unhealthy(host: str, reason: str) -> Ending:
    """Return the `Ending` of a worker whose node can't run a rank. `host`: the node's address."""
    message = f"on {socket.gethostname()} ({host}): {reason}"
    return Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message=message, fatal=True)


def cannot_send(error: BaseException) -> Ending:
    """Return the `Ending` of a rank whose return value can't be sent to the driver."""
    message = f"its return value can't be sent to the driver: {error!r}"
    trace = ending_of(error).traceback
    return Ending(EndKind.CANNOT_WORK, message=message, traceback=trace, fatal=True)


def own_process() -> Process:
    """Return this process."""
    return Process(os.getpid(), start_time(os.getpid()) or 0)


def frame(message: Any) -> bytes:
    """Return the pickled message with a length prefix."""
    data = pickle.dumps(message)
    return len(data).to_bytes(SIZE_BYTES, "big") + data
