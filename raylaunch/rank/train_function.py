"""Checks and pickles train_fn on the driver; loads and runs it in the workers.

The driver calls `check_call` and `dump`, a worker `load` and `run_function`. The pickler is an argument (usually
ray.cloudpickle, which also pickles lambdas and functions of `__main__`), so this module doesn't import Ray.
"""

from __future__ import annotations

import functools
import inspect
import pickle
import signal
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any, NoReturn

from raylaunch.errors import UNFIT, ConfigError, Ending, EndKind, RaylaunchError, ending_of
from raylaunch.rank.process_group import CannotJoinError, DeviceHangsError, is_collateral

Dumps = Callable[[Any], bytes]
NoRetry = tuple[type[BaseException], ...]

#: The longest pickled exception that is sent to the driver, in bytes. An exception may refer to a whole model.
EXCEPTION_LIMIT = 10_000_000


class PayloadError(RaylaunchError):
    """The function, its arguments or the `no_retry` types can't be loaded in a worker. A restart would not help."""


class Terminated(SystemExit):
    """Raised in train_fn by SIGTERM. Like sys.exit, it ends the function."""


def check_call(fn: Any, args: Any = (), kwargs: Any = None) -> None:
    """Raise ConfigError if `fn` can't be called with these arguments, before any worker starts."""
    if not callable(fn):
        raise ConfigError(f"train_fn={fn!r}: must be callable")
    name = function_name(fn)
    if type(fn).__module__ == "ray.remote_function":  # without importing Ray
        raise ConfigError(f"train_fn={name}: is a Ray task; pass the function without `ray.remote`")
    if _is(inspect.iscoroutinefunction, fn) or _is(inspect.isasyncgenfunction, fn):
        raise ConfigError(f"train_fn={name}: is a coroutine function; pass `lambda: asyncio.run({name}())` or the like")
    if _is(inspect.isgeneratorfunction, fn):
        raise ConfigError(f"train_fn={name}: is a generator function; calling it would run nothing")
    if not isinstance(args, (tuple, list)):
        raise ConfigError(f"args={args!r}: must be a tuple of the positional arguments, as ({args!r},)")
    if kwargs is not None and not (isinstance(kwargs, Mapping) and all(isinstance(key, str) for key in kwargs)):
        raise ConfigError(f"kwargs={kwargs!r}: must map argument names to values")
    try:
        # The wrapper's own signature, not the wrapped function's: hydra.main's wrapper takes no arguments.
        signature = inspect.signature(fn, follow_wrapped=False)
    except (TypeError, ValueError):  # some builtins have no signature
        return
    try:
        signature.bind(*args, **(kwargs or {}))
    except TypeError as error:
        raise ConfigError(f"args, kwargs: don't fit train_fn, which is {name}{signature}: {error}") from None


def dump(
    fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any] | None, dumps: Dumps, no_retry: NoRetry = ()
) -> bytes:
    """Pickle a call for `load`. The `no_retry` types are included, since they may be the user's own classes."""
    kwargs = dict(kwargs or {})
    try:
        return dumps((fn, tuple(args), kwargs, no_retry))
    except Exception as error:  # a pickler may raise anything
        parts = [(f"train_fn={function_name(fn)}", fn), *((f"args[{i}]", arg) for i, arg in enumerate(args))]
        parts += [(f"kwargs[{key!r}]", value) for key, value in kwargs.items()]
        culprit = next((name for name, part in parts if not _is_picklable(part, dumps)), "train_fn and its arguments")
        raise ConfigError(
            f"{culprit}: can't be sent to the workers ({type(error).__name__}: {error}). Create it inside train_fn"
        ) from error


def load(unpickle: Callable[[], Any]) -> tuple[Callable[[], Any], NoRetry]:
    """Return the call that `dump` pickled, as a function, and the `no_retry` types. Raises `PayloadError`."""
    try:
        fn, args, kwargs, no_retry = unpickle()
    except ConnectionError:  # the arguments need Ray, which doesn't answer now
        raise
    except ModuleNotFoundError as error:
        raise PayloadError(
            f"train_fn doesn't load here: {error}. Install {error.name!r} on every node, or ship it "
            "with runtime_env={'working_dir': ...} (a folder) or runtime_env={'pip': [...]} (a package)"
        ) from error
    except (ImportError, AttributeError) as error:
        raise PayloadError(
            f"train_fn doesn't load here: {error}. The module's version differs from the driver's: ship the "
            "driver's with runtime_env={'working_dir': ...}, or install the same on every node"
        ) from error
    except (Exception, SystemExit) as error:  # loading imports the user's modules, which may raise anything
        raise PayloadError(f"train_fn doesn't load here: {type(error).__name__}: {_text(error)}") from error
    # A partial has no frame of its own, so tracebacks begin with the user's function.
    return functools.partial(fn, *args, **kwargs), no_retry


def run_function(call: Callable[[], Any], *, no_retry: NoRetry = (), dumps: Dumps) -> tuple[Ending, Any, bytes | None]:
    """Make the call. Returns how it ended, its value, and its pickled exception if that can be sent. Never raises.

    SIGTERM raises `Terminated` in it, so that it can clean up.
    """
    terminated = False

    def terminate(number: int, _: FrameType | None) -> NoReturn:
        nonlocal terminated
        terminated = True
        raise Terminated(128 + number)

    before = signal.signal(signal.SIGTERM, terminate)
    try:
        return Ending(EndKind.RETURNED), call(), None
    except BaseException as raised:  # also SystemExit and KeyboardInterrupt
        error, own_frames = raised, 1
        if isinstance(raised, Terminated) and raised.__context__ is not None:
            # SIGTERM came while another exception propagated: report that one. It was raised below this frame.
            error, own_frames = raised.__context__, 0
        collateral = is_collateral(error)
        # gloo's errors about a lost peer are RuntimeErrors, but not those that the user means by `no_retry`.
        fatal = isinstance(error, no_retry) and not collateral
        ending = ending_of(error, collateral=collateral, fatal=fatal, skip_frames=own_frames)
        if terminated and ending.kind is EndKind.EXITED:
            ending = Ending(EndKind.SIGNALED, signal=signal.SIGTERM)
        return ending, None, None if ending.kind is EndKind.RETURNED else _sendable(error, dumps)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL if before is None else before)


def ending_before_call(error: BaseException) -> Ending:
    """Return the `Ending` of a rank that could not load its function or join the process group."""
    ending = ending_of(error, collateral=is_collateral(error))
    if not isinstance(error, (PayloadError, CannotJoinError, DeviceHangsError)):
        return ending
    fatal = not isinstance(error, DeviceHangsError)
    return Ending(EndKind.CANNOT_WORK, None, None, UNFIT, ending.message, ending.traceback, fatal=fatal)


def _sendable(error: BaseException, dumps: Dumps) -> bytes | None:
    """Return the pickled exception after a test that it loads, or None.

    Many exceptions can be pickled but not loaded, because their constructor needs other arguments. They are sent as
    `_Parts`.
    """
    for form in (error, _Parts(error)):
        try:
            data = dumps(form)
            if len(data) > EXCEPTION_LIMIT:
                return None
            if isinstance(pickle.loads(data), BaseException):  # noqa: S301 - created here
                return data
        except (Exception, SystemExit):  # noqa: S112 - picklers and constructors may raise anything
            continue
    return None


class _Parts:
    """Pickles an exception so that it is rebuilt without its constructor."""

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild_exception, (type(self._error), self._error.args, vars(self._error))


def _rebuild_exception(cls: type[BaseException], args: tuple[Any, ...], state: dict[str, Any]) -> BaseException:
    error = cls.__new__(cls, *args)
    vars(error).update(state)
    return error


def _is_picklable(part: Any, dumps: Dumps) -> bool:
    try:
        dumps(part)
    except Exception:
        return False
    return True


def _is(kind: Callable[[Any], bool], fn: Any) -> bool:
    """Whether a function, or an object's `__call__`, is of this kind."""
    return kind(fn) or kind(getattr(type(fn), "__call__", None))  # noqa: B004 - inspected, not called


def function_name(fn: Any) -> str:
    """Return a function's name for people; for a partial, that of its function."""
    fn = fn.func if isinstance(fn, functools.partial) else fn
    return str(getattr(fn, "__name__", None) or type(fn).__name__)


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(its message can't be shown)"
