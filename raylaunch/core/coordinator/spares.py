"""Decides when the spares of a running generation start, and when they import the program's libraries.

Preparing a spare takes several seconds of CPU time, mostly for importing torch. The ranks need the same CPUs while they
set up and make their first steps. So spares are prepared only when the ranks have trained for a while, and a node
prepares only as many spares at a time as it has idle CPUs, but at least one spare. If a rank fails before the spares
are ready, the recovery waits for one import, as a restart under torchrun does.

A planned change needs its spares now, so `prepare_all` has neither the delay nor the limit.
"""

from __future__ import annotations

import math

from raylaunch.core.coordinator import early_imports
from raylaunch.core.coordinator.cluster_state import Node, Slot, WorkerState
from raylaunch.core.coordinator.state import State

#: Spares are prepared this many seconds after a generation's first step.
SECONDS_AFTER_FIRST_STEP = 5.0
#: Some programs take long to set up, or make no steps that raylaunch can see. Without a first step, spares start this
#: many seconds after the group has formed.
SECONDS_WITHOUT_STEPS = 15.0
#: While spares wait for an idle CPU, their nodes are checked at this interval, in seconds.
CHECK_SECONDS = 0.5

_PREPARING = (WorkerState.STARTING, WorkerState.WARMING)


def request(state: State) -> None:
    """Have the missing spares prepared as soon as they don't slow down the ranks."""
    if state.spec.spares:
        state.generation.schedule_spares(state.now)


def prepare_gradually(state: State) -> None:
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


def prepare_all(state: State) -> None:
    """Prepare all missing spares at once, for a planned change."""
    for node in state.cluster.nodes.values():
        _prepare(state, _unprepared_slots(state, node))


def _end_of_delay(state: State) -> float:
    """Return the time from which spares may be prepared."""
    generation = state.generation
    if generation.first_step_at is not None:
        return generation.first_step_at + SECONDS_AFTER_FIRST_STEP
    assert generation.formed_at is not None, "only a running generation gets spares"
    return generation.formed_at + SECONDS_WITHOUT_STEPS


def _unprepared_slots(state: State, node: Node) -> list[Slot]:
    """Return the slots of a node's ranks whose spares have yet to start, or to import the program's libraries."""
    if node.draining or node.lost or node.unhealthy:
        return []
    slots = _slots_of(node)
    not_imported = [slot for slot in slots if early_imports.is_due(state, slot.spare)]
    # A slot whose spare has failed has its own retries, with a backoff (`starts.py`).
    empty = [slot for slot in slots if slot.spare is None and not slot.failed_starts]
    not_started = [slot for slot in empty if slot.member is not None]
    limit = state.spec.spares if state.spec.spares >= 0 else len(slots)
    allowed = max(0, limit - (len(slots) - len(empty)))
    return not_imported + not_started[:allowed]


def _free_capacity(state: State, node: Node) -> int:
    """Return how many more spares a node may prepare now."""
    slots = _slots_of(node)
    if node.cpus is None:
        return len(slots)
    ranks = sum(slot.member is not None for slot in slots)
    cpus_per_rank = max(1.0, state.spec.resources_per_worker.get("CPU", 0.0))
    idle_cpus = math.floor(node.cpus - ranks * cpus_per_rank)
    preparing = sum(slot.spare is not None and slot.spare.state in _PREPARING for slot in slots)
    return max(0, max(1, idle_cpus) - preparing)


def _prepare(state: State, slots: list[Slot]) -> None:
    for slot in slots:
        if slot.spare is None:
            state.start_worker(slot)  # After the first step, a new spare imports the libraries as soon as it is ready.
        else:
            early_imports.begin(state, slot.spare)


def _slots_of(node: Node) -> list[Slot]:
    return [slot for bundle in node.bundles.values() for slot in bundle.slots]
