"""The arguments and results of an agent's calls to its workers, whether these are Ray actors or forked processes."""

from __future__ import annotations

import socket
from dataclasses import dataclass

from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.system.paths import RankFiles
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Ending, EndKind


@dataclass(frozen=True)
class RankSettings:
    """The settings that an agent passes to a worker in order to promote it to a rank."""

    assignment: Assignment
    #: The rank's log files, which the agent has created.
    files: RankFiles
    #: The CPUs to which the rank is bound. If this is empty, the rank may use all CPUs.
    cpus: tuple[int, ...]
    #: A message for the rank's stderr.
    note: str
    #: The working directory of Ray's workers on this node. It is the fallback for the driver's working directory.
    ray_cwd: str = ""


def unhealthy_node_ending(host: str, reason: str) -> Ending:
    """Return the `Ending` of a worker whose node can't run a rank. `host` is the address of the node."""
    message = f"on {socket.gethostname()} ({host}): {reason}"
    return Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNFIT_NODE)


def unsendable_result_ending(error: BaseException) -> Ending:
    message = f"its return value can't be sent to the driver: {error!r}"
    trace = ending_of(error).traceback
    return Ending(EndKind.CANNOT_WORK, message=message, traceback=trace, _cause=Cause.WRONG_SETUP)


def describe_exit_timeout(rank_label: str, *, unfinished: str, timeout: float) -> str:
    return (
        f"{rank_label} will be killed, although its {unfinished} haven't finished within timeouts.exit={timeout:g} s."
        " Their work, such as an upload, may be incomplete. If they need more time, pass"
        " timeouts=raylaunch.Timeouts(exit=SECONDS)"
    )
