"""The guards of a loop, which refuse the program's mistakes at a few moments.

A guard only observes the loop, and yields a refusal for each mistake. It doesn't communicate with other ranks.
`checks.py` calls the guards and records their refusals, and `SavePoints.refuse_mistakes` raises the error on all ranks.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from raylaunch._client import Client
from raylaunch.state._checks.entries.outline import Outline
from raylaunch.state._checks.entries.resizes import find_prepared_schedulers
from raylaunch.state._checks.updates.omissions import OmissionCheck
from raylaunch.state._loop.save_points import PAUSE_ADVICE
from raylaunch.state._loop.status import LoopStatus
from raylaunch.state._loop.training_stages import find_followers
from raylaunch.state._run.messages import FRESH_START_ADVICE, Refusal
from raylaunch.state._run.run_link import is_new_run
from raylaunch.state._saving.contents import StateContents


@dataclass(kw_only=True)
class LoopView:
    """All that the guards see."""

    status: LoopStatus
    contents: StateContents
    omissions: OmissionCheck
    url: str | None
    is_new_training: bool
    #: The totals of this process's loops on the same path, including the present loop.
    own_totals: frozenset[int] = frozenset()
    #: The entries' objects that have a state dict, by key, while the loop begins.
    stateful: dict[str, object] = field(default_factory=dict)
    #: The parameters of the saved optimizers that are in no entry. That is harmless for as long as they are frozen.
    unsaved_parameters: list[tuple[str, torch.Tensor]] = field(default_factory=list)
    #: The structure of the entries before the first epoch's prologue, while that prologue runs.
    outline: Outline | None = None


Guard = Callable[[LoopView], Iterator[Refusal]]


class Guards(NamedTuple):
    """The guards of each moment."""

    loop_begins: tuple[Guard, ...] = ()
    prologue_ends: tuple[Guard, ...] = ()
    step_begins: tuple[Guard, ...] = ()
    #: After a micro-batch that isn't the last one of its step.
    batch_ends: tuple[Guard, ...] = ()
    #: After the first step of a new training in a new run.
    first_step_ends: tuple[Guard, ...] = ()


def _lower_total(loop: LoopView) -> Iterator[Refusal]:
    """Refuse a total that the saved training has exceeded, unless the program only loads or repeats its stages."""
    status = loop.status
    position = status.position
    is_stage = status.total in position.stage_totals and status.total == max(loop.own_totals)
    # Skipping this loop would complete a training that has yet to reach any of its totals.
    cuts_short = position.completed_total is None and status.total not in position.stage_totals
    may_refuse = (is_new_run() or cuts_short) and not (loop.is_new_training or is_stage)
    if status.total > 0 and status.is_beyond_total and may_refuse:
        yield Refusal(
            "total",
            f"the saved training run, with {position.step} steps, is beyond state.{status.kind}({status.total})."
            f" {FRESH_START_ADVICE}",
            harmless_if="the longer training's result is wanted",
        )


def _skipped_break(loop: LoopView) -> Iterator[Refusal]:
    """Refuse to skip a loop that an exception or a time limit may have ended."""
    status = loop.status
    position = status.position
    is_repeated = position.completed_total == status.total
    if not (is_new_run() and (is_repeated or status.count > status.total)):
        return
    if position.has_unseen_exit:
        cause = (
            "and State couldn't see whether by a break or by an exception, because a variable or a comprehension held"
            " its iterator"
        )
    # If the program has gone on to a later stage, it has used this result already.
    elif position.has_break_after_save and is_repeated and not find_followers(loop.url):
        cause = f"by save() and break, so it may only have met a time limit. {PAUSE_ADVICE}"
    else:
        return
    yield Refusal(
        "break",
        f"the saved loop was left after {status.count} {status.kind}, {cause}. To continue this training,"
        f" {status.advise_larger_total()}",
        harmless_if="the training is complete and the loop should be skipped",
    )


def _unsaved_parameters(loop: LoopView, *, advice: str = "Add it to State") -> Iterator[Refusal]:
    for key in {key for key, parameter in loop.unsaved_parameters if parameter.requires_grad}:
        yield Refusal(
            "optimizer",
            f"{key} trains a parameter that is in no entry, and won't be restored. {advice}",
            harmless_if="the program restores that parameter itself",
        )


def _prepared_schedulers(loop: LoopView) -> Iterator[Refusal]:
    return find_prepared_schedulers(loop.stateful)


def _switched_classes(loop: LoopView) -> Iterator[Refusal]:
    return loop.contents.classes.find_switches([loop.contents.entries, loop.contents.per_rank])


def _changed_structure(loop: LoopView) -> Iterator[Refusal]:
    """Refuse a first prologue that has changed the structure, which would otherwise end the first resume."""
    if key := loop.outline and loop.outline.first_difference(Outline(loop.contents.traverse_afresh())):
        yield Refusal(
            "epoch_start",
            f"the code above the loop over the loader has changed the structure of an entry, at {key}, so the saved"
            " state wouldn't fit after a resume. Make this change before you create the State",
            harmless_if="the set-up rebuilds the saved structure, and a resume doesn't repeat the change",
        )


def _update_inside_step(loop: LoopView) -> Iterator[Refusal]:
    if loop.omissions.has_updated_entries:
        yield Refusal(
            "gradients",
            "an optimizer has stepped in the middle of a global batch, so its batch size depends on the world size."
            " Accumulate the gradients, and step only if (index + 1) % loader.batches_per_step == 0",
            harmless_if="that optimizer should step for each micro-batch",
        )


def _half_read_shards(_loop: LoopView) -> Iterator[Refusal]:
    """Refuse a plain shard whose loop continues in the next step. A validation ends its loop within the step."""
    for name in Client().half_read_shards():
        yield Refusal(
            "plain_shard",
            f"the steps read the dataset {name!r} without state.loader, so each resume would begin its epoch again,"
            " repeating some rows and missing others. Use state.loader(shard, global_batch_size, id_column=...)",
            harmless_if="rows may repeat after a resume",
        )


#: The guards of a loop that the program has written.
PROGRAM_GUARDS = Guards(
    loop_begins=(_unsaved_parameters, _prepared_schedulers, _lower_total, _skipped_break),
    prologue_ends=(_changed_structure,),
    step_begins=(_switched_classes, _unsaved_parameters),
    batch_ends=(_update_inside_step,),
    first_step_ends=(_half_read_shards,),
)
_parameters_outside_model = functools.partial(
    _unsaved_parameters, advice="Make it, or its module, an attribute of the model"
)
#: A framework's loop has no total, and its integration checks the batches and the optimizers.
FRAMEWORK_GUARDS = Guards(
    loop_begins=(_parameters_outside_model, _prepared_schedulers), step_begins=(_parameters_outside_model,)
)
