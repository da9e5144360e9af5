"""Refuses a loop whose steps take another number of global batches after a resize.

A program may take several global batches from `endless()` in a step, and may vary that number on purpose. So a change
is refused only if the number has been constant until the world size changed. The rule has one false refusal: a
batch ramp whose first change falls on the first step after a resize looks the same as this mistake.
"""

from __future__ import annotations

from dataclasses import replace

from raylaunch.state._format import LoaderPosition
from raylaunch.state._run.messages import Messages


def record_step_size(position: LoaderPosition, count: int, *, world_size: int, messages: Messages) -> LoaderPosition:
    """Return the position after a step that has taken `count` global batches."""
    if count == 0:
        return position
    usual_count, earlier_size = position.usual_step or (count, world_size)
    if usual_count in (0, count) or earlier_size == world_size:
        return replace(position, usual_step=(count if count == usual_count else 0, world_size))
    messages.refuse_mistake(
        "gradients",
        f"the size of a step has changed with the world size: a step took {usual_count} global batches at size"
        f" {earlier_size}, and takes {count} at size {world_size}. Let global_batch_size be the size of a whole step,"
        " and take each step's batches from loader.steps().endless()",
        harmless_if="this change is intended",
    )
    return position
