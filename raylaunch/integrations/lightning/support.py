"""The undocumented names of Lightning that the integration relies on, and the programs that State can't serve."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Any

from raylaunch.integrations.common import missing_names

#: The attributes of the `Trainer` through which a checkpoint is chosen. The fallback needs these too.
CONNECTOR_NAMES = (
    "_checkpoint_connector.resume_start",
    "_checkpoint_connector._loaded_checkpoint",
    "_checkpoint_connector._ckpt_path",
)
#: The method that fetches and trains one batch. No hook runs between the end of a step and the next fetch. Its argument
#: is the fetcher, which `iter` restarts.
ADVANCE = "fit_loop.epoch_loop.advance"
#: All undocumented attributes of the `Trainer` that are used (Lightning 2.6). If one is missing, the fallback is used.
UNDOCUMENTED_NAMES = (
    *CONNECTOR_NAMES,
    ADVANCE,
    "fit_loop.state_dict",
    "fit_loop.load_state_dict",
    "fit_loop.on_iteration_done",
    "fit_loop.epoch_progress.current.processed",
    "fit_loop.epoch_progress.current.completed",
    "fit_loop.epoch_loop.restarting",
    "fit_loop.epoch_loop.on_iteration_done",
    "fit_loop.epoch_loop.val_loop.on_iteration_done",
    "fit_loop.epoch_loop.batch_progress.total.completed",
    "fit_loop.epoch_loop.batch_progress.current.completed",
    "fit_loop.epoch_loop.batch_progress.is_last_batch",
)
#: The key of `fit_loop.epoch_loop.batch_progress` in the state dict of the loop.
BATCH_PROGRESS = "epoch_loop.batch_progress"
#: The attributes of the `Trainer` and of the fetcher that exist only when the loader does.
LATE_TRAINER_NAME = "val_check_batch"
FETCHER_NAME = "fetched"
#: The attributes of `ModelCheckpoint` that its state dict doesn't restore. They are saved if they exist. Without them,
#: a resumed run may write one more checkpoint.
CHECKPOINT_ATTRIBUTES = (
    "current_score",
    "_last_global_step_saved",
    "_last_checkpoint_saved",
    "_defer_save_until_validation",
)
#: The attribute in which `DistributedSamplerWrapper.dataset` keeps the user's sampler. Without it, the loader isn't
#: served.
WRAPPED_SAMPLER = "_sampler"
#: The attribute that marks the callbacks of the `Tuner`. Without it, tuning causes a needless warning.
TUNER_MARK = "_early_exit"


def is_a(value: Any, *class_names: str) -> bool:
    """Return whether a value is an instance of a named class. `lightning` and `pytorch_lightning` each have a copy."""
    return any(cls.__name__ in class_names for cls in type(value).__mro__)


def lacks(trainer: Any, *names: str) -> list[str]:
    """Return the given attribute names that this release of Lightning doesn't have."""
    return missing_names(dict.fromkeys(names, trainer))


def problem_of_trainer(trainer: Any) -> str:
    """Return the reason why State can't serve this `Trainer`, or "". The loader is examined later."""
    if missing := lacks(trainer, *UNDOCUMENTED_NAMES):
        return f"this release of Lightning has no Trainer.{missing[0]}"
    strategy = trainer.strategy
    is_known = is_a(strategy, "SingleDeviceStrategy", "DDPStrategy", "ModelParallelStrategy")
    if not is_known or is_a(strategy, "DeepSpeedStrategy", "XLAStrategy", "SingleDeviceXLAStrategy"):
        return f"State can't save the model of {type(strategy).__name__}"
    for callback in trainer.callbacks:
        if is_a(callback, "StochasticWeightAveraging", "ModelPruning"):
            return f"{type(callback).__name__} rebuilds parts of the training while it runs"
    return ""


def problem_of_training(trainer: Any, fetcher: Any) -> str:
    """Return a reason for the fallback that shows only when the loader and the optimizers exist, or ""."""
    missing = missing_names({LATE_TRAINER_NAME: trainer, FETCHER_NAME: fetcher})
    if BATCH_PROGRESS not in trainer.fit_loop.state_dict():
        missing.append(BATCH_PROGRESS)
    if missing:
        return f"the loop of this release of Lightning has no {missing[0]}"
    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        return "training_step takes its batches from dataloader_iter"
    if any(is_a(optimizer, "ZeroRedundancyOptimizer") for optimizer in trainer.optimizers):
        return "the state of a ZeroRedundancyOptimizer depends on the world size"
    return ""


def is_out_of_time(trainer: Any) -> bool:
    """Return whether the training has used up `max_time`, by this rank's clock."""
    remaining = [callback.time_remaining() for callback in trainer.callbacks if is_a(callback, "Timer")]
    return any(seconds is not None and seconds <= 0 for seconds in remaining)


def has_stopped_early(trainer: Any) -> bool:
    """Return whether the program has ended the training for good. A larger `max_time` continues a training."""
    return bool(trainer.should_stop) and not is_out_of_time(trainer)


def override(undo: contextlib.ExitStack, trainer: Any, name: str, value: Any) -> None:
    """Change a setting of the `Trainer` until `undo` is closed."""
    undo.callback(setattr, trainer, name, getattr(trainer, name))
    setattr(trainer, name, value)


def wrap_method(undo: contextlib.ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method of one object until `undo` is closed. The wrapper gets the original as its first argument."""
    original = getattr(owner, name)
    if name in vars(owner):
        undo.callback(setattr, owner, name, original)
    else:
        undo.callback(delattr, owner, name)
    setattr(owner, name, functools.partial(wrapper, original))
