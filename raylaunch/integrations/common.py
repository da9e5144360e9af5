"""The decisions and messages that the integrations for Transformers and Lightning share.

Both frameworks form a step from one batch on each rank, repeated as often as gradients are accumulated. The product of
the world size and the accumulation is called `batches_per_step` here. If that number stays the same, a step has the
same samples at every world size, so the learning rate, the schedule and the position in the data remain valid.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence

from raylaunch.context import get_context
from raylaunch.errors import StateUsageError
from raylaunch.state import SavedState
from raylaunch.state.messages import Messages

#: A message lists at most this many world sizes.
_LISTED_SIZES = 12


def accumulation_steps(batches_per_step: int, *, option: str) -> int:
    """Return the number of batches that each rank must accumulate at the current world size.

    Args:
        batches_per_step: The number of batches in one step, on all ranks together.
        option: The framework's name for the accumulation, such as "accumulate_grad_batches".

    Raises:
        StateUsageError: The world size doesn't divide `batches_per_step`. This error isn't retried.
    """
    context = get_context()
    steps, remainder = divmod(batches_per_step, context.world_size)
    if remainder:
        raise StateUsageError(
            f"this training can't continue on {context.world_size} ranks: {_describe_step(batches_per_step, option)},"
            f" and another global batch would change the samples and the schedule. Start the run again with"
            f" {_world_sizes_option(_divisors(batches_per_step))}, or with one of these sizes. The new run will load"
            " the last checkpoint"
        )
    return steps


def warn_about_world_sizes(batches_per_step: int, *, option: str) -> None:
    """Warn once in a run if the run can reach a world size that doesn't divide `batches_per_step`."""
    sizes = get_context().world_sizes
    valid_sizes = [size for size in _divisors(batches_per_step) if size in sizes]
    if len(valid_sizes) == len(sizes):
        return
    invalid_size = next(size for size in sizes if batches_per_step % size)
    warn_once(
        f"the run will fail if its world size becomes {invalid_size}, or any other size that isn't one of"
        f" {_listed(valid_sizes)}: {_describe_step(batches_per_step, option)}, and the world size must divide that"
        f" number. To prevent the failure, pass {_world_sizes_option(valid_sizes)}. For more valid sizes, begin the"
        f" training with a larger {option}",
        topic="world sizes",
    )


def prefers_state(saved: SavedState | None, checkpoint_step: int) -> bool:
    """Return whether training continues from State, and not from the framework's checkpoint that the user has named.

    The newer of the two is chosen, with one exception. If this run has taken a snapshot, it has already left its
    starting point, so a newer checkpoint was written by the run itself. Only the snapshot resumes exactly.
    """
    return saved is not None and (saved.in_memory or saved.step >= checkpoint_step)


def missing_names(names: Mapping[str, object]) -> list[str]:
    """Return the dotted attribute names that their objects lack, given pairs such as `{"fit_loop.done": trainer}`."""
    missing = []
    for name, owner in names.items():
        try:
            operator.attrgetter(name)(owner)
        except AttributeError:
            missing.append(name)
    return missing


def warn_once(text: str, *, topic: str) -> None:
    """Show rank 0's message on the run's console, once for each topic. Outside of a run, the message is logged."""
    context = get_context()
    agent = "" if context.rank_file is None else str(context.rank_file.parent)
    Messages(rank=context.rank, agent=agent).warn_once_per_run(text, topic=topic)


def _divisors(number: int) -> list[int]:
    return [divisor for divisor in range(1, number + 1) if number % divisor == 0]


def _describe_step(batches_per_step: int, option: str) -> str:
    return f"a step has {batches_per_step} batches (the first world size times {option})"


def _listed(sizes: Sequence[int], separator: str = ", ") -> str:
    return separator.join(str(size) for size in sizes[-_LISTED_SIZES:])


def _world_sizes_option(sizes: Sequence[int]) -> str:
    return f"world_sizes={tuple(sizes[-_LISTED_SIZES:])} or --world-sizes {_listed(sizes, separator=',')}"
