"""Tools for testing that training code survives failures, on a single machine.

- `LocalCluster` (_cluster.py) starts a Ray cluster of several nodes, and can kill, pause or drain parts of it. Its
  helper process (the keeper) cleans up even if the test process is killed.
- `BackgroundRun` (_background_run.py) is a run that proceeds in a thread while the test causes failures.
  `RunSummary` is its status at one moment.
- `check_resume` (_resume/) checks that a failure or a resize doesn't change the result of a training.
- `_pytest_runs.py` and `_pytest_rank.py` carry assertions, skips and coverage from the ranks of a run to the test.

raylaunch's pytest plugin (_pytest_plugin.py) provides a `LocalCluster` as a fixture:

    def test_survives_a_kill(raylaunch_cluster):
        run = raylaunch_cluster.start_run(train, num_workers=2)
        run.running()
        raylaunch_cluster.kill_worker(run, rank=1)
        assert run.result().restart_count == 1

Each name is imported on first use, so importing this package imports neither Ray nor torch.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from raylaunch._internal.options.checks import require_linux

if TYPE_CHECKING:
    from raylaunch.testing._background_run import BackgroundRun, RunSummary
    from raylaunch.testing._cluster import LocalCluster
    from raylaunch.testing._resume.check import check_resume

_MODULES = {
    "BackgroundRun": "raylaunch.testing._background_run",
    "LocalCluster": "raylaunch.testing._cluster",
    "RunSummary": "raylaunch.testing._background_run",
    "check_resume": "raylaunch.testing._resume.check",
}
__all__ = ["BackgroundRun", "LocalCluster", "RunSummary", "check_resume"]


# A type checker that saw this function would accept any misspelled name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if sys.platform != "linux":
            # Only the call fails, so that pytest can still import a test module and skip its tests.
            return lambda *_args, **_kwargs: require_linux()
        module = importlib.import_module(_MODULES[name])
        return getattr(module, name)
