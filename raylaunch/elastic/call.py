"""Calls the user's function in each rank of a launch, and makes the launcher the process's current one."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from raylaunch.context import Context, get_context
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.errors import ConfigError

_current: RankInfo | None = None


def current() -> RankInfo | None:
    """Return the current launcher of this process; None outside a launch."""
    return _current


@contextmanager
def entered(launcher: RankInfo) -> Iterator[None]:
    """Make `launcher` this process's current launcher during the block."""
    global _current  # noqa: PLW0603 - the process is the rank
    previous = _current
    _current = launcher
    try:
        yield
    finally:
        _current = previous


class DevicesTakenError(ConfigError):
    """Ray gave the rank other GPUs than `devices` asks for, because those are in use. Never retried."""


class Call:
    """The function as it is sent to the ranks.

    The launcher is pickled together with the function's arguments. So if it is one of them, the rank gets only one
    launcher object.
    """

    def __init__(self, launcher: RankInfo, function: Callable[..., Any]) -> None:
        self._launcher = launcher
        self._function = function
        self.__name__ = str(getattr(function, "__name__", None) or type(function).__name__)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the function. Called once in each rank's process."""
        context, launcher = get_context(), self._launcher
        _check_devices(launcher, context)
        os.environ["ROLE_NAME"] = launcher.role_name
        with entered(launcher):
            return self._function(*args, **kwargs)


def _check_devices(launcher: RankInfo, context: Context) -> None:
    resolved = launcher._resolved  # noqa: SLF001 - the launcher's own helper
    if resolved is None or resolved.indices is None:
        return
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    wanted = {str(index) for index in resolved.indices}
    if not set(visible) <= wanted:
        raise DevicesTakenError(
            f"devices={launcher.config.devices!r}: rank {context.rank} was given GPU {', '.join(visible)},"
            " because the chosen GPUs are in use"
        )
