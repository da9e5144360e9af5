"""Saves and resumes one call of `Trainer.fit`. The `Snapshots` callback creates a `FitHandler` in every rank.

Training has three possible starting points:

- A saved State. The handler loads it as soon as the optimizers exist, and _resume.py does the rest.
- The user's checkpoint, that is, the `ckpt_path` argument of `fit`. Lightning loads this checkpoint itself.
- Nothing, in which case training starts from scratch.

The handler saves only at a *step boundary*: after an optimizer step, including any validation and checkpoints that
follow it, and before the next batch is fetched. Lightning has no hook there, so the handler wraps the epoch loop's
`advance` method. At each boundary, it advances State's step iterator, which takes a snapshot or writes a checkpoint
when one is due. If no State was loaded, the handler creates the State at the first boundary.

Lightning calls the handler in this order: `set_up`, `_choose_starting_point`, `on_fit_start`, `on_train_start`, then
`on_train_epoch_start` for each epoch and `_advance` for each batch, and finally `on_train_end` and `release`. Some
strategies call `_choose_starting_point` after `on_fit_start`.

If State turns out not to support the program, at the start or at a later boundary, a `CheckpointFallback` takes over.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raylaunch._client import Client, StateAction, can_resize
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations import _calls
from raylaunch.integrations._attributes import missing_attributes
from raylaunch.integrations._common import refuse_mistake, warn_once
from raylaunch.integrations._fallback import (
    SETTINGS_KEY,
    check_fallback_model,
    check_fallback_settings,
    refuse_outside_parameters,
)
from raylaunch.integrations._pretrained import pretrained_keys
from raylaunch.integrations._starting_point import (
    announce_abandoned_copy,
    announce_skip,
    is_new_choice,
    is_restart_of,
    prefers_state,
    warn_if_policy_is_ignored,
    warn_if_request_is_superseded,
)
from raylaunch.integrations.lightning import _contents, _support
from raylaunch.integrations.lightning._experiment import check_data, check_skipped_training
from raylaunch.integrations.lightning._fallback import CheckpointFallback, read_index
from raylaunch.integrations.lightning._files import CheckpointNames, identify_request, is_last_checkpoint
from raylaunch.integrations.lightning._loader import LoaderTracker
from raylaunch.integrations.lightning._resizing import WorldSizeAdapter
from raylaunch.integrations.lightning._resume import FitProgress, PendingResume, reopened_loop
from raylaunch.integrations.lightning._support import find_callbacks, wrap_method
from raylaunch.state import SavedState
from raylaunch.state._framework import (
    FIRST_STEPS,
    DrivenState,
    Seed,
    Table,
    describe_model,
    get_generator_states,
    is_new_run,
    preserve_cpu_generators,
    read_seed,
    read_settings,
    saved_time,
    set_generator_states,
    with_seed,
    without_changed_split,
)

if TYPE_CHECKING:
    from torch.optim import Optimizer

#: The key under which the position in the data is stored in a Lightning checkpoint.
CHECKPOINT_KEY = "raylaunch"


class FitHandler:
    """Saves and resumes one call of `fit`. The creator must call `set_up` first, and `release` at the end."""

    def __init__(self, trainer: Any, path: str, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._path = path
        self._state_options = options
        #: Closing this stack reverts every method and setting of the Trainer that the handler has replaced.
        self._undo = contextlib.ExitStack()
        self._size_adapter = WorldSizeAdapter(trainer, self._undo, options)
        self.loaders = LoaderTracker(trainer, self._size_adapter, ignored=options["ignore_warnings"])
        self._checkpoint_names = CheckpointNames(trainer, path)
        self._callbacks_without_dirpath = [
            callback for callback in find_callbacks(trainer, "ModelCheckpoint") if callback.dirpath is None
        ]

        # The starting point.
        self._saved_state: SavedState | None = None
        #: The progress in `_saved_state`, or None if training doesn't resume from State.
        self._saved_progress: FitProgress | None = None
        #: The resume in progress. It becomes None when training has returned to the saved step boundary.
        self._resume: PendingResume | None = None
        self._user_ckpt_path: Any = None
        #: `FitProgress` documents this attribute.
        self._request: str | None = None
        #: The data position in the user's checkpoint, or None if training doesn't resume from that checkpoint.
        #: The dict is empty if the checkpoint was written without `Snapshots`.
        self._user_position: dict[str, Any] | None = None
        self._seed: Seed = trainer.strategy.broadcast(read_seed())

        # Saving, either with State or with the fallback.
        self._fallback: CheckpointFallback | None = None
        self._state: DrivenState | None = None
        self._steps: Iterator[int] | None = None
        self._entry = _contents.ComputedEntry(self._compute_entry)
        self._optimizers: list[Optimizer] = []
        #: The schedulers from `configure_optimizers` are entries, so that State can compare their hyperparameters.
        self._scheduler_entries: dict[str, Any] = {}
        self._program_settings: dict[str, Any] = {}
        self._model_rows: Table | None = None
        self.fallback_settings: dict[str, Any] = {"world_size": trainer.world_size}
        #: The number of parameter groups that each optimizer had when training began.
        self._first_group_counts: list[int] = []

        # The current position in Lightning's loop. `FitProgress` documents the first four attributes.
        self._is_in_epoch = False
        self._group_counts: list[int] = []
        self._epoch_generators: dict[str, Any] = {}
        self.unfinished_epoch: dict[str, Any] = {}
        #: The value of `global_step` at the last boundary, or None before the first batch.
        self._boundary_step: int | None = None
        #: With manual optimization, whether an optimizer has stepped since the last boundary.
        self._has_optimized = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the handler as None. A loader's spawned workers may receive a pickled copy of the `Trainer`."""
        return type(None), ()

    @property
    def has_trained(self) -> bool:
        """Whether this call of `fit` has reached a batch."""
        return self._boundary_step is not None

    # -- the start ---------------------------------------------------------------------------------------------------

    def set_up(self) -> None:
        """Look for saved progress, and wrap Lightning's methods.

        This must happen in the `setup` hook, because the user's module may create its loader immediately afterwards.
        """
        trainer = self._trainer
        self._saved_state = DrivenState.peek(self._path)
        try:
            index = read_index(trainer, self._path)
        except Exception:
            # A snapshot lets the run continue during a storage outage, which can raise errors of any type.
            if self._saved_state is None or not self._saved_state.in_memory:
                raise
            index = trainer.strategy.broadcast(None)  # The other ranks are waiting for rank 0 in `read_index`.

        reason = _support.trainer_fallback_reason(trainer)
        if reason is None and index:
            reason = index["reason"]  # A training run that has used the fallback once keeps using it.
        if reason:
            self._fall_back(reason, index=index)
            if self._saved_state is not None and index is None:
                warn_once(f"the fallback can't load the state of step {self._saved_state.step}", topic="unused state")
        elif self._saved_state is not None:
            if "lightning.progress" not in self._saved_state.values:
                raise StateError(f"{self._path} has the State of another program. Give Snapshots another path")
            self._saved_progress = FitProgress.unpickle(self._saved_state.values["lightning.progress"])
            self._size_adapter.adapt(self._saved_progress.position)

        self._wrap(_support.PROCESS_DATALOADER, FitHandler._process_loader)
        self._wrap("save_checkpoint", FitHandler._save_checkpoint)
        if not missing_attributes(trainer, *_support.CONNECTOR_NAMES):
            self._wrap("_checkpoint_connector.resume_start", FitHandler._choose_starting_point)
        self._wrap(_support.ADVANCE, FitHandler._advance)

    def _wrap(self, path: str, method: Callable[..., Any]) -> None:
        """Redirect a method of the Trainer to a method of this handler, which receives the original as an argument."""
        # The handler is pickled as None (see `__reduce__`). A bound method would then fail to unpickle, so use a
        # partial function.
        wrap_method(self._undo, self._trainer, path, functools.partial(method, self))

    @property
    def _connector(self) -> Any:
        return self._trainer._checkpoint_connector  # noqa: SLF001 - see `support.CONNECTOR_NAMES`

    def _choose_starting_point(
        self, resume_start: Callable[..., None], user_path: Any = None, **user_options: Any
    ) -> None:
        """Load the user's checkpoint, unless State has newer progress that the user hasn't abandoned.

        This method wraps the checkpoint connector's `resume_start`, which Lightning calls in every `fit`.
        """
        connector = vars(self._connector)

        def load(path: Any, **options: Any) -> int:
            resume_start(path, **(user_options | options))
            return int(connector["_loaded_checkpoint"].get("global_step", 0))

        self._user_ckpt_path = user_path
        self._describe_model()
        if self._fallback is not None:
            self._wrap("_checkpoint_connector.restore_training_state", FitHandler._check_fallback_settings)
            self._fallback.resume(load, user_path)
            return

        saved_state = None
        if self._saved_state is not None and self._saved_progress is not None:
            # State counts step boundaries, which may differ from `global_step`. Compare in Lightning's unit.
            saved_state = replace(self._saved_state, step=self._saved_progress.global_step)
        has_snapshot = saved_state is not None and saved_state.in_memory

        # The frozen parameters that State leaves out may come from the user's checkpoint.
        needs_weights = bool(self._skip_frozen_keys())
        can_skip_checkpoint = has_snapshot and not needs_weights
        checkpoint_step = load(None if can_skip_checkpoint else user_path)
        checkpoint = connector["_loaded_checkpoint"]
        self._request = identify_request(user_path, step=checkpoint_step)

        progress = self._saved_progress
        is_state_newer = prefers_state(saved_state, checkpoint_step)
        if progress is not None and is_state_newer and (has_snapshot or not self._goes_back(progress)):
            if can_skip_checkpoint:
                self._request = progress.request
            elif self._request is not None and progress.global_step > checkpoint_step:
                warn_if_request_is_superseded(user_path, step=progress.global_step, path=self._path)
            if checkpoint and needs_weights:
                self._trainer.strategy.load_model_state_dict(checkpoint, strict=False)
            # Keep Lightning from restoring anything else from the user's checkpoint.
            connector.update(_loaded_checkpoint={}, _ckpt_path=None)
            if self._trainer.strategy.restore_checkpoint_after_setup:
                self._load_state()
        elif checkpoint:
            if progress is not None and is_state_newer:
                announce_abandoned_copy(
                    user_path,
                    path=self._path,
                    consequence="will be deleted as new checkpoints replace them, unless permanent",
                )
            self._saved_progress = None
            self._prepare_user_checkpoint(checkpoint)

    def _describe_model(self) -> None:
        """Read the model's settings once: after `configure_model`, and before a checkpoint or a hook changes them."""
        trainer = self._trainer
        if self._model_rows is None:
            self._model_rows = describe_model(
                "model",
                trainer.lightning_module,
                world_size=trainer.world_size,
                owner=trainer,
                gradient_clip_val=trainer.gradient_clip_val or 0,
                gradient_clip_algorithm=getattr(trainer.gradient_clip_algorithm, "value", "norm"),
            )

    def _goes_back(self, progress: FitProgress) -> bool:
        """Return whether the user has chosen the loaded checkpoint instead of the training that State has saved."""
        path = self._user_ckpt_path
        is_latest = self._checkpoint_names.is_newest(path) or is_last_checkpoint(self._trainer, path)
        is_new = is_new_choice(self._request, saved_request=progress.request, run_id=progress.run_id)
        return is_new and not is_latest

    def _check_fallback_settings(self, restore_training_state: Callable[[], None]) -> None:
        """Compare the hyperparameters. By now, every strategy has created the optimizers and read the checkpoint."""
        saved = vars(self._connector)["_loaded_checkpoint"].get(SETTINGS_KEY, {})
        policy = self._state_options["hyperparameter_policy"]
        check_fallback_settings(
            saved=saved, program=self.fallback_settings, policy=policy, requested=self._user_ckpt_path
        )
        self.fallback_settings |= saved  # Later checkpoints must name the values that really apply.
        self._check_fallback_model(saved)
        restore_training_state()  # Lightning itself refuses most limits below the finished epochs.
        assert self._fallback is not None
        self._fallback.check_program(policy=policy)

    def _check_fallback_model(self, saved: dict[str, Any]) -> None:
        module = self._trainer.lightning_module
        ignored = self._state_options["ignore_warnings"]
        # Other strategies give the optimizers shards or copies. A late refusal would end a run that has progress.
        if _support.has_plain_strategy(self._trainer) and self._trainer.global_step <= FIRST_STEPS:
            refuse_outside_parameters(module, self._trainer.optimizers, ignored=ignored)
        self.fallback_settings |= check_fallback_model(
            module, self._model_rows or {}, saved=saved, requested=self._user_ckpt_path, ignored=ignored
        )

    def _prepare_user_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Adapt the user's checkpoint and the Trainer to the current world size, before Lightning resumes from it."""
        warn_if_policy_is_ignored(self._state_options["hyperparameter_policy"])
        position = checkpoint.get(CHECKPOINT_KEY)
        self._user_position = {}
        if position is None:
            return

        size_adapter = self._size_adapter
        is_same_size = position["ranks"] == size_adapter.world_size
        is_same_training = position["path"] == self._path
        # A loader that already exists can no longer be adapted to another world size.
        can_adapt = is_same_training and (self.loaders.train_loader is None or is_same_size)
        if size_adapter.initial_order is None and can_adapt:
            size_adapter.adapt(position)

        if size_adapter.initial_order is not None or is_same_size:
            self._user_position = position
            size_adapter.scale_counters(checkpoint["loops"]["fit_loop"], saved_world_size=position["ranks"])
        else:
            self._user_position = {"ranks": position["ranks"]}
            warn_once(
                f"ckpt_path was written by {position['ranks']} ranks, and there are {size_adapter.world_size} now."
                " accumulate_grad_batches isn't adapted to that checkpoint, so check that the global batch is the"
                " intended one",
                topic="size of the checkpoint",
            )

    def on_fit_start(self) -> None:
        """Load the saved State, now that the optimizers exist.

        If the strategy reads the user's checkpoint only after this hook, `_choose_starting_point` loads the State.
        """
        self._describe_model()
        self._first_group_counts = self._count_groups()
        for number, config in enumerate(self._trainer.lr_scheduler_configs):
            self._scheduler_entries[f"scheduler{number}"] = config.scheduler
        self._program_settings = read_settings(self._optimizer_entries())
        self.fallback_settings |= self._program_settings
        if self._saved_progress is not None and not self._trainer.strategy.restore_checkpoint_after_setup:
            self._load_state()

    def _load_state(self) -> None:
        """Restore the module, the optimizers and the callbacks. This is stage 1 in _resume.py."""
        trainer = self._trainer
        assert self._saved_progress is not None
        _contents.load_structure(trainer, self._saved_progress.structure)
        self._create_state(first_step=0)
        if not self._entry.pinned_contents:
            raise StateError(f"the saved state in {self._path} has disappeared or is damaged. Choose another path")

        assert self._state is not None
        if self._state.has_new_hyperparameters:
            # The extras are loaded last, and would bring the old schedule back.
            self._entry.pinned_contents["extras"]["checkpoint"]["lr_schedulers"] = _contents.scheduler_states(trainer)
            # Added groups keep their saved values, because they have missed a part of the schedule.
            for optimizer, count in zip(trainer.optimizers, self._first_group_counts, strict=True):
                del optimizer.param_groups[count:]
            _contents.load_structure(trainer, self._saved_progress.structure)

        self._resume = PendingResume(
            trainer,
            self._entry.pinned_contents,
            size_adapter=self._size_adapter,
            skip_frozen=self._skip_frozen_keys(),
            callbacks_without_dirpath=self._callbacks_without_dirpath,
        )

        # If the newest state was damaged, the loaded progress is older than `_saved_progress`.
        progress = self._resume.progress
        self._first_group_counts = progress.structure["first_group_counts"]
        self.loaders.has_validated = progress.has_validated
        self._checkpoint_names.allow_overwriting_stale_files(self._undo, resumed_step=progress.global_step)
        _support.override(self._undo, trainer, "num_sanity_val_steps", 0)
        self._wrap("_checkpoint_connector.restore_training_state", FitHandler._postpone_stop)

    def _postpone_stop(self, restore_training_state: Callable[[], None]) -> None:
        """Withdraw the stop of a restored `Timer`, with which Lightning would skip the loop and the rest of the resume.

        This runs after the `on_fit_start` hooks. `PendingResume.on_train_start` repeats the stop.
        """
        restore_training_state()
        if self._resume is not None and self._resume.should_stop:
            self._trainer.should_stop = False

    def _create_state(self, *, first_step: int) -> None:
        """Create the State, whose constructor loads the latest snapshot or checkpoint."""
        trainer = self._trainer
        self._optimizers = list(trainer.optimizers)
        entries = {"model": trainer.lightning_module, **self._optimizer_entries(), "lightning": self._entry}
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        if scaler is not None:
            entries["scaler"] = scaler

        options = self._state_options | {"skip_frozen": self._skip_frozen_keys()}
        self._state = DrivenState(
            entries,
            restored_properties=_contents.RESTORED_PROPERTIES,
            program_settings=self._program_settings,
            model_rows=self._model_rows,
            path=self._path,
            first_step=first_step,
            **options,
        )

    def _optimizer_entries(self) -> dict[str, Any]:
        entries = {f"optimizer{number}": optimizer for number, optimizer in enumerate(self._trainer.optimizers)}
        return entries | self._scheduler_entries

    def _skip_frozen_keys(self) -> list[str]:
        keys = self._state_options["skip_frozen"]
        return pretrained_keys(self._trainer.lightning_module) if keys == "auto" else list(keys)

    def on_train_start(self) -> None:
        """Watch for optimizer steps under manual optimization, and restore the loop's counters when resuming."""
        trainer = self._trainer
        if not trainer.lightning_module.automatic_optimization:
            for optimizer in trainer.optimizers:
                # `global_step` doesn't count the steps of an optimizer that is used without Lightning's wrapper.
                if hasattr(optimizer, "register_step_post_hook"):
                    self._undo.enter_context(optimizer.register_step_post_hook(self._after_optimizer_step))

        if self._resume is not None:
            # `ModelCheckpoint` never deletes the file in `_ckpt_path`, so this protects the user's checkpoint.
            vars(self._connector)["_ckpt_path"] = self._user_ckpt_path
            self._resume.on_train_start()
            ignored = self._state_options["ignore_warnings"]
            check_data(trainer, self._resume.progress, self.loaders, path=self._path, ignored=ignored)

    def on_train_epoch_start(self) -> None:
        """Continue a pending resume, and record the generator states and the numbers of parameter groups.

        This hook runs before the hooks of the other callbacks and of the module, which may change these values.
        """
        resume = self._resume
        if resume is not None:
            if self.loaders.batch_sampler is not None:
                resume.position_loader(self.loaders.batch_sampler)
            if resume.progress.is_in_epoch:
                resume.rewind_to_start_of_epoch()
            else:
                self._finish_resume()
                self._begin_steps()

        self._group_counts = self._count_groups()
        self._epoch_generators = get_generator_states()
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

    def data_position(self) -> dict[str, Any] | None:
        """Return the data order and the batches per step as plain values, or None if there is no resumable loader."""
        if self.loaders.batch_sampler is None or self._fallback is not None:
            return None
        return {
            **self.loaders.batch_sampler.position(is_in_epoch=self._is_in_epoch),
            "path": self._path,
            "ranks": self._size_adapter.world_size,
            "batches_per_step": self._trainer.accumulate_grad_batches * self._size_adapter.world_size,
            "user_accumulation": self._size_adapter.user_accumulation,
            "counts": self._size_adapter.counts,
        }

    # -- the steps ---------------------------------------------------------------------------------------------------

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap the epoch loop's `advance`, which fetches one batch and trains on it."""
        if self._fallback is None:
            self._prepare_batch(fetcher)
        self.before_batch()
        advance(fetcher)

    def _prepare_batch(self, fetcher: Any) -> None:
        """Check the loader at the start of each epoch. Before this process's first batch, also restore its position."""
        self._finish_resume()
        if not self._is_in_epoch:
            self.on_train_epoch_start()  # Lightning skips this hook if `ckpt_path` lies within the epoch.
        finished_batches = self._trainer.fit_loop.epoch_loop.batch_progress.current.completed
        is_first_batch = self._boundary_step is None
        if finished_batches and not is_first_batch:
            return

        reason = self.loaders.fallback_reason() or _support.loop_fallback_reason(self._trainer, fetcher)
        if reason is not None:
            self._fall_back(reason, index=None)
            return

        batch_sampler = self.loaders.batch_sampler
        assert batch_sampler is not None
        self._size_adapter.adapt_to_epoch(batch_sampler)
        self.loaders.forget_changed_sampler()
        if not is_first_batch:
            return

        if self._user_position is not None:
            is_same_training = self._user_position.get("path") == self._path
            batch_sampler.resume_from_checkpoint(
                self._user_position, finished_batches=finished_batches, is_same_training=is_same_training
            )
        if batch_sampler.needs_new_iterator:
            # Recreate the loader's iterator, without letting it advance the global generators.
            with preserve_cpu_generators():
                iter(fetcher)
        fetcher.fetched = finished_batches
        self._size_adapter.check_world_sizes()

    def before_batch(self) -> None:
        """At a step boundary, save if a snapshot or checkpoint is due. Raise `PlannedExit` if the rank must exit."""
        trainer = self._trainer
        is_first_batch = self._boundary_step is None
        is_boundary = is_first_batch or self._has_optimized or trainer.global_step != self._boundary_step
        if not is_boundary:
            return
        self._boundary_step = trainer.global_step
        self._has_optimized = False

        if self._state is not None and list(trainer.optimizers) != self._optimizers:
            self._fall_back("the program has replaced its optimizers", index=None)

        if self._fallback is not None:
            self._fallback.between_steps()
        elif self._steps is not None:
            # If the iterator exists before the first batch, `on_train_epoch_start` has already begun this step.
            if not is_first_batch:
                next(self._steps)
        else:
            # When Lightning resumes from the user's checkpoint, it may still have to run a validation for the
            # saved step. This point then isn't a true boundary, so wait for the next one.
            is_lightning_resuming = self._state is None and trainer.fit_loop.epoch_loop.restarting
            if not is_lightning_resuming:
                self._begin_steps()

    def _begin_steps(self) -> None:
        """Start State's step iterator, creating the State first if none was loaded."""
        trainer = self._trainer
        if self._state is None:
            first_step = trainer.global_step
            if self._saved_state is not None:
                # Training has resumed from the user's checkpoint, which the saved State must not overwrite. State
                # doesn't load steps below `first_step`, so choose a value above the saved step.
                first_step = max(first_step, self._saved_state.step + 1)
            self._create_state(first_step=first_step)
            self._entry.pinned_contents = None

        assert self._state is not None
        self._steps = self._state.steps_until_closed(expected_total=self._size_adapter.expected_steps())
        next(self._steps)
        self._entry.pinned_contents = None

    def _after_optimizer_step(self, *_: Any) -> None:
        self._has_optimized = True

    def _compute_entry(self) -> dict[str, Any]:
        trainer = self._trainer
        position = self.data_position()
        assert position is not None
        progress = FitProgress(
            global_step=trainer.global_step,
            loop=trainer.fit_loop.state_dict(),
            position=position,
            structure=_contents.save_structure(trainer, first_group_counts=self._first_group_counts),
            group_counts=self._group_counts,
            epoch_generators=self._epoch_generators,
            loader_epoch=self.loaders.creation_epoch,
            is_in_epoch=self._is_in_epoch,
            has_validated=self.loaders.has_validated,
            has_stopped_early=_support.has_stopped_early(trainer),
            stopped_in_run=_support.stopped_run(trainer),
            unfinished_epoch=self.unfinished_epoch,
            data_digest=self.loaders.data_digest,
            run_id=get_context().run_id,
            request=self._request,
            seeds=with_seed(() if self._saved_progress is None else self._saved_progress.seeds, self._seed),
        )
        return {"progress": pickle.dumps(vars(progress)), "extras": _contents.save_extras(trainer)}

    # -- the fallback and the end ------------------------------------------------------------------------------------

    def _fall_back(self, reason: str, *, index: dict[str, Any] | None) -> None:
        """Switch to Lightning's checkpoints. If State was in use, write a checkpoint now to preserve the progress."""
        has_progress = self._state is not None
        _calls.begin_fallback(self._path, has_resumed=has_progress or index is not None)
        self._abort_state()
        if self._model_rows is not None:  # The training has begun, so no checkpoint will be compared.
            self._check_fallback_model({})
        is_first_start = is_new_run() and index is None and self._saved_state is None
        is_late = not is_first_start or (has_progress and self._trainer.global_step > FIRST_STEPS)
        if can_resize() and is_late and "resize" not in self._state_options["ignore_warnings"]:
            Client().announce(StateAction.NEEDS_FIXED_SIZE)
        elif can_resize():
            refuse_mistake(
                "resize",
                f"Snapshots can't keep the global batch at another world size, because {reason}. Give the run a fixed"
                " size",
                ignored=self._state_options["ignore_warnings"],
            )
        self._fallback = CheckpointFallback(
            self._trainer,
            self._path,
            reason=reason,
            index=index,
            request=self._request,
            seed=self._seed,
            save_interval_seconds=self._state_options["save_interval_seconds"],
            keep=self._state_options["keep"],
            ignored=self._state_options["ignore_warnings"],
        )
        if has_progress:
            self._fallback.save()

    def _save_checkpoint(
        self, save: Callable[..., None], filepath: Any, weights_only: bool | None = None, *args: Any, **options: Any
    ) -> None:
        """Wrap `Trainer.save_checkpoint`, to record each checkpoint that Lightning writes."""
        if self._fallback is None:
            self._checkpoint_names.record(filepath)
        save(filepath, weights_only, *args, **options)
        if self._fallback is not None and not weights_only:
            self._fallback.record(filepath)

    def on_train_end(self) -> None:
        """Save the final state.

        The other `on_train_end` hooks run after this save, and run again if the completed program is restarted.
        """
        # Without any progress, nothing is saved, so that a later run begins exactly as this run has begun.
        has_progress = self.has_trained or self._steps is not None
        if has_progress and _support.has_stopped_in_epoch(self._trainer):
            # Lightning counts the epoch as complete, but a later run must train on the remaining batches.
            self.unfinished_epoch = {
                "loop": reopened_loop(self._trainer),
                "position": self.data_position(),
                "epoch_generators": self._epoch_generators,
                "is_in_epoch": True,
            }
        self._is_in_epoch = False
        self._epoch_generators = get_generator_states()
        if self._fallback is not None:
            self._fallback.complete(saves=has_progress)
            return

        if self._resume is not None:
            # The resume is still pending, so the loaded training had no steps left.
            progress = self._resume.progress
            batch_sampler = self.loaders.batch_sampler
            check_skipped_training(  # Not earlier, because `on_train_start` hooks may raise the limits.
                self._trainer,
                progress,
                seed=self._seed,
                counts=self._size_adapter.counts,
                batch_size=None if batch_sampler is None else batch_sampler.order.batch_size,
                path=self._path,
                options=self._state_options,
            )
            if progress.has_stopped_early:
                advice = "It has stopped early, which is final"
            elif is_restart_of(progress.stopped_in_run):
                advice = "The program has stopped it for this run, and a new run continues it"
            else:
                advice = "To train longer, raise max_epochs, max_steps or max_time"
            self._finish_resume()
            # The program may go on to draw the data and the initial weights of its next training run.
            set_generator_states(progress.epoch_generators)
            saved_at = None if self._saved_state is None else saved_time(self._saved_state)
            announce_skip(self._path, step=self._trainer.global_step, saved_at=saved_at, advice=advice)
        elif has_progress and self._state is None and self.loaders.batch_sampler is not None:
            self._begin_steps()

        if self._state is not None:
            self.loaders.forget_changed_sampler()
            self.loaders.data_digest = without_changed_split(self.loaders.data_digest, self.loaders.dataset)
            # Rank 0 may be slow at the end of an epoch, and `close` waits only briefly for the other ranks.
            self._trainer.strategy.barrier()
            if self._trainer.should_stop and not _support.has_stopped_early(self._trainer):
                self._state.expect_continuation()
            self._state.close()
            self._state = None

    def release(self) -> None:
        """Restore the Trainer's original methods and settings, and release the State without saving."""
        self._undo.close()
        self._abort_state()

    def _abort_state(self) -> None:
        if self._state is not None:
            self._state.abort()
        self._state = None
        self._steps = None
