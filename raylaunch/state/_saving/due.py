"""Decides whether a snapshot or a checkpoint is due at a step. `saver.py` asks at each boundary.

The decision is pure. Saving uses collectives, so all ranks must decide alike, and they do because their arguments are
equal: the ranks have combined their clocks in a `Poll` (see `schedule.py`), and they change the `Situation` together.

Each kind of save has its own clock (see `pacing.py`), and at most one job in the background. Three rules connect them:

1. Training doesn't wait for a job. No checkpoint begins while a rank is still writing one, and no snapshot begins while
   a rank is still checking or mirroring one. Regular snapshots are also skipped in the pause that follows a mirror.
2. A copy into new memory is slow, so a checkpoint begins together with a snapshot, from which its thread copies the
   tensors. In the pause after a mirror, that snapshot is sealed, but neither mirrored nor committed. It survives the
   death of a rank, and the last committed snapshot remains for the loss of a node.
3. So a checkpoint is postponed while a mirror is under way, unless it is overdue or `save_interval_seconds` is 0. In
   those two cases it begins without a snapshot, and the training thread copies the state itself.
"""

from __future__ import annotations

from typing import NamedTuple


class Poll(NamedTuple):
    """One rank's answers, or the result. In the result, a field is true if it is true on any rank."""

    snapshot_is_too_early: bool = False
    mirror_is_too_early: bool = False
    checkpoint_is_due: bool = False
    #: Whether the checkpoint is too late to wait any longer for a mirror.
    checkpoint_is_overdue: bool = False
    is_writing: bool = False
    #: Whether a snapshot was still being checked or mirrored when the step began.
    is_mirroring: bool = False
    #: Whether the program has called neither `State.save` nor `State.pause` in the previous step.
    lacks_request: bool = False
    #: Whether `Messages.refuse_mistake` has recorded a mistake.
    has_mistake: bool = False


class Situation(NamedTuple):
    """The facts that all ranks know without a poll."""

    has_storage: bool
    #: Whether a checkpoint should begin regardless of the time.
    needs_checkpoint: bool
    #: Whether `save_interval_seconds` is 0.
    saves_every_step: bool
    #: Whether the latest checkpoint is one that the program has requested, and its result hasn't been collected.
    has_pending_request: bool
    #: Whether this step was saved by fewer ranks, and has just been loaded.
    has_just_grown: bool


class Due(NamedTuple):
    """The saves that the ranks begin at a step."""

    snapshot: bool
    checkpoint: bool


def what_is_due(poll: Poll, situation: Situation) -> Due:
    """Return the saves that begin at this step."""
    checkpoint_can_wait = not (situation.saves_every_step or poll.checkpoint_is_overdue)
    checkpoint = _wants_checkpoint(poll, situation) and not (poll.is_mirroring and checkpoint_can_wait)
    wants_snapshot = checkpoint or not (poll.snapshot_is_too_early or poll.mirror_is_too_early)
    # Until a requested checkpoint is written, a restart must resume before the program's call of `save`. If the first
    # step after growth fails, the run returns to its earlier nodes, and needs their snapshot.
    needs_old_snapshot = (situation.has_pending_request and poll.is_writing) or situation.has_just_grown
    return Due(snapshot=wants_snapshot and not (poll.is_mirroring or needs_old_snapshot), checkpoint=checkpoint)


def depends_on_mirrors(poll: Poll, situation: Situation) -> bool:
    """Return False if nothing is due whatever the poll says about mirrors, so that newer answers would be useless."""
    return _wants_checkpoint(poll, situation) or not poll.snapshot_is_too_early


def may_postpone_checkpoint(poll: Poll, situation: Situation) -> bool:
    """Return whether a due checkpoint that has no snapshot to copy from may wait until its memory is prepared."""
    return not (situation.saves_every_step or situation.needs_checkpoint or poll.checkpoint_is_overdue)


def _wants_checkpoint(poll: Poll, situation: Situation) -> bool:
    return situation.has_storage and (poll.checkpoint_is_due or situation.needs_checkpoint) and not poll.is_writing
