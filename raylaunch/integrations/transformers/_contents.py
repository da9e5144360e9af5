"""The data that is saved in addition to the tensors: `TrainerState`, the running sums for logging, and the callbacks.

_snapshots.py pickles a `TrainerProgress` into every snapshot and State checkpoint. _resume.py reads it to choose the
starting point, before any tensors are loaded.
"""

from __future__ import annotations

import pickle
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from transformers import EarlyStoppingCallback
from transformers.trainer_callback import ExportableState

from raylaunch.integrations._attributes import is_instance_by_name
from raylaunch.integrations._common import refuse_mistake
from raylaunch.integrations._counts import Counts, keep_counts
from raylaunch.integrations._starting_point import is_restart_of
from raylaunch.integrations.transformers._checkpoints import COUNTS_KEY, TrainerCheckpoint
from raylaunch.integrations.transformers._data import StepLayout
from raylaunch.state._framework import (
    CODE_SUFFIX,
    Table,
    describe_loader,
    describe_model,
    read_defaults,
    read_settings,
    refuse_other_seed,
)

#: The key of the pickled `TrainerProgress` in `SavedState.values`.
PROGRESS_KEY = "progress._pickled"
#: The arguments of Trainer that count steps.
_COUNT_NAMES = ("max_steps", "warmup_steps", "eval_steps", "eval_delay", "save_steps", "logging_steps")
#: The arguments that change the result, and that depend neither on the node nor on the world size. `beta` is TRL's.
_SETTING_NAMES = ("max_grad_norm", "label_smoothing_factor", "neftune_noise_alpha", "beta")

#: The arguments `seed` and `data_seed`.
Seeds = tuple[int, int | None]


@dataclass(kw_only=True)
class TrainerProgress:
    """Everything that one rank saves besides the model, the optimizer, the scheduler and the scaler."""

    #: The fields of `TrainerState`.
    fields: dict[str, Any]
    #: The result of `export_callbacks`.
    callbacks: dict[str, list[Any]]
    #: The running sums from which Trainer computes its logs, such as the loss, by attribute name.
    sums: dict[str, Any]
    #: The means over all ranks of those `sums` that differ between the ranks. They are used at another world size.
    mean_sums: dict[str, float]
    #: The world size at the time of the snapshot.
    world_size: int
    #: The layout with which training began.
    layout: StepLayout
    #: The step from which the total loss is summed: 0, or the step of the initial Trainer checkpoint.
    first_step: int
    steps_per_epoch: int
    #: The states of the random generators when the current epoch was shuffled, or None between epochs. See
    #: `RepeatableSampler.generators`.
    order_generators: dict[str, Any] | None
    #: Whether an evaluation has run, and has thus started any persistent workers of the evaluation loaders.
    has_evaluated: bool
    #: Whether `EarlyStoppingCallback` has ended the training.
    is_stopped_early: bool
    #: The ID of the run in which a callback stopped training, or None if no callback did.
    stopped_in_run: str | None
    #: The states of the global random generators when training finished, or None if it hasn't finished. They make the
    #: code after `train` reproducible.
    final_generators: dict[str, Any] | None
    #: The ID of the run that has saved the progress.
    run_id: str | None = None
    #: The result of `identify_request` in that run.
    request: str | None = None
    #: The rows of the training data, on rank 0.
    data_digest: Table = field(default_factory=dict)
    #: See `RepeatableSampler.order_seed`.
    order_seed: int | None = None
    #: The arguments `seed` and `data_seed`, or None in a checkpoint of an earlier release.
    seeds: Seeds | None = None
    #: The seeds of the earlier starts, oldest first.
    earlier_seeds: tuple[Seeds, ...] = ()
    #: See `calls.cleanup_directories`.
    cleanup_directories: tuple[str, ...] = ()
    #: The number of steps by which the position in the data lags, because `ignore_data_skip` has begun an epoch anew.
    #: The missing steps of short epochs count as negative.
    repeated_steps: int = 0
    #: The result of `save_metrics`.
    metrics: dict[str, bytes] = field(default_factory=dict)

    def pickle(self) -> bytes:
        """Pickle only the fields, so that checkpoints don't depend on the import paths of these classes."""
        return pickle.dumps({**vars(self), "layout": asdict(self.layout)})

    @staticmethod
    def unpickle(data: bytes) -> TrainerProgress:
        saved = pickle.loads(data)  # noqa: S301 - State unpickles its checkpoints too
        return TrainerProgress(**{**saved, "layout": StepLayout(**saved["layout"])})

    @property
    def step(self) -> int:
        """The number of finished steps."""
        return int(self.fields["global_step"])

    @property
    def all_seeds(self) -> tuple[Seeds, ...]:
        return () if self.seeds is None else tuple(dict.fromkeys([*self.earlier_seeds, self.seeds]))

    def is_stopped(self) -> bool:
        """Return whether a callback stopped training, and that decision still applies.

        Early stopping is final. Any other stop, such as a time limit, applies only to restarts within the same run.
        """
        return self.is_stopped_early or is_restart_of(self.stopped_in_run)


@dataclass(frozen=True, kw_only=True)
class StartingPoint:
    """Where training starts: from State's `progress`, from a Trainer `checkpoint`, or at step 0 if both are None."""

    #: The layout with which training originally began.
    layout: StepLayout
    progress: TrainerProgress | None = None
    #: Whether `progress` comes from a snapshot of this run, and not from a checkpoint of State.
    in_memory: bool = False
    #: The Unix time at which `progress` was saved.
    saved_at: float = 0.0
    checkpoint: TrainerCheckpoint | None = None
    #: The result of `identify_request`.
    request: str | None = None
    #: Whether the user has chosen `checkpoint` instead of the training that State has saved.
    abandons_state: bool = False

    def counts(self, args: Any, *, policy: str) -> Counts:
        """Return the counts with which training continues. With another global batch, they are the program's."""
        saved = None
        layout = None
        if self.progress is not None:
            saved = self.progress.fields["stateful_callbacks"].get(COUNTS_KEY)
            layout = self.progress.layout
        elif self.checkpoint is not None:
            saved = self.checkpoint.counts
            layout = self.checkpoint.layout
        has_same_batch = layout is not None and layout.global_batch_size == self.layout.global_batch_size
        if not (has_same_batch or args.accelerator_config.split_batches):
            saved = None
        program = {name: getattr(args, name) for name in _COUNT_NAMES}
        return keep_counts(program, saved=saved, world_size=args.world_size, policy=policy)


def export_callbacks(trainer: Any) -> dict[str, list[Any]]:
    """Return the states of all callbacks that implement `ExportableState`, grouped by class name."""
    states = {}
    for class_name, callbacks in _exportable_callbacks(trainer).items():
        states[class_name] = [callback.state() for callback in callbacks]
    return states


def trainer_settings(owners: Mapping[str, Any], args: Any) -> dict[str, Any]:
    """Return the result of `read_settings` for objects that Trainer builds from its arguments, or for the arguments."""
    defaults = read_defaults(type(args))
    betas = (defaults.get("adam_beta1"), defaults.get("adam_beta2"))
    return read_settings(owners, defaults=defaults | {"eps": defaults.get("adam_epsilon"), "betas": betas})


def schedule_settings(args: Any) -> dict[str, Any]:
    """Return the arguments from which Trainer builds the function of its `LambdaLR`. No state dict contains them."""
    # Transformers 5 takes the fraction in `warmup_steps` that Transformers 4 takes in `warmup_ratio`.
    warmup = args.warmup_steps or getattr(args, "warmup_ratio", None) or 0
    arguments = {"warmup_fraction": warmup} if 0 < warmup < 1 else {"warmup_fraction": 0, "warmup_steps": warmup}
    arguments["lr_scheduler_type"] = args.lr_scheduler_type
    arguments["lr_scheduler_kwargs"] = sorted((args.lr_scheduler_kwargs or {}).items())
    return trainer_settings({f"scheduler.{name}{CODE_SUFFIX}": value for name, value in arguments.items()}, args)


def restore_callbacks(trainer: Any, states: Mapping[str, Any]) -> None:
    """Restore the callbacks in place. Trainer itself would replace them, leaving the user with outdated references."""
    for class_name, callbacks in _exportable_callbacks(trainer).items():
        saved_states = states.get(class_name, [])
        # Trainer saves either a single state, or a list to which it appends the latest states.
        saved_states = saved_states[-len(callbacks) :] if isinstance(saved_states, list) else [saved_states]
        for callback, state in zip(callbacks, saved_states, strict=False):
            # Restore the saved constructor arguments too, because a callback may keep its state in them. The exception
            # is EarlyStoppingCallback, whose arguments are only settings that the user may have changed.
            arguments = {} if isinstance(callback, EarlyStoppingCallback) else state.get("args", {})
            values = {key: value for key, value in arguments.items() if key in vars(callback)}
            values |= state.get("attributes", {})
            for key, value in values.items():
                setattr(callback, key, value)


def _exportable_callbacks(trainer: Any) -> dict[str, list[Any]]:
    callbacks_by_class: dict[str, list[Any]] = {}
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, ExportableState):
            callbacks_by_class.setdefault(type(callback).__name__, []).append(callback)
    return callbacks_by_class


def moving_reference(trainer: Any) -> Any:
    """Return TRL's reference model if it follows the trained model, as with `sync_ref_model`, and otherwise None."""
    for callback in trainer.callback_handler.callbacks:
        if is_instance_by_name(callback, "SyncRefModelCallback"):
            return callback.ref_model
    return None


def refuse_other_seeds(saved: Collection[Seeds], args: Any, *, policy: str, path: str | None = None) -> None:
    """Raise `StateError` on rank 0 if a new run would get a finished training run that has had other seeds."""
    if args.process_index == 0:
        refuse_other_seed((args.seed, args.data_seed), saved=saved, policy=policy, path=path, name="(seed, data_seed)")


def loader_rows(args: Any) -> Table:
    """Return the rows that describe the loader. Each release has some of these arguments."""
    names = (
        *("dataloader_drop_last", "train_sampling_strategy", "group_by_length"),
        *("batch_sampler", "multi_dataset_batch_sampler"),  # These are arguments of sentence-transformers.
    )
    arguments = {name: getattr(args, name) for name in names if hasattr(args, name)}
    return describe_loader(world_size=args.world_size, **arguments)


def model_rows(model: Any, args: Any) -> Table:
    """Return the rows of the model's settings, including Trainer's arguments."""
    arguments = {name: getattr(args, name) for name in _SETTING_NAMES if hasattr(args, name)}
    return describe_model("model", model, world_size=args.world_size, owner=args, **arguments)


def refuse_moving_reference(trainer: Any, *, ignored: Collection[str]) -> None:
    """Raise `StateError` if the training has a reference model that Trainer's own checkpoints would lose."""
    if getattr(trainer.args, "sync_ref_model", False):
        refuse_mistake(
            "reference_model",
            "Trainer's checkpoints omit the reference model that sync_ref_model changes. A resume from such a"
            " checkpoint returns the reference model to its initial weights. Turn sync_ref_model off"
            " to avoid that",
            ignored=ignored,
        )
