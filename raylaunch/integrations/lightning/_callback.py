"""The public callback `Snapshots`, whose hooks Lightning calls in every rank.

The callback creates a `FitHandler` for each call of `Trainer.fit`, and forwards the hooks to that handler.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Collection
from typing import Any, Literal

try:
    from lightning.pytorch import Callback
except ModuleNotFoundError:
    from pytorch_lightning import Callback
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._attributes import missing_attributes
from raylaunch.integrations._calls import call_suffix, record_call, redirect_during_check
from raylaunch.integrations._common import check_state_options, refuse_mistake
from raylaunch.integrations._fallback import SETTINGS_KEY
from raylaunch.integrations.lightning import _support
from raylaunch.integrations.lightning._cli import choose_config_file
from raylaunch.integrations.lightning._fit import CHECKPOINT_KEY, FitHandler
from raylaunch.state._framework import absolute_path, refuse_relative_path_on_own_disk


def _imported_callback_classes() -> list[type]:
    """Return `Callback`, and its copy in the standalone package `pytorch_lightning` if that is imported."""
    standalone_class = getattr(sys.modules.get("pytorch_lightning"), "Callback", Callback)
    return [Callback] if standalone_class is Callback else [Callback, standalone_class]


class _CallbackOfBothPackages(*_imported_callback_classes()):  # type: ignore[misc]
    """Makes `Snapshots` a callback of `lightning.pytorch` and of `pytorch_lightning`.

    LightningCLI checks the class before it creates an instance, so the bases include each package that is imported
    already. `__new__` serves a package that is imported later. That method can't be defined in `Snapshots`,
    because jsonargparse 4 would then read its signature instead of the signature of `__init__`.
    """

    def __new__(cls, *_: Any, **__: Any) -> Snapshots:
        lacks_base = cls is Snapshots and not issubclass(cls, _imported_callback_classes()[-1])
        return object.__new__(_class_for_both_packages() if lacks_base else cls)


class Snapshots(_CallbackOfBothPackages):
    """A Lightning callback that saves training progress with `State`, and resumes from it automatically.

    `fit` resumes from the latest snapshot (in memory) or checkpoint (in `path`), and continues with the next sample. If
    the world size has changed, the callback adjusts `accumulate_grad_batches` to keep the global batch size.

    If a new run goes back to an earlier `ckpt_path`, new checkpoints displace State's checkpoints in `path`, even
    those of later steps, except that of a finished training. To keep them all, choose another `path`.

    Before a planned change, such as growth or the drain of a node, `fit` saves and raises `PlannedExit`. The code after
    `fit` therefore runs only when training is complete.

    If the storage fails, or the state has NaN, infinity or a value that can't be pickled, the save is skipped with a
    warning. Replicas that differ between the ranks, and changes to skipped frozen weights, are still errors.

    If LightningCLI finds a `config.yaml` with other contents in its log directory, that file stays, and the
    configuration is saved as `config-v1.yaml`.

    If State doesn't support the program, as with DeepSpeed, the callback warns and resumes from Lightning's own
    checkpoints instead. See docs/how-to/frameworks.md for details.

    Args:
        path: Where to write checkpoints: a directory that all nodes share, or an fsspec URL. Use a separate path for
            each experiment. If a process calls `fit` several times, each later call gets a subdirectory. The files
            are unpickled, so use only a path that you trust.
        save_interval_seconds: The interval between periodic checkpoints, or None for no periodic checkpoints. "auto"
            means ten minutes. If training falls back to Lightning's own checkpoints, "auto" instead selects an interval
            that depends on how long a save takes and on how long training has run without a failure.
        keep: How many of the latest regular checkpoints stay in `path`, and how many of those that `should_stop` or
            `max_time` has caused. State's checkpoint of a finished training stays in addition.
        overhead: The largest fraction of the training time that may be spent on snapshots. The values "every_step" and
            "no_regular_snapshots" are also allowed. See `State`.
        skip_frozen: The names of modules whose frozen parameters never change and needn't be saved. "model" is the
            `LightningModule`, and "model.backbone" is its attribute `backbone`. With "auto", parameters are left out
            only for a PEFT model, such as a model with LoRA: the frozen pretrained layers, and the frozen token
            embeddings and output layer unless the vocabulary was resized. Pass `[]` to save everything.
        hyperparameter_policy: What happens if the optimizer or the schedule differs from the saved training run, or
            the seed from a complete one. "error" refuses a difference in a new run. "saved" and "program" choose which
            values apply. See `State`.
        check_replicas: Pass False if the ranks' copies of the weights may differ by rounding. See `State`.
        ignore_warnings: The names of the mistakes to accept, such as `["resize"]`. Each refusal gives its name.

    Raises:
        StateError: An argument is invalid.

    Example:
        ::

            trainer = lightning.Trainer(max_epochs=10, callbacks=[Snapshots("s3://bucket/run-7")])
            trainer.fit(module, train_loader)
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        save_interval_seconds: float | Literal["auto"] | None = "auto",
        keep: int = 3,
        overhead: float | Literal["every_step", "no_regular_snapshots"] = 0.03,
        # LightningCLI checks values against these annotations, and jsonargparse 4.39 knows only `list`.
        skip_frozen: list[str] | Collection[str] | Literal["auto"] = "auto",
        hyperparameter_policy: Literal["error", "saved", "program"] = "error",
        check_replicas: bool = True,
        ignore_warnings: list[str] | Collection[str] = (),
    ) -> None:
        if path is None:
            raise StateError("path=None: Snapshots needs a directory that all nodes share, or a URL")
        self._options = check_state_options(
            path,
            skip_frozen=skip_frozen,
            keep=keep,
            save_interval_seconds=save_interval_seconds,
            overhead=overhead,
            hyperparameter_policy=hyperparameter_policy,
            check_replicas=check_replicas,
            ignore_warnings=ignore_warnings,
        )

        self._path = os.fspath(path)
        #: The path of the current `fit`. A sweep may use one callback in several working directories.
        self._absolute_path = ""
        self._handler: FitHandler | None = None

    def setup(self, trainer: Any, _module: Any, stage: str) -> None:
        """Create a handler if Lightning is setting up `fit` for real training."""
        choose_config_file(trainer)  # A restart also repeats a validation that precedes `fit`.
        if stage != "fit" or trainer.fast_dev_run or _is_tuning(trainer, ignored=self._options["ignore_warnings"]):
            return

        _check_world_size(trainer)
        if sum(isinstance(callback, Snapshots) for callback in trainer.callbacks) > 1:
            raise StateError("the Trainer has several Snapshots callbacks. Keep only one of them")

        # Run first, so that the state is loaded before the other callbacks start, and saved before they finish.
        trainer.callbacks = [self, *(callback for callback in trainer.callbacks if callback is not self)]

        for callback in _support.find_callbacks(trainer, "ModelCheckpoint"):
            callback.dirpath = redirect_during_check(callback.dirpath)

        refuse_relative_path_on_own_disk(redirect_during_check(self._path))
        self._absolute_path = absolute_path(redirect_during_check(self._path))
        suffix = call_suffix(self._absolute_path)
        path = f"{self._absolute_path}/fit{suffix}" if suffix else self._absolute_path
        self._handler = FitHandler(trainer, path, self._options)
        self._handler.set_up()

    def on_fit_start(self, *_: Any) -> None:
        """Load the saved state."""
        if self._handler is not None:
            self._handler.on_fit_start()

    def on_train_start(self, *_: Any) -> None:
        """Restore the step and the epoch."""
        if self._handler is not None:
            self._handler.on_train_start()

    def on_train_epoch_start(self, *_: Any) -> None:
        """Restore the position in the data."""
        if self._handler is not None:
            self._handler.on_train_epoch_start()

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Handle the step boundary, but only if Lightning has no `advance` method for the handler to wrap."""
        if self._handler is not None and missing_attributes(trainer, _support.ADVANCE):
            self._handler.before_batch()

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        """Report progress, so that a long validation doesn't count as a hang."""
        get_context().progress()
        if self._handler is not None:
            self._handler.loaders.has_validated = True

    def on_test_batch_end(self, *_: Any, **__: Any) -> None:
        """Report progress, so that a long test doesn't count as a hang."""
        get_context().progress()

    def on_predict_batch_end(self, *_: Any, **__: Any) -> None:
        """Report progress, so that a long prediction doesn't count as a hang."""
        get_context().progress()

    def on_save_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Add the data order to a Lightning checkpoint, so that training can resume in the middle of an epoch."""
        if self._handler is None:
            return
        position = self._handler.data_position()
        if position is not None:
            checkpoint[CHECKPOINT_KEY] = position
        else:  # Only the fallback needs this record, because State keeps its own.
            checkpoint[SETTINGS_KEY] = self._handler.fallback_settings
            if self._handler.unfinished_epoch:
                checkpoint["loops"]["fit_loop"] = self._handler.unfinished_epoch["loop"]

    def on_train_end(self, *_: Any) -> None:
        """Save the final state."""
        if self._handler is not None:
            self._handler.on_train_end()

    def on_exception(self, _trainer: Any, _module: Any, exception: BaseException) -> None:
        """Close the handler without saving, because the current step may be incomplete."""
        self._release(error=exception)

    def teardown(self, *_: Any, **__: Any) -> None:
        """Close the handler after `fit` has completed."""
        self._release(error=None)

    def _release(self, *, error: BaseException | None) -> None:
        handler = self._handler
        self._handler = None
        if handler is not None:
            record_call(self._absolute_path, error=error, has_trained=handler.has_trained)
            handler.release()


@functools.cache
def _class_for_both_packages() -> type[Snapshots]:
    """Return a subclass that is also a callback of `pytorch_lightning`, which is a copy of `lightning.pytorch`."""

    def reduce(callback: Snapshots) -> tuple[Any, ...]:
        # pickle can't import this dynamic class. The placeholder path is overwritten by the pickled attributes.
        return Snapshots, ("unpickled",), vars(callback)

    bases = (Snapshots, sys.modules["pytorch_lightning"].Callback)
    return type("Snapshots", bases, {"__reduce__": reduce, "__module__": Snapshots.__module__})


def _is_tuning(trainer: Any, *, ignored: Collection[str]) -> bool:
    """Return whether `fit` searches for a learning rate or a batch size. Such trial steps must not be saved."""
    finders = _support.find_callbacks(trainer, "LearningRateFinder", "BatchSizeFinder")
    is_called_by_tuner = any(getattr(finder, _support.TUNER_FLAG, False) for finder in finders)
    if finders and not is_called_by_tuner:
        refuse_mistake(
            "loop",
            f"Snapshots saves nothing, because {type(finders[0]).__name__} runs trials inside of fit, so a failure"
            " costs the whole training run. Remove that callback, and use lightning's Tuner before fit",
            ignored=ignored,
        )
    return bool(finders)


def _check_world_size(trainer: Any) -> None:
    """Raise `StateError` if the Trainer isn't configured for the number of ranks that were launched."""
    launched_ranks = get_context().world_size
    if launched_ranks > 1 and trainer.world_size != launched_ranks:
        raise StateError(
            f"the launcher has started {launched_ranks} ranks, but the Trainer has the world size"
            f" {trainer.world_size}, so the ranks wouldn't train together."
            " Create it with devices=int(os.environ['LOCAL_WORLD_SIZE']),"
            " num_nodes=int(os.environ['GROUP_WORLD_SIZE']) and a distributed strategy, such as strategy='ddp'"
        )
