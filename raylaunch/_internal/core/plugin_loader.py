"""Imports the plugins of a run, and the code for its kind of worker. The run's entry point chooses both.

A plugin is a package in `plugins/`, and `RunSpec.plugins` lists the plugins that a run uses. The package
contains a module for each kind of process that the plugin extends: `coordinator.py`, `driver.py`, `agent.py` or
`rank.py`. A process imports only its own module. This keeps the code for ranks, which may import torch, out of the
node agents.

The interface that these modules implement is described in the `hooks.py` of each process, for example in
`coordinator/hooks.py`.
"""

from __future__ import annotations

import importlib
import importlib.util
from collections.abc import Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Literal

ProcessName = Literal["coordinator", "driver", "agent", "rank"]


@dataclass(frozen=True, kw_only=True)
class WorkerPackage:
    """The package that implements a kind of worker.

    The package's `agent.py` defines `worker_kind(agent: AgentServices) -> WorkerKind`. The package may also have a
    `driver.py` with the functions `configure` and `hooks`, as a plugin does.
    """

    name: str
    #: Whether the workers are Ray actors, whose processes the raylet starts.
    uses_actors: bool


def plugin_modules(plugins: Sequence[str], process: ProcessName) -> list[ModuleType]:
    return process_modules([f"raylaunch._internal.plugins.{plugin}" for plugin in plugins], process)


def process_modules(packages: Sequence[str], process: ProcessName) -> list[ModuleType]:
    """Import and return each package's module for the given process. Packages without such a module are skipped."""
    names = [f"{package}.{process}" for package in packages]
    return [importlib.import_module(name) for name in names if importlib.util.find_spec(name) is not None]


def do_nothing(*_arguments: object) -> None:
    """Ignore a call. This is the default of hooks that only notify a plugin."""
