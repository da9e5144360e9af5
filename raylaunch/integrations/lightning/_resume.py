"""Returns a restarted rank to the point in Lightning's loop at which a snapshot was taken.

Snapshots are taken at step boundaries (see _fit.py), usually in the middle of an epoch. `FitHandler` uses a
`PendingResume` to return to such a boundary in three stages:

1. Once the module and the optimizers exist, the State is loaded, and the callbacks' states are restored.
2. Lightning begins the saved epoch as if it were new. The user's `on_train_start` and `on_train_epoch_start` hooks
   run again, and can set values that no checkpoint contains, such as a temperature that depends on the epoch.
3. Before the first batch, any changes that these hooks made to the restored state are undone, because the snapshot
   already includes them. The loop's counters, the loader's position and the random generators are restored.
"""

from __future__ import annotations

import io
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

from raylaunch.integrations._metrics import find_metrics, load_metrics
from raylaunch.integrations._starting_point import is_restart_of
from raylaunch.integrations.lightning import _contents, _data, _support
from raylaunch.integrations.lightning._resizing import WorldSizeAdapter
from raylaunch.state._framework import CheckpointUnpickler, set_generator_states


@dataclass(kw_only=True)
class FitProgress:
    """The position of training at a snapshot. It is pickled, and can be read before the tensors are loaded."""

    global_step: int
    #: The state dict of Lightning's loop.
    loop: dict[str, Any]
    #: The result of `FitHandler.data_position`.
    position: dict[str, Any]
    #: The result of `contents.save_structure`.
    structure: dict[str, Any]
    #: The number of parameter groups of each optimizer before the `on_train_epoch_start` hooks ran.
    group_counts: list[int]
    #: The states of the global random generators before the `on_train_epoch_start` or `on_train_end` hooks ran.
    epoch_generators: dict[str, Any]
    #: The epoch in which the training loader was created.
    loader_epoch: int
    #: Whether an epoch had begun. This is False in the final state, which is saved after the last epoch.
    is_in_epoch: bool
    #: Whether any validation batch had run.
    has_validated: bool
    #: Whether `EarlyStopping` had stopped the training.
    has_stopped_early: bool
    #: The ID of the run in which the program had set `should_stop`, or None.
    stopped_in_run: str | None
    #: If a stop has cut the last epoch short, the values of the fields with which a later run continues that epoch.
    unfinished_epoch: dict[str, Any]
    #: The rows of the training data, on rank 0.
    data_digest: dict[str, Any]
    #: The ID of the run that has saved the progress, and the result of `identify_request` in that run.
    run_id: str | None = None
    request: str | None = None
    #: Rank 0's seed for torch at each start of `fit` (see `state/_checks/experiment/seeds.py`).
    seeds: tuple[int, ...] = ()

    @staticmethod
    def unpickle(value: bytes) -> FitProgress:
        """Unpickle saved progress. As with any checkpoint, the data must come from a trusted path."""
        saved = CheckpointUnpickler(io.BytesIO(value)).load()
        # Only the fields are saved, so that this class can move.
        return FitProgress(**saved)


def reopened_loop(trainer: Any) -> dict[str, Any]:
    """Return the state dict of a loop that has ended, with the counters of its last step boundary."""
    loop: dict[str, Any] = trainer.fit_loop.state_dict()
    batches = loop[_support.BATCH_PROGRESS]
    batches["is_last_batch"] = False
    # The gradients of an incomplete step aren't saved, so its batches must be repeated.
    unused_batches = batches["current"]["completed"] % trainer.accumulate_grad_batches
    for scope in ("total", "current"):
        batches[scope] = dict.fromkeys(batches[scope], batches[scope]["completed"] - unused_batches)
        loop["epoch_progress"][scope]["processed"] -= 1
        loop["epoch_progress"][scope]["completed"] -= 1
    return loop


class PendingResume:
    """A resume that is under way. The constructor completes stage 1, after State has been loaded.

    Args:
        trainer: The `Trainer`.
        entry: The loaded contents of the State entry "lightning".
        size_adapter: Adapts the Trainer to the current world size.
        skip_frozen: The modules whose frozen parameters aren't saved.
        callbacks_without_dirpath: The `ModelCheckpoint` callbacks that the user created without a `dirpath`.
    """

    def __init__(
        self,
        trainer: Any,
        entry: dict[str, Any],
        *,
        size_adapter: WorldSizeAdapter,
        skip_frozen: Collection[str],
        callbacks_without_dirpath: Collection[Any],
    ) -> None:
        self._trainer = trainer
        self._extras = entry["extras"]
        self._size_adapter = size_adapter
        self._callbacks_without_dirpath = callbacks_without_dirpath

        _contents.share_items_of_rank_0(trainer, self._extras["checkpoint"])
        self._backup = _contents.ModelBackup(trainer, skip_frozen=skip_frozen)
        _contents.load_extras(trainer, self._extras, callbacks_without_dirpath=callbacks_without_dirpath)

        progress = FitProgress.unpickle(entry["progress"])
        is_stopped = progress.has_stopped_early or is_restart_of(progress.stopped_in_run)
        # Each rank has its own clock, so rank 0 decides.
        self.should_stop = trainer.strategy.broadcast(is_stopped or _support.is_out_of_time(trainer))
        if not self.should_stop and not _support.has_reached_max_steps(trainer, step=progress.global_step):
            progress = replace(progress, **progress.unfinished_epoch)
        self.progress = progress
        self._is_same_size = progress.position["ranks"] == size_adapter.world_size
        if not self._is_same_size:
            # To redistribute the batches, all ranks must use the same order. Take rank 0's.
            progress.position = trainer.strategy.broadcast(progress.position)
        size_adapter.scale_counters(progress.loop, saved_world_size=progress.position["ranks"])

        # With `reload_dataloaders_every_n_epochs`, the loader may depend on the epoch. Let Lightning create the loader
        # in its original epoch. `on_train_start` then sets the real counters.
        epoch = progress.loader_epoch
        if 0 < trainer.max_epochs <= epoch:
            epoch = trainer.max_epochs - 1  # Lightning would skip the whole loop, including `on_train_start`.
        epoch_counters = trainer.fit_loop.epoch_progress.current
        epoch_counters.processed = epoch
        epoch_counters.completed = epoch

    def on_train_start(self) -> None:
        """Restore the loop's counters, the validation loader, and any stop that still applies.

        If the counters were restored earlier, Lightning would skip `on_train_end` for a completed training run.
        """
        trainer = self._trainer
        if self.progress.has_validated:
            # Until this loader exists, `ModelCheckpoint` of Lightning 2.6 doesn't wait for a validation, and ranks a
            # model by the old score. In the stage of the sanity check, creating the loader doesn't delay its reload.
            trainer.sanity_checking = True
            trainer.fit_loop.epoch_loop.val_loop.setup_data()
            trainer.training = True
        self._load_counters()
        trainer.should_stop = self.should_stop

    def position_loader(self, batch_sampler: _data.ResumableBatchSampler) -> None:
        """Make the loader continue with the first batch after the snapshot."""
        progress = self.progress
        if progress.is_in_epoch or not self._trainer.reload_dataloaders_every_n_epochs:
            batch_sampler.check_compatible(_data.BatchOrder(**progress.position["order"]))
        if progress.is_in_epoch:
            finished_batches = progress.loop[_support.BATCH_PROGRESS]["current"]["completed"]
            batch_sampler.resume(progress.position, finished_batches=finished_batches)
        else:
            batch_sampler.resume_between_epochs(progress.position)

    def rewind_to_start_of_epoch(self) -> None:
        """Prepare for stage 2, in which the hooks at the start of the saved epoch run again."""
        # The hooks may add this epoch's parameter groups again. Remove them, because an optimizer rejects duplicates.
        for optimizer, count in zip(self._trainer.optimizers, self.progress.group_counts, strict=True):
            del optimizer.param_groups[count:]
        if self._is_same_size:
            set_generator_states(self.progress.epoch_generators)

    def finish(self) -> None:
        """Undo the effects of the hooks that have run since State was loaded. This is stage 3."""
        self._backup.restore()
        _contents.load_structure(self._trainer, self.progress.structure)
        _contents.load_extras(self._trainer, self._extras, callbacks_without_dirpath=self._callbacks_without_dirpath)
        metrics = find_metrics(self._trainer.lightning_module, owners=self._trainer.callbacks)
        load_metrics(metrics, self._extras["metrics"], is_resized=not self._is_same_size)
        if self.progress.is_in_epoch:
            self._load_counters()
            self._size_adapter.set_accumulation(self.progress.position["batches_per_step"])

    def _load_counters(self) -> None:
        fit_loop = self._trainer.fit_loop
        fit_loop.load_state_dict(self.progress.loop)
        # Loading puts the loops into their "restarting" mode, in which Lightning skips hooks and scheduler steps, and
        # adjusts counters. A snapshot's counters are already exact, so leave that mode.
        for loop in (fit_loop, fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
            loop.on_iteration_done()
