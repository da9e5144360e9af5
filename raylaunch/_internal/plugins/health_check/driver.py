"""Serializes the user's health check in the driver, so that it can be sent to the node agents."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import ray.cloudpickle

from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.plugins.health_check.agent import Check


def pack_check(check: Any, dumps: Callable[[Any], bytes]) -> Check | None:
    """Convert the `health_check` option for sending: a function is pickled, and a command line becomes a tuple.

    Returns None if the option is not set. Raises `ConfigError` if the function can't be pickled.
    """
    if check is None:
        return None
    if not callable(check):
        return tuple(check)
    try:
        return dumps(check)
    except Exception as error:  # a pickler may raise anything
        raise ConfigError(f"health_check={check!r}: can't be sent to the nodes: {error}") from error


def check_options(options: Options) -> None:
    """Raise `ConfigError` before the run starts if the health check can't be pickled."""
    pack_check(options.health_check, ray.cloudpickle.dumps)


def configure(config: WorkerConfig, options: Options) -> WorkerConfig:
    check = pack_check(options.health_check, ray.cloudpickle.dumps)
    return replace(config, plugin_settings={**config.plugin_settings, "health_check": check})
