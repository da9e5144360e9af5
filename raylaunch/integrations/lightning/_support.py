"""Lists the Lightning internals that the integration uses, and detects programs that State doesn't support.

`FitHandler` runs these checks before it relies on an internal name. A Lightning release that renames an attribute thus
causes a warning and the fallback to Lightning's checkpoints, rather than an incorrect resume. The module also contains
the helpers that patch a Trainer temporarily.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
from collections.abc import Callable, Collection
from typing import Any

from raylaunch._context import get_context
from raylaunch.integrations._attributes import is_instance_by_name, missing_attributes, override_attributes
from raylaunch.integrations._starting_point import refuse_lowered_limit

#: The Trainer attributes that control which checkpoint Lightning loads. Even the fallback needs these attributes.
CONNECTOR_NAMES = (
    "_checkpoint_connector.resume_start",
    "_checkpoint_connector.restore_training_state",
    "_checkpoint_connector._loaded_checkpoint",
    "_checkpoint_connector._ckpt_path",
)
#: The method that fetches one batch and trains on it. It is wrapped because no hook runs between the end of a step and
#: the next fetch. Its argument is Lightning's data fetcher, and `iter(fetcher)` recreates the loader's iterator.
ADVANCE = "fit_loop.epoch_loop.advance"
#: The method that receives each new loader.
PROCESS_DATALOADER = "strategy.process_dataloader"
#: The undocumented Trainer attributes in use, as of Lightning 2.6. If any is missing, the integration falls back.
UNDOCUMENTED_NAMES = (
    *CONNECTOR_NAMES,
    ADVANCE,
    PROCESS_DATALOADER,
    "fit_loop.state_dict",
    "fit_loop.load_state_dict",
    "fit_loop.on_iteration_done",
    "fit_loop.epoch_progress.current.processed",
    "fit_loop.epoch_progress.current.completed",
    "fit_loop.epoch_loop.restarting",
    "fit_loop.epoch_loop.on_iteration_done",
    "fit_loop.epoch_loop.val_loop.on_iteration_done",
    "fit_loop.epoch_loop.val_loop.setup_data",
    "fit_loop.epoch_loop.batch_progress.total.completed",
    "fit_loop.epoch_loop.batch_progress.current.completed",
    "fit_loop.epoch_loop.batch_progress.is_last_batch",
)
#: The key of `fit_loop.epoch_loop.batch_progress` in the state dict of the loop.
BATCH_PROGRESS = "epoch_loop.batch_progress"
#: The Trainer's number of batches between two validations. This attribute can be checked only after the loader exists.
VALIDATION_INTERVAL_NAME = "val_check_batch"
#: The data fetcher's number of fetched batches. This attribute can also be checked only after the loader exists.
FETCHED_COUNT_NAME = "fetched"
#: The attributes of `ModelCheckpoint` that its state dict doesn't restore. If a Lightning release lacks them, the only
#: effect is that a resumed run may write an extra checkpoint.
CHECKPOINT_ATTRIBUTES = (
    "current_score",
    "_last_global_step_saved",
    "_last_checkpoint_saved",
    "_defer_save_until_validation",
)
#: The attribute in which `DistributedSamplerWrapper.dataset` keeps the user's sampler. If the attribute is missing,
#: such a loader causes the fallback.
WRAPPED_SAMPLER = "_sampler"
#: The attribute that Lightning's `Tuner` sets on its callbacks. If it is missing, tuning causes a needless warning.
TUNER_FLAG = "_early_exit"
#: The attributes of LightningCLI's `SaveConfigCallback`. If any is missing, a restart may fail on "config.yaml".
CONFIG_CALLBACK_NAMES = ("parser", "config", "config_filename", "overwrite", "save_to_log_dir", "already_saved")


def find_callbacks(trainer: Any, *class_names: str) -> list[Any]:
    return [callback for callback in trainer.callbacks if is_instance_by_name(callback, *class_names)]


def has_plain_strategy(trainer: Any) -> bool:
    """Return whether the strategy trains the module's own parameters, so that State can save them."""
    strategy = trainer.strategy
    is_known = is_instance_by_name(strategy, "SingleDeviceStrategy", "DDPStrategy", "ModelParallelStrategy")
    return is_known and not is_instance_by_name(strategy, "DeepSpeedStrategy", "XLAStrategy", "SingleDeviceXLAStrategy")


def trainer_fallback_reason(trainer: Any) -> str | None:
    """Return the reason why State doesn't support this Trainer, or None if it does. The loader is checked later."""
    missing = missing_attributes(trainer, *UNDOCUMENTED_NAMES)
    if missing:
        return f"this release of Lightning has no Trainer.{missing[0]}"

    if not has_plain_strategy(trainer):
        return f"State can't save the model of {type(trainer.strategy).__name__}"

    if callbacks := find_callbacks(trainer, "StochasticWeightAveraging", "ModelPruning"):
        return f"{type(callbacks[0]).__name__} rebuilds parts of the training while it runs"
    return None


def loop_fallback_reason(trainer: Any, fetcher: Any) -> str | None:
    """Run the checks that need the loader and the optimizers. Return the reason to fall back, or None."""
    missing = missing_attributes(trainer, VALIDATION_INTERVAL_NAME) + missing_attributes(fetcher, FETCHED_COUNT_NAME)
    if BATCH_PROGRESS not in trainer.fit_loop.state_dict():
        missing.append(BATCH_PROGRESS)
    if missing:
        return f"the loop of this release of Lightning has no {missing[0]}"

    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        return "training_step takes its batches from dataloader_iter"
    if any(is_instance_by_name(optimizer, "ZeroRedundancyOptimizer") for optimizer in trainer.optimizers):
        return "the state of a ZeroRedundancyOptimizer depends on the world size"
    return None


def is_out_of_time(trainer: Any) -> bool:
    """Return whether the training has used up `max_time`, by this rank's clock."""
    remaining_seconds = [callback.time_remaining() for callback in find_callbacks(trainer, "Timer")]
    return any(seconds is not None and seconds <= 0 for seconds in remaining_seconds)


def has_stopped_early(trainer: Any) -> bool:
    """Return whether `EarlyStopping` has stopped the training, which is final."""
    for callback in trainer.early_stopping_callbacks:
        has_fired = callback.stopped_epoch > 0 or getattr(callback, "stopping_reason_message", None)
        # The callback also remembers the stop of an earlier `fit`. Only a minimum can delay a stop beyond its epoch.
        is_current = callback.stopped_epoch >= trainer.current_epoch - 1 or trainer.min_epochs or trainer.min_steps
        if trainer.should_stop and has_fired and is_current:
            return True
    return False


def has_reached_max_steps(trainer: Any, *, step: int) -> bool:
    return bool(0 <= trainer.max_steps <= step)  # The value -1 means that there is no limit.


def has_stopped_in_epoch(trainer: Any) -> bool:
    """Return whether `max_steps`, or a stop that isn't final, has cut the last epoch short."""
    is_stopped = trainer.should_stop or has_reached_max_steps(trainer, step=trainer.global_step)
    if not is_stopped or has_stopped_early(trainer) or missing_attributes(trainer, *UNDOCUMENTED_NAMES):
        return False
    batches = trainer.fit_loop.epoch_loop.batch_progress
    if math.isinf(trainer.num_training_batches):
        return not batches.is_last_batch
    return bool(batches.current.completed < trainer.num_training_batches)


def refuse_lowered_limits(
    trainer: Any, *, begun_epochs: int, step: int, saved_max_steps: int | None, path: str, ignored: Collection[str]
) -> None:
    """Raise `StateError` if the saved training is beyond the trainer's `max_epochs` or `max_steps`."""
    refuse_lowered_limit(trainer.max_epochs, count=begun_epochs, unit="epochs", path=path, ignored=ignored)
    # With several optimizers, the last batch may exceed an unchanged limit.
    if trainer.max_steps != saved_max_steps:
        refuse_lowered_limit(trainer.max_steps, count=step, unit="steps", path=path, ignored=ignored)


def stopped_run(trainer: Any) -> str | None:
    """Return the run's ID if the program has asked for a stop. Such a stop holds for the restarts of that run."""
    return get_context().run_id if trainer.should_stop else None


def override(undo: contextlib.ExitStack, trainer: Any, name: str, value: Any) -> None:
    """Change a setting of the `Trainer` until `undo` is closed."""
    undo.callback(setattr, trainer, name, getattr(trainer, name))
    setattr(trainer, name, value)


def wrap_method(undo: contextlib.ExitStack, root: Any, path: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method, such as "strategy.barrier", until `undo` is closed. Do nothing if Lightning lacks the method.

    The wrapper receives the original as its first argument.
    """
    if not missing_attributes(root, path):
        *parents, name = path.split(".")
        owner = functools.reduce(getattr, parents, root)
        undo.enter_context(override_attributes(owner, **{name: functools.partial(wrapper, getattr(owner, name))}))
