"""Refuses a world size at which the loop has another total. `_loop/iteration.py` calls this module.

A total such as `budget // (batch * world_size)` counts steps of the present size, but the saved position counts those
of the earlier size. After a growth the training would end early, and after a shrink it would exceed its budget.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from raylaunch._client import StateAction, world_sizes
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.run_link import RunLink, is_restart

if TYPE_CHECKING:
    from raylaunch.state._loop.status import LoopStatus

#: A total that is rounded for each epoch misses the exact proportion to the world size. The value is chosen.
_ROUNDING_TOLERANCE = 0.1


def refuse_unsupported_size(
    status: LoopStatus, *, own_totals: frozenset[int], peers: PeerGroup, messages: Messages, run_link: RunLink
) -> None:
    """Ask the run for the saved size if the total has followed the size. All ranks must call this function.

    `own_totals` has the totals of this process's loops on the same path, including the present loop.

    Raises:
        StateError: The run has been asked for the saved size. If it can't have that size, `messages` gets the refusal.
    """
    saved_size = status.position.total_world_size
    if saved_size in (0, peers.size):
        return
    is_unsupported = _follows_size(
        status, own_totals=own_totals, size=peers.size, is_accepted="total" in messages.ignored
    )
    if not peers.is_true_on_any_rank(is_unsupported):
        return

    problem = (
        f"state.{status.kind} has the total {status.total} at a world size of {peers.size}, but it had the total"
        f" {status.position.total} at a world size of {saved_size}, so the training would end at the wrong time. Make"
        " the total independent of the world size, as the guide 'Recipes for State' shows under 'Train for a budget of"
        f" samples', or continue with a fixed size of {saved_size}. If the new total is right, and includes the"
        f' {status.count} finished {status.kind}, pass ignore_warnings=["total"] to State'
    )
    if saved_size not in world_sizes():
        messages.refusal = messages.refusal or problem  # The loop saves a loaded snapshot before it ends the run.
        return
    messages.warn(problem)
    peers.barrier()  # The first announcement ends the generation, and rank 0 may not have sent its message yet.
    run_link.announce(StateAction.NEEDS_FIXED_SIZE, world_size=saved_size, reason=problem)
    peers.barrier()  # Each node's announcement must precede the failure of any rank, which would end the run.
    raise StateError(problem)


def _follows_size(status: LoopStatus, *, own_totals: frozenset[int], size: int, is_accepted: bool) -> bool:
    position = status.position
    is_same_or_other_stage = status.total in position.stage_totals or position.total in own_totals
    is_finished = position.completed_total == position.total
    if status.only_loads or is_same_or_other_stage or (is_finished and not status.remaining):
        return False
    if is_restart() and position.total_run_id == get_context().run_id:
        return not is_accepted or status.is_beyond_total

    # A new run may have an edited total, as to train longer on fewer GPUs.
    saved_work = position.total * position.total_world_size
    is_proportional = math.isclose(status.total * size, saved_work, rel_tol=_ROUNDING_TOLERANCE)
    return is_proportional and not (is_finished or is_accepted)
