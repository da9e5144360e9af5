"""What happens when workers, generations and runs end.

The first failure of a rank ends the whole generation at once: its ranks are fenced and killed, and the next rendezvous
begins before their processes are gone. In the meantime `root_cause.py` finds out why the generation ended.
"""

from __future__ import annotations

from dataclasses import replace

from raylaunch.coordinator import exclusion, formation, root_cause
from raylaunch.coordinator.cluster_state import MEMBER_STATES, Worker, WorkerState
from raylaunch.coordinator.commands import CollectResult, Finish, Level, Outcome, PingWorkers, Tell
from raylaunch.coordinator.costs import Recovery
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.run_state import RunState
from raylaunch.errors import SIGTERM, UNHEALTHY, Ending, EndKind, Failure

#: How long spares may take to answer a ping, in seconds (measured: at most 40 ms), and how much longer for each node.
PING_SECONDS = 0.15
PING_SECONDS_PER_NODE = 0.001

#: If no steps are known, a generation that has run for this many seconds counts as progress.
PROGRESS_SECONDS = 30.0


def present_members(c: RunState) -> list[Worker]:
    """Return the workers of the live generation whose processes may exist, by rank."""
    return [c.cluster.workers[worker] for worker in c.members.values() if worker in c.cluster.workers]


def end_generation(c: RunState, *, ask: bool = False) -> None:
    """Fence the live generation and kill its workers. Events from it are ignored from now on.

    `ask`: the cause is not known yet. Let the ranks report first whether they had already left the process group.
    """
    if c.highest_step < 0 and c.phase is Phase.RUNNING and c.now >= c.formed_at + PROGRESS_SECONDS:
        c.made_progress()
    members = present_members(c)
    c.members = {}
    c.plan = c.leaving = None
    c.ignores_notices = False
    c.spares_due = None
    c.silence_told = set()
    c.idle = {}
    c.unanswered = {}
    c.kill(members, ask=ask)


def fail(c: RunState, worker: Worker, ending: Ending) -> None:
    """End the live generation because one of its workers failed, and prepare the next one."""
    failure = failure_of(c, worker, ending)
    incident = incident_for(c, worker, ending)
    if not incident.failures and incident.generation == c.generation:
        incident.returned = _ranks_in(c, WorkerState.RETURNED, WorkerState.COLLECTED)
        incident.not_joined = tuple(r for r in _ranks_in(c, WorkerState.JOINING) if r != worker.rank)
    for member in present_members(c):
        incident.members[member.id] = root_cause.EndedRank(member, member.node, member.state, c.now)
    incident.add(worker.id, failure, c.now)
    c.ping_owed = root_cause.may_be_lost_node(ending)
    _require_health_check(c, worker, ending)
    end_generation(c, ask=ending.collateral)
    if _ends_run(c, failure):
        conclude(c, fatal_sentence(ending))
        return
    if not charge(c, incident, worker):
        return
    if incident not in c.recovering:
        c.recovering.append(incident)
    incident.told = incident.describe()
    text = incident.told if incident.generation == c.generation else failure.describe()
    c.tell(f"generation {c.generation} ended: {text}; re-forming", Level.WARNING)
    prepare_next(c)


def _ends_run(c: RunState, failure: Failure) -> bool:
    """Return whether a rank's failure ends the run, because a restart can't help.

    A rank that can't begin ends the run only in the first generation. Later its node is left out instead.
    """
    ending = failure.ending
    if ending.error_type == UNHEALTHY and failure.generation > c.earlier_generation + 1:
        exclusion.leave_out(c, c.cluster.node(failure.node), "can't run a rank")
        return False
    return ending.fatal


def _require_health_check(c: RunState, worker: Worker, ending: Ending) -> None:
    """Let the next worker in a failed rank's slot run the health check first, unless a peer was the cause."""
    if c.spec.health_check and not ending.collateral:
        worker.slot.unchecked = True


def failure_of(c: RunState, worker: Worker, ending: Ending) -> Failure:
    """Return a worker's ending together with its rank, node and process."""
    return worker.failure(ending, worker.state, c.now)


def incident_for(c: RunState, worker: Worker, ending: Ending) -> root_cause.Incident:
    """Return the open incident if this ending may belong to it, otherwise a new one.

    A failure that is a cause by itself and comes from a later generation always opens a new incident.
    """
    known = c.incident
    if known is not None and not known.settled:
        same_generation = worker.generation in (known.generation, 0)
        consequence = c.phase is not Phase.RUNNING and not root_cause.is_cause(ending)
        lost_with_its_node = worker.node in known.lost_nodes and root_cause.may_be_lost_node(ending)
        if same_generation or consequence or lost_with_its_node:
            return known
    c.incident = root_cause.open_incident(c.now, worker.generation)
    c.open_incidents.append(c.incident)
    return c.incident


def charge(c: RunState, incident: root_cause.Incident, worker: Worker) -> bool:
    """Charge an incident to `no_progress` and `max_restarts`, once. If one is used up, end the run and return False."""
    # The peers of a drained node may report its end first.
    if incident.charged or (incident.suspects() | {worker.node}) & c.cluster.draining:
        return True
    if worker.generation and c.progress_at <= c.promoted_at:
        c.fruitless += 1
    allowed = c.spec.no_progress
    if allowed is not None and c.highest_step >= 0 and c.fruitless >= allowed:
        conclude(
            c, f"no_progress={allowed} is used up: no step beyond {c.highest_step} was reached", Outcome.NO_PROGRESS
        )
        return False
    if 0 <= c.spec.max_restarts <= c.restarts - c.forgiven:
        conclude(c, _budget_sentence(c))
        return False
    incident.charged = True
    c.restarts += 1
    return True


def _budget_sentence(c: RunState) -> str:
    allowed = c.spec.max_restarts
    if allowed == 0:
        return "max_restarts=0 allows no restart"
    used = f"all {allowed} restarts are used up" if allowed > 1 else "the one restart is used up"
    total = f" of {c.total_steps}" if c.total_steps else ""
    return used if c.highest_step < 0 else f"{used} without progress beyond step {c.highest_step}{total}"


def prepare_next(c: RunState) -> None:
    """Start the next rendezvous. If a node may have been lost, first ping the spares."""
    spares = [spare for spare in c.cluster.workers.values() if spare.state is WorkerState.READY]
    if c.ping_owed and spares:
        _ping(c, spares)
    else:
        formation.begin(c)


def _ping(c: RunState, spares: list[Worker]) -> None:
    """Ping one spare of each node."""
    c.ping += 1
    asked = {spare.node: spare for spare in reversed(spares)}
    for spare in asked.values():
        spare.ping = c.ping
    c.unanswered = {node: spare.id for node, spare in asked.items()}
    c.ping_until = c.now + PING_SECONDS + len(asked) * PING_SECONDS_PER_NODE
    c.command(PingWorkers(c.ping, tuple(c.unanswered.values())))
    c.enter(Phase.PINGING)


def conclude(c: RunState, verdict: str, outcome: Outcome = Outcome.FAILED) -> None:
    """Fail the run: end its workers, and wait until the root cause is settled.

    Then `finish` releases the groups.
    """
    c.verdict, c.outcome = verdict, outcome
    c.because(verdict)
    end_generation(c)
    if not c.held:
        dismiss_spares(c)
    c.enter(Phase.SETTLING)


def dismiss_spares(c: RunState) -> None:
    """Kill every worker without a rank: there will be no further generation."""
    c.kill([worker for worker in c.cluster.workers.values() if worker.state not in MEMBER_STATES])


def finish(c: RunState, outcome: Outcome, reason: str, incident: root_cause.Incident | None = None) -> None:
    """End the run. `incident` is why it failed, if it did.

    A launcher keeps its groups and starts spares for the next run, unless there was no room for this one.
    """
    culprit = 0
    cause: Failure | None = None
    failures: tuple[Failure, ...] = ()
    if incident is not None:
        culprit, cause = incident.cause()
        failures = tuple(incident.failures.values())
    workers = tuple(c.members[rank] for rank in sorted(c.members))
    end_generation(c)
    if not c.held or outcome is Outcome.NO_ROOM:
        c.release_groups(list(c.cluster.groups.values()))
    if outcome is Outcome.SUCCEEDED:
        c.tell(reason)
    else:
        c.tell(reason, Level.WARNING)
        # Only for the log: the last message of the run's status is the reason.
        c.command(Tell(f"run {c.spec.run_id} took {c.costs.with_time()}"))
    c.command(
        Finish(
            outcome,
            reason,
            cause,
            failures,
            culprit,
            workers,
            c.world_size,
            c.generation,
            c.restarts,
            _recoveries(c),
            c.costs,
        )
    )
    if not c.held:
        c.enter(Phase.DONE)
        return
    c.enter(Phase.HELD)
    formation.fill_slots(c, given_up=False)


def _recoveries(c: RunState) -> tuple[Recovery, ...]:
    for recovered in c.recoveries:
        recovered.settle()
    return tuple(Recovery(one.generation, one.cause, one.seconds, one.world_size) for one in c.recoveries)


def release(c: RunState, reason: str) -> None:
    """Release everything that a launcher holds. No run is going on."""
    c.release_groups(list(c.cluster.groups.values()))
    c.because(reason)
    c.enter(Phase.DONE)


def settle(c: RunState, incident: root_cause.Incident) -> None:
    """Close the incident. Tell the user its cause if it differs from the first report."""
    incident.settled = True
    c.open_incidents.remove(incident)
    for recovered in c.recoveries:
        if recovered.incident is incident:
            recovered.settle()
    text = incident.describe()
    if incident.told and text != incident.told:
        c.tell(f"generation {incident.generation} ended because {text}", Level.WARNING)
    exclusion.blame(c, incident)


def watch_incidents(c: RunState) -> None:
    """Settle the open incidents whose time window is over."""
    for incident in tuple(c.open_incidents):
        if c.now >= incident.settle_at:
            settle(c, incident)
        else:
            c.wake(incident.settle_at)


def node_explains(c: RunState, node: str) -> None:
    """Record a lost node in the newest open incident that may be about it."""
    about = [one for one in c.open_incidents if any(member.node == node for member in one.members.values())]
    for incident in (about or c.open_incidents)[-1:]:
        incident.lose_node(node, c.now)


def member_ended(c: RunState, worker: Worker, ending: Ending) -> None:
    """Handle the end of a rank. It is a failure unless the rank was told to end, or has delivered its value."""
    if worker.state is WorkerState.COLLECTED:
        c.kill([worker])
    elif c.phase is Phase.STOPPING or c.ranks_end:
        if ending.kind is EndKind.RAISED and not (ending.collateral or c.ranks_end):  # it was asked to save
            c.tell(
                f"{failure_of(c, worker, ending).describe()}; so the ranks may have saved no checkpoint", Level.WARNING
            )
        c.kill([worker])
    else:
        fail(c, worker, ending)


def learnt(c: RunState, worker: int, ending: Ending) -> None:
    """Add a late report of a worker's own failure to the incident."""
    incident = next((one for one in c.open_incidents if worker in one.failures or worker in one.members), None)
    if incident is None:
        return c.ignore("the cause is settled, or the worker had no rank in a generation that failed")
    failed = incident.failures.get(worker)
    if failed is None and ending.signal == SIGTERM:  # commands get it from their agent
        return c.because("killed by the coordinator")
    if failed is None:
        rank = incident.members[worker]
        failure = rank.worker.failure(ending, rank.state, c.now)
    else:
        failure = replace(failed, ending=ending, pid=ending.pid or failed.pid, at=c.now)
    incident.add(worker, failure, c.now)
    c.nothing_new = ending.collateral and not ending.fatal  # a consequence changes no decision
    if worker in c.cluster.workers:
        _require_health_check(c, c.cluster.workers[worker], ending)
    going_on = c.phase in (Phase.RENDEZVOUS, Phase.PINGING, Phase.FORMING, Phase.RUNNING)
    if going_on and _ends_run(c, failure):
        conclude(c, fatal_sentence(ending))
    return None


def _ranks_in(c: RunState, *states: WorkerState) -> tuple[int, ...]:
    return tuple(worker.rank for worker in present_members(c) if worker.state in states and worker.rank is not None)


def fatal_sentence(ending: Ending) -> str:
    """Return why the run isn't tried again after this ending."""
    return "a restart can't help" if ending.kind is EndKind.CANNOT_WORK else "no_retry names this exception"


def collect_returned(c: RunState) -> None:
    """Fetch the values of ranks that returned while the group was still forming."""
    for number in c.members.values():
        worker = c.cluster.workers.get(number)
        if worker is not None and worker.state is WorkerState.RETURNED:
            c.command(CollectResult(worker.id, c.generation))
