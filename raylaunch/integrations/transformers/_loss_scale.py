"""Keeps the scale of a step's gradient when `train` changes the accumulation. State and the fallback both use it.

Trainer sums the losses of a step's batches if it expects them to be divided by `num_items_in_batch`, and then averages
over the ranks. A batch's mean therefore grows with the accumulation, and other terms change with the world size. So
each batch computes its loss as in the initial layout, and one factor corrects the sum.
"""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Collection
from typing import Any

from raylaunch._client import can_resize
from raylaunch.integrations._attributes import override_attributes
from raylaunch.integrations._common import refuse_mistake
from raylaunch.integrations.transformers._data import StepLayout
from raylaunch.integrations.transformers._support import divides_steps_itself


def keep_loss_scale(
    trainer: Any, initial: StepLayout, *, ignored: Collection[str]
) -> contextlib.AbstractContextManager[None]:
    """Return a context in which steps have the gradient of the `initial` layout. Adapt the accumulation first.

    Raises:
        StateError: The run's size can change, and no factor would give that gradient.
    """
    if can_resize() and (obstacle := _find_obstacle(trainer)):
        refuse_mistake("resize", f"the size of this run can change, but {obstacle}", ignored=ignored)

    args = trainer.args
    if initial == StepLayout.from_arguments(args) or divides_steps_itself(trainer):
        return contextlib.nullcontext()

    plain_step = trainer.training_step
    factor = initial.accumulation / args.gradient_accumulation_steps
    shown_size = args.world_size if _reads_real_world_size(trainer) else initial.world_size
    # A sum that is divided by the count of items, and multiplied by the size as Trainer does, needs no correction.
    count_factor = factor * (shown_size / args.world_size if args.average_tokens_across_devices else 1)

    def training_step(model: Any, inputs: Any, *counts: Any, **keywords: Any) -> Any:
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


def _reads_real_world_size(trainer: Any) -> bool:
    """Return whether the program's own loss, or a function that it calls, reads the size. A collective may need it.

    This goes by the names in the code, because no result reveals whether a term has been multiplied by the size.
    """
    classes = [cls for cls in type(trainer).__mro__ if not cls.__module__.startswith(("transformers.", "trl."))]
    namespaces = [vars(owner) for owner in [trainer, *classes]]
    names = {"compute_loss", "training_step"}
    for _ in ("the methods", "the functions that they call"):
        values = [inspect.unwrap(namespace[name]) for namespace in namespaces for name in names & namespace.keys()]
        functions: list[Any] = [value for value in values if inspect.isfunction(value) or inspect.ismethod(value)]
        names.update(*(function.__code__.co_names + function.__code__.co_freevars for function in functions))
        namespaces += [function.__globals__ for function in functions]
    return any(re.search("world_size|num_processes", name, re.IGNORECASE) for name in names)
