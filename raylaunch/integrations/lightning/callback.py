"""The callback `Snapshots`. It passes Lightning's hooks to the current call of `fit`."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Collection
from typing import Any

try:
    from lightning.pytorch import Callback
except ModuleNotFoundError:
    from pytorch_lightning import Callback

# State would import this slow module only during `fit`. That is too late for the spares, which can't repeat most of the
# imports that follow `seed_everything`, because that function sets environment variables.
import raylaunch.state.storage  # noqa: F401
from raylaunch.context import get_context
from raylaunch.errors import PlannedExit, StateUsageError
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.lightning import support
from raylaunch.integrations.lightning.fit import CHECKPOINT_KEY, Fit
from raylaunch.state.arguments import check_arguments, integer


class Snapshots(Callback):  # type: ignore[misc]
    """A Lightning callback that saves the training with `State`, and resumes it after a failure or a planned change.

        trainer = lightning.Trainer(callbacks=[Snapshots("s3://bucket/run-7")])

    `fit` continues from the newest snapshot or checkpoint, at the next sample. At another world size,
    `accumulate_grad_batches` is adapted, so that the steps stay the same. Before a planned change, `fit` raises
    `PlannedExit`, so the code after `fit` runs only when training is complete. If State can't serve the program, the
    callback says so, and resumes from Lightning's own checkpoints. docs/frameworks.md has the details.

    Args:
        path: A folder that all nodes share, or an fsspec URL. It belongs to one training, and must be trusted.
        save_every: The time between two checkpoints in `path`, in seconds.
        keep: The number of checkpoints to keep in `path`.
        overhead: The share of the training time for which snapshots may block training, from 0 to 1.
        skip_frozen: The modules whose frozen parameters never change, and aren't saved. "model" is the
            `LightningModule`, and "model.backbone" is its attribute `backbone`. A PEFT model needn't be listed.

    Raises:
        StateUsageError: An argument is invalid.
    """

    def __new__(cls, *_: Any, **__: Any) -> Snapshots:  # noqa: PYI034 - Self needs Python 3.11
        """Create an instance that the `Trainer` of `pytorch_lightning` accepts too, if that package is in use."""
        other_package = sys.modules.get("pytorch_lightning")
        needs_other_base = cls is Snapshots and other_package is not None and other_package.Callback is not Callback
        return object.__new__(_for_both_packages() if needs_other_base else cls)

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        save_every: float = 600,
        keep: int = 3,
        overhead: float = 0.03,
        skip_frozen: Collection[str] = (),
    ) -> None:
        if path is None:
            raise StateUsageError("path=None: Snapshots needs a folder that all nodes share, or a URL")
        check_arguments(
            {"model": None}, path=path, per_rank={}, skip_frozen=skip_frozen, save_every=save_every, overhead=overhead
        )
        self._path = os.fspath(path).rstrip("/")
        self._options = {
            "save_every": save_every,
            "keep": integer("keep", keep, 1),
            "overhead": overhead,
            "skip_frozen": list(skip_frozen),
        }
        self._fit: Fit | None = None
        self._finished_fits = 0

    def setup(self, trainer: Any, _module: Any, stage: str) -> None:
        """Begin a call of `fit`."""
        if stage != "fit" or trainer.fast_dev_run or _is_tuning(trainer):
            return
        _check_world_size(trainer)
        if sum(isinstance(callback, Snapshots) for callback in trainer.callbacks) > 1:
            raise StateUsageError("the Trainer has several Snapshots callbacks. Keep only one of them")
        # The state must be loaded before the other callbacks start, and saved before they finish.
        trainer.callbacks = [self, *(callback for callback in trainer.callbacks if callback is not self)]
        # After a restart, the program repeats its earlier calls of `fit`, and each must find its own final state.
        path = f"{self._path}/fit-{self._finished_fits + 1}" if self._finished_fits else self._path
        self._fit = Fit(trainer, path, self._options)
        self._fit.set_up()

    def on_fit_start(self, *_: Any) -> None:
        """Load the saved state."""
        if self._fit is not None:
            self._fit.on_fit_start()

    def on_train_start(self, *_: Any) -> None:
        """Restore the step and the epoch."""
        if self._fit is not None:
            self._fit.on_train_start()

    def on_train_epoch_start(self, *_: Any) -> None:
        """Restore the position in the data."""
        if self._fit is not None:
            self._fit.on_train_epoch_start()

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Report the step, if this release of Lightning offers no earlier place for that."""
        if self._fit is not None and support.lacks(trainer, support.ADVANCE):
            self._fit.before_batch()

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        """Report progress, so that a long validation doesn't count as a hang."""
        get_context().progress()
        if self._fit is not None:
            self._fit.loaders.has_validated = True

    def on_test_batch_end(self, *_: Any, **__: Any) -> None:
        """Report progress."""
        get_context().progress()

    def on_predict_batch_end(self, *_: Any, **__: Any) -> None:
        """Report progress."""
        get_context().progress()

    def on_save_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Add the order of the data to a Lightning checkpoint, so that it can be resumed in the middle of an epoch."""
        if self._fit is not None and (position := self._fit.position()) is not None:
            checkpoint[CHECKPOINT_KEY] = position

    def on_train_end(self, *_: Any) -> None:
        """Save the final state."""
        if self._fit is not None:
            self._fit.on_train_end()

    def on_exception(self, trainer: Any, _module: Any, exception: BaseException) -> None:
        """End a call of `fit` without saving, because a step may be half done."""
        self._release()
        if isinstance(exception, PlannedExit):
            for logger in trainer.loggers:  # Lightning is about to tell each logger that the training has failed.
                undo = contextlib.ExitStack()
                support.wrap_method(undo, logger, "finalize", functools.partial(_finalize_as_success, undo))

    def teardown(self, *_: Any, **__: Any) -> None:
        """End a call of `fit`."""
        if self._fit is not None:
            self._finished_fits += 1
        self._release()

    def _release(self) -> None:
        fit = self._fit
        self._fit = None
        if fit is not None:
            fit.release()


@functools.cache
def _for_both_packages() -> type[Snapshots]:
    """Return a subclass that is also a callback of `pytorch_lightning`, which is a copy of `lightning.pytorch`."""

    def reduce(callback: Snapshots) -> tuple[Any, ...]:
        return Snapshots, ("unpickled",), vars(callback)

    bases = (Snapshots, sys.modules["pytorch_lightning"].Callback)
    return type("Snapshots", bases, {"__reduce__": reduce, "__module__": __name__})


def _finalize_as_success(undo: contextlib.ExitStack, finalize: Callable[[str], None], _status: str) -> None:
    undo.close()
    finalize("success")


def _is_tuning(trainer: Any) -> bool:
    """Return whether this call of `fit` runs trials, whose steps must not be saved."""
    finders = [item for item in trainer.callbacks if support.is_a(item, "LearningRateFinder", "BatchSizeFinder")]
    if finders and not any(getattr(finder, support.TUNER_MARK, False) for finder in finders):
        warn_once(
            f"Snapshots saves nothing, because {type(finders[0]).__name__} runs trials inside of fit, so a failure"
            " costs the whole training. Remove that callback, and use lightning's Tuner before fit",
            topic="tuning",
        )
    return bool(finders)


def _check_world_size(trainer: Any) -> None:
    launched = get_context().world_size
    if launched > 1 and trainer.world_size != launched:
        raise StateUsageError(
            f"the launcher has started {launched} ranks, but the Trainer has the world size {trainer.world_size}, so"
            " the ranks wouldn't train together. Create it with devices=int(os.environ['LOCAL_WORLD_SIZE']),"
            " num_nodes=int(os.environ['GROUP_WORLD_SIZE']) and a distributed strategy, such as strategy='ddp'"
        )
