"""Decides when the spares of a running generation start, and when they import the program's libraries.

Preparing a spare takes several seconds of CPU time, mostly for importing torch. A node with more idle CPUs than spares
starts its spares as soon as the process group has formed. On any other node, the ranks need the same CPUs while they
set up and make their first steps. Such a node waits until the ranks have trained for a while, and then prepares only as
many spares at a time as it has idle CPUs, but at least one spare. If a rank fails before the spares are ready, the
recovery has to wait while new workers import torch, as a restart under torchrun does.

`transitions.running` calls `prepare_gradually` to apply these rules. A planned change needs its spares immediately, so
`scaling.py` calls `prepare_all`, which has neither the delay nor the limit.

Spares take memory, and must not end a run that fits without them. So `give_up` ends their use after the first kill for
lack of memory, by Ray's memory monitor or by the kernel.

After a generation's first step, each spare also performs *early imports*: it imports the libraries that the rank in its
slot has imported, with that rank's environment variables (ADR 28). Some libraries read a variable such as RANK or
WORLD_SIZE when they are imported. The spare is then *pinned*, which means that it can only be promoted with the same
value. A slot usually keeps its rank across a restart. If the value does change, `formation.py` replaces the spare.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from raylaunch._internal.core.coordinator.cluster_state import PREPARING_STATES, Node, Slot, Worker, WorkerState
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Assignment, ImportEarly, Level, Log, Promote
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.run_spec import AUTO_SPARES

#: On a node with too few idle CPUs, spares are prepared this many seconds after a generation's first step.
SECONDS_AFTER_FIRST_STEP = 5.0
#: Some programs take long to set up, or make no steps that raylaunch can see. Without a first step, spares start this
#: many seconds after the process group has formed.
SECONDS_WITHOUT_STEPS = 15.0
#: While spares wait for an idle CPU, their nodes are checked at this interval, in seconds.
CHECK_SECONDS = 0.5


def request(state: CoordinatorState) -> None:
    """Request spares for the live generation. `prepare_gradually` decides when to prepare them."""
    if state.spec.spares and not _are_too_risky(state):
        state.generation.schedule_spares(state.now)


def dismiss_after_plan(state: CoordinatorState) -> None:
    """Kill the spares that have only been started for a planned change, which won't take place."""
    if _are_too_risky(state):
        _kill_beside_ranks(state)


def _are_too_risky(state: CoordinatorState) -> bool:
    # Without restarts, a single kill for lack of memory would end the run. A planned change prepares its own spares,
    # and the first failure during that time doesn't count.
    return state.spec.max_restarts == 0 and state.spec.spares == AUTO_SPARES


def _kill_beside_ranks(state: CoordinatorState) -> None:
    state.kill([slot.spare for slot in state.cluster.slots() if slot.spare and slot.member])


def give_up(state: CoordinatorState) -> None:
    """Do without spares for the rest of the run, because a node has run out of memory.

    The rule applies to all nodes. They run the same program, so each node would otherwise cost a restart of its own.
    """
    if state.spec.spares and not state.run.lacks_memory:
        state.run.lacks_memory = True
        state.log("the run continues without spares, so that they can't make a node run out of memory", Level.WARNING)
        _kill_beside_ranks(state)


def prepare_gradually(state: CoordinatorState) -> None:
    """Prepare the next spares of each node, if they have been requested and wouldn't slow down the ranks' start."""
    generation = state.generation
    if generation.spares_due_at is None:
        return
    if not state.poll_time(generation.spares_due_at):
        return

    generation.schedule_spares(None)
    delay_ends_at = _end_of_delay(state)
    for node in state.cluster.nodes.values():
        slots = _unprepared_slots(state, node)
        if not slots:
            continue
        must_wait = state.now < delay_ends_at and not _has_cpus_for_all_spares(state, node)
        next_slots = [] if must_wait else slots[: _free_capacity(state, node)]
        _prepare(state, next_slots)
        if len(next_slots) < len(slots):
            generation.schedule_spares(max(delay_ends_at, state.now + CHECK_SECONDS))
    if generation.spares_due_at is not None:
        state.output.wake_at(generation.spares_due_at)


def prepare_all(state: CoordinatorState) -> None:
    """Prepare all missing spares at once, for a planned change."""
    for node in state.cluster.nodes.values():
        _prepare(state, _unprepared_slots(state, node))


def _end_of_delay(state: CoordinatorState) -> float:
    """Return the time from which a node with too few idle CPUs may prepare spares."""
    generation = state.generation
    if generation.first_step_at is not None:
        return generation.first_step_at + SECONDS_AFTER_FIRST_STEP
    assert generation.formed_at is not None, "only a running generation gets spares"
    return generation.formed_at + SECONDS_WITHOUT_STEPS


def _unprepared_slots(state: CoordinatorState, node: Node) -> list[Slot]:
    """Return the occupied slots of a node in which a spare should start, or should begin its early imports."""
    if not node.accepts_ranks or state.run.lacks_memory:
        return []
    slots = node.slots()
    slots_to_import = [slot for slot in slots if import_is_due(state, slot.spare)]

    # `startup_failures.py` retries the slots whose spares have failed, so those slots don't count as empty.
    empty_slots = [slot for slot in slots if slot.spare is None and not slot.failed_starts]
    slots_to_start = [slot for slot in empty_slots if slot.member is not None]
    spare_count = len(slots) - len(empty_slots)
    allowed_starts = max(0, _max_spares(state, node) - spare_count)
    return slots_to_import + slots_to_start[:allowed_starts]


def _max_spares(state: CoordinatorState, node: Node) -> int:
    # The option `spares` limits the number of spares per node. A negative value allows a spare in every slot.
    slot_count = len(node.slots())
    return slot_count if state.spec.spares < 0 else min(state.spec.spares, slot_count)


def _idle_cpus(state: CoordinatorState, node: Node) -> int:
    """Return how many of the CPUs that a node's processes may use aren't reserved by ranks, or 0 if that is unknown."""
    if node.cpus is None:
        return 0
    rank_count = sum(1 for slot in node.slots() if slot.member is not None)
    cpus_per_rank = max(1.0, state.spec.resources_per_worker.get("CPU", 0.0))
    return math.floor(node.cpus - rank_count * cpus_per_rank)


def _has_cpus_for_all_spares(state: CoordinatorState, node: Node) -> bool:
    # One CPU must remain for Ray's processes and the agent, which reserve none.
    return _idle_cpus(state, node) > _max_spares(state, node)


def _free_capacity(state: CoordinatorState, node: Node) -> int:
    """Return how many more spares a node may prepare now."""
    slots = node.slots()
    if node.cpus is None:
        return len(slots)
    max_preparing = max(1, _idle_cpus(state, node))
    preparing_count = sum(1 for slot in slots if slot.spare is not None and slot.spare.state in PREPARING_STATES)
    return max(0, max_preparing - preparing_count)


def _prepare(state: CoordinatorState, slots: list[Slot]) -> None:
    for slot in slots:
        if slot.spare is None:
            state.start_worker(slot)  # After the first step, a new spare imports the libraries as soon as it is ready.
        else:
            begin_import(state, slot.spare)


def import_timeout(state: CoordinatorState) -> float:
    """Return the timeout of a spare's early imports, in seconds.

    If the imports hang, a rendezvous still has the other half of `timeouts.start` to start a new worker.
    """
    return state.spec.timeouts.start / 2


def import_is_due(state: CoordinatorState, spare: Worker | None) -> bool:
    """Return whether a spare should begin its early imports now."""
    generation = state.generation
    if generation.first_step_at is None:  # The record of the rank's imports is incomplete until the first step.
        return False
    if state.phase not in (Phase.FORMING, Phase.RUNNING) or generation.exit_request is not None:
        return False
    if spare is None or spare.state is not WorkerState.READY or spare.imported_as is not None:
        return False
    return spare.slot.member is not None


def begin_import(state: CoordinatorState, spare: Worker) -> None:
    """Tell a spare to import the libraries that the rank in its slot has imported. Requires `import_is_due`."""
    member = spare.slot.member
    assert member is not None
    assert member.promotion is not None
    assert member.local_rank is not None
    spare.imported_as = member.promotion.assignment(member.local_rank)
    state.cluster.set_state(spare, WorkerState.WARMING)
    state.cluster.set_due(spare.slot, state.now + import_timeout(state))
    state.output.add(ImportEarly(worker=spare.id, rank=spare.imported_as.rank, generation=state.generation.number))


def log_if_all_ready(state: CoordinatorState) -> None:
    """Tell the user when the last spare of a generation has imported the program's libraries."""
    if state.phase is not Phase.RUNNING or state.generation.spares_due_at is not None:
        return
    # The newest workers come first, because they are usually the last to be ready.
    spares = (worker for worker in reversed(state.cluster.workers.values()) if worker.slot.spare is worker)
    are_ready = all(spare.state is WorkerState.READY and spare.imported_as is not None for spare in spares)
    if are_ready and state.generation.first_warning("spares are ready"):
        # The status keeps only the latest messages, which this line mustn't displace.
        state.output.add(Log(text="the spares are ready, so a restart needn't wait for imports", level=Level.INFO))


def log_failed_import(state: CoordinatorState, spare: Worker, ending: Ending) -> None:
    """Tell the user if a spare has failed during its early imports. Its successor stops before the failed import."""
    if spare.imported_as is None or spare.state is not WorkerState.WARMING or ending.kind is EndKind.NODE_LOST:
        return
    if state.run.first_warning("failed early import"):
        state.log(
            f"the spare for rank {spare.imported_as.rank} could not import the program's libraries in advance:"
            f" {ending.describe()}. Training continues, and the next spare leaves this import and the later imports to"
            " the rank",
            Level.WARNING,
        )


def find_mismatched(state: CoordinatorState, promotions: Iterable[Promote]) -> list[Worker]:
    """Return the spares that are pinned to values that differ from their assignments in these promotions."""
    mismatched_spares = []
    for command in promotions:
        for local_rank, worker_id in enumerate(command.workers):
            spare = state.cluster.workers[worker_id]
            if spare.pinned and not _can_take_assignment(spare, command.assignment(local_rank)):
                mismatched_spares.append(spare)
    return mismatched_spares


def replace_mismatched(state: CoordinatorState, mismatched_spares: list[Worker]) -> None:
    """Replace the spares that `find_mismatched` has returned."""
    state.kill(mismatched_spares)
    for spare in mismatched_spares:
        state.start_worker(spare.slot)
    state.output.explain(f"replacing {len(mismatched_spares)} spares that are pinned to another rank or run")


def _can_take_assignment(spare: Worker, assignment: Assignment) -> bool:
    """Return whether an assignment has all the values to which a spare is pinned."""
    assert spare.imported_as is not None, "only early imports pin a spare"
    return all(getattr(spare.imported_as, name) == getattr(assignment, name) for name in spare.pinned)
