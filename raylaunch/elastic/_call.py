"""The part of a launch that runs in each rank.

The driver wraps the user's function in a `RankEntrypoint`. In the rank, this wrapper checks the GPUs, makes the
launcher available to `get_current_launcher`, and calls the function.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from raylaunch._context import Context, get_context
from raylaunch._internal.core.system.env import device_order
from raylaunch._internal.failures.errors import RaylaunchError
from raylaunch._internal.options.checks import is_int
from raylaunch._internal.text import function_name
from raylaunch.elastic._rank_info import RankInfo

#: This variable describes a rank's launcher to the processes that the rank spawns.
LAUNCHER_VARIABLE = "RAYLAUNCH_LAUNCHER"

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


class DevicesTakenError(RaylaunchError):
    """The GPUs requested in `devices` are in use, so Ray has assigned different GPUs. The run isn't restarted."""


class RankEntrypoint:
    """Wraps the user's function together with its launcher, to be sent to the ranks.

    The wrapper and the function's arguments are pickled together. If the launcher is also an argument, that argument is
    therefore the same object that `get_current_launcher` returns.
    """

    def __init__(self, launcher: RankInfo, function: Callable[..., Any]) -> None:
        self._launcher = launcher
        self._function = function
        self.__name__ = function_name(function)

    def __reduce__(self) -> tuple[Any, ...]:
        """Activate the launcher before the function is unpickled, because its modules may ask for the launcher."""
        return _receive_launcher, (self._launcher,), vars(self)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the user's function. Each rank calls this method once."""
        _check_devices(self._launcher, get_context())
        return self._function(*args, **kwargs)


def _receive_launcher(launcher: RankInfo) -> RankEntrypoint:
    """Make `launcher` the launcher of this rank and its children, and return an entry point for `pickle` to fill."""
    global _active_launcher  # noqa: PLW0603 - a process runs only one rank
    _active_launcher = launcher
    os.environ["ROLE_NAME"] = launcher.role_name
    parameters = {**vars(launcher.config), "run_options": {}}  # The options may contain classes and secrets.
    node_devices = vars(launcher._node_devices)  # noqa: SLF001 - private to this package
    os.environ[LAUNCHER_VARIABLE] = json.dumps([parameters, node_devices], default=_to_json)
    return RankEntrypoint.__new__(RankEntrypoint)


def _to_json(value: Any) -> int | str:
    """Convert a parameter that JSON doesn't support, such as an integer of NumPy or a path."""
    return int(value) if is_int(value) else str(value)


def node_indices(devices: Iterable[str]) -> list[int]:
    """Convert Ray's ids of GPUs to indices, which count the node's visible GPUs. Call this in a worker of Ray."""
    from raylaunch._internal.core.system.procfs import initial_environ  # The eager mode also works on other systems.

    mask = device_order(initial_environ())  # Ray has since replaced the node's mask with the worker's own GPUs.
    return [mask.index(device) if device in mask else int(device) for device in map(str.strip, devices)]


def _check_devices(launcher: RankInfo, context: Context) -> None:
    """Raise `DevicesTakenError` if this rank sees a GPU that the device string doesn't name."""
    node_devices = launcher._node_devices  # noqa: SLF001 - private to this package
    if node_devices is None or node_devices.indices is None:
        return

    indices = node_indices(device_order(os.environ))
    if not set(indices) <= set(node_devices.indices):
        raise DevicesTakenError(
            f"devices={launcher.config.devices!r}: rank {context.rank} was given GPU {', '.join(map(str, indices))},"
            " because the chosen GPUs are in use"
        )
