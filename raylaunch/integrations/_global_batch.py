"""Keeps the global batch when the world size changes, and refuses the sizes at which that is impossible.

In both frameworks, each rank accumulates the gradients of one or more batches before an optimizer step. A step thus
consumes `batches_per_step = world_size * accumulation` batches. When the world size changes, the integrations adjust
the accumulation to keep this product constant: 4 ranks with 2 batches each become 2 ranks with 4 batches each. Every
step then uses the same samples as before, so the learning rate, the schedule and the position in the data remain valid.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from raylaunch._client import world_sizes
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._common import refuse_mistake, warn_once

#: A message lists at most this many world sizes.
_MAX_LISTED_SIZES = 12


def accumulation_steps(batches_per_step: int, *, option: str) -> int:
    """Return the number of batches that each rank must accumulate at the current world size.

    Args:
        batches_per_step: The number of batches in one step, summed over all ranks.
        option: The name of the framework's accumulation setting, such as "accumulate_grad_batches", for the message.

    Raises:
        StateError: The world size doesn't divide `batches_per_step`. This error isn't retried.
    """
    context = get_context()
    steps, remainder = divmod(batches_per_step, context.world_size)
    if remainder:
        raise StateError(
            f"training can't continue on {context.world_size} ranks: {_describe_step(batches_per_step, option)},"
            f" and another global batch would change the samples and the schedule. Start the run again with"
            f" {_world_sizes_option(_divisors(batches_per_step))}, or with one of these sizes. The new run will load"
            " the last checkpoint"
        )
    return steps


def check_world_sizes(batches_per_step: int, *, option: str, ignored: Collection[str]) -> None:
    """Refuse a run that can shrink to a world size that doesn't divide `batches_per_step`.

    A size above all valid sizes costs only time, because the coordinator takes back a growth that fails.
    """
    sizes = world_sizes()
    valid_sizes = [size for size in _divisors(batches_per_step) if size in sizes]
    if len(valid_sizes) == len(sizes):
        return

    invalid_size = next(size for size in sizes if batches_per_step % size)
    reason = (
        f"{_describe_step(batches_per_step, option)}, and the world size must divide that number. Pass"
        f" {_world_sizes_option(valid_sizes)}. For more valid sizes, begin the training with a larger {option}"
    )
    if invalid_size < max(valid_sizes, default=0):
        refuse_mistake("resize", f"the run would fail if it shrank to {invalid_size} ranks: {reason}", ignored=ignored)
    else:
        warn_once(f"the run can't grow to {invalid_size} ranks: {reason}", topic="world sizes")


def _divisors(number: int) -> list[int]:
    return [divisor for divisor in range(1, number + 1) if number % divisor == 0]


def _describe_step(batches_per_step: int, option: str) -> str:
    return f"a step has {batches_per_step} batches (the first world size times {option})"


def _world_sizes_option(sizes: Sequence[int]) -> str:
    """Return the argument and the command-line flag that restrict a run to the given world sizes."""
    listed_sizes = tuple(sizes[-_MAX_LISTED_SIZES:])
    return f"world_sizes={listed_sizes} or --world-sizes {','.join(map(str, listed_sizes))}"
