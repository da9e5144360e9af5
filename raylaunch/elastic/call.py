"""Calls the user's function in each rank of a launch, and makes the launcher the process's current one."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from raylaunch.context import Context, get_context
from raylaunch.elastic.current import entered
from raylaunch.elastic.rank_info import RankInfo
from raylaunch.errors import ConfigError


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
