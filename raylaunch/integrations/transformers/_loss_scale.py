"""Keeps the scale of a step's gradient when `train` changes the accumulation. State and the fallback both use it.

Trainer sums the losses of a step's batches if it expects them to be divided by `num_items_in_batch`, and then averages
over the ranks. A batch's mean therefore grows with the accumulation, and other terms change with the world size. So
each batch computes its loss as in the initial layout, and one factor corrects the sum.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection
from typing import Any

from raylaunch._client import can_resize
from raylaunch.integrations._attributes import override_attributes
from raylaunch.integrations._common import refuse_mistake
from raylaunch.integrations.transformers._data import StepLayout
from raylaunch.integrations.transformers._support import divides_steps_itself

_UNKNOWN_SCALE = (
    "the Trainer has its own compute_loss or training_step, whose scale at another size is unknown. If that loss"
    " multiplies by the world size, as in `total / num_items_in_batch * world_size`, pass"
    " loss_multiplies_by_world_size=True to train, and otherwise pass False. Or keep a fixed size"
)


def keep_loss_scale(
    trainer: Any, initial: StepLayout, *, multiplies_by_size: bool | None, ignored: Collection[str]
) -> contextlib.AbstractContextManager[None]:
    """Return a context in which steps have the gradient of the `initial` layout. Adapt the accumulation first.

    Only the program knows `multiplies_by_size`, because no result reveals whether a term contains the size.

    Raises:
        StateError: The run's size can change, and no known factor would give that gradient.
    """
    is_scale_unknown = multiplies_by_size is None and _has_own_loss(trainer) and not divides_steps_itself(trainer)
    obstacle = _find_obstacle(trainer) or (_UNKNOWN_SCALE if is_scale_unknown else None)
    if can_resize() and obstacle:
        refuse_mistake("resize", f"the size of this run can change, but {obstacle}", ignored=ignored)

    args = trainer.args
    if initial == StepLayout.from_arguments(args) or divides_steps_itself(trainer):
        return contextlib.nullcontext()

    plain_step = trainer.training_step
    factor = initial.accumulation / args.gradient_accumulation_steps
    shown_size = args.world_size if multiplies_by_size else initial.world_size
    # A sum that is divided by the count of items, and multiplied by the size as Trainer does, needs no correction.
    count_factor = factor * (shown_size / args.world_size if args.average_tokens_across_devices else 1)

    @functools.cache
    def check_first_step() -> None:
        # This waits for a step, because a complete training may be loaded at any size.
        if is_scale_unknown and initial.world_size != args.world_size:
            change = f"the training has begun at a world size of {initial.world_size}, and now has {args.world_size}"
            refuse_mistake("resize", f"{change}, but {_UNKNOWN_SCALE}", ignored=ignored)

    def training_step(model: Any, inputs: Any, *counts: Any, **keywords: Any) -> Any:
        check_first_step()
        if keywords or not hasattr(trainer, "current_gradient_accumulation_steps"):  # A subclass has its own loop.
            return plain_step(model, inputs, *counts, **keywords)

        batches = trainer.current_gradient_accumulation_steps * factor  # An epoch's last step may be shorter.
        with (
            override_attributes(args, gradient_accumulation_steps=initial.accumulation),
            override_attributes(trainer, current_gradient_accumulation_steps=batches),
            # The collectives of Accelerate 1.15 read the size from another object, `PartialState`.
            override_attributes(trainer.accelerator.state, num_processes=shown_size),
        ):
            loss = plain_step(model, inputs, *[None if count is None else count * count_factor for count in counts])
        # Scale the step's gradients instead of each loss, because a subclass may call `backward` itself.
        if trainer.accelerator.sync_gradients:
            for gradient in [parameter.grad for parameter in model.parameters() if parameter.grad is not None]:
                gradient.mul_(factor)
        return loss * factor

    return override_attributes(trainer, training_step=training_step)


def _find_obstacle(trainer: Any) -> str | None:
    """Return why another size would change the gradient in spite of the factor, with a remedy."""
    # The losses of TRL's trainers that generate are divided by the current accumulation (TRL 1.20).
    if divides_steps_itself(trainer) and not trainer._prepare_inputs.__module__.startswith("trl."):  # noqa: SLF001
        return (
            f"{type(trainer).__name__} has its own loader and _prepare_inputs, so the scale of its compute_loss at"
            " another accumulation is unknown. Give the run a fixed size"
        )
    counts_tokens = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None
    if counts_tokens and not trainer.args.average_tokens_across_devices:
        return (
            "with average_tokens_across_devices=False, the weight of each token depends on the size. Remove that"
            " argument, or give the run a fixed size"
        )
    return None


def _has_own_loss(trainer: Any) -> bool:
    """Return whether the program replaces a method of Transformers or TRL that scales the loss."""
    classes = [cls for cls in type(trainer).__mro__ if not cls.__module__.startswith(("transformers.", "trl."))]
    return any({"compute_loss", "training_step"} & vars(owner).keys() for owner in [trainer, *classes])
