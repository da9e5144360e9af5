"""The part of a launch that runs in each rank.

The driver wraps the user's function in a `RankEntrypoint`. In the rank, this wrapper checks the GPUs, makes the
launcher available to `get_current_launcher`, and calls the function.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from raylaunch.context import Context, get_context
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.errors import ConfigError

_active_launcher: RankInfo | None = None


def active_launcher() -> RankInfo | None:
    """Return the launcher whose function is running in this process, or None outside a launch."""
    return _active_launcher


@contextmanager
def activate_launcher(launcher: RankInfo) -> Iterator[None]:
    global _active_launcher  # noqa: PLW0603 - a process runs only one rank
    previous_launcher = _active_launcher
    _active_launcher = launcher
    try:
        yield
    finally:
        _active_launcher = previous_launcher


class DevicesTakenError(ConfigError):
    """The GPUs requested in `devices` are in use, so Ray has assigned different GPUs. The run isn't restarted."""


class RankEntrypoint:
    """Wraps the user's function together with its launcher, to be sent to the ranks.

    The wrapper and the function's arguments are pickled together. If the launcher is also an argument, that argument is
    therefore the same object that `get_current_launcher` returns.
    """

    def __init__(self, launcher: RankInfo, function: Callable[..., Any]) -> None:
        self._launcher = launcher
        self._function = function
        self.__name__ = str(getattr(function, "__name__", None) or type(function).__name__)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the user's function. Each rank calls this method once."""
        _check_devices(self._launcher, get_context())
        os.environ["ROLE_NAME"] = self._launcher.role_name
        with activate_launcher(self._launcher):
            return self._function(*args, **kwargs)


def _check_devices(launcher: RankInfo, context: Context) -> None:
    """Raise `DevicesTakenError` if this rank sees a GPU that the device string doesn't name."""
    node_devices = launcher._node_devices  # noqa: SLF001 - private to this package
    if node_devices is None or node_devices.indices is None:
        return

    visible_gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    requested_gpus = {str(index) for index in node_devices.indices}
    if not set(visible_gpus) <= requested_gpus:
        raise DevicesTakenError(
            f"devices={launcher.config.devices!r}: rank {context.rank} was given GPU {', '.join(visible_gpus)},"
            " because the chosen GPUs are in use"
        )
