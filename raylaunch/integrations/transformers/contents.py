"""The parts of a training that State saves besides the tensors: Trainer's state, its sums, and the callbacks."""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from transformers import EarlyStoppingCallback
from transformers.trainer_callback import ExportableState

from raylaunch.context import get_context
from raylaunch.integrations.transformers.checkpoints import TrainerCheckpoint
from raylaunch.integrations.transformers.data import StepLayout

#: The key of the pickled `TrainerProgress` in `SavedState.values`.
PROGRESS_KEY = "progress._pickled"


@dataclass(kw_only=True)
class TrainerProgress:
    """Everything that one rank saves besides the model, the optimizer, the scheduler and the scaler."""

    #: The fields of `TrainerState`.
    fields: dict[str, Any]
    callbacks: dict[str, list[Any]]
    sums: dict[str, Any]
    world_size: int
    layout: StepLayout
    #: The step at which the sum of all losses began.
    first_step: int
    steps_per_epoch: int
    #: See `SampleOrder.generators`. None means that the next epoch hasn't begun.
    order_generators: dict[str, Any] | None
    #: Whether the persistent workers of the evaluation have been started.
    has_evaluated: bool
    #: Whether a callback has ended the training after an evaluation.
    is_stopped_early: bool
    #: If a callback has ended the training, the id of that run.
    stopped_in_run: str | None
    #: The global random generators at the end of the training, for the code that follows. None before the end.
    final_generators: dict[str, Any] | None

    @staticmethod
    def unpickle(data: bytes) -> TrainerProgress:
        """Return the progress that a State has saved."""
        progress: TrainerProgress = pickle.loads(data)  # noqa: S301 - State unpickles its checkpoints too
        return progress

    @property
    def step(self) -> int:
        """The number of finished steps."""
        return int(self.fields["global_step"])

    def is_stopped(self) -> bool:
        """Return whether a callback's decision to stop still holds. A limit on time, say, holds only for its run."""
        context = get_context()
        is_restart = context.generation > 1 or context.restart_count > 0  # torchrun may give all runs the same id.
        return self.is_stopped_early or (is_restart and self.stopped_in_run == context.run_id)


@dataclass(frozen=True, kw_only=True)
class Start:
    """Where training begins: at the saved `progress`, or at the user's `checkpoint`, or with neither at step 0."""

    #: The layout with which the training has begun.
    layout: StepLayout
    progress: TrainerProgress | None = None
    #: Whether `progress` comes from a snapshot of this run, and not from a checkpoint of State.
    in_memory: bool = False
    checkpoint: TrainerCheckpoint | None = None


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
