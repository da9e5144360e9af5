"""Handles failures, and ends generations and runs.

The first failure of a rank ends the whole generation: its ranks are fenced and killed, and the next rendezvous begins
without waiting for them to exit. Meanwhile `root_cause.py` determines the root cause.
"""

from __future__ import annotations

from dataclasses import replace

from raylaunch.core.coordinator import exclusion, formation, root_cause
from raylaunch.core.coordinator.cluster_state import MEMBER_STATES, Worker, WorkerState
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import CollectResult, Finish, Level, Log, Outcome
from raylaunch.errors import SIGTERM, UNHEALTHY, Ending, EndKind, Failure


def end_generation(state: CoordinatorState, *, collect_errors: bool = False) -> None:
    """Fence the live generation and kill its workers. Events from it are ignored from now on.

    Set `collect_errors` if the root cause is unknown: the ranks can then report their errors before they are killed.
    """
    formed_at = state.generation.formed_at
    if state.phase is Phase.RUNNING and formed_at is not None:
        state.run.record_running_time(formed_at=formed_at, now=state.now)
    state.end_generation(collect_errors=collect_errors)


def fail(state: CoordinatorState, worker: Worker, ending: Ending, *, ago: float = 0.0) -> None:
    """End the live generation because one of its workers failed `ago` seconds ago, and prepare the next one."""
    failure, generation = failure_of(state, worker, ending), state.generation
    incident = incident_for(state, worker, ending)
    failed_at = max(state.now - ago, generation.first_step_at or 0, generation.formed_at or generation.promoted_at)
    state.run.incidents.record_failure(incident, failed_at)
    incident.record_ended(state.members(), worker, state.now)
    incident.add(worker.id, failure, state.now)
    state.pings.require(root_cause.may_be_lost_node(ending))
    _require_health_check(state, worker, ending)
    end_generation(state, collect_errors=ending.collateral)
    if _ends_run(state, failure):
        conclude(state, fatal_reason(ending))
        return
    if not charge(state, incident, worker):
        return
    state.run.incidents.begin_recovery(incident)
    incident.logged = incident.describe()
    text = incident.logged if incident.generation == state.generation.number else failure.describe()
    state.log(f"generation {state.generation.number} ended: {text}; re-forming", Level.WARNING)
    prepare_next(state)


def _ends_run(state: CoordinatorState, failure: Failure) -> bool:
    """Return whether a rank's failure ends the run, because a restart can't help.

    A rank that can't initialize is fatal only in the first generation. Later, its node is excluded instead.
    """
    ending = failure.ending
    if ending.error_type == UNHEALTHY and failure.generation > state.run.first_generation:
        exclusion.exclude(state, state.cluster.node(failure.node), "can't run a rank")
        return False
    return ending.fatal


def _require_health_check(state: CoordinatorState, worker: Worker, ending: Ending) -> None:
    """Require a health check in a failed rank's slot, unless another rank has certainly caused the failure."""
    if state.spec.health_check and (ending.ambiguous or not ending.collateral):
        worker.slot.needs_health_check = True


def failure_of(state: CoordinatorState, worker: Worker, ending: Ending) -> Failure:
    """Return a `Failure` for a worker that fails now."""
    return worker.failure(ending, worker.state, state.now)


def incident_for(state: CoordinatorState, worker: Worker, ending: Ending) -> root_cause.Incident:
    """Return the open incident if this ending may belong to it, otherwise a new one.

    A primary failure (`root_cause.is_cause`) in a later generation always opens a new incident.
    """
    known = state.run.incidents.newest
    if known is not None and not known.settled:
        same_generation = worker.generation in (known.generation, 0)
        consequence = state.phase is not Phase.RUNNING and not root_cause.is_cause(ending)
        lost_with_its_node = worker.node in known.lost_nodes and root_cause.may_be_lost_node(ending)
        if same_generation or consequence or lost_with_its_node:
            return known
    return state.run.incidents.begin(state.now, worker.generation)


def charge(state: CoordinatorState, incident: root_cause.Incident, worker: Worker) -> bool:
    """Charge an incident to the restart policy, once. If a restart is refused, fail the run and return False."""
    # A drain isn't charged, even if the node's peers report its loss first.
    if incident.charged or (incident.suspects() | {worker.node}) & state.cluster.draining:
        return True
    promoted_at = state.generation.promoted_at if worker.generation else None
    refusal = state.run.restarts.charge(promoted_at=promoted_at)
    if refusal is not None:
        conclude(state, refusal.reason, refusal.outcome)
        return False
    incident.charged = True
    return True


def prepare_next(state: CoordinatorState) -> None:
    """Start the next rendezvous. If a node may have been lost, first ping the spares."""
    spares = [spare for spare in state.cluster.workers.values() if spare.state is WorkerState.READY]
    if state.pings.needed and spares:
        state.output.add(state.pings.send(spares, state.now))
        state.enter(Phase.PINGING)
    else:
        formation.begin(state)


def conclude(state: CoordinatorState, reason: str, outcome: Outcome = Outcome.FAILED) -> None:
    """Fail the run and kill its workers. `finish` follows once the root cause is settled."""
    state.run.fail(reason, outcome)
    state.output.explain(reason)
    end_generation(state)
    if not state.held:
        kill_spares(state)
    state.enter(Phase.SETTLING)


def kill_spares(state: CoordinatorState) -> None:
    """Kill every worker without a rank: there will be no further generation."""
    state.kill([worker for worker in state.cluster.workers.values() if worker.state not in MEMBER_STATES])


def finish(state: CoordinatorState, outcome: Outcome, reason: str, incident: root_cause.Incident | None = None) -> None:
    """End the run. `incident` is why it failed, if it did.

    A launcher keeps its groups and starts spares for the next run, unless there was no room for this one.
    """
    culprit = 0
    cause: Failure | None = None
    failures: tuple[Failure, ...] = ()
    if incident is not None:
        culprit, cause = incident.cause()
        failures = tuple(incident.failures.values())
    workers = tuple(state.generation.members[rank] for rank in sorted(state.generation.members))
    end_generation(state)
    if not state.held or outcome is Outcome.NO_ROOM:
        state.release_all()
    state.run.incidents.end_run()
    costs = state.run.costs(state.now)
    if outcome is Outcome.SUCCEEDED:
        reason = f"{reason} in {costs.with_time()}"
        state.log(reason)
    else:
        state.log(reason, Level.WARNING)
        # Only for the log: the last message of the run's status is the reason.
        state.output.add(Log(text=f"run {state.spec.run_id} took {costs.with_time()}"))
    state.output.add(
        Finish(
            outcome=outcome,
            reason=reason,
            root_cause=cause,
            failures=failures,
            culprit=culprit,
            workers=workers,
            world_size=state.generation.world_size,
            generation=state.generation.number,
            restarts=state.run.restarts.total,
            recoveries=tuple([state.run.recovery(one, state.now) for one in state.run.incidents.recoveries]),
            costs=costs,
        )
    )
    if not state.held:
        state.enter(Phase.DONE)
        return
    state.enter(Phase.HELD)
    formation.fill_slots(state, reset_failures=False)


def release(state: CoordinatorState, reason: str) -> None:
    """Release all placement groups of an idle launcher."""
    state.release_all()
    state.output.explain(reason)
    state.enter(Phase.DONE)


def settle(state: CoordinatorState, incident: root_cause.Incident) -> None:
    """Close the incident. Log its root cause if that differs from the one logged first."""
    state.run.incidents.settle(incident)
    text = incident.describe()
    if incident.logged and text != incident.logged:
        state.log(f"generation {incident.generation} ended because {text}", Level.WARNING)
    exclusion.blame(state, incident)


def settle_due_incidents(state: CoordinatorState) -> None:
    """Settle the open incidents whose time window has expired."""
    for incident in tuple(state.run.incidents.open):
        if state.now >= incident.settle_at:
            settle(state, incident)
        else:
            state.output.wake_at(incident.settle_at)


def attribute_to_node(state: CoordinatorState, node: str) -> None:
    """Attribute the newest open incident that involves this node to the node's loss."""
    about = [one for one in state.run.incidents.open if any(member.node == node for member in one.members.values())]
    for incident in (about or state.run.incidents.open)[-1:]:
        incident.lose_node(node, state.now)


def member_ended(state: CoordinatorState, worker: Worker, ending: Ending, *, ago: float = 0.0) -> None:
    """Handle a rank's exit. It is a failure unless the exit was requested or the rank's result was collected."""
    if worker.state is WorkerState.COLLECTED:
        state.kill([worker])
    elif state.phase is Phase.STOPPING or state.generation.exiting:
        failed_to_save = ending.kind is EndKind.RAISED and not (ending.collateral or state.generation.exiting)
        if failed_to_save:
            state.log(
                f"{failure_of(state, worker, ending).describe()}; so the ranks may have saved no checkpoint",
                Level.WARNING,
            )
        state.kill([worker])
    else:
        fail(state, worker, ending, ago=ago)


def record_late_failure(state: CoordinatorState, worker: int, ending: Ending) -> None:
    """Add a late report of a worker's own failure to the incident."""
    incident = next((one for one in state.run.incidents.open if worker in one.failures or worker in one.members), None)
    if incident is None:
        return state.output.ignore("the cause is settled, or the worker had no rank in a generation that failed")
    failed = incident.failures.get(worker)
    if failed is None and ending.signal == SIGTERM:  # the agent stops scripts with SIGTERM
        return state.output.explain("killed by the coordinator")
    if failed is None:
        rank = incident.members[worker]
        failure = rank.worker.failure(ending, rank.state, state.now)
    else:
        failure = replace(failed, ending=ending, pid=ending.pid or failed.pid, at=state.now)
    incident.add(worker, failure, state.now)
    state.output.skip_transitions(ending.collateral and not ending.fatal)  # a collateral failure changes nothing
    if worker in state.cluster.workers:
        _require_health_check(state, state.cluster.workers[worker], ending)
    active = state.phase in (Phase.RENDEZVOUS, Phase.PINGING, Phase.FORMING, Phase.RUNNING)
    if active and _ends_run(state, failure):
        conclude(state, fatal_reason(ending))
    return None


def fatal_reason(ending: Ending) -> str:
    """Return why a fatal ending isn't retried."""
    if ending.kind is EndKind.CANNOT_WORK or ending.is_permanent:
        return "a restart can't help"
    return "no_retry names this exception"


def collect_returned(state: CoordinatorState) -> None:
    """Fetch the values of ranks that returned while the group was still forming."""
    for number in state.generation.members.values():
        worker = state.cluster.workers.get(number)
        if worker is not None and worker.state is WorkerState.RETURNED:
            state.output.add(CollectResult(worker=worker.id, generation=state.generation.number))
