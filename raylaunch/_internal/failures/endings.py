"""The records that describe how a worker terminated.

When a worker terminates, its node agent reports an `Ending` to the coordinator. The coordinator adds the rank, the node
and the time to make a `Failure`, and decides whether to restart. Both records are written to the journal. If the run
fails, the driver raises a `RunFailedError` that contains the failures.

This module imports no third-party library, because the coordinator imports it.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass, field

from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.signals import SIGABRT, SIGKILL, SIGTERM, signal_name
from raylaunch._internal.failures.tracebacks import TRACEBACK_LIMIT
from raylaunch._internal.text import short_id, shorten

#: The message of an `Ending` is truncated to this number of characters. The driver receives the complete exception
#: separately.
MESSAGE_LIMIT = 2_000
#: The maximum number of characters that `Ending.describe` quotes from the message of an exception.
_LINE_LIMIT = 160

#: Captures NCCL's own explanation, which torch appends to a message. torch 2.16 uses the second form.
_NCCL_LAST_ERROR = re.compile(r"(?:\nLast error:\n|\nNCCL Last Error: )(?!Exception raised from)(\S.*)")


class EndKind(str, enum.Enum):
    """The ways in which a worker can terminate.

    A kind says how the worker terminated, such as by an exception or a signal, but not why. Functions and scripts have
    the same kinds. The kind alone doesn't determine whether the run restarts.
    """

    #: The training function returned, or called `sys.exit(0)`.
    RETURNED = "returned"
    #: The training function or the script raised an exception. A script also has an exit code or a signal.
    RAISED = "raised"
    #: The process exited with an exit code, for example through `sys.exit(3)` or `os._exit(7)`.
    EXITED = "exited"
    #: The process was terminated by a known signal.
    SIGNALED = "signaled"
    #: Ray's memory monitor killed the worker or its node agent (see `core/node/ray_errors.py`). A GPU that runs out of
    #: memory causes an exception, which counts as `RAISED`.
    NODE_OUT_OF_MEMORY = "out_of_memory"
    #: The process died, and neither an exit code nor a signal is known.
    KILLED = "killed"
    #: The training function destroyed the process group but kept running.
    LEFT = "left"
    #: The worker's node was lost.
    NODE_LOST = "node_lost"
    #: The process is alive, but sent no heartbeat for `timeouts.unresponsive`.
    UNRESPONSIVE = "unresponsive"
    #: The process is alive, but no rank is making progress (see docs/how-to/hangs.md).
    HUNG = "hung"
    #: A phase of the run exceeded its timeout.
    TIMED_OUT = "timed_out"
    #: raylaunch found a problem outside the training, such as a failed health check, wrong versions or a function
    #: that can't be loaded. The message names the problem.
    CANNOT_WORK = "cannot_work"


@dataclass(frozen=True)
class Ending:
    """A record of how a worker terminated.

    Example:
        Describe a worker that was killed::

            Ending(EndKind.SIGNALED, signal=9).describe()  # "killed by SIGKILL"
    """

    #: The way in which the worker terminated.
    kind: EndKind
    #: The exit code of the process, if it exited.
    exit_code: int | None = None
    #: The number of the signal, if a signal terminated the process.
    signal: int | None = None
    #: The name of the exception's class, if the worker raised an exception.
    error_type: str = ""
    #: The message of the exception, or other details about the termination.
    message: str = ""
    #: The traceback of the exception. If the worker raised no exception, this field may instead contain stack dumps or
    #: the last lines of stderr.
    traceback: str = ""
    #: If the worker ran a script in a separate process, this is the pid of that process. Otherwise it is 0.
    pid: int = 0

    #: What the termination means for the run. This field is private to raylaunch, not to this class. If the observer
    #: passes no cause, the cause follows from `kind` and `signal`.
    _cause: Cause = field(default=Cause.NONE, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", _truncate(_escape_surrogates(self.message), MESSAGE_LIMIT))
        object.__setattr__(self, "traceback", _truncate(_escape_surrogates(self.traceback), TRACEBACK_LIMIT))
        if self._cause is Cause.NONE:
            object.__setattr__(self, "_cause", _CAUSES_BY_SIGNAL.get(self.signal or 0, _CAUSES_BY_KIND[self.kind]))

    def describe(self) -> str:
        """Return a clause such as "killed by SIGKILL" or "raised ValueError: no such column"."""
        if self.kind is EndKind.RAISED:
            return self._describe_exception()
        if self.kind is EndKind.CANNOT_WORK:
            return self.message

        details = self.message.strip()
        if self.kind is EndKind.SIGNALED:
            summary = f"killed by {signal_name(self.signal)}"
        elif self.kind is EndKind.EXITED:
            summary = f"exited with code {self.exit_code}"
        elif self.kind is EndKind.KILLED and details:
            summary = "died"
        else:
            summary = _DESCRIPTIONS[self.kind]

        if not details:
            return summary
        return f"{summary} ({_first_line(details)}{self._describe_last_nccl_error()})"

    def _describe_last_nccl_error(self) -> str:
        last_error = _NCCL_LAST_ERROR.search(self.message)
        return f" (NCCL's last error: {shorten(last_error[1], _LINE_LIMIT)})" if last_error else ""

    def _describe_exception(self, *, limit: int = _LINE_LIMIT) -> str:
        first_line = _first_line(self.message)
        # The messages of gloo and NCCL begin with a source location in brackets, and end with generic advice. Neither
        # part helps the user.
        first_line = re.sub(r"^\[[^\]]*\]\s*", "", first_line)
        if self._cause.is_collateral:
            first_line = first_line.partition(". ")[0]
        if not self.error_type.startswith("raylaunch."):  # raylaunch's own messages end with their remedy.
            first_line = shorten(first_line, limit)

        summary = f"{self.error_type}: {first_line}" if first_line else self.error_type
        summary += self._describe_last_nccl_error()
        if self._cause is Cause.LOST_PEER:
            return f"lost a peer ({summary})"
        return f"raised {summary}"


_CAUSES_BY_KIND = {
    EndKind.RETURNED: Cause.NONE,
    EndKind.RAISED: Cause.EXCEPTION,
    EndKind.EXITED: Cause.CRASH,
    EndKind.SIGNALED: Cause.CRASH,
    EndKind.NODE_OUT_OF_MEMORY: Cause.OUT_OF_MEMORY,
    EndKind.KILLED: Cause.UNEXPLAINED,
    EndKind.LEFT: Cause.UNEXPLAINED,
    EndKind.NODE_LOST: Cause.LOST_NODE,
    EndKind.UNRESPONSIVE: Cause.FREEZE,
    EndKind.HUNG: Cause.HANG,
    EndKind.TIMED_OUT: Cause.TIMEOUT,
    EndKind.CANNOT_WORK: Cause.FAILED_START,
}
#: SIGABRT may be a primary failure, but torch's NCCL watchdog (2.13) also aborts ranks that have lost a peer.
_CAUSES_BY_SIGNAL = {SIGABRT: Cause.ABORT, SIGKILL: Cause.KILL, SIGTERM: Cause.KILL}
_DESCRIPTIONS = {
    EndKind.RETURNED: "returned",
    EndKind.NODE_OUT_OF_MEMORY: "killed: the node ran out of memory",
    EndKind.KILLED: "died (it is not known how)",
    EndKind.LEFT: "destroyed its process group and went on in train_fn",
    EndKind.NODE_LOST: "lost with its node",
    EndKind.UNRESPONSIVE: "unresponsive",
    EndKind.HUNG: "hung",
    EndKind.TIMED_OUT: "timed out",
}


@dataclass(frozen=True)
class Failure:
    """A record of how, where and when a worker failed. See `RunFailedError` for an example."""

    #: How the worker terminated.
    ending: Ending
    #: The global rank, or None if the worker hadn't been assigned a rank.
    rank: int | None = None
    #: The local rank, or None if the worker hadn't been assigned a rank.
    local_rank: int | None = None
    #: The id of the Ray node, in hexadecimal.
    node_id: str = ""
    #: The IP address of the node, or an empty string if the worker never started.
    address: str = ""
    #: The name of the node's host, or an empty string if it is unknown. Several nodes can share a host.
    hostname: str = ""
    #: The pid of the failed process, or 0 if it is unknown.
    pid: int = 0
    #: The generation in which the worker failed.
    generation: int = 0

    # The following fields are private to raylaunch, not to this class.
    #: The phase in which the worker failed, such as "forming" or "running".
    _phase: str = field(default="", repr=False)
    #: The time at which the failure was reported to the coordinator, in seconds on the driver's monotonic clock.
    _monotonic_time: float = field(default=0.0, repr=False)
    #: The name by which messages refer to the node. See `ClusterState.name_of`.
    _node_name: str = field(default="", repr=False)

    def describe(self) -> str:
        """Return a sentence such as "rank 2 (node gpu-12, pid 71) killed by SIGKILL while running"."""
        node_name = self._node_name or short_id(self.node_id)
        if self.ending.kind is EndKind.NODE_LOST:
            reason = f" ({self.ending.message})" if self.ending.message else ""
            return f"node {node_name} was lost{reason}"

        location = []
        if self.node_id:
            location.append(f"node {node_name}")
        if self.pid:
            location.append(f"pid {self.pid}")
        worker = describe_rank(self.rank)
        if location:
            worker += f" ({', '.join(location)})"

        if self.ending.kind is EndKind.CANNOT_WORK:
            # The message is already a complete sentence.
            return f"{worker}: {self.ending.message}"
        if self.ending.kind is EndKind.RAISED:  # The phase would seem to continue the exception's message.
            phase = "" if self._phase in ("", "running") else f", while {self._phase},"
            return f"{worker}{phase} {self.ending.describe()}"
        phase = f" while {self._phase}" if self._phase else ""
        return f"{worker} {self.ending.describe()}{phase}"


def describe_rank(rank: int | None) -> str:
    return "a worker without a rank" if rank is None else f"rank {rank}"


def _escape_surrogates(text: str) -> str:
    """Escape the characters that UTF-8 can't encode, such as lone surrogates."""
    return text.encode("utf-8", "backslashreplace").decode()


def _first_line(text: str) -> str:
    """Return the first line of a text, with an ellipsis if further lines follow."""
    first_line, *other_lines = text.strip().splitlines() or [""]
    return f"{first_line} ..." if other_lines else first_line


def _truncate(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    half = limit // 2 - 20  # This leaves 40 characters for the marker in the middle.
    return f"{text[:half]}\n[... {len(text) - 2 * half} characters ...]\n{text[-half:]}"
