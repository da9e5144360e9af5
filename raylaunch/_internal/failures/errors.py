"""The exceptions that raylaunch raises. docs/reference/api.rst shows their tree.

This module imports no third-party library, because the coordinator imports it.
"""

from __future__ import annotations

import builtins
import contextlib
import pickle
import sys
from typing import Any

from raylaunch._internal.failures.endings import MESSAGE_LIMIT, EndKind, Failure, describe_rank
from raylaunch._internal.failures.exception_pickling import built_in_base, pickle_exception
from raylaunch._internal.failures.tracebacks import failing_frame
from raylaunch._internal.text import printable


class RaylaunchError(Exception):
    """The base class of raylaunch's errors."""


class ConfigError(RaylaunchError, ValueError):
    """An argument is invalid. The message names the argument, its value and the allowed values.

    `run` raises this error only before it has started a rank. If a rank raises it, the driver raises `RunFailedError`.
    """


class RunInUseError(ConfigError):
    """A run with this id is already active in the cluster."""


class StateError(RaylaunchError, RuntimeError):
    """A `State` is used incorrectly, or the program's state can't be saved or restored.

    A restart would raise the same error again, so the run fails immediately.
    """


class CheckpointError(RaylaunchError, RuntimeError):
    """A checkpoint can't be written or read, or the storage can't be reached.

    The problem may be temporary, so the run restarts as it does after other failures.
    """


class NotFiniteError(RaylaunchError, RuntimeError):
    """A trained parameter or an optimizer's state contains NaN or infinity, so the state isn't saved.

    The run restarts from an earlier, finite state. It fails if the same steps diverge again.
    """


class PlannedExit(SystemExit):
    """Raised by the loops of `State` to exit a rank gracefully, after the state has been saved.

    This happens when the run grows, gives up a draining node, or is stopped. Like `sys.exit(0)`, the exception exits
    the function or script without an error, and `except Exception` doesn't catch it. Unless the run was stopped,
    raylaunch then starts the program again. `State.pause` stops the run, and raises this exception too.
    """

    def __init__(self, code: int = 0) -> None:
        super().__init__(code)


class InternalError(RaylaunchError):
    """raylaunch has a bug. Please report it."""


class RunFailedError(RaylaunchError):
    """The run has failed. A stop or a pause is no failure, and raises `RunStoppedError` instead.

    If the root cause is an `Exception` that `train_fn` raised, this error is also an instance of that exception's type,
    so that a handler such as `except torch.OutOfMemoryError` works in the driver. The error then also exposes the
    attributes of the original exception, although the attributes listed below take precedence. The original exception
    is available as `__cause__`. A `RunFailedError` can always be pickled.

    The error never takes on a type that would misreport the outcome of this run: `ConfigError`, `RunStoppedError`,
    `PlacementTimeoutError`, or a subclass of them. A rank's exception of such a type is only the `__cause__`.

    `str(error)` contains the rank's traceback, and ends with the program's failing line. The output of an uncaught
    error omits the traceback if the console has just shown it.

    Example:
        Find out where a run failed::

            try:
                raylaunch.run(train, num_workers=4)
            except raylaunch.RunFailedError as error:
                if error.root_cause is not None:
                    print(error.root_cause.address, error.root_cause.describe())

    Attributes:
        message: A description of the problem, with advice on how to solve it.
        root_cause: The failure that caused the other failures. It is None if no worker failed, for example if the
            cluster lacked the capacity for the run.
        failures: All failures of the last generation, by rank.
        run_id: The id of the run.
        journal: The path of the run's journal, or an empty string if there is no journal.
        restart_count: The number of restarts after failures, as in `RunResult.restart_count`.
    """

    message: str
    root_cause: Failure | None
    failures: dict[int, Failure]
    run_id: str
    journal: str
    restart_count: int
    #: Whether the console of this process has shown the traceback of the root cause.
    _is_traceback_shown = False

    # The following methods deliberately don't call `super()`. `_combine_with_cause` creates subclasses with a second
    # base class, such as UnicodeDecodeError or CalledProcessError, whose constructor may require other arguments.
    def __new__(cls, *_args: Any, **_kwargs: Any) -> RunFailedError:  # noqa: PYI034 - shared by all subclasses
        instance: RunFailedError = built_in_base(cls).__new__(cls)
        return instance

    def __init__(  # noqa: PLR0917 - `__reduce__` passes the arguments by position
        self,
        message: str,
        root_cause: Failure | None = None,
        failures: dict[int, Failure] | None = None,
        run_id: str = "",
        journal: str = "",
        restart_count: int = 0,
    ) -> None:
        Exception.__init__(self, message)
        self.message = message
        self.root_cause = root_cause
        self.failures = dict(failures or {})
        self.run_id = run_id
        self.journal = journal
        self.restart_count = restart_count

    def __str__(self) -> str:
        # A program that catches the error may send its text anywhere, so that text is complete. The output of an
        # uncaught error follows the ranks' output on the console, and doesn't repeat that output. Python sets
        # `sys.last_value` just before it reports an uncaught exception.
        if getattr(sys, "last_value", None) is self:
            return _format_run_error(self, with_traceback=not self._is_traceback_shown)
        lines = [self.message]
        if self.root_cause is not None and self.root_cause.ending.traceback:
            lines += ["", *_traceback_lines(self.root_cause)]
        return printable("\n".join([*lines, *_closing_lines(self)]))

    def _render_traceback_(self) -> list[str]:
        """Return the lines that IPython and Jupyter show: the rank's frames instead of the driver's frames."""
        lines = [f"RunFailedError: {self.message}"]
        if self.root_cause is not None and self.root_cause.ending.traceback:
            lines += ["", *_traceback_lines(self.root_cause)[:-1]]
        return [printable(line) for line in lines]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.message!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = (self.message, self.root_cause, self.failures, self.run_id, self.journal, self.restart_count)
        pickled_cause = None if self.__cause__ is None else pickle_exception(self.__cause__, pickle.dumps)
        return _unpickle_run_error, (_importable_type(type(self)), arguments, pickled_cause)


class PlacementTimeoutError(RunFailedError, TimeoutError):
    """The resources for the run didn't become available within `timeouts.placement`.

    The message lists the requested resources and the free resources.
    """


class RunStoppedError(RaylaunchError):
    """The run was stopped on request, for example with `raylaunch stop`.

    This isn't a `RunFailedError`, so a loop that retries failed runs doesn't undo the request.

    Attributes:
        run_id: The id of the run.
        journal: The path of the run's journal, or an empty string if there is no journal.
    """

    def __init__(self, message: str, *, run_id: str = "", journal: str = "") -> None:
        super().__init__(printable(message))
        self.run_id = run_id
        self.journal = journal


class RunPausedError(RunStoppedError):
    """The program has stopped the run with `State.pause`. A new run with the same path continues the training."""


def _format_run_error(error: RunFailedError, *, with_traceback: bool, quotes_exception: bool = True) -> str:
    """Return the text with which the output of a failed run ends.

    Args:
        error: The error of the run.
        with_traceback: Whether the text begins with the rank's traceback.
        quotes_exception: Whether the run's message has the whole first line of the rank's exception, or only the type.
    """
    root_cause = error.root_cause
    message = error.message
    if root_cause is not None and root_cause.ending.kind is EndKind.RAISED:
        quote = root_cause.ending._describe_exception(limit=MESSAGE_LIMIT)  # noqa: SLF001
        description = quote if quotes_exception else f"raised {root_cause.ending.error_type}"
        message = message.replace(root_cause.ending.describe(), description, 1)
    lines = []
    if with_traceback and root_cause is not None and root_cause.ending.traceback:
        lines = _traceback_lines(root_cause)
    return printable("\n".join([*lines, message, *_closing_lines(error)]))


def _traceback_lines(failure: Failure) -> list[str]:
    return [f"Remote traceback of {describe_rank(failure.rank)}:", failure.ending.traceback.rstrip(), ""]


def _closing_lines(error: RunFailedError) -> list[str]:
    """Return the journal and the failing line. The status of a failed job shows only ten lines (Ray 2.60)."""
    root_cause = error.root_cause
    lines = [f"journal: {error.journal}"] if error.journal else []
    if root_cause is None or root_cause.ending.kind is not EndKind.RAISED:
        return lines
    if frame := failing_frame(root_cause.ending.traceback):
        lines += [f"{describe_rank(root_cause.rank)} failed in this line:", *frame]
    return lines


def _combine_with_cause(error: RunFailedError, cause: BaseException | None) -> RunFailedError:
    """Combine the error of a run with the exception that a rank raised, and return the error to raise.

    The result has `cause` as its `__cause__`. If possible, the result is a copy of `error` whose class inherits from
    the classes of both exceptions, so that a handler for either class catches it.
    """
    if cause is None:
        return error

    error_class = type(error)
    if error_class is not PlacementTimeoutError and _is_ordinary_exception(cause):
        # Some classes can't be subclassed. The error then keeps its own class.
        with contextlib.suppress(Exception):
            cause_class = type(cause)
            combined_class = type(cause_class.__name__, (error_class, cause_class), _namespace_for(cause))
            error = combined_class(
                error.message,
                error.root_cause,
                error.failures,
                error.run_id,
                error.journal,
                restart_count=error.restart_count,
            )
            vars(error)["args"] = cause.args
    error.__cause__ = cause
    return error


def _is_ordinary_exception(error: BaseException) -> bool:
    """Return whether an exception has no special meaning for Python's control flow or for the outcome of a run.

    A `RunFailedError` must not inherit such a meaning. As a SystemExit it would exit the driver silently, and as a
    StopIteration it would silently terminate a loop. As a `ConfigError` it would claim that nothing was started.
    """
    outcome_classes = (ConfigError, RunFailedError, RunStoppedError)
    exception_group = getattr(builtins, "ExceptionGroup", ())  # It was added in Python 3.11.
    special_classes = (StopIteration, StopAsyncIteration, exception_group, *outcome_classes)
    return isinstance(error, Exception) and not isinstance(error, special_classes)


#: The attributes that a `RunFailedError` keeps, even if its cause has attributes with the same names.
_RUN_ERROR_ATTRIBUTES = ("message", "root_cause", "failures", "run_id", "journal", "restart_count")


class _CauseAttribute:
    """A descriptor that forwards reads of an attribute to the original exception.

    It has no `__set__` method, so a value that is assigned to the `RunFailedError` takes precedence.
    """

    def __init__(self, cause: BaseException, name: str) -> None:
        self._cause = cause
        self._name = name

    def __get__(self, error: object, owner: type | None = None) -> Any:
        return getattr(self._cause, self._name)


def _namespace_for(cause: BaseException) -> dict[str, Any]:
    """Return a class namespace that forwards attribute reads to `cause`.

    Defining `__getattr__` isn't enough, because Python calls it only for missing attributes. The combined class
    inherits default values and empty fields, such as `OSError.errno`, and Python would find these first.
    """

    def get_dynamic_attribute(_error: RunFailedError, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(cause, name)

    names = [name for name in dir(cause) if not name.startswith("__") and not hasattr(RunFailedError, name)]
    return {
        **{name: _CauseAttribute(cause, name) for name in names},
        # Keep these attributes assignable, even if the class of the cause is immutable or defines read-only properties
        # with the same names.
        **dict.fromkeys((*_RUN_ERROR_ATTRIBUTES, "args")),
        "__setattr__": BaseException.__setattr__,
        "__getattr__": get_dynamic_attribute,
        # Python's report of an uncaught error begins with these names. The message already has the cause's type.
        "__module__": RunFailedError.__module__,
        "__qualname__": RunFailedError.__qualname__,
    }


def _importable_type(cls: type[RunFailedError]) -> type[RunFailedError]:
    """Return the nearest base class that pickle can import. The combined classes are created at run time."""
    return next(base for base in cls.__mro__ if base in (PlacementTimeoutError, RunFailedError))


def _unpickle_run_error(cls: type[RunFailedError], arguments: tuple[Any, ...], cause: bytes | None) -> RunFailedError:
    """Recreate an error from the values that `RunFailedError.__reduce__` returned."""
    try:
        original = pickle.loads(cause) if cause is not None else None  # noqa: S301 - made by __reduce__
    except Exception:  # The class of the cause may not be importable in this process.
        original = None
    return _combine_with_cause(cls(*arguments), original)
