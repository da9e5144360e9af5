"""Saves and resumes with Lightning's own checkpoints. `FitHandler` uses this module if State doesn't support a program.

Every completed checkpoint is recorded in an index file, whether `ModelCheckpoint` or this module wrote it. After a
restart, the index identifies the latest checkpoint, so the user needn't pass a `ckpt_path`, and a partially written
checkpoint is never loaded.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection
from typing import Any

from fsspec.core import url_to_fs

from raylaunch._context import get_context
from raylaunch.integrations._attributes import missing_attributes
from raylaunch.integrations._calls import absolute_url
from raylaunch.integrations._common import warn_once
from raylaunch.integrations._fallback import FallbackSaver
from raylaunch.integrations._starting_point import (
    announce_abandoned_copy,
    announce_skip,
    is_new_choice,
    is_restart_of,
    warn_if_request_is_superseded,
)
from raylaunch.integrations.lightning._files import exists, identify_request, is_last_checkpoint, read_json, write_json
from raylaunch.integrations.lightning._support import (
    CONNECTOR_NAMES,
    has_reached_max_steps,
    has_stopped_early,
    refuse_lowered_limits,
    stopped_run,
    wrap_method,
)
from raylaunch.state._framework import SaveInterval, Seed, describe_error, refuse_other_seed, with_seed

#: How many recent checkpoints the index lists. Older entries are useful because `ModelCheckpoint` may delete newer
#: files.
_MAX_INDEX_LENGTH = 100


def _index_url(path: str) -> str:
    return f"{path}/lightning/index.json"


def read_index(trainer: Any, path: str) -> dict[str, Any] | None:
    """Return the index without its deleted checkpoints, or None if no index exists. All ranks must call this."""
    index = read_json(_index_url(path)) if trainer.is_global_zero else None
    if index is not None:
        index["checkpoints"] = [checkpoint for checkpoint in index["checkpoints"] if exists(checkpoint["url"])]
    broadcast_index: dict[str, Any] | None = trainer.strategy.broadcast(index)
    return broadcast_index


def _skip_barrier_after_checkpoint(barrier: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    """Skip the last barrier of Lightning 2.6's `save_checkpoint`, which a rank that has failed would never reach."""
    if arguments != ("Trainer.save_checkpoint",):
        barrier(*arguments, **keywords)


class CheckpointFallback:
    """Writes and finds the Lightning checkpoints of one training run. All ranks call each method together.

    Args:
        trainer: The `Trainer`.
        path: The `path` argument of `Snapshots`.
        reason: The reason why State can't be used, for the warning.
        index: The result of `read_index`.
        request: The result of `identify_request` if training has already begun, so that `resume` won't be called.
        seed: Rank 0's seed at the start of `fit`.
        save_interval_seconds: See `Snapshots`.
        keep: The number of checkpoints to keep in `path`.
        ignored: The `ignore_warnings` of `Snapshots`.
    """

    def __init__(
        self,
        trainer: Any,
        path: str,
        *,
        reason: str,
        index: dict[str, Any] | None,
        request: str | None,
        seed: Seed,
        save_interval_seconds: SaveInterval,
        keep: int,
        ignored: Collection[str],
    ) -> None:
        self._trainer = trainer
        self._path = path
        self._reason = reason
        self._saver = FallbackSaver(save_interval_seconds, write=self._write, discard=self._discard, commit=self.record)
        self._saver.open()
        self._seed = seed
        self._keep = keep
        self._ignored = ignored
        #: The checkpoints, from the oldest to the newest.
        self._checkpoints: list[dict[str, Any]] = [] if index is None else index["checkpoints"]
        self._resumed_checkpoint: dict[str, Any] = {}
        #: The number of epochs in which a batch has been trained.
        self._begun_epochs = 0
        self._is_complete = False
        #: The result of `identify_request`, first in the run that has written the index, and then in this run.
        self._request: str | None = request if index is None else index.get("request")
        self._saved_run_id: str | None = None if index is None else index.get("run_id")

        message = (
            f"Snapshots falls back to Lightning's checkpoints, because {reason}. A failure now costs the steps since"
            " the last checkpoint (save_interval_seconds sets a fixed interval). After a restart in the middle"
            " of an epoch, samples may be repeated and others left out, and metrics omit the earlier batches."
            " Another world size changes the global batch"
        )
        if missing_attributes(trainer, *CONNECTOR_NAMES):
            message += f". Training can't resume by itself: pass the newest checkpoint in {path}/lightning as ckpt_path"
        warn_once(message, topic="fallback")

    def resume(self, load: Callable[..., int], user_path: Any) -> None:
        """Load either the latest checkpoint in the index or the user's checkpoint.

        The user's checkpoint is chosen if it is newer than the index. It is also chosen if a new run names another
        checkpoint than the previous run did, unless that checkpoint is the newest, or comes from "last".

        Args:
            load: A function that makes Lightning read a checkpoint, and returns its step. If it is called twice,
                Lightning resumes from the second checkpoint.
            user_path: The `ckpt_path` that the user passed to `fit`, or None.
        """
        newest = self._checkpoints[-1] if self._checkpoints else None
        urls = [checkpoint["url"] for checkpoint in self._checkpoints]
        user_url = absolute_url(user_path) if user_path else None
        is_recorded = user_url in urls
        user_step = 0
        if is_recorded:
            user_step = self._checkpoints[urls.index(user_url)]["step"]
        elif newest is None or user_path:
            user_step = load(user_path)

        # A program that looks for its newest checkpoint doesn't find those of the fallback.
        steps = {each["url"]: each["step"] for each in self._checkpoints if not self._is_managed(each)}
        is_newest = user_url in steps and user_step == max(steps.values())
        is_latest = is_recorded and (is_newest or user_url == urls[-1] or is_last_checkpoint(self._trainer, user_path))
        request = identify_request(user_path, step=user_step)
        is_new = is_new_choice(request, saved_request=self._request, run_id=self._saved_run_id)
        self._request = request
        if is_new and not is_latest:
            if newest is not None:
                announce_abandoned_copy(
                    user_path, path=self._path, consequence="will be ignored, and may be overwritten"
                )
            # The index on storage keeps the abandoned checkpoints until the next save. Until then, a restart makes the
            # same choice again.
            self._checkpoints = []
            if is_recorded:
                load(user_path, weights_only=False)
            return
        if newest is None or (not is_recorded and user_step > newest["step"]):
            return
        if request is not None and newest["step"] > user_step:
            warn_if_request_is_superseded(user_path, step=newest["step"], path=self._path)

        self._resumed_checkpoint = newest
        self._begun_epochs = newest.get("begun_epochs", 0)
        # This training run wrote the file, so it is safe to unpickle.
        load(newest["url"], weights_only=False)
        if newest["has_stopped_early"] or is_restart_of(newest["stopped_in_run"]):
            self._trainer.should_stop = True

    def check_program(self, *, policy: str) -> None:
        """Raise `StateError` if the checkpoint that `resume` has chosen defeats the program's limits or its seed."""
        trainer = self._trainer
        checkpoint = self._resumed_checkpoint
        if "max_steps" in checkpoint:
            refuse_lowered_limits(
                trainer,
                begun_epochs=self._begun_epochs,
                step=checkpoint["step"],
                saved_max_steps=checkpoint["max_steps"],
                path=self._path,
                ignored=self._ignored,
            )
        has_all_steps = has_reached_max_steps(trainer, step=checkpoint.get("step", 0))
        is_complete = trainer.should_stop or has_all_steps or 0 < (trainer.max_epochs or 0) <= trainer.current_epoch
        if is_complete and checkpoint:
            refuse_other_seed(self._seed.choice, saved=checkpoint.get("seeds", ()), policy=policy)
            advice = "It has been stopped" if trainer.should_stop else "To train longer, raise max_epochs or max_steps"
            announce_skip(self._path, step=checkpoint["step"], saved_at=checkpoint.get("saved_at"), advice=advice)

    def record(self, filepath: Any) -> None:
        """Add a checkpoint to the index, after all ranks have written it."""
        trainer = self._trainer
        url = absolute_url(filepath)
        newest = {
            "url": url,
            "step": trainer.global_step,
            "saved_at": time.time(),
            "max_steps": trainer.max_steps,
            "begun_epochs": self._begun_epochs,
            "seeds": with_seed(self._resumed_checkpoint.get("seeds", ()), self._seed),
            "has_stopped_early": self._is_complete and has_stopped_early(trainer),
            "stopped_in_run": stopped_run(trainer) if self._is_complete else None,
        }
        checkpoints = [checkpoint for checkpoint in self._checkpoints if checkpoint["url"] != url]
        checkpoints.append(newest)

        # Only the checkpoints that this class wrote are subject to `keep`. They stay indexed until they are deleted.
        managed_checkpoints = [checkpoint for checkpoint in checkpoints if self._is_managed(checkpoint)]
        obsolete_checkpoints = managed_checkpoints[: -self._keep]
        recent_checkpoints = checkpoints[-_MAX_INDEX_LENGTH:]
        self._checkpoints = []
        for checkpoint in checkpoints:
            is_relevant = checkpoint in recent_checkpoints or checkpoint in managed_checkpoints
            if is_relevant and checkpoint not in obsolete_checkpoints:
                self._checkpoints.append(checkpoint)
        self._saver.begin_interval()

        # Only rank 0 writes, and only if a restart hasn't replaced it in the meantime.
        if not (trainer.is_global_zero and get_context().is_current()):
            return
        origin = {"request": self._request, "run_id": get_context().run_id}
        try:
            write_json(_index_url(self._path), {"reason": self._reason, "checkpoints": self._checkpoints, **origin})
            for checkpoint in obsolete_checkpoints:
                with contextlib.suppress(FileNotFoundError):
                    trainer.strategy.remove_checkpoint(checkpoint["url"])
        except Exception as error:  # The exception types depend on the file system.
            warn_once(
                f"the list of checkpoints can't be updated: {describe_error(error, self._path)}. A restart or a new run"
                f" may not find the checkpoint of step {trainer.global_step}",
                topic=f"index {trainer.global_step}",
            )

    def between_steps(self) -> None:
        """Write a checkpoint if one is due, report the step, and raise `PlannedExit` if the rank must exit."""
        trainer = self._trainer
        has_process_group = self._saver.peers.size == trainer.world_size  # XLA's ranks have none.
        self._saver.between_steps(
            trainer.global_step,
            trainer.max_steps if trainer.max_steps > 0 else None,
            save=self.save,
            agree=bool if has_process_group else trainer.strategy.broadcast,
        )
        self._begun_epochs = trainer.current_epoch + 1

    def save(self, prefix: str = "step") -> None:
        """Try to write a checkpoint for the current step, unless the latest checkpoint already has the same name."""
        url = self._managed_url(f"{prefix}-{self._trainer.global_step}.ckpt")
        if not self._checkpoints or self._checkpoints[-1]["url"] != url:
            self._saver.save(url, is_final=self._is_complete)

    def _discard(self, url: str) -> None:
        with contextlib.suppress(Exception):  # The checkpoint's failure is reported instead.
            # After a failed commit, fsspec stays in Lightning's transaction, and would withhold the program's files.
            filesystem, _ = url_to_fs(url)
            filesystem.end_transaction()
            if get_context().is_current():
                self._trainer.strategy.remove_checkpoint(url)

    def _write(self, url: str) -> None:
        with contextlib.ExitStack() as undo:
            wrap_method(undo, self._trainer, "strategy.barrier", _skip_barrier_after_checkpoint)
            # The instance's method would record the checkpoint before the ranks know that it is complete.
            type(self._trainer).save_checkpoint(self._trainer, url, weights_only=False)

    def complete(self, *, saves: bool) -> None:
        """Write the final checkpoint if `saves` is set, so that running the program again repeats no steps."""
        self._is_complete = True
        if saves:
            self.save("final")
        self._saver.close()

    def _is_managed(self, checkpoint: dict[str, Any]) -> bool:
        return bool(checkpoint["url"].startswith(self._managed_url("")))

    def _managed_url(self, name: str) -> str:
        return f"{absolute_url(self._path)}/lightning/{name}"
