"""The exceptions that raylaunch raises, and the types that describe how a worker ended.

    RaylaunchError
    ├── ConfigError          an invalid argument (also a ValueError)
    │   └── RunInUseError    a run with this id is already active in the cluster
    ├── RunFailedError       a run that ended without success; `.root_cause` says why
    │   ├── NoProgressError  `no_progress` generations in a row have failed without progress
    │   ├── RunStoppedError  `raylaunch stop` has stopped the run
    │   └── PlacementTimeout the cluster had no room within `timeouts.placement` (also a TimeoutError)
    ├── StateError           a `State` can't be saved or restored (also a RuntimeError)
    │   ├── CheckpointError  the storage has failed, which a restart may cure
    │   └── StateUsageError  a `State` was used wrongly (also a ConfigError)
    ├── LauncherClosedError  a launcher was used outside of its with block (also a RuntimeError)
    └── InternalError        a bug in raylaunch: the coordinator got an event that is impossible in its state

`Ending` and `Failure` are values, not exceptions. They are sent to the coordinator, which bases its decisions on them,
and written to the journal. This module needs only the standard library, because the coordinator imports it.
"""

from __future__ import annotations

import builtins
import contextlib
import enum
import pickle
import re
import signal as _signal
import traceback as _traceback
from dataclasses import dataclass
from typing import Any

from raylaunch.exception_pickling import built_in_base, pickle_exception

#: Signal numbers for the coordinator, which must not import `signal`.
SIGABRT, SIGTERM = int(_signal.SIGABRT), int(_signal.SIGTERM)

#: `Ending.error_type` if the node is at fault: its versions differ from the driver's, or no rank can start there.
UNHEALTHY = "Unhealthy"

#: Maximum length of an `Ending`'s message and traceback, in characters. Longer ones are truncated. The exception
#: itself is sent to the driver separately, in full.
MESSAGE_LIMIT = 2_000
TRACEBACK_LIMIT = 20_000
#: Maximum length of a message's first line within a sentence, in characters.
LINE_LIMIT = 160

#: NCCL's text for ncclSystemError, and the texts with which such an error says that a peer has ended.
_SYSTEM_ERROR = re.compile("ncclSystemError|unhandled system error")
_PEER_ENDED = re.compile("Connection (refused|reset|closed)|connection abort|Broken pipe")
#: The line of a traceback that names the exception. It follows the last frame, which is indented.
_RAISED = re.compile(r'^  File ".*\n(?:  (?!File ").*\n)*([\w.]+)(?::|$)', re.MULTILINE)
#: The escape sequences for colours and fonts, which many libraries put into their exceptions.
_COLOUR = re.compile(r"\x1b\[[0-9;:]*m")
#: Control characters except tab and newline, and the characters that reverse the direction of text. Lone surrogates
#: are included, because Python writes them as raw bytes in the C locale.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_PERMANENT_ERRORS = ("raylaunch.errors.StateError", "raylaunch.errors.StateUsageError")


class EndKind(str, enum.Enum):
    """The ways in which a worker can end."""

    RETURNED = "returned"  # train_fn returned, or called sys.exit(0)
    RAISED = "raised"  # train_fn raised
    EXITED = "exited"  # the process ended with an exit code: sys.exit(3), os._exit(7)
    SIGNALED = "signaled"  # a signal ended the process, and it is known which
    OUT_OF_MEMORY = "out_of_memory"  # Ray's memory monitor killed it or its node's agent (`node/ray_errors.py`)
    KILLED = "killed"  # the process is gone, and it is not known how it ended
    LEFT = "left"  # train_fn destroyed the process group and continued
    NODE_LOST = "node_lost"  # its whole node was lost
    UNRESPONSIVE = "unresponsive"  # its process runs, but sent no heartbeat for `timeouts.unresponsive`
    HUNG = "hung"  # alive, but neither this rank nor any other has made progress: see docs/hangs.md
    TIMED_OUT = "timed_out"  # a phase took longer than its timeout
    CANNOT_WORK = "cannot_work"  # a restart can't help: wrong versions, a function that doesn't load


@dataclass(frozen=True)
class Ending:
    """How one worker ended.

    `collateral`: usually a consequence of another worker's end, such as "connection closed by peer". `fatal`: a restart
    can't help, or the user named the exception in `no_retry`.
    """

    kind: EndKind
    exit_code: int | None = None
    signal: int | None = None
    error_type: str = ""
    message: str = ""
    traceback: str = ""
    collateral: bool = False
    fatal: bool = False
    #: The pid of the process that ended, if it isn't the worker's own process but a command's. 0: the worker's own.
    pid: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", _truncate(_encodable(self.message), MESSAGE_LIMIT))
        object.__setattr__(self, "traceback", _truncate(_encodable(self.traceback), TRACEBACK_LIMIT))
        if self.is_permanent:
            object.__setattr__(self, "fatal", True)

    @property
    def is_permanent(self) -> bool:
        """Whether the worker has raised an error of raylaunch that would recur after a restart.

        The traceback is searched, because the error file of torch's `@record` names a class without its module.
        A collateral error isn't permanent: the loss of a peer may have interrupted a collective in `load_state_dict`.
        """
        if self.collateral:
            return False
        raised = _RAISED.findall(self.traceback)
        return bool(raised) and raised[-1] in _PERMANENT_ERRORS

    @property
    def ambiguous(self) -> bool:
        """Whether it is collateral but may be the node's own fault: an ncclSystemError, as from broken InfiniBand."""
        return self.collateral and bool(_SYSTEM_ERROR.search(self.message)) and not _PEER_ENDED.search(self.message)

    def describe(self) -> str:
        """Return a clause such as `killed by SIGKILL` or `raised ValueError: no such column`."""
        if self.kind is EndKind.SIGNALED:
            text = f"killed by {signal_name(self.signal)}"
        elif self.kind is EndKind.EXITED:
            text = f"exited with code {self.exit_code}"
        elif self.kind is EndKind.RAISED:
            # messages of gloo and NCCL begin with a source file in brackets
            first_line = re.sub(r"^\[[^\]]*\]\s*", "", self.message.strip().split("\n", 1)[0])
            if self.collateral:  # and end with general advice
                first_line = first_line.split(". ", 1)[0]
            what = f"{self.error_type}: {first_line[:LINE_LIMIT]}" if first_line else self.error_type
            return f"lost a peer ({what})" if self.collateral and not self.ambiguous else f"raised {what}"
        elif self.kind is EndKind.CANNOT_WORK:
            return self.message
        elif self.kind is EndKind.KILLED and self.message.strip():
            text = "died"
        else:
            text = _DESCRIPTIONS[self.kind]
        return f"{text} ({self.message.strip().splitlines()[0]})" if self.message.strip() else text


_DESCRIPTIONS = {
    EndKind.RETURNED: "returned",
    EndKind.OUT_OF_MEMORY: "killed: the node ran out of memory",
    EndKind.KILLED: "died (it is not known how)",
    EndKind.LEFT: "destroyed its process group and went on in train_fn",
    EndKind.NODE_LOST: "lost with its node",
    EndKind.UNRESPONSIVE: "unresponsive",
    EndKind.HUNG: "hung",
    EndKind.TIMED_OUT: "timed out",
}


@dataclass(frozen=True)
class Failure:
    """One worker's failure, and where it happened. `rank` is None for a worker without a rank."""

    ending: Ending
    rank: int | None = None
    local_rank: int | None = None
    node: str = ""  # Ray node id, hexadecimal
    host: str = ""  # the node's address
    pid: int = 0
    generation: int = 0
    phase: str = ""  # what the worker was doing: "forming", "running", ...
    at: float = 0.0  # when the coordinator received it, in seconds of the driver's monotonic clock

    def describe(self) -> str:
        """Return a sentence such as `rank 2 (node 3f2a, pid 71) killed by SIGKILL while running`."""
        if self.ending.kind is EndKind.NODE_LOST:
            why = f" ({self.ending.message})" if self.ending.message else ""
            return f"node {short_id(self.node)} was lost{why}"
        who = "a worker without a rank" if self.rank is None else f"rank {self.rank}"
        place = [f"node {short_id(self.node)}"] if self.node else []
        place += [f"pid {self.pid}"] if self.pid else []
        where = f" ({', '.join(place)})" if place else ""
        if self.ending.kind is EndKind.CANNOT_WORK:  # its message is a full sentence
            return f"{who}{where}: {self.ending.message}"
        return f"{who}{where} {self.ending.describe()}{' while ' + self.phase if self.phase else ''}"


class RaylaunchError(Exception):
    """Base class of all exceptions that raylaunch raises on purpose."""


class ConfigError(RaylaunchError, ValueError):
    """An invalid argument. The message names the argument, its value and what is allowed."""


class RunInUseError(ConfigError):
    """A run with this id is already active in the cluster."""


class StateError(RaylaunchError, RuntimeError):
    """A `State` can't be saved or restored.

    A restart would raise the same error, so the run ends at once. The only exception is `CheckpointError`.
    """


class CheckpointError(StateError):
    """A checkpoint can't be written, or the storage can't be reached. This may pass, so the run restarts as usual."""


class StateUsageError(StateError, ConfigError):
    """A `State` has got an invalid argument, or its methods were called in the wrong order."""


class PlannedExit(SystemExit):
    """Ends a rank before a planned change or a stop, after its `State` has saved everything.

    The loops of `State` raise this exception. Like `sys.exit(0)`, it ends the function or the script without an error,
    and `except Exception` doesn't catch it. After a planned change, raylaunch starts the program again.
    """

    def __init__(self, code: int = 0) -> None:
        super().__init__(code)


class LauncherClosedError(RaylaunchError, RuntimeError):
    """A launcher was used before its with block was entered or after it was left."""


class InternalError(RaylaunchError):
    """The coordinator got an event that is impossible in its state; the state is unchanged. Please report this bug."""


class RunFailedError(RaylaunchError):
    """A run ended without success.

    When the root cause is an `Exception` that train_fn raised, the error is also an instance of that exception's type,
    so that `except torch.OutOfMemoryError` works. The error then has that exception's attributes too, except those
    whose names are listed below. The original exception is its `__cause__`. The error can always be pickled.

    Attributes:
        message: what happened, where, why, and what to do.
        root_cause: the failure that caused the others, or None if no worker failed, as when the cluster has no room.
        failures: every failure of the last generation, by rank.
        run_id: the run's id.
        journal: path of the run's journal, or "".
    """

    message: str
    root_cause: Failure | None
    failures: dict[int, Failure]
    run_id: str
    journal: str

    # __new__, __init__, __str__ and __reduce__ don't call super(): `run_failed` makes subclasses with a second base,
    # whose constructor may have required arguments (UnicodeDecodeError, CalledProcessError).
    def __new__(cls, *_args: Any, **_kwargs: Any) -> RunFailedError:  # noqa: PYI034, D102 - shared by all subclasses
        instance: RunFailedError = built_in_base(cls).__new__(cls)
        return instance

    def __init__(
        self,
        message: str,
        root_cause: Failure | None = None,
        failures: dict[int, Failure] | None = None,
        run_id: str = "",
        journal: str = "",
    ) -> None:
        Exception.__init__(self, message)
        self.message = message
        self.root_cause = root_cause
        self.failures = dict(failures or {})
        self.run_id = run_id
        self.journal = journal

    def __str__(self) -> str:
        lines = [self.message]
        if self.root_cause is not None and self.root_cause.ending.traceback:
            rank = self.root_cause.rank
            who = "a worker without a rank" if rank is None else f"rank {rank}"
            lines += ["", f"Remote traceback of {who}:", self.root_cause.ending.traceback.rstrip()]
            # The cause is repeated at the end: Ray's job server (2.60) shows only the last ten lines of a failed job's
            # log.
            lines += ["", f"root cause: {self.root_cause.describe()}"]
        if self.journal:
            lines += ["", f"journal: {self.journal}"]
        return printable("\n".join(lines))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.message!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = (self.message, self.root_cause, self.failures, self.run_id, self.journal)
        cause = None if self.__cause__ is None else pickle_exception(self.__cause__, pickle.dumps)
        return _rebuild, (_importable_type(type(self)), arguments, cause)


class PlacementTimeout(RunFailedError, TimeoutError):  # noqa: N818 - a common name for it
    """The cluster had no room within `timeouts.placement`. The message lists the wanted and the free resources."""


class NoProgressError(RunFailedError):
    """`no_progress` generations in a row have failed without a new highest step."""


class RunStoppedError(RunFailedError):
    """The run was stopped on request, as by `raylaunch stop`."""


def run_failed(error: RunFailedError, cause: BaseException | None) -> RunFailedError:
    """Return `error` with `cause` as its `__cause__`, and if possible also as an instance of the cause's type.

    Only `Exception` subclasses that are not used for control flow are possible: a SystemExit would end the program
    silently, and a StopIteration would end a loop.
    """
    if cause is None:
        return error
    control_flow: tuple[type[BaseException], ...] = (StopIteration, StopAsyncIteration)
    group = getattr(builtins, "ExceptionGroup", None)  # Python 3.11
    if group is not None:
        control_flow += (group,)
    plain = type(error)
    if plain is not PlacementTimeout and isinstance(cause, Exception) and not isinstance(cause, control_flow):
        with contextlib.suppress(Exception):  # some types can't be a base class: return the plain error
            combined = type(type(cause).__name__, (plain, type(cause)), _namespace_for(cause))
            error = combined(error.message, error.root_cause, error.failures, error.run_id, error.journal)
            vars(error)["args"] = cause.args
    error.__cause__ = cause
    return error


#: The attributes that a `RunFailedError` keeps, even if its cause has attributes with the same names.
_OWN_ATTRIBUTES = ("message", "root_cause", "failures", "run_id", "journal")


class _CauseAttribute:
    """A descriptor that reads an attribute of the original exception, until the attribute is assigned on the error."""

    def __init__(self, cause: BaseException, name: str) -> None:
        self._cause = cause
        self._name = name

    def __get__(self, error: object, owner: type | None = None) -> Any:
        return getattr(self._cause, self._name)


def _namespace_for(cause: BaseException) -> dict[str, Any]:
    """Return the namespace of a class whose instance has the attributes of `cause`.

    `__getattr__` alone isn't enough, because Python would first find what the class inherits from the cause's class: a
    default value, or an empty field such as `OSError.errno`.
    """

    def get_dynamic_attribute(_error: RunFailedError, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(cause, name)

    names = [name for name in dir(cause) if not name.startswith("__") and not hasattr(RunFailedError, name)]
    return {
        **{name: _CauseAttribute(cause, name) for name in names},
        # The cause's class may be immutable, or have read-only properties with these names.
        **dict.fromkeys((*_OWN_ATTRIBUTES, "args")),
        "__setattr__": BaseException.__setattr__,
        "__getattr__": get_dynamic_attribute,
        "__module__": RunFailedError.__module__,
    }


def _importable_type(cls: type[RunFailedError]) -> type[RunFailedError]:
    """Return the importable base class of a class that `run_failed` has made."""
    return next(
        base for base in cls.__mro__ if base in (PlacementTimeout, NoProgressError, RunStoppedError, RunFailedError)
    )


def _rebuild(cls: type[RunFailedError], arguments: tuple[Any, ...], cause: bytes | None) -> RunFailedError:
    try:
        original = pickle.loads(cause) if cause is not None else None  # noqa: S301 - made by __reduce__
    except Exception:  # the cause's class isn't importable here
        original = None
    return run_failed(cls(*arguments), original)


def ending_of(error: BaseException, *, collateral: bool = False, fatal: bool = False, skip_frames: int = 0) -> Ending:
    """Return the `Ending` of a worker whose train_fn raised `error`. `sys.exit(0)` and `sys.exit()` mean success."""
    trace = error.__traceback__
    for _ in range(skip_frames):
        trace = trace.tb_next if trace is not None and trace.tb_next is not None else trace
    try:
        text = "".join(_traceback.format_exception(type(error), error, trace))
    except Exception as inner:  # the user's __str__ or __repr__ raises
        text = f"(the traceback can't be shown: {type(inner).__name__})"
    try:
        message = str(error)
    except Exception as inner:
        message = f"(its message can't be shown: {type(inner).__name__})"
    if isinstance(error, SystemExit):
        code = error.code
        if code is None or code == 0:
            return Ending(EndKind.RETURNED)
        number = int(code) if isinstance(code, int) else 1  # as in Python, sys.exit("text") means code 1
        note = "" if isinstance(code, int) else message
        return Ending(EndKind.EXITED, exit_code=number, message=note, traceback=text, collateral=collateral)
    name = type(error).__qualname__
    module = type(error).__module__
    error_type = name if module in ("builtins", "__main__") else f"{module}.{name}"
    return Ending(
        EndKind.RAISED, error_type=error_type, message=message, traceback=text, collateral=collateral, fatal=fatal
    )


def signal_name(number: int | None) -> str:
    """Return a signal's name, such as `SIGKILL`, or `signal 99` if it has none."""
    try:
        return _signal.Signals(number or 0).name
    except ValueError:
        return f"signal {number}"


def short_id(node: str) -> str:
    """Return the first 8 characters of a node id, for messages."""
    return node[:8]


def printable(text: str) -> str:
    """Return text that can't control a terminal: colours are removed, and control characters are shown as escapes.

    Messages quote exceptions, which may quote a data set, and journals, which may come from another user.
    """
    plain = _COLOUR.sub("", text).replace("\r\n", "\n")
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], plain)


def _encodable(text: str) -> str:
    """Escape the characters that UTF-8 can't encode, such as lone surrogates."""
    return text.encode("utf-8", "backslashreplace").decode()


def _truncate(text: str, limit: int) -> str:
    """Return `text`, truncated in the middle if it is too long."""
    if len(text) <= limit:
        return text
    half = limit // 2 - 20
    return f"{text[:half]}\n[... {len(text) - 2 * half} characters ...]\n{text[-half:]}"


__all__ = [
    "CheckpointError",
    "ConfigError",
    "EndKind",
    "Ending",
    "Failure",
    "InternalError",
    "LauncherClosedError",
    "NoProgressError",
    "PlacementTimeout",
    "PlannedExit",
    "RaylaunchError",
    "RunFailedError",
    "RunInUseError",
    "RunStoppedError",
    "StateError",
    "StateUsageError",
]
