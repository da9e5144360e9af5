"""Finds the `{latest:GLOB}` placeholders in the driver, and stores their patterns in `RunSpec.latest`."""

from __future__ import annotations

from dataclasses import replace

from raylaunch.core.driver.hooks import DriverHooks
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.options import Options
from raylaunch.plugins.latest_checkpoint.placeholder import parse_placeholders


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(configure=_configure)


def _configure(config: WorkerConfig, _: Options) -> WorkerConfig:
    return replace(config, spec=replace(config.spec, latest=parse_placeholders(config.command.args)))
