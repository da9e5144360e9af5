"""Loads the part of each plugin that belongs to one kind of process.

The core knows no plugin. A run's `RunSpec.plugins` has their names, and each process imports only its own file of each
plugin. So an agent never imports a plugin's code for the ranks, which may need torch. The file `hooks.py` in the folder
of each process defines the function that such a file must have, and the hooks that the function may return.
"""

from __future__ import annotations

import importlib
import importlib.util
from collections.abc import Sequence
from types import ModuleType
from typing import Literal

ProcessName = Literal["coordinator", "driver", "agent", "rank"]


def plugin_modules(plugins: Sequence[str], process: ProcessName) -> list[ModuleType]:
    """Import and return the modules of these plugins for one process. A plugin needn't have such a module."""
    names = [f"raylaunch.plugins.{plugin}.{process}" for plugin in plugins]
    return [importlib.import_module(name) for name in names if importlib.util.find_spec(name) is not None]
