"""The rules by which snapshots and checkpoints give way to each other."""

from __future__ import annotations

import itertools

import pytest

from raylaunch.state._saving.due import Due, Poll, Situation, depends_on_mirrors, what_is_due

NOTHING = Due(snapshot=False, checkpoint=False)
SNAPSHOT = Due(snapshot=True, checkpoint=False)
CHECKPOINT = Due(snapshot=False, checkpoint=True)
BOTH = Due(snapshot=True, checkpoint=True)


def with_true_fields(record, names):
    return record(*(field in names for field in record._fields))


@pytest.mark.parametrize(
    ("facts", "due"),
    [
        ("", SNAPSHOT),
        ("snapshot_is_too_early", NOTHING),
        ("mirror_is_too_early", NOTHING),
        ("is_mirroring", NOTHING),
        ("checkpoint_is_due", SNAPSHOT),
        ("has_storage checkpoint_is_due snapshot_is_too_early mirror_is_too_early", BOTH),
        ("has_storage needs_checkpoint snapshot_is_too_early", BOTH),
        ("has_storage checkpoint_is_due is_writing", SNAPSHOT),
        ("has_storage checkpoint_is_due is_mirroring", NOTHING),
        ("has_storage checkpoint_is_due is_mirroring checkpoint_is_overdue", CHECKPOINT),
        ("has_storage checkpoint_is_due is_mirroring saves_every_step", CHECKPOINT),
        ("has_storage has_pending_request is_writing", NOTHING),
        ("has_storage has_pending_request", SNAPSHOT),
        ("has_storage checkpoint_is_due has_just_grown", CHECKPOINT),
    ],
)
def test_what_is_due(facts, due):
    names = facts.split()
    assert set(names) <= {*Poll._fields, *Situation._fields}
    assert what_is_due(with_true_fields(Poll, names), with_true_fields(Situation, names)) == due


def test_the_ranks_skip_the_question_about_mirrors_only_if_nothing_can_be_due():
    polls = itertools.starmap(Poll, itertools.product([False, True], repeat=len(Poll._fields)))
    situations = itertools.starmap(Situation, itertools.product([False, True], repeat=len(Situation._fields)))
    skipped = [case for case in itertools.product(polls, situations) if not depends_on_mirrors(*case)]
    assert {what_is_due(*case) for case in skipped} == {NOTHING}
