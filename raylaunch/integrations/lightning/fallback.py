"""Resumes from Lightning's own checkpoints, for the programs that State can't serve.

Each complete checkpoint of the training is recorded in an index, whether it comes from `ModelCheckpoint` or from this
module. So a new process finds the newest checkpoint without a `ckpt_path`, and never loads an incomplete checkpoint.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any

from raylaunch.context import get_context
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.lightning.files import absolute, exists, read_json, write_json
from raylaunch.integrations.lightning.support import CONNECTOR_NAMES, has_stopped_early, lacks

#: The index lists at most this many checkpoints. `ModelCheckpoint` may have deleted the newest ones.
_INDEX_LENGTH = 100


def _index_url(path: str) -> str:
    return f"{path}/lightning/index.json"


def read_index(trainer: Any, path: str) -> dict[str, Any] | None:
    """Return the index with the checkpoints that still exist, or None if there is none. All ranks call this."""
    index = read_json(_index_url(path)) if trainer.is_global_zero else None
    if index is not None:
        index["checkpoints"] = [checkpoint for checkpoint in index["checkpoints"] if exists(checkpoint["url"])]
    shared: dict[str, Any] | None = trainer.strategy.broadcast(index)
    return shared


class Fallback:
    """Writes and finds the Lightning checkpoints of one training. All ranks call each method together.

    Args:
        trainer: The `Trainer`.
        path: The path of `Snapshots`.
        reason: Why State can't serve.
        index: The result of `read_index`.
        save_every: The longest time between two checkpoints, in seconds.
        keep: The number of checkpoints to keep in `path`.
    """

    def __init__(
        self, trainer: Any, path: str, *, reason: str, index: dict[str, Any] | None, save_every: float, keep: int
    ) -> None:
        self._trainer = trainer
        self._path = path
        self._reason = reason
        self._save_every = save_every
        self._keep = keep
        #: The checkpoints, from the oldest to the newest.
        self._checkpoints: list[dict[str, Any]] = [] if index is None else index["checkpoints"]
        self._saved_at = time.monotonic()
        self._is_complete = False
        text = (
            f"Snapshots falls back to Lightning's checkpoints, because {reason}. A failure now costs the steps since"
            f" the last checkpoint, which is at most {save_every:g} s old (save_every). After a restart in the middle"
            " of an epoch, samples may be repeated and others left out. Another world size changes the global batch"
        )
        if lacks(trainer, *CONNECTOR_NAMES):
            text += f". Training can't resume by itself: pass the newest checkpoint in {path}/lightning as ckpt_path"
        warn_once(text, topic="fallback")

    def resume(self, load: Callable[..., int], user_path: Any) -> None:
        """Load the user's checkpoint or the newest recorded one. `load` reads a checkpoint and returns its step."""
        newest = self._checkpoints[-1] if self._checkpoints else None
        is_recorded = user_path and any(absolute(user_path) == checkpoint["url"] for checkpoint in self._checkpoints)
        if newest is None or (user_path and not is_recorded):
            user_step = load(user_path)
            if newest is None or user_step > newest["step"]:
                return
        load(newest["url"], weights_only=False)  # This training has written the file.
        if newest["has_stopped_early"]:
            self._trainer.should_stop = True

    def record(self, filepath: Any) -> None:
        """Add a checkpoint to the index, after all ranks have written it."""
        trainer = self._trainer
        url = absolute(filepath)
        newest = {
            "url": url,
            "step": trainer.global_step,
            "has_stopped_early": self._is_complete and has_stopped_early(trainer),
        }
        checkpoints = [checkpoint for checkpoint in self._checkpoints if checkpoint["url"] != url] + [newest]
        own = [checkpoint for checkpoint in checkpoints if checkpoint["url"].startswith(self._own_url(""))]
        obsolete = own[: -self._keep]
        recent = checkpoints[-_INDEX_LENGTH:]
        self._checkpoints = [item for item in checkpoints if item not in obsolete and (item in recent or item in own)]
        self._saved_at = time.monotonic()
        if not (trainer.is_global_zero and get_context().is_current()):
            return
        write_json(_index_url(self._path), {"reason": self._reason, "checkpoints": self._checkpoints})
        for checkpoint in obsolete:
            with contextlib.suppress(FileNotFoundError):
                trainer.strategy.remove_checkpoint(checkpoint["url"])

    def between_steps(self) -> bool:
        """Write a checkpoint if one is due, report the step, and return whether training continues."""
        trainer = self._trainer
        if trainer.strategy.broadcast(time.monotonic() - self._saved_at >= self._save_every):
            self.save()
        total = trainer.max_steps if trainer.max_steps > 0 else None
        return get_context().between_steps(trainer.global_step, total, save=self.save)

    def save(self, name: str = "step") -> None:
        """Write a checkpoint to the path of `Snapshots`, unless this step has one."""
        url = self._own_url(f"{name}-{self._trainer.global_step}.ckpt")
        if not self._checkpoints or self._checkpoints[-1]["url"] != url:
            self._trainer.save_checkpoint(url, weights_only=False)

    def complete(self) -> None:
        """Write the last checkpoint, so that a rerun trains no further."""
        self._is_complete = True
        self.save("final")

    def _own_url(self, name: str) -> str:
        return f"{absolute(self._path)}/lightning/{name}"
