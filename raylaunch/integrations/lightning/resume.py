"""Brings a new process back to the point at which a snapshot was taken.

A snapshot is taken at a *boundary*: after a step with its validation and its checkpoints, and before the next batch is
fetched. A new process gets back to that boundary in three stages:

1. When the module and the optimizers exist, State is loaded, and the callbacks get their states, as from a checkpoint.
2. Lightning begins the saved epoch as if it were new. So `on_train_start` and `on_train_epoch_start` can set up the
   values that no checkpoint has, such as a temperature that depends on the epoch.
3. Before the first batch, the effects of these hooks on the saved state are undone, because the snapshot already
   includes them. The loop's counters, the loader's position and the random generators are restored.
"""

from __future__ import annotations

import pickle
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from raylaunch.integrations.lightning import contents, data, support
from raylaunch.integrations.lightning.resizing import Resizing
from raylaunch.state.generators import set_generators


@dataclass(kw_only=True)
class FitProgress:
    """The plain values of a snapshot. They are readable before the tensors are loaded."""

    global_step: int
    #: The state dict of Lightning's loop.
    loop: dict[str, Any]
    #: See `Fit.position`.
    position: dict[str, Any]
    #: See `contents.save_structure`.
    structure: dict[str, Any]
    #: The number of groups that each optimizer had before the hooks at the start of the epoch.
    group_counts: list[int]
    #: The random generators before those hooks.
    epoch_generators: dict[str, Any]
    #: The epoch in which the training loader was created.
    loader_epoch: int
    is_in_epoch: bool
    has_validated: bool
    #: See `support.has_stopped_early`.
    has_stopped_early: bool

    @staticmethod
    def unpickle(value: bytes) -> FitProgress:
        """Return the progress that State has saved. Like any checkpoint, the path of State must be trusted."""
        progress: FitProgress = pickle.loads(value)  # noqa: S301
        return progress


class Resume:
    """A resume that is under way. The constructor completes stage 1, after State has been loaded.

    Args:
        trainer: The `Trainer`.
        entry: The loaded contents of the entry "lightning".
        resizing: The adaptation to the present world size.
        skip_frozen: The modules whose frozen parameters State leaves out.
        default_writers: See `contents.load_extras`.
    """

    def __init__(
        self,
        trainer: Any,
        entry: dict[str, Any],
        *,
        resizing: Resizing,
        skip_frozen: Collection[str],
        default_writers: Collection[Any],
    ) -> None:
        self._trainer = trainer
        self._extras = entry["extras"]
        self._resizing = resizing
        self._default_writers = default_writers
        progress = FitProgress.unpickle(entry["progress"])
        self.progress = progress
        self._is_same_size = progress.position["ranks"] == resizing.ranks
        if not self._is_same_size:
            progress.position = trainer.strategy.broadcast(progress.position)
        resizing.scale_counters(progress.loop, saved_ranks=progress.position["ranks"])
        self._backup = contents.Backup(trainer, skip_frozen=skip_frozen)
        contents.load_extras(trainer, self._extras, default_writers=default_writers)
        # A loader that is reloaded depends on the epoch of its creation.
        epochs = trainer.fit_loop.epoch_progress.current
        epochs.processed = progress.loader_epoch
        epochs.completed = progress.loader_epoch

    def on_train_start(self) -> None:
        """Restore the loop's counters. If that were done earlier, a complete training would skip `on_train_end`."""
        trainer = self._trainer
        self._load_counters()
        should_stop = self.progress.has_stopped_early or support.is_out_of_time(trainer)
        trainer.should_stop = trainer.strategy.broadcast(should_stop)  # Each rank has its own clock.

    def position_loader(self, batches: data.Batches) -> None:
        """Let the loader continue with the batch after the snapshot."""
        progress = self.progress
        if progress.is_in_epoch or not self._trainer.reload_dataloaders_every_n_epochs:
            batches.check(data.Order(**progress.position["order"]))
        if progress.is_in_epoch:
            finished = progress.loop[support.BATCH_PROGRESS]["current"]["completed"]
            batches.resume(progress.position, finished=finished)
        else:
            batches.resume_between_epochs(progress.position)

    def rewind_to_start_of_epoch(self) -> None:
        """Prepare for stage 2, in which the hooks at the start of the saved epoch run again."""
        # The hooks may add the groups of this epoch again, which an optimizer refuses if it has them.
        for optimizer, count in zip(self._trainer.optimizers, self.progress.group_counts, strict=True):
            del optimizer.param_groups[count:]
        if self._is_same_size:
            set_generators(self.progress.epoch_generators)

    def finish(self) -> None:
        """Undo the effects of the hooks that have run since State was loaded. This is stage 3."""
        self._backup.restore()
        contents.load_structure(self._trainer, self.progress.structure)
        contents.load_extras(self._trainer, self._extras, default_writers=self._default_writers)
        if self.progress.is_in_epoch:
            self._load_counters()
            self._resizing.set_accumulation(self.progress.position["batches_per_step"])

    def _load_counters(self) -> None:
        fit_loop = self._trainer.fit_loop
        fit_loop.load_state_dict(self.progress.loop)
        # In its own restart, Lightning skips hooks and schedulers, and repairs counters that are exact here.
        for loop in (fit_loop, fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
            loop.on_iteration_done()
