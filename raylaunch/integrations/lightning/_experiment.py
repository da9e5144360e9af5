"""Refuses a call of `fit` that would continue another experiment, or would return that experiment's weights."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._counts import Counts
from raylaunch.integrations._starting_point import check_same_data
from raylaunch.integrations.lightning import _support
from raylaunch.integrations.lightning._loader import LoaderTracker
from raylaunch.integrations.lightning._resume import FitProgress
from raylaunch.state._framework import FRESH_START_ADVICE, Seed, refuse_other_seed, refuses


def check_data(
    trainer: Any, progress: FitProgress, loaders: LoaderTracker, *, path: str, ignored: Collection[str]
) -> None:
    """Compare the training data with the saved rows. All ranks must call this function."""
    if progress.loader_epoch != loaders.creation_epoch:  # The data may depend on the epoch.
        return
    saved, table = trainer.strategy.broadcast((progress.data_digest, loaders.data_digest))
    if trainer.reload_dataloaders_every_n_epochs:
        check_same_data(saved, table, path=path, is_finished=False, ignored=["data"])
    else:
        check_same_data(saved, table, path=path, is_finished=not progress.is_in_epoch, ignored=ignored)


def check_skipped_training(
    trainer: Any, progress: FitProgress, *, seed: Seed, counts: Counts, batch_size: int | None, path: str, options: Any
) -> None:
    """Raise `StateError` if a `fit` without a step has ignored its limits, its seed or its choice of batches."""
    saved_counts = progress.position.get("counts", counts)["values"]
    is_in_epoch = progress.is_in_epoch and progress.loop[_support.BATCH_PROGRESS]["current"]["completed"] > 0
    _support.refuse_lowered_limits(
        trainer,
        begun_epochs=progress.loop["epoch_progress"]["current"]["processed"] + is_in_epoch,
        step=progress.global_step,
        saved_max_steps=saved_counts.get("max_steps"),
        path=path,
        ignored=options["ignore_warnings"],
    )
    policy = options["hyperparameter_policy"]
    refuse_other_seed(seed.choice, saved=progress.seeds, policy=policy, path=path)
    if not refuses("batch", policy=policy):
        return

    limit = counts["values"].get("limit_train_batches")
    changes = {"limit_train_batches": (saved_counts.get("limit_train_batches", limit), limit)}
    if batch_size is not None and not trainer.reload_dataloaders_every_n_epochs:
        changes["the batch size"] = (progress.position["order"]["batch_size"], batch_size)
    for name, (saved_value, value) in changes.items():
        if repr(saved_value) != repr(value):  # A limit of 1 is one batch, but 1.0 is all batches.
            raise StateError(
                f"the training run in {path} is complete, and {name} was {saved_value}, so the program's {value} would"
                f' have no effect. {FRESH_START_ADVICE}. For the saved result, pass hyperparameter_policy="saved"'
            )
