"""Runs a program for Ray Train on raylaunch.

The program changes only one import::

    - from ray.train.torch import TorchTrainer
    + from raylaunch.train import TorchTrainer

The configurations, `Checkpoint`, `Result`, the errors and the functions in a worker remain Ray's. raylaunch replaces
only the part that starts and restarts the workers. The other public names of `ray.train.torch` can be imported from
this package too, so that a line that imports several names keeps working.

    _trainer.py             `TorchTrainer.fit`, in the driver (read this module first)
    _settings.py            turns Ray Train's configurations into the options of a run, and refuses the others
    _session.py             answers Ray Train's functions, such as `report`, in each rank
    _controller.py          an actor that keeps the list of checkpoints, and calls the user's callbacks
    _preemption.py          the controller's answers to `get_preemption_info`
    _ray_train_private.py   every use of Ray Train's private API
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

try:
    importlib.import_module("ray.train")
except ImportError as error:
    raise ImportError(
        f'raylaunch.train needs Ray Train, which can\'t be imported. Install it with `pip install "ray[train]"`, or'
        f" with raylaunch's extra `train`. The import has failed with: {error}"
    ) from error
# This import refuses the v1 API and an unfit release of Ray, before another import fails without an explanation.
importlib.import_module("raylaunch.train._ray_train_private")

if TYPE_CHECKING:
    from raylaunch.train._trainer import TorchTrainer

__all__ = ["TorchTrainer"]


def __getattr__(name: str) -> Any:
    """Import the trainer on first use, because the controller's actor imports this package and needs no torch."""
    if name == "TorchTrainer":
        return importlib.import_module("raylaunch.train._trainer").TorchTrainer
    if not name.startswith("_"):
        ray_train_torch = importlib.import_module("ray.train.torch")
        if name in ray_train_torch.__all__:
            return getattr(ray_train_torch, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
