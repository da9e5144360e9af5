"""Pickles train_fn and its arguments. This module doesn't import Ray: the pickler is an argument."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raylaunch.core.pickling.pickled_call import Dumps, NoRetry, function_name
from raylaunch.errors import ConfigError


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
            f"{culprit}: can't be sent to the workers ({type(error).__name__}: {error}). Create that object inside"
            " train_fn"
        ) from error


def _is_picklable(part: Any, dumps: Dumps) -> bool:
    try:
        dumps(part)
    except Exception:
        return False
    return True
