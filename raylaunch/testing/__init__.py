"""Helpers for tests of training code: Ray clusters on one machine, runs in the background, and a check of resuming.

    def test_survives(raylaunch_cluster):  # a fixture of the pytest plugin, _raylaunch_pytest_plugin.py
        run = raylaunch_cluster.start_run(train, num_workers=2)

Modules are imported when a name is first used.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylaunch.testing.background_run import BackgroundRun
    from raylaunch.testing.cluster import LocalCluster
    from raylaunch.testing.resume import check_resume

_MODULES = {"BackgroundRun": "background_run", "LocalCluster": "cluster", "check_resume": "resume"}
__all__ = ["BackgroundRun", "LocalCluster", "check_resume"]


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
