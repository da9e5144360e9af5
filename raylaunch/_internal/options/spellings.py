"""Lets the message of a check name an option as the user has written it.

Each rule about an option exists once, and knows the option by its name in `raylaunch.run`, such as `timeouts.start`.
The user may have written `--start-timeout=0` or `PET_START_TIMEOUT=0` instead. A front end therefore describes its
user's words in `Spellings`, and applies them while checks run. They are kept in a context variable, because many checks
run in constructors, such as that of the public `Timeouts`, which have no argument for them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Spellings:
    """How the user of a front end has written the options."""

    #: The user's words by the option's name, such as `{"timeouts.start": "--start-timeout=0"}`.
    typed: Mapping[str, str] = field(default_factory=dict)
    #: Whether advice must be written for a command line instead of for Python.
    uses_flags: bool = False

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Use these spellings for the messages that this thread builds within the block."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)


_current = ContextVar("spellings", default=Spellings())  # noqa: B039 - the default is never changed


def given(name: str, value: object) -> str:
    """Return an option with its value as the user has written them. In Python, that is `name=value`."""
    return spelled(name, f"{name}={value!r}")


def spelled(name: str, default: str) -> str:
    """Return the user's words for an option, or `default` if no front end has recorded them."""
    return _current.get().typed.get(name, default)


def name_in(typed: str) -> str:
    """Return the name in an option such as `--runtime-env={...}`, whose value is too long or may contain secrets."""
    return typed.partition("=")[0]


def wording(python: str, *, flags: str) -> str:
    """Return the version of some advice that the user can follow."""
    return flags if _current.get().uses_flags else python
