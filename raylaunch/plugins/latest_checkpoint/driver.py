"""Finds the `{latest:GLOB}` placeholders in the driver, and stores their patterns in `RunSpec.latest`."""

from __future__ import annotations

from dataclasses import replace

from raylaunch.core.driver.hooks import DriverHooks
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.options import Options
from raylaunch.plugins.latest_checkpoint.placeholder import patterns_in


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(configure=_configure)


def _configure(config: WorkerConfig, _: Options) -> WorkerConfig:
    return replace(config, spec=replace(config.spec, latest=patterns_in(config.command.args)))
