"""The arguments and results of an agent's calls to its workers."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass

from raylaunch.core.protocol.commands import Assignment, Process
from raylaunch.core.protocol.driver_settings import DriverSettings
from raylaunch.core.system.linux import start_time
from raylaunch.errors import UNHEALTHY, Ending, EndKind, ending_of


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
