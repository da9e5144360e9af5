"""The checks that several public functions apply to their arguments and to the system."""

from __future__ import annotations

import functools
import inspect
import operator
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field
from typing import Any, ParamSpec, TypeVar

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.spellings import given, wording
from raylaunch._internal.text import spelling_hint

#: Ray's names for the training devices that it doesn't count as GPUs: Ascend, Gaudi, Google's TPUs and AWS Trainium.
OTHER_ACCELERATORS = ("NPU", "HPU", "TPU", "neuron_cores")

P = ParamSpec("P")
R = TypeVar("R")
#: A function that receives the name and the value of an option, and raises `ConfigError` if the value is invalid.
Check = Callable[[str, Any], object]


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
    raise error_type(f"{given(name, value)}: must be a whole number, {bounds}")


def with_argument_hints(function: Callable[P, R], advice: Mapping[str, str] | None = None) -> Callable[P, R]:
    """Wrap a function so that an unknown keyword argument raises a `ConfigError` that suggests a similar name.

    Args:
        function: The function to wrap.
        advice: Hints for arguments that belong to a different function, by argument name. Such a hint is shown instead
            of a similar name.
    """
    signature = inspect.signature(function)
    valid_names = [name for name in signature.parameters if name != "self"]

    def hint_for(name: str) -> str:

        if advice is not None and name in advice:
            return advice[name]
        return spelling_hint(name, valid_names, plural_noun="arguments")

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        for name in kwargs:
            if name not in signature.parameters:
                raise ConfigError(f"{name}: no such argument; {hint_for(name)}")
        return function(*args, **kwargs)

    return wrapper


def option(*, default: Any, check: Check) -> Any:
    """Return the dataclass field for an option. `Options` calls `check` with the option's name and value."""
    return field(default=default, metadata={"check": check})


def must(requirement: str, is_valid: Callable[[Any], object], *, flags: str | None = None) -> Check:
    """Return a check that raises the error "must <requirement>" unless `is_valid(value)` is true.

    `flags` states the requirement for a command line, if `requirement` speaks of Python's types.
    """

    def check(name: str, value: Any) -> None:
        if not is_valid(value):
            raise ConfigError(f"{given(name, value)}: must {wording(requirement, flags=flags or requirement)}")

    return check


def optional(check: Check) -> Check:
    """Return a check that also accepts None."""

    def check_unless_none(name: str, value: Any) -> None:
        if value is not None:
            check(name, value)

    return check_unless_none


def or_auto(check: Check) -> Check:
    """Return a check that also accepts "auto", which stands for a default that depends on the situation."""

    def check_unless_auto(name: str, value: Any) -> None:
        try:
            if not (isinstance(value, str) and value == "auto"):
                check(name, value)
        except ConfigError as error:
            advice = "; for the default, pass 'auto'" if value is None or isinstance(value, str) else ""
            raise ConfigError(f"{error}{advice}") from None

    return check_unless_auto


def one_of(*choices: str | None) -> Check:
    return must(f"be one of {', '.join(map(repr, choices))}", lambda value: value in choices)


def integer_from(minimum: int, *, maximum: int | None = None) -> Check:
    return functools.partial(check_integer, minimum=minimum, maximum=maximum)


def list_of_strings(example: str) -> Check:
    """Return a check for a list or tuple of non-empty strings. The error message shows `example`."""
    return must(
        f"be a list or tuple of strings (none of them empty), such as {example}",
        are_strings,
        flags="have no empty name",
    )


def are_strings(items: object) -> bool:
    return isinstance(items, (tuple, list)) and all(isinstance(item, str) and item.strip() for item in items)


check_boolean = must("be True or False", lambda value: isinstance(value, bool))
check_callable = must("be callable", callable)
