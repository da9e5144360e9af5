"""One function per phase, called after every event. It decides whether to leave the phase. See `machine.TABLE`."""

from __future__ import annotations

from raylaunch.core.coordinator import (
    failures,
    formation,
    graceful_exit,
    recovery,
    root_cause,
    scaling,
    spares,
    startup_failures,
)
from raylaunch.core.coordinator.cluster_state import BundleState, WorkerState
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Level, Outcome
from raylaunch.errors import Ending, EndKind

#: A spare that has not answered a ping for this many seconds is replaced.
SILENT_SECONDS = 5.0

_BUSY = frozenset({WorkerState.JOINING, WorkerState.RUNNING})


def nothing(state: CoordinatorState) -> None:
    pass


def held(state: CoordinatorState) -> None:
    failures.settle_due_incidents(state)
    start_due_workers(state)
    replace_silent(state)
    if state.cluster.groups or state.placement.retry_at is not None:  # otherwise the next run requests the groups
        scaling.request_growth(state)


def rendezvous(state: CoordinatorState) -> None:
    failures.settle_due_incidents(state)
    start_due_workers(state)
    replace_silent(state)
    scaling.request_growth(state)
    timeout = formation.decide(state)
    if timeout is not None and timeout.outcome is Outcome.NO_ROOM:
        failures.finish(
            state,
            timeout.outcome,
            timeout.reason,
            state.run.incidents.recovering[-1] if state.run.incidents.recovering else None,
        )
    elif timeout is not None:
        startup_failures.starts_timed_out(state, timeout.reason)
        if state.phase is Phase.RENDEZVOUS:
            scaling.request_growth(state)  # replaces a node that was just excluded


def pinging(state: CoordinatorState) -> None:
    failures.settle_due_incidents(state)
    if state.pings.unanswered and state.now < state.pings.deadline:
        return state.output.wake_at(state.pings.deadline)
    gone = state.pings.unanswered.keys() | {node.id for node in state.cluster.nodes.values() if node.suspect}
    silent = [w for w in state.cluster.workers.values() if w.state is WorkerState.READY and w.node in gone]
    for worker in silent:
        worker.silent_since = state.now
    state.cluster.set_states(silent, WorkerState.SILENT)
    for node in state.pings.unanswered:
        state.cluster.suspect(node, suspect=True)
    state.output.explain(f"{len(gone)} nodes did not answer the ping" if silent else "the ping is over")
    state.pings.cancel()
    state.pings.require(False)
    return formation.begin(state)


def forming(state: CoordinatorState) -> None:
    failures.settle_due_incidents(state)
    start_due_workers(state)
    if state.generation.joined == state.generation.world_size:
        return formed(state)
    limits = state.spec.timeouts
    # Commands wait up to `timeouts.stop` for the ranks before them.
    until = state.generation.promoted_at + max(limits.start, limits.stop) + limits.process_group
    if state.now < until:
        formation.log_forming(state)
        return state.output.wake_at(until)
    late = [worker for worker in state.members() if worker.state is WorkerState.JOINING]
    ranks = ", ".join(str(worker.rank) for worker in late[:10])
    seconds = state.now - state.generation.promoted_at
    message = f"ranks {ranks} had not joined the process group after {seconds:.0f} s"
    return failures.fail(state, late[0], Ending(EndKind.TIMED_OUT, message=message))


def formed(state: CoordinatorState) -> None:
    generation = state.generation
    generation.record_formed(state.now)
    state.pings.require(False)
    spares.request(state)
    nodes = f"{generation.num_nodes} node{'s'[: generation.num_nodes != 1]}"
    size = f"{generation.world_size}/{state.spec.bounds.max_workers} on {nodes}"
    if state.run.incidents.recovering:
        seconds = state.run.incidents.end_recovery(generation.number, generation.world_size, state.now)
        state.log(f"re-formed {size} in {seconds:.2f} s (generation {generation.number})", Level.WARNING)
    else:
        state.log(f"formed {size} (generation {generation.number})")
    if generation.first_step_at is not None:  # it was reported before another node's ranks had joined
        recovery.end_at_step(state, generation.number, generation.first_step_at)
    state.enter(Phase.RUNNING)
    for hooks in state.hooks:
        if hooks.generation_formed is not None:
            hooks.generation_formed(state)
    failures.collect_returned(state)
    graceful_exit.deliver_save_request(state)
    scaling.log_blocked_growth(state)


def running(state: CoordinatorState) -> None:
    failures.settle_due_incidents(state)
    if state.generation.collected == state.generation.world_size:
        return failures.finish(state, Outcome.SUCCEEDED, f"run {state.spec.run_id} finished")
    recovery.log_setup(state)
    start_due_workers(state)
    replace_silent(state)
    scaling.request_growth(state)
    spares.prepare_gradually(state)
    if state.generation.leaving is None:
        scaling.decide(state)
    elif graceful_exit.have_left(state):
        return scaling.restart(state)
    return None


def settling(state: CoordinatorState) -> None:
    run, incident = state.run, state.run.incidents.newest
    assert incident is not None, "a run in SETTLING has an incident"
    failures.settle_due_incidents(state)
    if incident.settled:
        text = f"run {state.spec.run_id} failed: {incident.describe()}"
        failures.finish(state, run.outcome, f"{text}; {run.end_reason}" if run.end_reason else text, incident)


def stopping(state: CoordinatorState) -> None:
    busy = [worker.rank for worker in state.members() if worker.state in _BUSY]
    if busy and state.now < state.run.stop_deadline:
        return state.output.wake_at(state.run.stop_deadline)
    if busy:
        ranks = root_cause.ranges([rank for rank in busy if rank is not None])
        state.log(
            f"{ranks} had not ended after timeouts.stop={state.spec.timeouts.stop:g} s, and will be killed. If saving"
            " takes longer, set it higher (in `raylaunch run`: --shutdown-timeout)",
            Level.WARNING,
        )
    return failures.finish(state, Outcome.STOPPED, f"run {state.spec.run_id} was stopped: {state.run.end_reason}")


def start_due_workers(state: CoordinatorState) -> None:
    """Retry failed starts whose backoff has expired, and replace workers whose start has timed out."""
    limit = state.spec.timeouts.start
    for slot in state.cluster.due_slots(state.now):
        # A rendezvous and a planned change enforce their own timeouts.
        times_out = state.phase in (Phase.RUNNING, Phase.HELD) and state.generation.plan is None
        if slot.spare is None:
            state.start_worker(slot)
        elif slot.spare.imported_as is not None:
            startup_failures.spare_failed(
                state, slot.spare, Ending(EndKind.TIMED_OUT, message=f"not done after {limit / 2:.0f} s")
            )
        elif times_out and slot.bundle.state is BundleState.STARTING:
            startup_failures.spare_failed(
                state, slot.spare, Ending(EndKind.TIMED_OUT, message=f"not ready after {limit:.0f} s")
            )
        else:
            state.cluster.set_due(slot, state.now + limit)
    due = state.cluster.next_due()
    if due is not None:
        state.output.wake_at(due)


def replace_silent(state: CoordinatorState) -> None:
    """Replace spares whose ping has been outstanding for `SILENT_SECONDS`."""
    if not state.cluster.silent:
        return None
    oldest = next(iter(state.cluster.silent.values())).silent_since
    if state.now < oldest + SILENT_SECONDS:
        return state.output.wake_at(oldest + SILENT_SECONDS)
    for worker in [w for w in state.cluster.silent.values() if w.silent_since + SILENT_SECONDS <= state.now]:
        startup_failures.spare_failed(state, worker, Ending(EndKind.NODE_LOST))  # its whole node may be gone
    return start_due_workers(state)
