"""The undocumented names on which the integration relies, and the programs that State can't serve."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import BatchSampler
from transformers import Trainer

from raylaunch.integrations.common import missing_names, warn_once

#: Attributes of Trainer. If one is missing, `train` falls back to Trainer's checkpoints.
NAMES = (
    "_load_from_checkpoint",
    "accelerator.even_batches",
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
#: Trainer's sums since its last log. They exist only during training, so a missing one causes only a warning.
SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos")
#: The sums of TRL's trainers. Some of these trainers don't have both.
TRL_SUMS = ("_metrics", "_total_train_tokens")
#: A subclass that overrides one of these methods restores more than State knows about, or has another loop.
RESUMING_METHODS = (
    "_inner_training_loop",
    "_run_epoch",
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_load_rng_state",
    "_load_scaler",
    "_load_callback_state",
)

#: The classes of a prepared loader whose position can be restored. They are compared by name and aren't imported, so a
#: renamed class causes the fallback. Both have a `batch_sampler`, and the loader has a `base_dataloader`.
LOADER = "accelerate.DataLoaderShard"
BATCHES_OF_A_RANK = "accelerate.BatchSamplerShard"
#: The order of these samplers depends only on the epoch.
REPEATABLE_SAMPLERS = ("accelerate.SeedableRandomSampler", "torch.SequentialSampler")
#: Unless they have a `generator` of their own, these samplers draw an epoch's order from the global generator.
GLOBALLY_RANDOM_SAMPLERS = (
    "transformers.LengthGroupedSampler",
    "torch.WeightedRandomSampler",
    "torch.SubsetRandomSampler",
)

#: The file of a checkpoint that contains the `TrainerState`, and the files of which each rank writes one.
STATE_FILE = "trainer_state.json"
RANK_FILES = "rng_state*.pth"
#: The key of the `TrainerControl` in `TrainerState.stateful_callbacks`.
CONTROL_KEY = "TrainerControl"
#: The keys by which Trainer's last log, the summary, is recognized.
SUMMARY_KEYS = frozenset({"train_loss", "total_flos"})


def lacks(trainer: Any, *names: str) -> list[str]:
    """Return the given attribute names that this release of Trainer doesn't have."""
    return missing_names(dict.fromkeys(names, trainer))


def has_adapters(model: Any) -> bool:
    """Return whether a model has the adapters of PEFT."""
    return bool(getattr(model, "peft_config", None))


def names_of_sums(trainer: Any) -> list[str]:
    """Return the names of the attributes in which a Trainer adds up values for its log."""
    is_from_trl = any(cls.__module__.startswith("trl.") for cls in type(trainer).__mro__)
    return [*SUMS, *(name for name in TRL_SUMS if is_from_trl and hasattr(trainer, name))]


def problem_of_trainer(trainer: Any) -> str:
    """Return why State can't serve a Trainer, or an empty string. The loader is examined later."""
    if missing := lacks(trainer, *NAMES):
        return f"this version of Transformers or Accelerate lacks Trainer's {', '.join(missing)}"
    args = trainer.args
    tensors = [value for value in trainer.model.state_dict().values() if isinstance(value, torch.Tensor)]
    has_special_tensors = any(type(tensor) is not torch.Tensor or tensor.is_quantized for tensor in tensors)
    overridden = [
        name for name in RESUMING_METHODS if getattr(type(trainer), name, None) is not getattr(Trainer, name, None)
    ]
    problems = {
        "State can't save DeepSpeed's engine": trainer.is_deepspeed_enabled,
        "State can't save Trainer's FSDP": trainer.is_fsdp_enabled,
        "State can't save Trainer's model parallelism": trainer.accelerator.parallelism_config is not None,
        "the model is quantized or sharded": has_special_tensors or getattr(trainer.model, "is_quantized", False),
        "a layer-wise optimizer has no state dict": "layerwise" in args.optim,
        "auto_find_batch_size changes the samples of a step": args.auto_find_batch_size,
        "split_batches divides one batch among the ranks": trainer.accelerator.split_batches,
        "batches may arrive in any order": args.dataloader_num_workers and not args.dataloader_in_order,
        "the order of the samples isn't seeded": not trainer.accelerator.use_seedable_sampler,
        f"{type(trainer).__name__} overrides {', '.join(overridden)}": overridden,
    }
    return next((problem for problem, applies in problems.items() if applies), "")


def problem_of_loader(loader: Any, batch_size: int) -> str:
    """Return why the position of a prepared loader can't be restored, or an empty string."""
    batches = batch_sampler(loader)
    if _class_name(loader) != LOADER or type(batches) is not BatchSampler or batches.batch_size != batch_size:
        return "the position in an iterable data set, or in dispatched or custom batches, can't be restored"
    sampler = batches.sampler
    is_globally_random = _class_name(sampler) in GLOBALLY_RANDOM_SAMPLERS and sampler.generator is None
    if not is_globally_random and _class_name(sampler) not in REPEATABLE_SAMPLERS:
        return f"the order of the {type(sampler).__name__} can't be restored"
    return ""


def batch_sampler(loader: Any) -> Any:
    """Return the sampler of a prepared loader that yields the batches of all ranks, or None."""
    batches: Any = getattr(loader, "batch_sampler", None)
    return batches.batch_sampler if _class_name(batches) == BATCHES_OF_A_RANK else batches


def _class_name(value: Any) -> str:
    package = type(value).__module__.partition(".")[0]
    return f"{package}.{type(value).__name__}"


@contextlib.contextmanager
def replaced(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an object, or hide its methods, until the end of the block."""
    own_values = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            del vars(owner)[name]
        vars(owner).update(own_values)


@contextlib.contextmanager
def skipping_finished_training(trainer: Any, step: int, *, is_stopped: bool) -> Iterator[None]:
    """Give Trainer no epochs if a resumed training is over. Within an epoch, it would make at least one more step."""
    original = trainer.set_initial_training_values
    output_dir = trainer.args.output_dir

    def initial_values(*arguments: Any, **keywords: Any) -> tuple[Any, ...]:
        epochs, *others, max_steps = original(*arguments, **keywords)
        if step >= max_steps:
            ending = f"is already complete, after {step} steps. To train longer, raise max_steps or num_train_epochs"
        elif is_stopped:
            ending = f"was ended by a callback at step {step}, so no further step is made"
        else:
            return (epochs, *others, max_steps)
        warn_once(
            f"the training in {output_dir} {ending}. To begin again, choose another output_dir, and another path if"
            " you pass one to train()",
            topic=f"finished {output_dir}",
        )
        return (0, *others, max_steps)

    with replaced(trainer, set_initial_training_values=initial_values):
        yield
