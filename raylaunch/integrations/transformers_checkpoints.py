"""Finds and reads the checkpoints of a `Trainer`, and has it write one before a planned change if State can't serve."""

from __future__ import annotations

import json
import os
import zipfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from accelerate.utils import broadcast_object_list
from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.trainer_callback import ExportableState

from raylaunch.context import get_context
from raylaunch.errors import PlannedExit, StateUsageError
from raylaunch.integrations.common import warn_once
from raylaunch.integrations.transformers_data import Layout

#: The key of the first layout in `TrainerState.stateful_callbacks`, which Trainer writes into its checkpoints.
_LAYOUT_KEY = "raylaunch"


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A complete checkpoint of Trainer."""

    path: str
    step: int
    epoch: float
    #: The number of ranks that have written it, or 0 if that is unknown.
    world_size: int
    #: The layout with which the training began, or None if a plain `trainer.train()` has written the checkpoint.
    layout: Layout | None
    #: Whether a callback has ended the training after an evaluation.
    is_stopped_early: bool


def read_checkpoint(folder: Path) -> Checkpoint | None:
    """Describe a checkpoint. Return None if it is missing or incomplete."""
    try:
        state = json.loads((folder / "trainer_state.json").read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None
    # Rank 0 writes trainer_state.json last, but doesn't wait for the files of the other ranks.
    if not all(zipfile.is_zipfile(file) for pattern in ("rng_state*.pth", "*.pt") for file in folder.glob(pattern)):
        return None
    callbacks = state.get("stateful_callbacks") or {}
    is_stopped = callbacks.get("TrainerControl", {}).get("args", {}).get("should_training_stop", False)
    step = state["global_step"]
    last_logs = [entry for entry in state["log_history"] if entry.get("step") == step]
    is_evaluated = any(name.startswith("eval_") for entry in last_logs for name in entry)
    return Checkpoint(
        path=str(folder),
        step=step,
        epoch=state["epoch"] or 0,
        world_size=len(list(folder.glob("rng_state*.pth"))),
        layout=Layout(**callbacks[_LAYOUT_KEY]) if _LAYOUT_KEY in callbacks else None,
        is_stopped_early=is_stopped and is_evaluated and step < state["max_steps"],
    )


def find_checkpoint(requested: Any, output_dir: str) -> Checkpoint | None:
    """Return the checkpoint that `resume_from_checkpoint` selects, as rank 0 sees it. It is a collective."""
    if not requested:
        return None
    found: list[Checkpoint | None] = [None]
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


def _newest_checkpoint(output_dir: str) -> Checkpoint | None:
    folders = [path for path in Path(output_dir).glob("checkpoint-*") if path.name.partition("-")[2].isdecimal()]
    folders.sort(key=lambda path: int(path.name.partition("-")[2]), reverse=True)
    return next(filter(None, map(read_checkpoint, folders)), None)


def record_layout(state: Any, layout: Layout) -> None:
    """Make Trainer write the layout into its checkpoints."""
    state.stateful_callbacks[_LAYOUT_KEY] = asdict(layout)


def export_callbacks(trainer: Any) -> dict[str, list[Any]]:
    """Return the states of the callbacks that are an `ExportableState`, by the names of their classes."""
    return {name: [callback.state() for callback in group] for name, group in _exportable_callbacks(trainer).items()}


def restore_callbacks(trainer: Any, states: Mapping[str, Any]) -> None:
    """Restore callbacks in place. Trainer would create new objects, to which the program has no reference."""
    for name, group in _exportable_callbacks(trainer).items():
        saved = states.get(name, [])
        saved = saved[-len(group) :] if isinstance(saved, list) else [saved]
        for callback, state in zip(group, saved, strict=False):
            # A callback may keep its state in the arguments of its constructor. Those of early stopping are settings.
            arguments = {} if isinstance(callback, EarlyStoppingCallback) else state.get("args", {})
            values = {key: value for key, value in arguments.items() if key in vars(callback)}
            for key, value in (values | state.get("attributes", {})).items():
                setattr(callback, key, value)


def _exportable_callbacks(trainer: Any) -> dict[str, list[Any]]:
    groups: dict[str, list[Any]] = {}
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, ExportableState):
            groups.setdefault(type(callback).__name__, []).append(callback)
    return groups


def warn_about_fallback(problem: str, args: Any) -> None:
    """Say once why State isn't used, and what follows from that."""
    if args.save_strategy == "no":
        interval = "save_strategy is 'no', so there is one only after a planned change"
    elif args.save_strategy == "steps":
        interval = f"save_steps is {args.save_steps:g}"
    else:
        interval = f"save_strategy is {args.save_strategy.value!r}"
    optimizer = " With save_only_model, the optimizer and the schedule begin anew." if args.save_only_model else ""
    warn_once(
        f"no snapshots are taken, because {problem}. Training resumes from Trainer's checkpoints in"
        f" {os.path.abspath(args.output_dir)} instead. A failure costs all steps since the last checkpoint"
        f" ({interval}), and samples may be repeated or skipped after a resume.{optimizer}",
        topic="fallback",
    )


class CheckpointSteps(TrainerCallback):  # type: ignore[misc]
    """Reports steps. Before a planned change, it makes Trainer save a checkpoint, and then raises `PlannedExit`."""

    def __init__(self, trainer: Any, *, layout: Layout, restores_callbacks: bool) -> None:
        self._trainer = trainer
        self._layout = layout
        self._restores_callbacks = restores_callbacks
        self._save_strategy = trainer.args.save_strategy
        self._must_leave = False

    def on_train_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        """Restore the callbacks, such as the counter of early stopping."""
        record_layout(state, self._layout)
        if self._restores_callbacks:
            restore_callbacks(self._trainer, state.stateful_callbacks)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step. Trainer saves a requested checkpoint after this call."""

        def save() -> None:
            control.should_save = True
            if args.save_strategy == "best":  # The result of an evaluation would decide whether to save.
                args.save_strategy = type(args.save_strategy)("steps")

        if state.global_step < state.max_steps:
            self._must_leave = not get_context().between_steps(state.global_step, state.max_steps, save)
        else:
            get_context().progress(state.global_step)

    def on_save(self, args: Any, *_: Any, **__: Any) -> None:
        """Wait until all ranks have written their files."""
        args.save_strategy = self._save_strategy
        self._trainer.accelerator.wait_for_everyone()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        """Leave. The log, the evaluation and the checkpoint of the last step, and of its epoch, are done by now."""
        if self._must_leave:
            raise PlannedExit

    on_epoch_begin = on_step_begin
