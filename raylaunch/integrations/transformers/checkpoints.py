"""Finds and reads the checkpoints of a `Trainer`."""

from __future__ import annotations

import json
import zipfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from accelerate.utils import broadcast_object_list

from raylaunch.context import get_context
from raylaunch.errors import StateUsageError
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.transformers.data import StepLayout
from raylaunch.integrations.transformers.support import CONTROL_KEY, RANK_FILES, STATE_FILE

#: The key of the first layout in `TrainerState.stateful_callbacks`, which Trainer writes into its checkpoints.
_LAYOUT_KEY = "raylaunch"


@dataclass(frozen=True, kw_only=True)
class TrainerCheckpoint:
    """A complete checkpoint of Trainer."""

    path: str
    step: int
    #: The number of ranks that have written it, or 0 if that is unknown.
    world_size: int
    #: The layout with which the training began, or None if a plain `trainer.train()` has written the checkpoint.
    layout: StepLayout | None
    #: Whether a callback has ended the training after an evaluation.
    is_stopped_early: bool

    def first_layout(self, current: StepLayout) -> StepLayout:
        """Return the layout with which the training began. A plain checkpoint tells only its world size."""
        if self.layout is not None:
            return self.layout
        if self.world_size in (0, current.world_size):
            return current
        layout = replace(current, world_size=self.world_size)
        warn_once(
            f"{self.path} was written at a world size of {self.world_size}, and doesn't record its global batch. A step"
            f" is taken to have had {layout.global_batch_size} samples. That is right only if"
            " per_device_train_batch_size and gradient_accumulation_steps are unchanged, so don't adapt them yourself",
            topic="plain checkpoint",
        )
        return layout


def read_checkpoint(folder: Path) -> TrainerCheckpoint | None:
    """Describe a checkpoint. Return None if it is missing or incomplete."""
    try:
        state = json.loads((folder / STATE_FILE).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None
    # Rank 0 writes trainer_state.json last, but doesn't wait for the files of the other ranks.
    if not all(zipfile.is_zipfile(file) for pattern in (RANK_FILES, "*.pt") for file in folder.glob(pattern)):
        return None
    callbacks = state.get("stateful_callbacks") or {}
    is_stopped = callbacks.get(CONTROL_KEY, {}).get("args", {}).get("should_training_stop", False)
    step = state["global_step"]
    last_logs = [entry for entry in state["log_history"] if entry.get("step") == step]
    is_evaluated = any(name.startswith("eval_") for entry in last_logs for name in entry)
    return TrainerCheckpoint(
        path=str(folder),
        step=step,
        world_size=len(list(folder.glob(RANK_FILES))),
        layout=StepLayout(**callbacks[_LAYOUT_KEY]) if _LAYOUT_KEY in callbacks else None,
        is_stopped_early=is_stopped and is_evaluated and step < state["max_steps"],
    )


def find_checkpoint(requested: Any, output_dir: str) -> TrainerCheckpoint | None:
    """Return the checkpoint that `resume_from_checkpoint` selects, as rank 0 sees it. It is a collective."""
    if not requested:
        return None
    found: list[TrainerCheckpoint | None] = [None]
    if get_context().rank == 0:
        if requested is not True:
            found = [read_checkpoint(Path(requested))]
        if found[0] is None and (requested is True or _is_unfinished(requested, output_dir)):
            found = [_newest_checkpoint(output_dir)]
    broadcast_object_list(found)
    return found[0]


def require_checkpoint(requested: Any, output_dir: str) -> None:
    """Raise `StateUsageError` if the user has named a checkpoint. The caller has found nothing to continue from."""
    if requested and requested is not True and not _is_unfinished(requested, output_dir):
        raise StateUsageError(
            f"resume_from_checkpoint={requested!r} is missing, or isn't a complete checkpoint of Trainer. Pass a folder"
            " with a trainer_state.json, or True for the newest checkpoint in output_dir"
        )


def _is_unfinished(requested: Any, output_dir: str) -> bool:
    """Return whether an unreadable checkpoint may be the result of `get_last_checkpoint` after a failure."""
    folder = Path(requested).resolve()
    return folder.is_dir() and folder.parent == Path(output_dir).resolve() and folder.name.startswith("checkpoint-")


def _newest_checkpoint(output_dir: str) -> TrainerCheckpoint | None:
    folders = [path for path in Path(output_dir).glob("checkpoint-*") if path.name.partition("-")[2].isdecimal()]
    folders.sort(key=lambda path: int(path.name.partition("-")[2]), reverse=True)
    return next(filter(None, map(read_checkpoint, folders)), None)


def record_layout(state: Any, layout: StepLayout) -> None:
    """Make Trainer write the layout into its checkpoints."""
    state.stateful_callbacks[_LAYOUT_KEY] = asdict(layout)
