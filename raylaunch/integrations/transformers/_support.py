"""Lists the framework internals that the integration uses, and detects programs that State doesn't support.

_resume.py runs these checks before training. A release of Transformers or Accelerate that renames an attribute thus
causes a warning and the fallback to Trainer's checkpoints, rather than an incorrect resume. The module also contains
the patch that keeps a finished training from making another step.
"""

from __future__ import annotations

import contextlib
import dis
import itertools
from collections.abc import Mapping, Sized
from typing import Any

import torch
from torch.distributed.fsdp import CPUOffloadPolicy
from torch.distributed.tensor import DTensor
from torch.utils.data import BatchSampler
from transformers import Trainer

from raylaunch._client import Client
from raylaunch.integrations._attributes import missing_attributes, override_attributes
from raylaunch.integrations._starting_point import announce_skip

#: `--resume-trainer` sets this attribute of a Trainer during a call of `train` that the program hasn't asked for.
UNMODIFIED_FLAG = "_raylaunch_is_unmodified"
#: The undocumented Trainer attributes in use. If any is missing, `train` falls back to Trainer's checkpoints.
REQUIRED_ATTRIBUTES = (
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_train_batch_size",
    "accelerator.even_batches",
    "accelerator.is_fsdp2",
    "accelerator.parallelism_config",
    "accelerator.scaler",
    "accelerator.split_batches",
    "accelerator.use_seedable_sampler",
    "callback_handler.callbacks",
    "is_deepspeed_enabled",
    "is_fsdp_enabled",
    "set_initial_training_values",
    "state.compute_steps",
)
#: The attributes with which the fallback writes checkpoints. If any is missing, only `save_strategy` causes saves.
SAVING_ATTRIBUTES = ("_save_checkpoint", "get_batch_samples")
#: The attributes in which Trainer accumulates values for its logs. They exist only once training has begun, when it is
#: too late to fall back, so a missing attribute causes only a warning.
RUNNING_SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos")
#: The corresponding attributes of TRL's trainers. Not every TRL trainer has both.
TRL_RUNNING_SUMS = ("_metrics", "_total_train_tokens")
#: A subclass that overrides any of these methods is unsupported: it has its own loop, or restores data that State
#: doesn't save. See `_loads_only_weights` for the exception.
RESUMING_METHODS = (
    "_inner_training_loop",
    "_run_epoch",
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_load_scaler",
    "_load_callback_state",
)
#: A subclass that overrides both of these methods may save generators of its own. axolotl overrides only the second.
GENERATOR_METHODS = ("_save_rng_state", "_load_rng_state")

#: The supported classes of a loader that Accelerate has prepared, and of its batch sampler. Classes are compared by
#: name, so that a renamed class causes the fallback instead of an ImportError. The integration uses the `batch_sampler`
#: attribute of both classes, and the loader's `base_dataloader`.
LOADER_CLASS = "accelerate.DataLoaderShard"
SHARDED_BATCH_SAMPLER_CLASS = "accelerate.BatchSamplerShard"
#: The order of these samplers depends only on the epoch.
REPEATABLE_SAMPLERS = ("accelerate.SeedableRandomSampler", "torch.SequentialSampler")
#: Unless they have a `generator` of their own, these samplers draw an epoch's order from the global generator.
GLOBALLY_RANDOM_SAMPLERS = (
    "transformers.LengthGroupedSampler",
    "torch.WeightedRandomSampler",
    "torch.SubsetRandomSampler",
)

#: The checkpoint file that contains the `TrainerState`.
STATE_FILE = "trainer_state.json"
#: Each rank writes one checkpoint file that matches this pattern.
RANK_FILES = "rng_state*.pth"
#: The patterns of a checkpoint's entries that contain the optimizer. The second pattern is DeepSpeed's directory.
OPTIMIZER_FILES = ("*optimizer*", "global_step*")
SCHEDULER_FILE = "scheduler.pt"
#: The key of the `TrainerControl` in `TrainerState.stateful_callbacks`.
CONTROL_KEY = "TrainerControl"
#: These keys identify the summary that Trainer logs at the end of training.
SUMMARY_KEYS = frozenset({"train_loss", "total_flos"})


class UnsupportedTrainerError(Exception):
    """State doesn't support this Trainer. The message gives the reason, and `train` includes it in its warning."""

    #: The attributes of the Trainer that must be overridden during the fallback.
    overrides: Mapping[str, Any] = {}


def has_model_parallelism(config: Any) -> bool:
    """Return whether a `ParallelismConfig` makes several ranks work on the same batch. `config` may be None."""
    return config is not None and config.non_data_parallel_size > 1


def replaces_parameters(trainer: Any) -> bool:
    """Return whether the optimizer may hold shards or copies instead of the model's parameters."""
    flags = ("is_deepspeed_enabled", "is_fsdp_enabled", "is_fsdp_xla_enabled")
    config = getattr(trainer.accelerator, "parallelism_config", None)
    return any(getattr(trainer, flag, False) for flag in flags) or has_model_parallelism(config)


def running_sum_names(trainer: Any) -> list[str]:
    """Return the names of the attributes in which a Trainer adds up values for its log."""
    is_from_trl = any(cls.__module__.startswith("trl.") for cls in type(trainer).__mro__)
    names = list(RUNNING_SUMS)
    if is_from_trl:
        names += [name for name in TRL_RUNNING_SUMS if hasattr(trainer, name)]
    return names


def check_trainer(trainer: Any) -> None:
    """Raise `UnsupportedTrainerError` if State doesn't support the Trainer. `check_loader` checks the loader."""
    missing = missing_attributes(trainer, *REQUIRED_ATTRIBUTES)
    if missing:
        raise UnsupportedTrainerError(
            f"this version of Transformers or Accelerate lacks Trainer's {', '.join(missing)}"
        )

    args = trainer.args
    tensors = [value for value in trainer.model.state_dict().values() if isinstance(value, torch.Tensor)]
    is_fsdp2 = trainer.accelerator.is_fsdp2
    if is_fsdp2:  # An earlier training run may have sharded the model already.
        tensors = [tensor.to_local() if isinstance(tensor, DTensor) else tensor for tensor in tensors]
    # Offloaded shards are on another device than their mesh, which no test without a GPU can reproduce.
    is_offloaded = is_fsdp2 and isinstance(trainer.accelerator.state.fsdp_plugin.cpu_offload, CPUOffloadPolicy)
    has_special_tensors = any(type(tensor) is not torch.Tensor or tensor.is_quantized for tensor in tensors)
    is_quantized = getattr(trainer.model, "is_quantized", False)
    is_unsharded_qlora = getattr(trainer.model, "is_loaded_in_4bit", False) and not trainer.is_fsdp_enabled
    is_in_order = getattr(args, "dataloader_in_order", True)  # Transformers 4.57 lacks this argument.
    overridden_methods = [name for name in RESUMING_METHODS if _is_overridden(trainer, name)]
    if "_load_from_checkpoint" in overridden_methods and _loads_only_weights(trainer):
        overridden_methods.remove("_load_from_checkpoint")
    if all(_is_overridden(trainer, name) for name in GENERATOR_METHODS):
        overridden_methods += GENERATOR_METHODS

    # Only raylaunch's launcher restarts all ranks with smaller batches. DataParallel divides each batch again.
    can_halve_batches = Client().memory is not None and args.n_gpu <= 1 and not divides_steps_itself(trainer)

    conditions_by_reason = {
        "State can't save DeepSpeed's engine": trainer.is_deepspeed_enabled,
        "State can't save FSDP1": trainer.is_fsdp_enabled and not is_fsdp2,
        "State is untested with FSDP2's CPU offload": is_offloaded,
        "State can't save Trainer's model parallelism": has_model_parallelism(trainer.accelerator.parallelism_config),
        "the model is quantized or sharded": has_special_tensors or (is_quantized and not is_unsharded_qlora),
        "a layer-wise optimizer has no state dict": "layerwise" in args.optim,
        "auto_find_batch_size changes the samples of a step": args.auto_find_batch_size and not can_halve_batches,
        "split_batches divides one batch among the ranks": trainer.accelerator.split_batches,
        "batches may arrive in any order": args.dataloader_num_workers and not is_in_order,
        "the order of the samples isn't seeded": not trainer.accelerator.use_seedable_sampler,
        f"{type(trainer).__name__} overrides {', '.join(overridden_methods)}": overridden_methods,
    }
    for reason, applies in conditions_by_reason.items():
        if applies:
            raise UnsupportedTrainerError(reason)


def _loads_only_weights(trainer: Any) -> bool:
    """Return whether a subclass's `_load_from_checkpoint` only reads the model's state dict from another format.

    Such a method, as in sentence-transformers, calls `load_state_dict` instead of the inherited method, assigns no
    attribute, and uses only the trainer's `model` and `args`. Any other method may restore more than State saves, such
    as a moving average. No call could reveal that before a checkpoint exists, so this function reads the code.
    """
    code = getattr(type(trainer)._load_from_checkpoint, "__code__", None)  # noqa: SLF001 - in REQUIRED_ATTRIBUTES
    if code is None or "load_state_dict" not in code.co_names or "_load_from_checkpoint" in code.co_names:
        return False
    for current, following in itertools.pairwise(dis.get_instructions(code)):
        # From Python 3.13 on, one instruction may load two variables.
        names = current.argval if isinstance(current.argval, tuple) else (current.argval,)
        uses_other_attribute = code.co_varnames[0] in names and following.argval not in ("model", "args")
        if uses_other_attribute or current.opname in ("STORE_ATTR", "STORE_GLOBAL"):
            return False
    return True


def runs_program_before_loader(trainer: Any) -> bool:
    """Return whether `trainer.train` may change the seed, the data or the model before it creates the loader."""
    # Under `--resume-trainer`, the instance has Trainer's own method, because a subclass's method is already running.
    enters_subclass = _is_overridden(trainer, "train") and "train" not in vars(trainer)
    return enters_subclass or trainer.model_init is not None


def has_own_loader(trainer: Any) -> bool:
    """Return whether the program's own code takes part in creating the training loader."""
    names = ("get_train_dataloader", "_get_train_sampler")
    return any(_is_overridden(trainer, name) or name in vars(trainer) for name in names)


def divides_steps_itself(trainer: Any) -> bool:
    """Return whether a subclass may load a whole step at once and divide it, as TRL's trainers that generate do."""
    return has_own_loader(trainer) and _is_overridden(trainer, "_prepare_inputs")


def _is_overridden(trainer: Any, name: str) -> bool:
    return getattr(type(trainer), name, None) is not getattr(Trainer, name, None)


def check_loader(loader: Any, batch_size: int) -> None:
    """Raise `UnsupportedTrainerError` if the training loader can't resume in the middle of an epoch."""
    batch_sampler = global_batch_sampler(loader)
    has_known_batches = type(batch_sampler) is BatchSampler or forms_batches_by_epoch(batch_sampler)
    is_supported = _class_name(loader) == LOADER_CLASS and has_known_batches
    if not is_supported or getattr(batch_sampler, "batch_size", None) != batch_size:
        raise UnsupportedTrainerError(
            "the position in an iterable data set, or in dispatched or custom batches, can't be restored"
        )
    if forms_batches_by_epoch(batch_sampler):
        return

    sampler = batch_sampler.sampler
    is_globally_random = _class_name(sampler) in GLOBALLY_RANDOM_SAMPLERS and sampler.generator is None
    if not is_globally_random and _class_name(sampler) not in REPEATABLE_SAMPLERS:
        raise UnsupportedTrainerError(f"the order of the {type(sampler).__name__} can't be restored")


def forms_batches_by_epoch(batch_sampler: Any) -> bool:
    """Return whether a custom batch sampler declares that the epoch's number determines its batches."""
    is_by_epoch = hasattr(batch_sampler, "set_epoch") and not hasattr(batch_sampler, "state_dict")
    return is_by_epoch and isinstance(batch_sampler, Sized)


def global_batch_sampler(loader: Any) -> Any:
    """Return the batch sampler whose batches Accelerate divides among the ranks, or None if the loader has none."""
    batch_sampler: Any = getattr(loader, "batch_sampler", None)
    return batch_sampler.batch_sampler if _class_name(batch_sampler) == SHARDED_BATCH_SAMPLER_CLASS else batch_sampler


def _class_name(value: Any) -> str:
    """Return the top-level package and the name of a value's class, such as "torch.SequentialSampler"."""
    package = type(value).__module__.partition(".")[0]
    return f"{package}.{type(value).__name__}"


def may_read_exported_model(trainer: Any) -> bool:
    """Return whether a checkpoint may need the files of `save_model`, for which rank 0 gathers the whole model.

    With DeepSpeed and FSDP, Transformers 5.23 saves the weights a second time along with the optimizer, and resumes
    only from that copy. TRL 1.20 adds only a model card to a checkpoint, but other subclasses may read any file.
    """
    has_second_copy = getattr(trainer, "is_deepspeed_enabled", False) or getattr(trainer, "is_fsdp_enabled", False)
    methods = {"train", "_save_checkpoint", "_save_optimizer_and_scheduler", *RESUMING_METHODS}
    packages = {cls.__module__.partition(".")[0] for cls in type(trainer).__mro__ if methods & vars(cls).keys()}
    return not has_second_copy or not packages <= {"transformers", "trl"}


def skip_training_if_finished(
    trainer: Any, step: int, *, is_stopped: bool, path: str | None, saved_at: float
) -> contextlib.AbstractContextManager[None]:
    """Return a context in which Trainer runs zero epochs if the resumed training run is already over.

    Once Trainer has entered an epoch, it runs at least one step before it checks whether to stop.
    """
    original = trainer.set_initial_training_values

    def initial_values(*arguments: Any, **keywords: Any) -> tuple[Any, ...]:
        epochs, *other_values, max_steps = original(*arguments, **keywords)
        if step < max_steps and not is_stopped:
            return (epochs, *other_values, max_steps)

        advice = "To train longer, raise max_steps or num_train_epochs"
        announce_skip(
            trainer.args.output_dir if path is None else path,
            step=step,
            saved_at=saved_at,
            advice=advice if step >= max_steps else "A callback has ended it",
            anew="another output_dir, and another path if you pass one to train()",
        )
        return (0, *other_values, max_steps)

    return override_attributes(trainer, set_initial_training_values=initial_values)
