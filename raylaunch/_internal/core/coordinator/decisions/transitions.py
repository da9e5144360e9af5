"""The transition functions, which decide what the coordinator does next.

Each function is named after its phase, and `stopping.py` has the function of `Phase.STOPPING`. `Coordinator.handle`
calls the function of the current phase after a handler has recorded an event. The function does any work that has
become due, and then either enters another phase or requests a `Tick` for its next deadline. It runs after almost every
event, so it must be cheap when there is nothing to do.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator.cluster_state import BundleState, WorkerState
from raylaunch._internal.core.coordinator.decisions import (
    failures,
    formation,
    graceful_exit,
    latest_checkpoint,
    outages,
    recovery,
    scaling,
    spares,
    startup_failures,
)
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.coordinator.state_history import describe_dropped_trainings
from raylaunch._internal.core.protocol.commands import Level, Outcome
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.text import plural

#: The maximum number of ranks that a message lists.
MAX_LISTED_RANKS = 10


def stay(state: CoordinatorState) -> None:
    """Do nothing. This is the transition function of `Phase.NEW` and `Phase.DONE`."""


def rendezvous(state: CoordinatorState) -> None:
    """Form a generation if enough spares are ready, and handle the timeouts of the rendezvous."""
    failures.settle_due_incidents(state)
    outages.end_past_outages(state)
    if not failures.review_failed_growth(state):
        return
    _handle_slot_timers(state)
    scaling.update_placement_groups(state)
    if outages.delays_rendezvous(state):
        return

    try:
        formation.form_or_wait(state)
    except formation.CapacityTimeoutError as error:
        incidents = state.run.incidents.recovering
        failures.finish_run(state, Outcome.NO_ROOM, str(error), incident=incidents[-1] if incidents else None)
    except formation.StartTimeoutError as error:
        startup_failures.handle_start_timeout(state, str(error))
        if state.phase is Phase.RENDEZVOUS:
            scaling.update_placement_groups(state)  # A node may just have been excluded, and need a replacement.


def forming(state: CoordinatorState) -> None:
    """Wait until all ranks have joined the process group. The generation fails if that takes too long."""
    failures.settle_due_incidents(state)
    outages.end_past_outages(state)
    _handle_slot_timers(state)
    if state.generation.joined == state.generation.world_size:
        _enter_running(state)
        return

    # The ranks of a script first wait up to `timeouts.shutdown` for the previous generation to exit.
    timeouts = state.spec.timeouts
    deadline = state.generation.promoted_at + max(timeouts.start, timeouts.shutdown) + timeouts.start
    if state.now < deadline:
        formation.log_forming(state)
        state.output.wake_at(deadline)
        return

    late_workers = [worker for worker in state.members() if worker.state is WorkerState.JOINING]
    ranks = ", ".join(str(worker.rank) for worker in late_workers[:MAX_LISTED_RANKS])
    seconds = state.now - state.generation.promoted_at
    message = f"ranks {ranks} had not joined the process group after {seconds:.0f} s"
    failures.fail(state, late_workers[0], Ending(EndKind.TIMED_OUT, message=message))


def running(state: CoordinatorState) -> None:
    """Finish the run once all return values are fetched. Until then, prepare spares and carry out planned changes."""
    failures.settle_due_incidents(state)
    if state.generation.collected == state.generation.world_size:
        _finish(state)
        return

    recovery.log_setup(state)
    outages.end_past_outages(state)
    _handle_slot_timers(state)
    scaling.update_placement_groups(state)
    spares.prepare_gradually(state)

    # Without a deadline, no rank has reacted yet. If ranks have returned, they did so because training is complete.
    request = state.generation.exit_request
    if request is None:
        scaling.advance_planned_change(state)
    elif request.deadline is not None and graceful_exit.poll_exit(state, request.deadline):
        graceful_exit.log_late_ranks(state)
        scaling.restart(state)


def settling(state: CoordinatorState) -> None:
    """Finish a failed run as soon as its root cause is final."""
    incident = state.run.incidents.newest
    assert incident is not None, "a run in SETTLING has an incident"
    failures.settle_due_incidents(state)
    if not incident.settled:
        return

    message = f"run {state.spec.run_id} failed: {incident.describe()}"
    if state.run.end_reason:
        message += f"; {state.run.end_reason}"
    message += failures.advice_on_unequal_nodes(state, incident)
    failures.finish_run(state, Outcome.FAILED, message, incident)


def _finish(state: CoordinatorState) -> None:
    """End a run whose ranks have all returned. The run fails if its program has dropped an interrupted training run."""
    dropped_trainings = state.run.state_history.interrupted_before(state.generation.number)
    if not dropped_trainings:
        failures.finish_run(state, Outcome.SUCCEEDED, f"run {state.spec.run_id} finished")
        return
    reason = describe_dropped_trainings(state.spec.run_id, dropped_trainings)
    failures.finish_run(state, Outcome.FAILED, reason)


def _enter_running(state: CoordinatorState) -> None:
    """Announce that the generation has formed, and do the work that had to wait until all ranks had joined."""
    generation = state.generation
    generation.record_formed(state.now)
    state.placement.record_size(generation.world_size // state.spec.bounds.unit)
    spares.request(state)

    size = f"{generation.world_size}/{state.spec.bounds.max_workers} on {plural(generation.num_nodes, 'node')}"
    incidents = state.run.incidents
    if incidents.recovering:
        seconds = state.now - incidents.recovering[0].failed_at
        incidents.record_formed(generation.number, generation.world_size, state.now)
        state.log(f"re-formed {size} in {seconds:.2f} s (generation {generation.number})", Level.WARNING)
    else:
        state.log(f"formed {size} (generation {generation.number})")
    if generation.first_step_at is not None:  # One node's FirstStep has overtaken another node's WorkerJoined.
        recovery.record_first_step(state, generation.number, generation.first_step_at)

    state.enter(Phase.RUNNING)
    latest_checkpoint.request_matches(state)
    failures.collect_early_results(state)
    graceful_exit.deliver_save_request(state)
    scaling.log_blocked_growth(state)


def _handle_slot_timers(state: CoordinatorState) -> None:
    """Retry failed starts whose backoff has expired, and replace spares whose start or early imports have timed out."""
    timeout = state.spec.timeouts.start
    for slot in state.cluster.pop_due_slots(state.now):
        # A rendezvous and a planned change enforce their own timeouts.
        timeout_applies = state.phase is Phase.RUNNING and state.generation.plan is None
        # An abandoned node that answers again stays unused until a worker starts there.
        has_node_returned = slot.bundle.node in state.cluster.abandoned_nodes - state.cluster.outages.keys()
        if slot.spare is None:
            if slot.member is None or not state.run.lacks_memory:
                state.start_worker(slot)
        elif slot.spare.imported_as is not None:
            ending = Ending(EndKind.TIMED_OUT, message=f"not done after {spares.import_timeout(state):.0f} s")
            startup_failures.handle_spare_failure(state, slot.spare, ending)
        elif state.now < slot.spare.start_deadline:
            startup_failures.check_first_attempt(state, slot.spare)
        elif has_node_returned or (timeout_applies and slot.bundle.state is BundleState.STARTING):
            ending = Ending(EndKind.TIMED_OUT, message=f"not ready after {timeout:.0f} s")
            startup_failures.handle_spare_failure(state, slot.spare, ending)
        else:
            state.cluster.set_due(slot, state.now + timeout)

    due_at = state.cluster.next_due_time()
    if due_at is not None:
        state.output.wake_at(due_at)
