"""The checks that several public functions apply to their arguments and to the system."""

from __future__ import annotations

import operator
import sys
from typing import Any

from raylaunch.errors import ConfigError


def require_linux() -> None:
    """Raise `ConfigError` on other systems. Entry points call this before they import modules that need Linux."""
    if sys.platform != "linux":
        raise ConfigError(
            f"raylaunch runs only on Linux, but this system is {sys.platform}: use a Linux machine, a container or WSL"
        )


def is_int(value: Any) -> bool:
    """Return whether a value is an integer of Python, NumPy or torch, and not a `bool`."""
    try:
        operator.index(value)
    except TypeError:
        return False
    return not isinstance(value, bool)


def check_integer(
    name: str, value: Any, minimum: int, *, maximum: int | None = None, error_type: type[ConfigError] = ConfigError
) -> int:
    """Return the argument `name` as an `int`. Raise `error_type` unless it is an integer within the bounds."""
    if is_int(value) and int(value) >= minimum and (maximum is None or int(value) <= maximum):
        return int(value)
    bounds = f"at least {minimum}" if maximum is None else f"from {minimum} to {maximum}"
    raise error_type(f"{name}={value!r}: must be a whole number, {bounds}")
