"""Reacts to the failure of a rank, and ends generations and runs.

A process group can't continue without one of its ranks, so the first failure ends the whole generation. `fail` then
takes these steps:

1. It records the failure in an *incident*, which collects the failures that have the same root cause.
2. It fences the generation, and kills the remaining ranks.
3. It *charges* the incident, which means that it counts a restart against the limits in `restart_policy.py`.
4. It begins the next rendezvous, without waiting for the old ranks to exit.

The other ranks usually fail a moment later, and `record_late_failure` adds their failures to the incident. After a few
seconds at most, the incident is *settled*, which makes its root cause final (see `root_cause.py`).

A program may not support the size to which the run has grown, for example because its mesh needs an even size. So if a
grown generation fails before its first step, step 3 waits for the root cause. See `review_failed_growth`. The same
applies after the run has given resources back.

If the run can't be restarted, `fail_run` enters `Phase.SETTLING`, which waits for the root cause so that the error
message can include it. Every run, successful or not, ends in `finish_run`.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from raylaunch._internal.core.coordinator import restart_policy
from raylaunch._internal.core.coordinator.cluster_state import MEMBER_STATES, Worker, WorkerState
from raylaunch._internal.core.coordinator.decisions import exclusion, formation, graceful_exit
from raylaunch._internal.core.coordinator.root_cause import Incident, is_primary, may_be_lost_node
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import CollectResult, Finish, Level, Log, Outcome
from raylaunch._internal.core.protocol.events import StopSource
from raylaunch._internal.failures.causes import Origin
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.failures.signals import SIGTERM


def end_generation(state: CoordinatorState, *, ending: Ending | None = None, kill_delay: float = 0.0) -> None:
    """Fence the live generation and kill its ranks. If a rank's failure is the reason, `ending` describes it."""
    formed_at = state.generation.formed_at
    if state.phase is Phase.RUNNING and formed_at is not None:
        state.run.restarts.record_running_time(formed_at=formed_at, now=state.now)
    if state.generation.members and _has_trained(state):
        sizes = state.run.sizes
        sizes.working.add(state.generation.world_size)
        sizes.latest_working = state.generation.world_size
        sizes.working_layout = state.rank_order.last_layout
    state.run.record_final_step(state.generation.number)
    state.end_generation(ending=ending, kill_delay=kill_delay)


def fail(state: CoordinatorState, worker: Worker, ending: Ending, *, ago: float = 0.0) -> None:
    """End the live generation because a rank failed `ago` seconds ago, and restart the run if that is allowed."""
    failure = make_failure(state, worker, ending)
    incident = find_or_open_incident(state, worker, ending)
    state.run.incidents.record_failure_time(incident, _failure_time(state, ago))
    incident.record_members(state.members(), failed_worker=worker, now=state.now)
    incident.add(worker.id, failure, state.now)
    if state.generation.plan is not None and state.run.restarts.excuse(state.generation.number):
        # A free restart was due anyway. The spares that start for it may even have exhausted a node's memory.
        incident.charged = True

    _require_health_check(state, worker, ending)
    graceful_exit.log_interrupted_save(state)
    kill_delay = exclusion.begin_comparison(state, incident, failure)
    end_generation(state, ending=ending, kill_delay=kill_delay)

    if _is_unproven_growth(state, incident) and ending._cause.origin is not Origin.NODE:
        state.run.sizes.undecided = incident
    elif not _apply_verdict(state, incident, failure) or not charge_restart(state, incident, worker):
        return  # The run has failed.

    state.run.incidents.begin_recovery(incident)
    incident.logged_description = incident.describe()
    text = incident.logged_description if incident.generation == state.generation.number else failure.describe()
    state.log(f"generation {state.generation.number} ended: {text}; re-forming", Level.WARNING)
    formation.begin_rendezvous(state)
    if may_be_lost_node(ending):
        state.rendezvous.require_probe(state.now)


def _has_trained(state: CoordinatorState) -> bool:
    """Return whether the latest generation has made a step. If steps are invisible, it must have run for a while."""
    generation = state.generation
    if state.run.progress.makes_steps or generation.formed_at is None:
        return generation.first_step_at is not None
    return generation.exit_request is not None or state.now >= generation.formed_at + restart_policy.PROGRESS_SECONDS


def advice_on_unequal_nodes(state: CoordinatorState, incident: Incident) -> str:
    """Return sentences to append to a message if the program has failed at its start on unequal nodes, or else "".

    Lightning 2.6 rejects such a layout before it calls any callback, so the integration can't give this advice.
    """
    root_cause = incident.root_cause().failure
    nodes = [member.node for member in incident.members.values() if member.worker.generation == root_cause.generation]
    rank_counts = set(Counter(nodes).values())
    has_stepped = state.generation.first_step_at is not None
    if len(rank_counts) <= 1 or has_stepped or not root_cause.ending._cause.is_program_error:
        return ""
    return (
        f". The nodes had unequal numbers of ranks, from {min(rank_counts)} to {max(rank_counts)}. If the program needs"
        " equal numbers, as Lightning does, set workers_per_node (--nproc-per-node)"
    )


def _is_unproven_growth(state: CoordinatorState, incident: Incident) -> bool:
    """Return whether an incident may be due to a world size that the run has chosen, and that has never trained."""
    sizes = state.run.sizes
    world_size = state.generation.world_size
    has_grown = 0 < sizes.latest_working < world_size
    has_given_back = state.generation.number == sizes.shrunk_generation and world_size > state.spec.bounds.min_workers
    is_unproven = (has_grown or has_given_back) and world_size not in sizes.working
    # `charge_restart` recognizes the loss of a draining node only while the incident is open.
    has_draining_node = not incident.member_nodes().isdisjoint(state.cluster.draining_nodes)
    return is_unproven and incident.generation == state.generation.number and not has_draining_node


def review_failed_growth(state: CoordinatorState) -> bool:
    """Decide on a grown generation that has failed before its first step. Return whether the next one may form.

    If the program itself has failed, the run gives up that size, which costs no restart. An error that has nothing to
    do with the size returns in the next generation, and counts there. Any other root cause counts as usual.
    """
    sizes = state.run.sizes
    incident = sizes.undecided
    if incident is None or not incident.settled:
        return incident is None
    sizes.undecided = None

    worker_id, root_cause = incident.root_cause()
    has_stepped = state.generation.first_step_at is not None  # The event of the step may have been late.
    if has_stepped or incident.lost_nodes or not root_cause.ending._cause.is_program_error:
        worker = incident.members[worker_id].worker
        if not _apply_verdict(state, incident, root_cause) or not charge_restart(state, incident, worker):
            return False
        exclusion.blame(state, incident)
        return True

    sizes.failed.add(state.generation.world_size)
    state.rank_order.return_to(sizes.working_layout)
    state.rendezvous.expect(formation.available_bundle_count(state))
    world_size = state.generation.world_size
    change = (
        f"has grown to {world_size} ranks, and has failed before its first step: it returns to {sizes.latest_working}"
    )
    if world_size < sizes.latest_working:
        change = f"has shrunk to {world_size} ranks, and has failed before its first step: it shrinks further"
        sizes.shrunk_generation = state.generation.number + 1
    state.log(
        f"the run {change}, and won't try {world_size} again. If the program supports only certain sizes, list them in"
        f" world_sizes (--world-sizes){advice_on_unequal_nodes(state, incident)}",
        Level.WARNING,
    )
    return True


def _failure_time(state: CoordinatorState, ago: float) -> float:
    """Return the time `ago` seconds before now, but no earlier than the generation's formation or first step."""
    generation = state.generation
    started_at = generation.formed_at or generation.promoted_at
    return max(state.now - ago, generation.first_step_at or 0, started_at)


def _apply_verdict(state: CoordinatorState, incident: Incident, failure: Failure) -> bool:
    """Carry out what the restart policy decides about a rank's failure. Return whether the run continues."""
    restarts = state.run.restarts
    # An exception may be a mere consequence of a killed rank, or of a drain.
    is_excused = failure.node_id in state.cluster.draining_nodes or failure.generation == restarts.excused_generation
    would_start_over = state.spec.has_default_restarts and not state.run.progress.can_resume
    may_end_run = would_start_over and not is_excused and not failure.ending._cause.is_collateral
    has_returned = restarts.errors.record(failure, next_generation=state.generation.number + 1)
    verdict = restart_policy.decide(
        failure.ending._cause,
        is_spare=False,
        is_first_start=failure.generation <= 1,
        # The search for the root cause comes last. For the failure of each rank, it would take quadratic time.
        may_repeat_training=may_end_run and incident.root_cause().failure == failure,
        has_returned=has_returned,
    )
    if verdict.excludes_node:
        exclusion.exclude(state, state.cluster.node(failure.node_id), reason="can't run a rank")
    if verdict.end_reason:
        incident.fatal_generation = failure.generation
        fail_run(state, verdict.end_reason)
    return not verdict.end_reason


def _require_health_check(state: CoordinatorState, worker: Worker, ending: Ending) -> None:
    """Require a health check in a failed rank's slot, unless another rank has certainly caused the failure."""
    if state.spec.health_check and ending._cause.origin is not Origin.PEER:
        worker.slot.needs_health_check = True


def make_failure(state: CoordinatorState, worker: Worker, ending: Ending) -> Failure:
    node_name = state.cluster.name_of(worker.node or worker.slot.bundle.node)  # The worker may not have started yet.
    return worker.failure(ending, worker.state, state.now, node_name=node_name)


def find_or_open_incident(state: CoordinatorState, worker: Worker, ending: Ending) -> Incident:
    """Return the newest incident if it is still open and may explain a worker's failure, or else open a new one."""
    incident = state.run.incidents.newest
    if incident is not None and not incident.settled:
        is_spare = worker.generation == 0
        is_same_generation = worker.generation == incident.generation
        # The next generation can fail to form because of the same problem that ended the previous generation.
        may_be_consequence = state.phase is not Phase.RUNNING and not is_primary(ending)
        was_on_lost_node = worker.node in incident.lost_nodes and may_be_lost_node(ending)
        if is_spare or is_same_generation or may_be_consequence or was_on_lost_node:
            return incident
    return state.run.incidents.begin(
        now=state.now, generation=worker.generation, timeout_advice=state.spec.collective_advice
    )


def charge_restart(state: CoordinatorState, incident: Incident, worker: Worker) -> bool:
    """Count a restart for an incident, and return whether the run may continue.

    Each incident is counted at most once. If the restart policy refuses the restart, this function fails the run.
    """
    if incident.charged:
        return True
    # Losing a draining node costs no restart, even if ranks on other nodes are the first to notice the loss.
    involved_nodes = incident.suspect_nodes() | {worker.node}
    if involved_nodes & state.cluster.draining_nodes:
        return True

    promoted_at = state.generation.promoted_at if worker.generation else None
    refusal = state.run.restarts.charge(promoted_at=promoted_at)
    if refusal is not None:
        fail_run(state, refusal)
        return False
    incident.charged = True
    return True


def fail_run(state: CoordinatorState, reason: str) -> None:
    """Mark the run as failed and kill its ranks. `transitions.settling` finishes it once the root cause is final."""
    state.run.fail(reason)
    state.output.explain(reason)
    end_generation(state)
    kill_spares(state)
    state.enter(Phase.SETTLING)


def kill_spares(state: CoordinatorState) -> None:
    """Kill every worker that isn't a rank, because no further generation will form."""
    state.kill([worker for worker in state.cluster.workers.values() if worker.state not in MEMBER_STATES])


def finish_run(state: CoordinatorState, outcome: Outcome, reason: str, incident: Incident | None = None) -> None:
    """End the run, and report its outcome to the driver. If the run has failed, `incident` has ended it."""
    culprit = 0  # Worker ids count from 1.
    root_cause: Failure | None = None
    failures: tuple[Failure, ...] = ()
    if incident is not None:
        culprit, root_cause = incident.root_cause()
        failures = tuple(incident.failures.values())
    workers = tuple(state.generation.members[rank] for rank in sorted(state.generation.members))

    end_generation(state)
    state.release_all()
    state.run.incidents.end_run()

    costs = state.run.costs(state.now)
    if outcome is Outcome.SUCCEEDED:
        reason = f"{reason} in {costs._with_time()}"
        state.log(reason)
    else:
        is_announced = state.phase is Phase.STOPPING  # The user has been told when the stop began.
        state.log(reason, Level.DEBUG if is_announced else Level.WARNING, summary=_summary(state, outcome, root_cause))
        # This bypasses `state.log`, so that the reason remains the last message in the run's status.
        state.output.add(Log(text=f"run {state.spec.run_id} took {costs._with_time()}"))

    recoveries = tuple(state.run.recovery(record, state.now) for record in state.run.incidents.recoveries)
    # After any other outcome, the next run needs the saved states, including those that are complete.
    cleanup_directories = state.run.state_history.cleanup_directories if outcome is Outcome.SUCCEEDED else {}
    stop = state.run.stop
    state.output.add(
        Finish(
            outcome=outcome,
            reason=reason,
            is_paused=stop is not None and StopSource.PAUSE in stop.sources,
            kills_at_once=stop is not None and stop.kills_at_once,
            root_cause=root_cause,
            failures=failures,
            culprit=culprit,
            workers=workers,
            world_size=state.generation.world_size,
            generation=state.generation.number,
            restart_count=state.run.restarts.total,
            recoveries=recoveries,
            costs=costs,
            directories_to_clean=tuple(cleanup_directories.values()),
        )
    )

    state.enter(Phase.DONE)


def _summary(state: CoordinatorState, outcome: Outcome, root_cause: Failure | None) -> str:
    """Return a short last line if the run's error will show the full reason, and otherwise an empty text."""
    if outcome is Outcome.NO_ROOM:
        return f"run {state.spec.run_id} failed: its workers could not be placed" if root_cause is None else ""
    if root_cause is None or root_cause.rank is None or root_cause.ending.kind is not EndKind.RAISED:
        return ""
    return f"run {state.spec.run_id} failed: rank {root_cause.rank} raised {root_cause.ending.error_type}"


def settle(state: CoordinatorState, incident: Incident) -> None:
    """Make an incident's root cause final. If it differs from the first guess, log a correction."""
    state.run.incidents.settle(incident)
    text = incident.describe()
    if incident.logged_description and text != incident.logged_description:
        state.log(f"generation {incident.generation} ended because {text}", Level.WARNING)

    # The console hides collateral exceptions. If the incident ends the run, the run's error shows the traceback.
    root_cause = incident.root_cause().failure
    is_hidden = root_cause.ending._cause.is_collateral and root_cause.ending.kind is not EndKind.SIGNALED
    if incident.logged_description and is_hidden and root_cause.ending.traceback:
        title = f"no other failure explains the error of rank {root_cause.rank} in generation {root_cause.generation}"
        # This bypasses `state.log`, which would copy the traceback into the run's status.
        state.output.add(Log(text=f"{title}:\n{root_cause.ending.traceback.rstrip()}", level=Level.WARNING))
    exclusion.blame(state, incident)


def settle_due_incidents(state: CoordinatorState) -> None:
    for incident in tuple(state.run.incidents.open):
        if state.poll_time(incident.settle_at):
            settle(state, incident)


def attribute_to_node(state: CoordinatorState, node: str) -> None:
    """Record the loss of a node in the newest open incident, preferring incidents that had ranks on that node."""
    open_incidents = state.run.incidents.open
    related_incidents = [incident for incident in open_incidents if node in incident.member_nodes()]
    candidates = related_incidents or open_incidents
    if candidates:
        candidates[-1].record_lost_node(node, state.now)


def handle_rank_exit(state: CoordinatorState, worker: Worker, ending: Ending, *, ago: float = 0.0) -> None:
    """Handle a rank that has exited or raised an exception.

    This is a failure, unless the rank was asked to exit or its return value has already been fetched.
    """
    if worker.state is WorkerState.COLLECTED:
        state.kill([worker])
    elif state.generation.exiting or state.phase is Phase.STOPPING:
        is_own_error = ending.kind is EndKind.RAISED and not ending._cause.is_collateral
        is_interrupt = ending.error_type == "KeyboardInterrupt"  # A stop may forward SIGINT to the ranks.
        if is_own_error and not is_interrupt and state.generation.first_warning("failed save"):
            failure = make_failure(state, worker, ending)
            state.log(f"{failure.describe()}; so the ranks may have saved no checkpoint", Level.WARNING)
        if worker.state is not WorkerState.RETURNED:
            state.generation.is_broken = True
        state.kill([worker])
    else:
        fail(state, worker, ending, ago=ago)


def record_late_failure(state: CoordinatorState, worker_id: int, ending: Ending) -> None:
    """Add a failure to its incident, when the event arrives after the worker's generation has ended."""
    incident = state.run.incidents.find_open(worker_id)
    if incident is None:
        state.output.ignore("the cause is settled, or the worker had no rank in a generation that failed")
        return

    earlier_failure = incident.failures.get(worker_id)
    if earlier_failure is not None:
        failure = replace(
            earlier_failure, ending=ending, pid=ending.pid or earlier_failure.pid, _monotonic_time=state.now
        )
    elif ending.signal == SIGTERM:  # The agent terminates scripts with SIGTERM, so this isn't a failure.
        state.output.explain("killed by the coordinator")
        return
    else:
        member = incident.members[worker_id]
        failure = member.worker.failure(ending, member.state, state.now)
    incident.add(worker_id, failure, state.now)

    # Every rank may report a collateral failure, and these events change no decision.
    state.output.skip_transitions(skip=ending._cause.is_collateral)
    if worker_id in state.cluster.workers:
        _require_health_check(state, state.cluster.workers[worker_id], ending)

    if incident is state.run.sizes.undecided:
        return  # `review_failed_growth` handles the root cause.
    if state.phase in (Phase.RENDEZVOUS, Phase.FORMING, Phase.RUNNING):
        _apply_verdict(state, incident, failure)


def collect_early_results(state: CoordinatorState) -> None:
    """Fetch the return values of ranks that returned while other ranks were still joining the process group."""
    for worker_id in state.generation.members.values():
        worker = state.cluster.workers.get(worker_id)
        if worker is not None and worker.state is WorkerState.RETURNED:
            state.output.add(CollectResult(worker=worker.id, generation=state.generation.number))
