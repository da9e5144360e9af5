"""Decides when the spares of a running generation start, and when they import the program's libraries.

Preparing a spare takes several seconds of CPU time, mostly for importing torch. The ranks need the same CPUs while they
set up and make their first steps. So spares are prepared only when the ranks have trained for a while, and a node
prepares only as many spares at a time as it has idle CPUs, but at least one spare. If a rank fails before the spares
are ready, the recovery waits for one import, as a restart under torchrun does.

A planned change needs its spares now, so `prepare_all` has neither the delay nor the limit.

After a generation's first step, each spare repeats the imports of the rank in its slot, with that rank's variables
(ADR 28). If a library has read one of these variables, the spare is pinned to its value. Usually the slot keeps its
rank. If not, the spare is replaced before the generation forms.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from raylaunch.core.coordinator.cluster_state import Node, Slot, Worker, WorkerState
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Assignment, ImportEarly, Level, Promote
from raylaunch.errors import Ending, EndKind

#: Spares are prepared this many seconds after a generation's first step.
SECONDS_AFTER_FIRST_STEP = 5.0
#: Some programs take long to set up, or make no steps that raylaunch can see. Without a first step, spares start this
#: many seconds after the group has formed.
SECONDS_WITHOUT_STEPS = 15.0
#: While spares wait for an idle CPU, their nodes are checked at this interval, in seconds.
CHECK_SECONDS = 0.5

_PREPARING = (WorkerState.STARTING, WorkerState.WARMING)


def request(state: CoordinatorState) -> None:
    """Have the missing spares prepared as soon as they don't slow down the ranks."""
    if state.spec.spares:
        state.generation.schedule_spares(state.now)


def prepare_gradually(state: CoordinatorState) -> None:
    """Prepare the next spares of each node, if they have been requested and the ranks have trained long enough."""
    generation = state.generation
    if generation.spares_due_at is None:
        return
    due_at = max(generation.spares_due_at, _end_of_delay(state))
    if state.now < due_at:
        state.output.wake_at(due_at)
        return

    generation.schedule_spares(None)
    for node in state.cluster.nodes.values():
        slots = _unprepared_slots(state, node)
        if not slots:
            continue
        next_slots = slots[: _free_capacity(state, node)]
        _prepare(state, next_slots)
        if len(next_slots) < len(slots):
            generation.schedule_spares(state.now + CHECK_SECONDS)
    if generation.spares_due_at is not None:
        state.output.wake_at(generation.spares_due_at)


def prepare_all(state: CoordinatorState) -> None:
    """Prepare all missing spares at once, for a planned change."""
    for node in state.cluster.nodes.values():
        _prepare(state, _unprepared_slots(state, node))


def _end_of_delay(state: CoordinatorState) -> float:
    """Return the time from which spares may be prepared."""
    generation = state.generation
    if generation.first_step_at is not None:
        return generation.first_step_at + SECONDS_AFTER_FIRST_STEP
    assert generation.formed_at is not None, "only a running generation gets spares"
    return generation.formed_at + SECONDS_WITHOUT_STEPS


def _unprepared_slots(state: CoordinatorState, node: Node) -> list[Slot]:
    """Return the slots of a node's ranks whose spares have yet to start, or to import the program's libraries."""
    if node.draining or node.lost or node.unhealthy:
        return []
    slots = _slots_of(node)
    not_imported = [slot for slot in slots if import_is_due(state, slot.spare)]
    # A slot whose spare has failed has its own retries, with a backoff (`startup_failures.py`).
    empty = [slot for slot in slots if slot.spare is None and not slot.failed_starts]
    not_started = [slot for slot in empty if slot.member is not None]
    limit = state.spec.spares if state.spec.spares >= 0 else len(slots)
    allowed = max(0, limit - (len(slots) - len(empty)))
    return not_imported + not_started[:allowed]


def _free_capacity(state: CoordinatorState, node: Node) -> int:
    """Return how many more spares a node may prepare now."""
    slots = _slots_of(node)
    if node.cpus is None:
        return len(slots)
    ranks = sum(slot.member is not None for slot in slots)
    cpus_per_rank = max(1.0, state.spec.resources_per_worker.get("CPU", 0.0))
    idle_cpus = math.floor(node.cpus - ranks * cpus_per_rank)
    preparing = sum(slot.spare is not None and slot.spare.state in _PREPARING for slot in slots)
    return max(0, max(1, idle_cpus) - preparing)


def _prepare(state: CoordinatorState, slots: list[Slot]) -> None:
    for slot in slots:
        if slot.spare is None:
            state.start_worker(slot)  # After the first step, a new spare imports the libraries as soon as it is ready.
        else:
            begin_import(state, slot.spare)


def _slots_of(node: Node) -> list[Slot]:
    return [slot for bundle in node.bundles.values() for slot in bundle.slots]


def import_is_due(state: CoordinatorState, spare: Worker | None) -> bool:
    """Return whether a spare could import the libraries of the rank in its slot now, and hasn't imported them yet.

    The rank's import record is incomplete until the first step.
    """
    generation = state.generation
    if generation.first_step_at is None or state.phase not in (Phase.FORMING, Phase.RUNNING) or generation.leaving:
        return False
    if spare is None or spare.state is not WorkerState.READY or spare.imported_as is not None:
        return False
    return spare.slot.member is not None and spare.slot.import_failed_in != generation.number


def begin_import(state: CoordinatorState, spare: Worker) -> None:
    """Tell a spare to import the libraries that the rank in its slot has imported. Requires `import_is_due`."""
    member = spare.slot.member
    assert member is not None and member.promotion is not None and member.local_rank is not None  # noqa: PT018
    spare.imported_as = member.promotion.assignment(member.local_rank)
    state.cluster.set_state(spare, WorkerState.WARMING)
    # If the import hangs, a rendezvous has the other half of its timeout for a new worker.
    state.cluster.set_due(spare.slot, state.now + state.spec.timeouts.start / 2)
    state.output.add(ImportEarly(worker=spare.id, rank=spare.imported_as.rank, generation=state.generation.number))


def record_failed_import(state: CoordinatorState, spare: Worker, ending: Ending) -> None:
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


def replace_mismatched(state: CoordinatorState, promotions: Iterable[Promote]) -> bool:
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


def _is_of_earlier_run(state: CoordinatorState, spare: Worker) -> bool:
    return spare.imported_as is not None and spare.imported_as.generation < state.run.first_generation


def _matches(state: CoordinatorState, spare: Worker, assignment: Assignment) -> bool:
    before = spare.imported_as
    assert before is not None, "only its imports pin a spare"
    if "run" in spare.pinned and _is_of_earlier_run(state, spare):
        return False
    return all(getattr(before, name) == getattr(assignment, name) for name in spare.pinned if name != "run")
