"""The checks that several public functions apply to their arguments and to the system."""

from __future__ import annotations

import operator
import os
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from raylaunch._internal.failures.errors import ConfigError

#: Ray's names for the training devices that it doesn't count as GPUs: Ascend, Gaudi, Google's TPUs and AWS Trainium.
OTHER_ACCELERATORS = ("NPU", "HPU", "TPU", "neuron_cores")


def require_linux() -> None:
    """Raise `ConfigError` on other systems. Entry points call this before they import modules that need Linux."""
    if sys.platform != "linux":
        raise ConfigError(
            f"raylaunch runs only on Linux, but this system is {sys.platform}: use a Linux machine, a container or WSL"
        )


def require_utf8(texts: Iterable[str]) -> None:
    """Raise `ConfigError` unless all of a driver's arguments and directories are UTF-8, as Ray 2.60 requires."""
    for text in texts:
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ConfigError(
                f"{text!a}: must be UTF-8, because Ray records the command line, the working directory and the"
                " script's directory. Rename the file or the directory"
            ) from None


def checked_working_directory() -> str:
    """Return the working directory, or raise `ConfigError` if it has been deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError as error:
        raise ConfigError("the working directory no longer exists: start the command in another one") from error


def other_accelerator(resources: Mapping[str, float] | None) -> str | None:
    """Return the first of `OTHER_ACCELERATORS` that the resources of a worker or a node include, or None."""
    return next((name for name in OTHER_ACCELERATORS if resources and resources.get(name)), None)


def refuse_other_accelerators(resources_per_worker: Mapping[str, float] | None) -> None:
    """Raise `ConfigError` if the ranks of a function would reserve such a device, but be set up for the CPU."""
    if name := other_accelerator(resources_per_worker):
        raise ConfigError(
            f"resources_per_worker[{name!r}]: raylaunch sets up a function's ranks only for CPUs and GPUs, so the"
            f" function wouldn't train on the {name}. Use Ray Train's own trainer, or write a script for torchrun and"
            f" start it with `raylaunch run --resources-per-worker={name}=1`. To train on CPUs, remove the resource"
        )


def is_int(value: Any) -> bool:
    """Return whether a value is an integer of Python, NumPy or torch, and not a `bool`."""
    try:
        operator.index(value)
    except TypeError:
        return False
    return not isinstance(value, bool)


def check_integer(
    name: str, value: Any, minimum: int, *, maximum: int | None = None, error_type: type[Exception] = ConfigError
) -> int:
    """Return the argument `name` as an `int`. Raise `error_type` unless it is an integer within the bounds."""
    if is_int(value) and int(value) >= minimum and (maximum is None or int(value) <= maximum):
        return int(value)
    bounds = f"at least {minimum}" if maximum is None else f"from {minimum} to {maximum}"
    raise error_type(f"{name}={value!r}: must be a whole number, {bounds}")
