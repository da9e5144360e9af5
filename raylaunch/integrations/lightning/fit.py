"""One call of `Trainer.fit` under `Snapshots`: chooses the starting point, and saves between the steps.

Training starts from State (resume.py), from the user's checkpoint, which Lightning loads itself, or from scratch. In
the last two cases, State is created at the first boundary between two steps. If State can't serve the program, a
`Fallback` takes its place, at the start or at a later boundary.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from raylaunch.errors import PlannedExit, StateUsageError
from raylaunch.integrations import common
from raylaunch.integrations.lightning import contents, support
from raylaunch.integrations.lightning.fallback import Fallback, read_index
from raylaunch.integrations.lightning.files import CheckpointNames
from raylaunch.integrations.lightning.loader import Loaders
from raylaunch.integrations.lightning.resizing import Resizing
from raylaunch.integrations.lightning.resume import FitProgress, Resume
from raylaunch.integrations.lightning.support import is_a, lacks, wrap_method
from raylaunch.state import SavedState, State
from raylaunch.state.driven import DrivenState
from raylaunch.state.generators import get_generators, preserve_cpu_generators

#: The key under which a Lightning checkpoint has the position in the data.
CHECKPOINT_KEY = "raylaunch"


class Fit:
    """Saves and resumes one call of `fit`. It is created in the hook `setup`, and must be closed by `release`."""

    def __init__(self, trainer: Any, path: str, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._path = path
        self._options = options
        self._undo = contextlib.ExitStack()
        self._resizing = Resizing(trainer, self._undo)
        self.loaders = Loaders(trainer, self._resizing)
        self._files = CheckpointNames(trainer, path)
        self._default_writers = [
            callback for callback in trainer.callbacks if is_a(callback, "ModelCheckpoint") and callback.dirpath is None
        ]

        # The starting point.
        self._saved: SavedState | None = None
        #: The progress in `_saved`, unless the user's checkpoint or the fallback is used instead.
        self._saved_progress: FitProgress | None = None
        #: The resume from State, until the training has got back to the saved boundary.
        self._resume: Resume | None = None
        #: The user's checkpoint, and the position in it if training continues from there.
        self._user_path: Any = None
        self._user_position: dict[str, Any] | None = None

        # Saving, either with State or with the fallback.
        self._fallback: Fallback | None = None
        self._state: DrivenState | None = None
        self._steps: Iterator[int] | None = None
        self._entry = contents.ComputedEntry(self._compute_entry)
        self._optimizers: list[Any] = []
        self._first_group_counts: list[int] = []

        # The place in the loop. `FitProgress` describes the values of the epoch.
        self._is_in_epoch = False
        self._group_counts: list[int] = []
        self._epoch_generators: dict[str, Any] = {}
        #: The value of `global_step` at the last boundary, or None before the first batch.
        self._boundary_step: int | None = None
        self._has_optimized = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave this object out of a pickled `Trainer`, which the spawned workers of a loader may get."""
        return type(None), ()

    # -- the start ---------------------------------------------------------------------------------------------------

    def set_up(self) -> None:
        """Look for saved progress, and connect to Lightning. The module may create its loader right after this."""
        trainer = self._trainer
        self._saved = State.peek(self._path)
        try:
            index = read_index(trainer, self._path)
        except Exception:  # A run that has a snapshot outlives an outage of the storage, whatever error that causes.
            if self._saved is None or not self._saved.in_memory:
                raise
            index = trainer.strategy.broadcast(None)
        if reason := support.problem_of_trainer(trainer) or (index["reason"] if index else ""):
            self._fall_back(reason, index=index)
            if self._saved is not None and index is None:
                common.warn_once(f"the fallback can't load the state of step {self._saved.step}", topic="unused state")
        elif self._saved is not None:
            if "lightning.progress" not in self._saved.values:
                raise StateUsageError(f"{self._path} has the State of another program. Give Snapshots another path")
            self._saved_progress = FitProgress.unpickle(self._saved.values["lightning.progress"])
            self._resizing.adapt(self._saved_progress.position)

        self._wrap(trainer.strategy, "process_dataloader", Fit._process_loader)
        self._wrap(trainer, "save_checkpoint", Fit._save_checkpoint)
        if not lacks(trainer, *support.CONNECTOR_NAMES):
            self._wrap(self._connector, "resume_start", Fit._choose_start)
        if not lacks(trainer, support.ADVANCE):
            self._wrap(trainer.fit_loop.epoch_loop, "advance", Fit._advance)

    def _wrap(self, owner: Any, name: str, method: Callable[..., Any]) -> None:
        # Unlike a bound method, a partial function can be unpickled without this object.
        wrap_method(self._undo, owner, name, functools.partial(method, self))

    @property
    def _connector(self) -> Any:
        return self._trainer._checkpoint_connector  # noqa: SLF001 - see `support.CONNECTOR_NAMES`

    def _choose_start(self, resume_start: Callable[..., None], user_path: Any = None, **user_options: Any) -> None:
        """Load the user's checkpoint, unless there is newer progress. Lightning calls this in every `fit`."""
        connector = vars(self._connector)

        def load(path: Any, **options: Any) -> int:
            resume_start(path, **(user_options | options))
            return int(connector["_loaded_checkpoint"].get("global_step", 0))

        if self._fallback is not None:
            self._fallback.resume(load, user_path)
            return
        self._user_path = user_path
        saved = None
        if self._saved is not None and self._saved_progress is not None:
            saved = replace(self._saved, step=self._saved_progress.global_step)
        has_snapshot = saved is not None and saved.in_memory
        # The frozen parameters that State leaves out may come from the user's checkpoint.
        needs_weights = bool(self._skip_frozen())
        checkpoint_step = load(None if has_snapshot and not needs_weights else user_path)
        checkpoint = connector["_loaded_checkpoint"]
        if common.prefers_state(saved, checkpoint_step):
            if checkpoint and needs_weights:
                self._trainer.strategy.load_model_state_dict(checkpoint, strict=False)
            connector.update(_loaded_checkpoint={}, _ckpt_path=None)
            if self._trainer.strategy.restore_checkpoint_after_setup:
                self._load_state()
        elif checkpoint:
            self._saved_progress = None
            self._start_from(checkpoint)

    def _start_from(self, checkpoint: dict[str, Any]) -> None:
        """Prepare for Lightning's own resume from the user's checkpoint."""
        position = checkpoint.get(CHECKPOINT_KEY)
        self._user_position = {}
        if position is None:
            return
        resizing = self._resizing
        is_same_size = position["ranks"] == resizing.ranks
        can_adapt = position["path"] == self._path and (self.loaders.training is None or is_same_size)
        if resizing.first_order is None and can_adapt:
            resizing.adapt(position)
        if resizing.first_order is not None or is_same_size:
            self._user_position = position
            resizing.scale_counters(checkpoint["loops"]["fit_loop"], saved_ranks=position["ranks"])
        else:
            self._user_position = {"ranks": position["ranks"]}
            common.warn_once(
                f"ckpt_path was written by {position['ranks']} ranks, and there are {resizing.ranks} now."
                " accumulate_grad_batches isn't adapted to that checkpoint, so check that the global batch is the"
                " intended one",
                topic="size of the checkpoint",
            )

    def on_fit_start(self) -> None:
        """Load State, now that the optimizers exist. Some strategies read the user's checkpoint only after this."""
        self._first_group_counts = self._count_groups()
        if self._saved_progress is not None and not self._trainer.strategy.restore_checkpoint_after_setup:
            self._load_state()

    def _load_state(self) -> None:
        trainer = self._trainer
        assert self._saved_progress is not None
        contents.load_structure(trainer, self._saved_progress.structure)
        self._create_state(first_step=0)
        if not self._entry.held:
            raise StateUsageError(f"the saved state in {self._path} has disappeared or is damaged. Choose another path")
        self._resume = Resume(
            trainer,
            self._entry.held,
            resizing=self._resizing,
            skip_frozen=self._skip_frozen(),
            default_writers=self._default_writers,
        )
        # If the newest state was damaged, the loaded progress is older than `_saved_progress`.
        progress = self._resume.progress
        self._first_group_counts = progress.structure["first_group_counts"]
        self.loaders.has_validated = progress.has_validated
        self._files.replace_lost(self._undo, resumed_step=progress.global_step)
        support.override(self._undo, trainer, "num_sanity_val_steps", 0)

    def _create_state(self, *, first_step: int) -> None:
        trainer = self._trainer
        self._optimizers = list(trainer.optimizers)
        entries = {"model": trainer.lightning_module, "lightning": self._entry}
        entries |= {f"optimizer{number}": optimizer for number, optimizer in enumerate(self._optimizers)}
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            entries["scaler"] = scaler
        options = self._options | {"skip_frozen": self._skip_frozen()}
        self._state = DrivenState(
            entries, restored_properties=contents.RESTORED_PROPERTIES, path=self._path, first_step=first_step, **options
        )

    def _skip_frozen(self) -> list[str]:
        return [*self._options["skip_frozen"], *contents.peft_keys(self._trainer.lightning_module)]

    def on_train_start(self) -> None:
        """Begin to count the steps of manual optimization, and restore the loop's counters."""
        trainer = self._trainer
        if not trainer.lightning_module.automatic_optimization:
            for optimizer in trainer.optimizers:
                # `global_step` doesn't count the steps of an optimizer that is used without Lightning's wrapper.
                if hasattr(optimizer, "register_step_post_hook"):
                    self._undo.enter_context(optimizer.register_step_post_hook(self._after_optimizer_step))
        if self._resume is not None:
            vars(self._connector)["_ckpt_path"] = self._user_path  # `ModelCheckpoint` never deletes this file.
            self._resume.on_train_start()

    def on_train_epoch_start(self) -> None:
        """Prepare a resumed epoch. The other callbacks and the module get this hook afterwards."""
        resume = self._resume
        if resume is not None:
            if self.loaders.batches is not None:
                resume.position_loader(self.loaders.batches)
            if resume.progress.is_in_epoch:
                resume.rewind_to_start_of_epoch()
            else:
                self._finish_resume()
                self._begin_steps()
        self._group_counts = self._count_groups()
        self._epoch_generators = get_generators()
        self._is_in_epoch = True

    def _finish_resume(self) -> None:
        if self._resume is not None:
            self._resume.finish()
        self._resume = None

    def _count_groups(self) -> list[int]:
        return [len(getattr(optimizer, "param_groups", ())) for optimizer in self._trainer.optimizers]

    # -- the data ----------------------------------------------------------------------------------------------------

    def _process_loader(self, process: Callable[[Any], Any], loader: Any) -> Any:
        if self._fallback is not None:
            return process(loader)
        return self.loaders.process(process, loader)

    def position(self) -> dict[str, Any] | None:
        """Return the order of the data and the size of a step, as plain values. None: the loader isn't served."""
        if self.loaders.batches is None or self._fallback is not None:
            return None
        return {
            **self.loaders.batches.position(is_in_epoch=self._is_in_epoch),
            "path": self._path,
            "ranks": self._resizing.ranks,
            "batches_per_step": self._trainer.accumulate_grad_batches * self._resizing.ranks,
        }

    # -- the steps ---------------------------------------------------------------------------------------------------

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        if self._fallback is None:
            self._prepare_batch(fetcher)
        self.before_batch()
        advance(fetcher)

    def _prepare_batch(self, fetcher: Any) -> None:
        """Check and position the loader, before the first batch of this process and of each epoch."""
        self._finish_resume()
        finished = self._trainer.fit_loop.epoch_loop.batch_progress.current.completed
        is_first = self._boundary_step is None
        if finished and not is_first:
            return
        if problem := self.loaders.problem() or support.problem_of_training(self._trainer, fetcher):
            self._fall_back(problem, index=None)
            return
        batches = self.loaders.batches
        assert batches is not None
        self._resizing.adapt_to_epoch(batches)
        if not is_first:
            return
        if self._user_position is not None:
            is_own = self._user_position.get("path") == self._path
            batches.resume_from_checkpoint(self._user_position, finished=finished, is_own=is_own)
        if batches.is_stale:
            with preserve_cpu_generators():
                iter(fetcher)
        fetcher.fetched = finished
        self._resizing.warn_about_world_sizes()

    def before_batch(self) -> None:
        """If a step has ended, save as far as that is due, and leave before a planned change."""
        trainer = self._trainer
        is_first = self._boundary_step is None
        if not (is_first or self._has_optimized or trainer.global_step != self._boundary_step):
            return
        self._boundary_step = trainer.global_step
        self._has_optimized = False
        if self._state is not None and list(trainer.optimizers) != self._optimizers:
            self._fall_back("the program has replaced its optimizers", index=None)
        if self._fallback is not None:
            if not self._fallback.between_steps():
                raise PlannedExit
        elif self._steps is not None:
            if not is_first:  # Otherwise, the step has begun at the start of the epoch.
                next(self._steps)
        elif self._state is not None or not trainer.fit_loop.epoch_loop.restarting:
            self._begin_steps()  # After Lightning's own restart, the first step is no boundary: validation may be due.

    def _begin_steps(self) -> None:
        trainer = self._trainer
        if self._state is None:
            # The user's checkpoint has won, so whatever State has saved must count as older.
            outdated_step = -1 if self._saved is None else self._saved.step
            self._create_state(first_step=max(trainer.global_step, outdated_step + 1))
            self._entry.held = None
        assert self._state is not None
        self._steps = self._state.steps_until_closed(expected_total=self._resizing.expected_steps())
        next(self._steps)
        self._entry.held = None

    def _after_optimizer_step(self, *_: Any) -> None:
        self._has_optimized = True

    def _compute_entry(self) -> dict[str, Any]:
        trainer = self._trainer
        position = self.position()
        assert position is not None
        progress = FitProgress(
            global_step=trainer.global_step,
            loop=trainer.fit_loop.state_dict(),
            position=position,
            structure=contents.save_structure(trainer, first_group_counts=self._first_group_counts),
            group_counts=self._group_counts,
            epoch_generators=self._epoch_generators,
            loader_epoch=self.loaders.epoch,
            is_in_epoch=self._is_in_epoch,
            has_validated=self.loaders.has_validated,
            has_stopped_early=support.has_stopped_early(trainer),
        )
        return {"progress": pickle.dumps(progress), "extras": contents.save_extras(trainer)}

    # -- the fallback and the end ------------------------------------------------------------------------------------

    def _fall_back(self, reason: str, *, index: dict[str, Any] | None) -> None:
        """Continue with Lightning's checkpoints. The first of them takes over the progress that State has."""
        has_progress = self._state is not None
        self._abort_state()
        self._fallback = Fallback(
            self._trainer,
            self._path,
            reason=reason,
            index=index,
            save_every=self._options["save_every"],
            keep=self._options["keep"],
        )
        if has_progress:
            self._fallback.save()

    def _save_checkpoint(
        self, save: Callable[..., None], filepath: Any, weights_only: bool | None = None, *args: Any, **options: Any
    ) -> None:
        if self._fallback is None:
            self._files.record(filepath)
        save(filepath, weights_only, *args, **options)
        if self._fallback is not None and not weights_only:
            self._fallback.record(filepath)

    def on_train_end(self) -> None:
        """Save the final state. The other hooks of this name run afterwards, and run again in a rerun."""
        self._is_in_epoch = False
        if self._fallback is not None:
            self._fallback.complete()
            return
        if self._resume is not None:
            if self._resume.progress.has_stopped_early:
                advice = "It has stopped early, which is final"
            else:
                advice = "To train longer, raise max_epochs, max_steps or max_time"
            self._finish_resume()
            common.warn_once(
                f"the training in {self._path} is already complete, after {self._trainer.global_step} steps. {advice}."
                " To begin again, choose another path",
                topic=f"complete {self._path}",
            )
        elif self._state is None and self.loaders.batches is not None:
            self._begin_steps()
        if self._state is not None:
            self._trainer.strategy.barrier()  # State waits only briefly, and rank 0 may be slow at an epoch's end.
            self._state.close()
            self._state = None

    def release(self) -> None:
        """Disconnect from Lightning, and release State without saving."""
        self._undo.close()
        self._abort_state()

    def _abort_state(self) -> None:
        if self._state is not None:
            self._state.abort()
        self._state = None
        self._steps = None
