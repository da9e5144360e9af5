"""Checks that raylaunch can call the user's functions, so that a mistake is found before any worker starts."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.spellings import given, wording
from raylaunch._internal.text import function_name


def check_health_check(name: str, check: Any) -> None:
    argument = given(name, check)
    is_word_list = isinstance(check, (tuple, list)) and all(isinstance(word, str) and word for word in check)
    if is_word_list and check:
        return
    if not callable(check):
        allowed = wording(
            "a function without arguments, or a command as a list of strings", flags="a command without empty words"
        )
        raise ConfigError(f"{argument}: must be {allowed}")
    try:
        signature = _signature(check)
    except (TypeError, ValueError):  # Some built-in functions have no signature.
        return
    try:
        signature.bind()
    except TypeError as error:
        raise ConfigError(f"{argument}: must be callable without arguments: {error}") from None
    if inspect.iscoroutinefunction(check):
        raise ConfigError(f"{argument}: must not be a coroutine function, which would check nothing")


def _signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a user's function without evaluating its annotations.

    Since Python 3.14, annotations are evaluated lazily, so they may refer to undefined names.
    """
    options: dict[str, Any] = {"follow_wrapped": follow_wrapped}
    if sys.version_info >= (3, 14):
        import annotationlib

        options["annotation_format"] = annotationlib.Format.STRING
    return inspect.signature(function, **options)


def check_on_report(name: str, callback: Any) -> None:
    if not callable(callback):
        raise ConfigError(f"{name}={callback!r}: must be a function that takes a Report")
    is_coroutine = _function_matches(inspect.iscoroutinefunction, callback)
    is_generator = _function_matches(inspect.isgeneratorfunction, callback)
    if is_coroutine or is_generator:
        raise ConfigError(f"{name}={callback!r}: must be an ordinary function; calling this one would run nothing")
    try:
        _signature(callback, follow_wrapped=False).bind(None)
    except ValueError:  # Some built-in functions have no signature.
        return
    except TypeError as error:
        raise ConfigError(f"{name}={callback!r}: must take one argument, a Report: {error}") from None


def check_call(fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if calling `train_fn` would fail on every rank, or wouldn't execute its body."""
    name = function_name(fn)
    if type(fn).__module__ == "ray.remote_function":  # `isinstance` would require importing Ray.
        raise ConfigError(f"train_fn={name}: is a Ray task; pass the function without `ray.remote`")
    if _function_matches(inspect.iscoroutinefunction, fn):
        # The suggested code can refer only to a plain function by name, not to a method or a partial.
        callee = name if inspect.isfunction(fn) else "train_fn"
        suggestion = f"lambda *args, **kwargs: asyncio.run({callee}(*args, **kwargs))"
        raise ConfigError(f"train_fn={name}: is a coroutine function; pass `{suggestion}`")
    if _function_matches(inspect.isgeneratorfunction, fn) or _function_matches(inspect.isasyncgenfunction, fn):
        raise ConfigError(f"train_fn={name}: is a generator function; calling it would run nothing")
    try:
        # A decorator may change the signature. For example, the wrapper of `hydra.main` takes no arguments.
        signature = _signature(fn, follow_wrapped=False)
    except (TypeError, ValueError):  # Some built-in functions have no signature.
        return
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise ConfigError(f"args, kwargs: don't fit train_fn, which is {name}{signature}: {error}") from None


def _function_matches(predicate: Callable[[Any], bool], fn: Any) -> bool:
    """Return whether a predicate is true for a function, or for the `__call__` method of a callable object."""
    return predicate(fn) or predicate(getattr(type(fn), "__call__", None))  # noqa: B004 - inspected, not called
