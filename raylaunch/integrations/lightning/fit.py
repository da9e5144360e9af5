"""One call of `Trainer.fit` under `Snapshots`.

A snapshot is taken at a *boundary*: after a step with its validation and its checkpoints, and before the next batch is
fetched. A new process gets back to that boundary in three stages:

1. When the module and the optimizers exist, State is loaded, and the callbacks get their states, as from a checkpoint.
2. Lightning begins the saved epoch as if it were new. So `on_train_start` and `on_train_epoch_start` can set up the
   values that no checkpoint has, such as a temperature that depends on the epoch.
3. Before the first batch, the effects of these hooks on the saved state are undone, because the snapshot already
   includes them. The loop's counters, the loader's position and the random generators are restored.
"""

from __future__ import annotations

import contextlib
import functools
import math
import pickle
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

from raylaunch.context import STEPS_LIMIT, get_context
from raylaunch.errors import PlannedExit, StateUsageError
from raylaunch.integrations import common
from raylaunch.integrations.lightning import contents, data, support
from raylaunch.integrations.lightning.fallback import Fallback, read_index
from raylaunch.integrations.lightning.files import CheckpointFiles
from raylaunch.integrations.lightning.support import is_a, lacks, wrap_method
from raylaunch.state import State
from raylaunch.state.generators import get_generators, preserve_cpu_generators, set_generators

ACCUMULATION = "accumulate_grad_batches"
#: The key under which a Lightning checkpoint has the position in the data.
CHECKPOINT_KEY = "raylaunch"


@dataclass(kw_only=True)
class Progress:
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
    should_stop: bool
    stop_limits: list[Any]


class Fit:
    """Saves and resumes one call of `fit`. It is created in the hook `setup`, and must be closed by `release`."""

    def __init__(self, trainer: Any, path: str, options: dict[str, Any]) -> None:
        self.has_validated = False
        self._trainer = trainer
        self._path = path
        self._options = options
        self._undo = contextlib.ExitStack()
        self._fallback: Fallback | None = None
        self._state: State | None = None
        self._steps: Iterator[int] | None = None
        self._entry = contents.Entry(self._compute_entry)
        self._optimizers: list[Any] = []
        self._first_group_counts: list[int] = []
        self._group_counts: list[int] = []
        self._epoch_generators: dict[str, Any] = {}
        self._files = CheckpointFiles(trainer, path)
        self._default_writers = [
            callback for callback in trainer.callbacks if is_a(callback, "ModelCheckpoint") and callback.dirpath is None
        ]

        sampler_options = getattr(trainer.strategy, "distributed_sampler_kwargs", None) or {}
        self._rank: int = sampler_options.get("rank", 0)
        self._ranks: int = sampler_options.get("num_replicas", 1)
        self._limit = trainer.limit_train_batches
        self._first_order: data.Order | None = None
        self._adapted_accumulation: int | None = None
        self._loader: Any = None
        self._loader_epoch = 0
        self._loader_problem = ""
        self._batches: data.Batches | None = None

        #: The progress from which State resumes, until the training has got back to that boundary.
        self._resumed: Progress | None = None
        self._backup: contents.Backup | None = None
        self._saved: Any = None
        #: The user's checkpoint, and the position in it if training continues from there.
        self._user_path: Any = None
        self._user_position: dict[str, Any] | None = None
        self._is_in_epoch = False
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
            self._resumed = pickle.loads(self._saved.values["lightning.progress"])  # noqa: S301 - the path is trusted
            self._adapt(self._resumed.position)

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
        has_snapshot = self._resumed is not None and self._saved.in_memory
        # The frozen parameters that State leaves out may come from the user's checkpoint.
        needs_weights = bool(self._skip_frozen())
        checkpoint_step = load(None if has_snapshot and not needs_weights else user_path)
        checkpoint = connector["_loaded_checkpoint"]
        saved = None if self._resumed is None else replace(self._saved, step=self._resumed.global_step)
        if common.prefers_state(saved, checkpoint_step):
            if checkpoint and needs_weights:
                self._trainer.strategy.load_model_state_dict(checkpoint, strict=False)
            connector.update(_loaded_checkpoint={}, _ckpt_path=None)
            if self._trainer.strategy.restore_checkpoint_after_setup:
                self._load_state()
        elif checkpoint:
            self._resumed = None
            self._start_from(checkpoint)

    def _start_from(self, checkpoint: dict[str, Any]) -> None:
        """Prepare for Lightning's own resume from the user's checkpoint."""
        position = checkpoint.get(CHECKPOINT_KEY)
        self._user_position = {}
        if position is None:
            return
        is_same_size = position["ranks"] == self._ranks
        can_adapt = position["path"] == self._path and (self._loader is None or is_same_size)
        if self._first_order is None and can_adapt:
            self._adapt(position)
        if self._first_order is not None or is_same_size:
            self._user_position = position
            self._scale_counters(checkpoint["loops"]["fit_loop"], saved_ranks=position["ranks"])
        else:
            self._user_position = {"ranks": position["ranks"]}
            common.warn_once(
                f"ckpt_path was written by {position['ranks']} ranks, and there are {self._ranks} now. {ACCUMULATION}"
                " isn't adapted to that checkpoint, so check that the global batch is the intended one",
                topic="size of the checkpoint",
            )

    def on_fit_start(self) -> None:
        """Load State, now that the optimizers exist. Some strategies read the user's checkpoint only after this."""
        self._first_group_counts = self._count_groups()
        if self._resumed is not None and not self._trainer.strategy.restore_checkpoint_after_setup:
            self._load_state()

    def _load_state(self) -> None:
        trainer = self._trainer
        assert self._resumed is not None
        contents.load_structure(trainer, self._resumed.structure)
        self._create_state(first_step=0)
        if not self._entry.held:
            raise StateUsageError(f"the saved state in {self._path} has disappeared or is damaged. Choose another path")
        # The newest state may have been damaged, so the loaded one may be older than the one that was looked into.
        resumed = self._resumed = pickle.loads(self._entry.held["progress"])  # noqa: S301 - the path is trusted
        if resumed.position["ranks"] != self._ranks:
            resumed.position = trainer.strategy.broadcast(resumed.position)
        self._scale_counters(resumed.loop, saved_ranks=resumed.position["ranks"])
        self._first_group_counts = resumed.structure["first_group_counts"]
        self.has_validated = resumed.has_validated
        self._backup = contents.Backup(trainer, skip_frozen=self._skip_frozen())
        contents.load_extras(trainer, self._entry.held["extras"], default_writers=self._default_writers)
        self._files.replace_lost(self._undo, resumed_step=resumed.global_step)
        self._override("num_sanity_val_steps", 0)
        # A loader that is reloaded depends on the epoch of its creation.
        epochs = trainer.fit_loop.epoch_progress.current
        epochs.processed = resumed.loader_epoch
        epochs.completed = resumed.loader_epoch

    def _create_state(self, *, first_step: int) -> None:
        trainer = self._trainer
        self._optimizers = list(trainer.optimizers)
        entries = {"model": trainer.lightning_module, "lightning": self._entry}
        entries |= {f"optimizer{number}": optimizer for number, optimizer in enumerate(self._optimizers)}
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            entries["scaler"] = scaler
        options = self._options | {"skip_frozen": self._skip_frozen()}
        self._state = State(entries, path=self._path, first_step=first_step, **options)
        self._state._contents.restored_properties = contents.RESTORED_PROPERTIES  # noqa: SLF001 - not public

    def _skip_frozen(self) -> list[str]:
        return [*self._options["skip_frozen"], *contents.peft_keys(self._trainer.lightning_module)]

    def on_train_start(self) -> None:
        """Restore the loop's counters. With earlier counters, a complete training would skip `on_train_end`."""
        trainer = self._trainer
        if not trainer.lightning_module.automatic_optimization:
            for optimizer in trainer.optimizers:
                # `global_step` doesn't count the steps of an optimizer that is used without Lightning's wrapper.
                if hasattr(optimizer, "register_step_post_hook"):
                    self._undo.enter_context(optimizer.register_step_post_hook(self._after_optimizer_step))
        if self._adapted_accumulation is not None and self._has_accumulation_schedule():
            trainer.accumulate_grad_batches = 1  # The callback insists on this value, and sets its own in each epoch.
        if self._resumed is None:
            return
        vars(self._connector)["_ckpt_path"] = self._user_path  # `ModelCheckpoint` never deletes this file.
        self._load_counters(self._resumed)
        has_same_limits = self._resumed.stop_limits == support.stop_limits(trainer)
        trainer.should_stop = self._resumed.should_stop and (self._resumed.is_in_epoch or has_same_limits)

    def on_train_epoch_start(self) -> None:
        """Prepare the loader for a resumed epoch. The other callbacks and the module get this hook afterwards."""
        resumed = self._resumed
        if resumed is not None and self._batches is not None:
            if resumed.is_in_epoch or not self._trainer.reload_dataloaders_every_n_epochs:
                self._batches.check(data.Order(**resumed.position["order"]))
            if resumed.is_in_epoch:
                finished = resumed.loop[support.BATCH_PROGRESS]["current"]["completed"]
                self._batches.resume(resumed.position, finished=finished)
            else:
                self._batches.resume_between_epochs(resumed.position)
        if resumed is not None and resumed.is_in_epoch:
            # The hooks may add the groups of this epoch again, which an optimizer refuses if it has them.
            for optimizer, count in zip(self._trainer.optimizers, resumed.group_counts, strict=True):
                del optimizer.param_groups[count:]
            if resumed.position["ranks"] == self._ranks:
                set_generators(resumed.epoch_generators)
        elif resumed is not None:
            self._rejoin(resumed)
            self._begin_steps()
        self._group_counts = self._count_groups()
        self._epoch_generators = get_generators()
        self._is_in_epoch = True

    def _rejoin(self, resumed: Progress) -> None:
        """Undo the effects of the hooks that have run since State was loaded."""
        assert self._backup is not None
        assert self._entry.held is not None
        self._backup.restore()
        contents.load_structure(self._trainer, resumed.structure)
        contents.load_extras(self._trainer, self._entry.held["extras"], default_writers=self._default_writers)
        if resumed.is_in_epoch:
            self._load_counters(resumed)
            self._set_accumulation(resumed.position["batches_per_step"])
        self._backup = None
        self._resumed = None

    def _load_counters(self, resumed: Progress) -> None:
        fit_loop = self._trainer.fit_loop
        fit_loop.load_state_dict(resumed.loop)
        # In its own restart, Lightning skips hooks and schedulers, and repairs counters that are exact here.
        for loop in (fit_loop, fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
            loop.on_iteration_done()

    def _count_groups(self) -> list[int]:
        return [len(getattr(optimizer, "param_groups", ())) for optimizer in self._trainer.optimizers]

    # -- the data and the world size ---------------------------------------------------------------------------------

    def _process_loader(self, process: Callable[[Any], Any], loader: Any) -> Any:
        """Give the training loader a batch sampler that can be resumed."""
        trainer = self._trainer
        if self._fallback is not None:
            return process(loader)
        if not trainer.training:
            # Persistent workers draw their seed only once, which the first process has done.
            is_kept = getattr(loader, "persistent_workers", False) and not trainer.reload_dataloaders_every_n_epochs
            if is_kept and self.has_validated:
                with preserve_cpu_generators():
                    iter(loader)
            return process(loader)
        self._batches = None
        self._loader_epoch = trainer.current_epoch
        self._loader_problem = data.problem_of_loader(loader, rank=self._rank, ranks=self._ranks)
        if not self._loader_problem:
            self._batches = data.Batches(
                loader,
                trainer=trainer,
                rank=self._rank,
                ranks=self._ranks,
                first_order=self._first_order,
                limit=self._limit,
            )
            loader = data.with_batches(loader, self._batches)
        self._loader = process(loader)
        return self._loader

    def position(self) -> dict[str, Any] | None:
        """Return the order of the data and the size of a step, as plain values. None: the loader isn't served."""
        if self._batches is None or self._fallback is not None:
            return None
        return {
            **self._batches.position(is_in_epoch=self._is_in_epoch),
            "path": self._path,
            "ranks": self._ranks,
            "batches_per_step": self._trainer.accumulate_grad_batches * self._ranks,
        }

    def _adapt(self, position: dict[str, Any]) -> None:
        """Keep the steps of a saved training, at the present world size."""
        trainer = self._trainer
        self._first_order = data.Order(**position["order"])
        first_ranks = self._first_order.ranks
        batches_per_step = position["batches_per_step"]
        if trainer.lightning_module.automatic_optimization:
            own = trainer.accumulate_grad_batches
            if batches_per_step not in (own * first_ranks, own * self._ranks) and not self._has_accumulation_schedule():
                common.warn_once(
                    f"{ACCUMULATION}={own} is ignored, because the saved training has {batches_per_step} batches in a"
                    " step, on all ranks together. To change the global batch, give Snapshots another path",
                    topic="accumulation",
                )
            self._override(ACCUMULATION, own)
            self._set_accumulation(batches_per_step)
        elif first_ranks != self._ranks:
            common.warn_once(
                f"the training began on {first_ranks} ranks, and continues on {self._ranks}. Manual optimization has no"
                f" {ACCUMULATION} to adapt, so the global batch and the number of steps change. To prevent that, give"
                " the run a fixed size",
                topic="manual optimization",
            )
        if first_ranks != self._ranks:
            self._override("limit_train_batches", 1.0)  # `Batches` applies the limit.
            if isinstance(trainer.val_check_interval, int):
                self._override("val_check_interval", self._scale_interval(trainer.val_check_interval))

    def _set_accumulation(self, batches_per_step: int) -> None:
        trainer = self._trainer
        if not trainer.lightning_module.automatic_optimization:
            return
        accumulation, remainder = divmod(batches_per_step, self._ranks)
        if remainder:
            if get_context().world_size == self._ranks:
                common.accumulation_steps(batches_per_step, option=ACCUMULATION)  # Its error names the valid sizes.
            raise StateUsageError(
                f"a step of the saved training has {batches_per_step} batches, which {self._ranks} data-parallel ranks"
                " can't share. Continue with a number of ranks that divides it"
            )
        trainer.accumulate_grad_batches = accumulation
        self._adapted_accumulation = accumulation

    def _adapt_to_epoch(self, *, is_new_epoch: bool) -> None:
        """At another world size, convert the settings that Lightning or a callback has set for this epoch."""
        trainer = self._trainer
        if self._batches is None or self._batches.order.ranks == self._ranks:
            return
        is_scheduled = is_new_epoch and self._has_accumulation_schedule()
        if is_scheduled or trainer.accumulate_grad_batches != self._adapted_accumulation:
            self._set_accumulation(trainer.accumulate_grad_batches * self._batches.order.ranks)
        share = trainer.val_check_interval
        if isinstance(share, float) and share < 1 and trainer.val_check_batch is not None:
            trainer.val_check_batch = self._scale_interval(max(1, int(self._batches.first_batch_count() * share)))

    def _scale_interval(self, first_interval: int) -> int:
        assert self._first_order is not None
        batches = first_interval * self._first_order.ranks
        if batches % self._ranks:
            common.warn_once(
                f"the {batches} batches between two validations can't be divided among {self._ranks} ranks, so"
                " validation now runs at other steps",
                topic="validation interval",
            )
        return math.ceil(batches / self._ranks)

    def _scale_counters(self, loop: dict[str, Any], *, saved_ranks: int) -> None:
        """Convert the numbers of batches in the state dict of Lightning's loop to the present world size."""
        progress = loop[support.BATCH_PROGRESS]
        round_off = math.ceil if progress["is_last_batch"] else math.floor
        for counters in (progress["total"], progress["current"]):
            change = round_off(counters["processed"] * saved_ranks / self._ranks) - counters["processed"]
            counters.update({name: count + change for name, count in counters.items()})

    def _has_accumulation_schedule(self) -> bool:
        return any(is_a(callback, "GradientAccumulationScheduler") for callback in self._trainer.callbacks)

    def _override(self, name: str, value: Any) -> None:
        """Change a setting of the `Trainer` until `fit` ends."""
        self._undo.callback(setattr, self._trainer, name, getattr(self._trainer, name))
        setattr(self._trainer, name, value)

    def _skip_finished_batches(self, position: dict[str, Any], finished: int) -> None:
        """Let the loader continue where the user's checkpoint was written, as far as that is known."""
        batches = self._batches
        assert batches is not None
        if not finished:
            # Lightning has started the loader's workers before it has told the sampler the epoch.
            batches.is_stale = batches.order.seed is not None
            return
        has_same_order = position.get("order") == asdict(batches.order)
        if position.get("path") == self._path:
            batches.check(data.Order(**position["order"]))
        elif not has_same_order:
            if position or batches.order.is_random:
                common.warn_once(
                    "ckpt_path was written in the middle of an epoch, and the order of its samples can't be repeated."
                    " The rest of this epoch may repeat some samples, and leave out others",
                    topic="unknown order",
                )
            position = batches.position(is_in_epoch=False)
        batches.resume(position, finished=finished)

    # -- the steps ---------------------------------------------------------------------------------------------------

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        if self._fallback is None:
            self._prepare_batch(fetcher)
        self.before_batch()
        advance(fetcher)

    def _prepare_batch(self, fetcher: Any) -> None:
        trainer = self._trainer
        resumed = self._resumed
        if resumed is not None:
            self._rejoin(resumed)
        finished = trainer.fit_loop.epoch_loop.batch_progress.current.completed
        is_first = self._boundary_step is None
        if (is_first or not finished) and (problem := self._late_problem(fetcher)):
            has_progress = self._state is not None
            self._fall_back(problem, index=None)
            assert self._fallback is not None
            if has_progress:
                self._fallback.save()
            return
        assert self._batches is not None
        if is_first or not finished:
            self._adapt_to_epoch(is_new_epoch=resumed is None and not finished)
        if not is_first:
            return
        if self._user_position is not None:
            self._skip_finished_batches(self._user_position, finished)
        if self._batches.is_stale:
            with preserve_cpu_generators():
                iter(fetcher)
        fetcher.fetched = finished
        if trainer.lightning_module.automatic_optimization:
            common.warn_about_world_sizes(trainer.accumulate_grad_batches * trainer.world_size, option=ACCUMULATION)
        elif len(get_context().world_sizes) > 1:
            common.warn_once(
                f"the size of this run can change, but manual optimization has no {ACCUMULATION} to adapt. The global"
                " batch and the number of steps would then change. To prevent that, give the run a fixed size",
                topic="world sizes",
            )

    def _late_problem(self, fetcher: Any) -> str:
        if self._trainer.train_dataloader is not self._loader:
            return "the training has several loaders"
        return self._loader_problem or support.problem_of_training(self._trainer, fetcher)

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
            assert self._fallback is not None
            self._fallback.save()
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
        # Lightning ends the loop. State continues a complete loop only if the total differs from the last one.
        self._steps = self._state.steps(STEPS_LIMIT + trainer.strategy.broadcast(time.time_ns()))
        next(self._steps)
        self._entry.held = None

    def _after_optimizer_step(self, *_: Any) -> None:
        self._has_optimized = True

    def _compute_entry(self) -> dict[str, Any]:
        trainer = self._trainer
        position = self.position()
        assert position is not None
        progress = Progress(
            global_step=trainer.global_step,
            loop=trainer.fit_loop.state_dict(),
            position=position,
            structure=contents.save_structure(trainer, first_group_counts=self._first_group_counts),
            group_counts=self._group_counts,
            epoch_generators=self._epoch_generators,
            loader_epoch=self._loader_epoch,
            is_in_epoch=self._is_in_epoch,
            has_validated=self.has_validated,
            should_stop=trainer.should_stop,
            stop_limits=support.stop_limits(trainer),
        )
        return {"progress": pickle.dumps(progress), "extras": contents.save_extras(trainer)}

    # -- the fallback and the end ------------------------------------------------------------------------------------

    def _fall_back(self, reason: str, *, index: dict[str, Any] | None) -> None:
        self._abort_state()
        self._fallback = Fallback(
            self._trainer,
            self._path,
            reason=reason,
            index=index,
            save_every=self._options["save_every"],
            keep=self._options["keep"],
        )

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
        if self._resumed is not None:
            self._rejoin(self._resumed)
            common.warn_once(
                f"the training in {self._path} is already complete, after {self._trainer.global_step} steps. To train"
                " longer, raise max_epochs or max_steps. To begin again, choose another path",
                topic=f"complete {self._path}",
            )
        elif self._state is None and self._batches is not None:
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
            self._state.__exit__(BaseException, None, None)
        self._state = None
        self._steps = None
