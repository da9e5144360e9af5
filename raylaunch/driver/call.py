"""Checks and pickles train_fn and its arguments. This module doesn't import Ray: the pickler is an argument."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raylaunch.errors import ConfigError
from raylaunch.protocol.function_file import Dumps, NoRetry, function_name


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


def _is_picklable(part: Any, dumps: Dumps) -> bool:
    try:
        dumps(part)
    except Exception:
        return False
    return True


def _is(kind: Callable[[Any], bool], fn: Any) -> bool:
    """Whether a function, or an object's `__call__`, is of this kind."""
    return kind(fn) or kind(getattr(type(fn), "__call__", None))  # noqa: B004 - inspected, not called
