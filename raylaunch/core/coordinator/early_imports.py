"""Decides when spares import the libraries of the program, and whether they can be promoted afterwards (ADR 28).

After a generation's first step, each spare repeats the imports of the rank in its slot, with that rank's variables. If
a library has read one of them, the spare is pinned to its value. Usually the slot keeps its rank. If not, the spare is
replaced before the generation forms.
"""

from __future__ import annotations

from collections.abc import Iterable

from raylaunch.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch.core.coordinator.phase import Phase
from raylaunch.core.coordinator.state import State
from raylaunch.core.protocol.commands import Assignment, ImportEarly, Level, Promote
from raylaunch.errors import Ending, EndKind


def is_due(state: State, spare: Worker | None) -> bool:
    """Return whether a spare could import the libraries of the rank in its slot now, and hasn't imported them yet.

    The rank's import record is incomplete until the first step.
    """
    generation = state.generation
    if generation.first_step_at is None or state.phase not in (Phase.FORMING, Phase.RUNNING) or generation.leaving:
        return False
    if spare is None or spare.state is not WorkerState.READY or spare.imported_as is not None:
        return False
    return spare.slot.member is not None and spare.slot.import_failed_in != generation.number


def begin(state: State, spare: Worker) -> None:
    """Tell a spare to import the libraries that the rank in its slot has imported. Requires `is_due`."""
    member = spare.slot.member
    assert member is not None and member.promotion is not None and member.local_rank is not None  # noqa: PT018
    spare.imported_as = member.promotion.assignment(member.local_rank)
    state.cluster.set_state(spare, WorkerState.WARMING)
    # If the import hangs, a rendezvous has the other half of its timeout for a new worker.
    state.cluster.set_due(spare.slot, state.now + state.spec.timeouts.start / 2)
    state.output.add(ImportEarly(spare.id, spare.imported_as.rank, state.generation.number))


def spare_failed(state: State, spare: Worker, ending: Ending) -> None:
    """If a spare has failed while it imported, its successor in this generation doesn't try again."""
    if spare.imported_as is None or spare.state is not WorkerState.WARMING or ending.kind is EndKind.NODE_LOST:
        return
    spare.slot.import_failed_in = spare.imported_as.generation
    if state.run.first_warning("failed early import"):
        state.log(
            f"the spare for rank {spare.imported_as.rank} could not import the program's libraries in advance:"
            f" {ending.describe()}. Training continues, but the next recovery will take longer. If the library"
            " needs something that the program prepares, import it after the first step",
            Level.WARNING,
        )


def replace_mismatched(state: State, promotions: Iterable[Promote]) -> bool:
    """Replace the spares that are pinned to other values than these. Returns whether there were any."""
    mismatched = [
        spare
        for command in promotions
        for local_rank, spare in enumerate(map(state.cluster.workers.__getitem__, command.workers))
        if spare.pinned and not _matches(state, spare, command.assignment(local_rank))
    ]
    state.kill(mismatched)
    for spare in mismatched:
        state.start_worker(spare.slot)
    has_new_rank = any(not _is_of_earlier_run(state, spare) for spare in mismatched)
    if has_new_rank and state.run.first_warning("pinned spares"):
        state.log(
            "this restart waits for new workers: a library reads the rank or the world size when it is imported, and"
            " these have changed since the spares imported it. To avoid the wait, use a fixed number of nodes",
            Level.WARNING,
        )
    if mismatched:
        state.output.explain(f"replacing {len(mismatched)} spares that have imported for another rank or run")
    return bool(mismatched)


def _is_of_earlier_run(state: State, spare: Worker) -> bool:
    return spare.imported_as is not None and spare.imported_as.generation < state.run.first_generation


def _matches(state: State, spare: Worker, assignment: Assignment) -> bool:
    before = spare.imported_as
    assert before is not None, "only its imports pin a spare"
    if "run" in spare.pinned and _is_of_earlier_run(state, spare):
        return False
    return all(getattr(before, name) == getattr(assignment, name) for name in spare.pinned if name != "run")
