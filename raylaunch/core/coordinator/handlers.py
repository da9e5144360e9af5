"""One handler per event. A handler records the event in the state.

`transitions.py` decides what to do next, except that a request to start or stop, and a failure, change the phase
immediately. A handler looks at the phase where the event's meaning depends on it: for example, a rank's exit is no
failure while the run is stopping. An event about something that has already ended is late and changes nothing.
"""

from __future__ import annotations

from collections.abc import Mapping

from raylaunch.core.coordinator import (
    exclusion,
    failures,
    formation,
    graceful_exit,
    recovery,
    scaling,
    spares,
    startup_failures,
)
from raylaunch.core.coordinator.cluster_state import MEMBER_STATES, Bundle, Worker, WorkerState
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.commands import CollectResult, Level, Outcome, Process
from raylaunch.errors import UNHEALTHY, Ending, EndKind, short_id
from raylaunch.options import RunSpec

#: Ranks that can't reach the coordinator's node exit after `timeouts.unreachable`. The others wait this much longer
#: before they re-form, because both sides poll at least once a second.
FENCE_SECONDS = 1.0
#: A node that has been unreachable for this long becomes the root cause of its peers' connection errors.
SUSPECT_SECONDS = 1.0


def hold_requested(state: CoordinatorState, event: e.HoldRequested) -> None:
    state.output.explain(f"{_size_range(event.spec)} workers are to be reserved")
    state.reserve(event.spec, held=True)
    state.enter(Phase.HELD)


def run_requested(state: CoordinatorState, event: e.RunRequested) -> None:
    state.output.explain(f"a run of {_size_range(event.spec)} workers was requested")
    if state.phase is Phase.NEW:
        state.reserve(event.spec, held=False)
        state.begin_run(event.spec, ray_start_seconds=event.ray_start_seconds)
        return state.enter(Phase.RENDEZVOUS)
    for incident in tuple(state.run.incidents.open):
        failures.settle(state, incident)
    state.begin_run(event.spec, ray_start_seconds=event.ray_start_seconds)
    exclusion.readmit(state, exclusion.excluded(state), "another run begins")
    if not state.cluster.groups and state.placement.retry_at is None:  # the previous run released its groups: no room
        state.placement.schedule_retry(state.now)
    return failures.prepare_next(state)


def bundles_placed(state: CoordinatorState, event: e.BundlesPlaced) -> None:
    group = state.cluster.groups.get(event.group)
    if group is None:
        return state.output.ignore("the group was released")
    if state.phase in (Phase.STOPPING, Phase.SETTLING) and not state.held:
        return state.output.explain("the run is about to end")
    for bundle, node in zip(group.bundles, event.nodes, strict=True):
        if not bundle.placed:
            state.cluster.place(bundle, node)
    forget_bundles(state, [bundle for bundle in group.bundles if bundle.node in state.cluster.dead])
    # Not for each growth bundle: that would be quadratic.
    if not state.generation.members and (group.minimum or state.cluster.reserved == state.spec.bounds.max_units):
        formation.predict_ranks(state)
    for bundle in group.bundles if group.id in state.cluster.groups else ():
        for slot in bundle.slots:
            if bundle.placed and slot.spare is None and slot.member is None:
                state.start_worker(slot)
    state.output.explain(f"group {group.id} is placed on {len(set(event.nodes))} nodes")
    return None


def bundles_lost(state: CoordinatorState, event: e.BundlesLost) -> None:
    group = state.cluster.groups.get(event.group)
    if group is None:
        return state.output.ignore("the group was released")
    ending = Ending(EndKind.KILLED, message=f"its placement group is gone: {event.reason}")
    for slot in [slot for bundle in group.bundles for slot in bundle.slots]:
        if slot.member is not None:
            failures.member_ended(state, slot.member, ending)
    if event.group in state.cluster.groups:
        state.release_groups([group])
        state.output.explain(f"group {group.id} is gone: {event.reason}")
        if group.minimum:
            state.rendezvous.record_refusal(event.reason)
            state.placement.schedule_retry(state.now + 1.0)
    return None


def worker_started(state: CoordinatorState, event: e.WorkerStarted) -> None:
    worker = _spare(state, event.worker, WorkerState.STARTING)
    if worker is None:
        return
    bundle = worker.slot.bundle
    worker.node, worker.host = event.node, event.host
    worker.process = Process(event.pid, event.pid_started)
    bundle.devices, bundle.device_order, worker.own_devices = event.devices, event.device_order, event.own_devices
    if not bundle.placed or bundle.node != event.node:
        state.cluster.place(bundle, event.node)
    state.cluster.node(event.node).cpus = event.cpus
    state.cluster.set_state(worker, WorkerState.WARMING)
    state.cluster.suspect(event.node, suspect=False)
    mismatch = version_mismatch(state.spec.versions, event.versions)
    if mismatch:
        ending = Ending(
            EndKind.CANNOT_WORK,
            error_type=UNHEALTHY,
            message=f"node {short_id(event.node)} has {mismatch}",
            fatal=True,
        )
        startup_failures.spare_failed(state, worker, ending)
    elif worker.early_ready is not None:
        worker_ready(state, worker.early_ready)


def worker_ready(state: CoordinatorState, event: e.WorkerReady) -> None:
    known = state.cluster.workers.get(event.worker)
    if known is not None and known.state is WorkerState.STARTING:  # this event came before WorkerStarted
        known.early_ready = event
        return
    worker = _spare(state, event.worker, WorkerState.WARMING)
    if worker is None:
        return
    worker.port, worker.pinned = event.port, event.pinned
    if worker.runs_health_check:
        worker.slot.needs_health_check = False
    worker.slot.failed = None
    state.cluster.suspect(worker.node, suspect=False)
    state.cluster.set_state(worker, WorkerState.READY)
    if spares.import_is_due(state, worker):
        spares.begin_import(state, worker)


def worker_answered(state: CoordinatorState, event: e.WorkerAnswered) -> None:
    worker = state.cluster.workers.get(event.worker)
    if worker is None or worker.ping != event.ping or worker.state is WorkerState.DYING:
        return state.output.ignore("the ping is over")
    state.pings.record_answer(worker)
    node = state.cluster.node(worker.node)
    on_node = [slot.spare for bundle in node.bundles.values() for slot in bundle.slots if slot.spare is not None]
    silent = [spare for spare in on_node if spare.state is WorkerState.SILENT]
    state.cluster.set_states(silent, WorkerState.READY)
    state.cluster.suspect(worker.node, suspect=False)
    return None


def worker_joined(state: CoordinatorState, event: e.WorkerJoined) -> None:
    worker = _member(state, event.worker, event.generation, WorkerState.JOINING)
    if worker is not None:
        state.cluster.suspect(worker.node, suspect=False)
        state.cluster.set_state(worker, WorkerState.RUNNING)
        state.cluster.forget_predecessors(worker.slot)
        worker.slot.failed_starts = 0
        state.generation.record_joined()
        if state.phase is Phase.STOPPING:
            graceful_exit.joined_late(state, worker)


def worker_returned(state: CoordinatorState, event: e.WorkerReturned) -> None:
    known = state.cluster.workers.get(event.worker)
    if known is not None and known.state is WorkerState.JOINING:  # this event came before WorkerJoined
        worker_joined(state, e.WorkerJoined(at=event.at, worker=event.worker, generation=event.generation))
    worker = _member(state, event.worker, event.generation, WorkerState.RUNNING)
    if worker is not None:
        state.cluster.set_state(worker, WorkerState.RETURNED)
        if event.left or state.generation.exiting:  # or it returned because of SIGTERM
            graceful_exit.left(state)
        elif state.phase is not Phase.FORMING:  # a collected rank leaves its group: joining ranks would fail
            state.output.add(CollectResult(worker=worker.id, generation=state.generation.number))
        for hooks in state.hooks:
            if hooks.rank_returned is not None:
                hooks.rank_returned(state)


def result_collected(state: CoordinatorState, event: e.ResultCollected) -> None:
    worker = _member(state, event.worker, event.generation, WorkerState.RETURNED)
    if worker is not None:
        state.cluster.set_state(worker, WorkerState.COLLECTED)
        state.generation.record_collected()


def worker_failed(state: CoordinatorState, event: e.WorkerFailed) -> None:
    worker = state.cluster.workers.get(event.worker)
    if worker is None:
        return state.output.ignore("the worker is gone")
    if worker.state in MEMBER_STATES and event.generation == state.generation.number:
        return failures.member_ended(state, worker, event.ending)
    if worker.state in (WorkerState.STARTING, WorkerState.WARMING):
        return startup_failures.spare_failed(state, worker, event.ending)
    if worker.state is WorkerState.DYING and event.generation == worker.generation:
        return failures.record_late_failure(state, worker.id, event.ending)
    return state.output.ignore("the worker's generation is over")


def worker_lost(state: CoordinatorState, event: e.WorkerLost) -> None:
    worker = state.cluster.workers.get(event.worker)
    silent = event.ending.kind is EndKind.NODE_LOST
    if worker is not None and silent:
        state.cluster.suspect(worker.node or worker.slot.bundle.node, suspect=True)
    if worker is None or worker.state is WorkerState.DYING:
        if event.killed or (event.killed is None and event.ending.kind is EndKind.KILLED):
            state.output.skip_transitions()  # the run has killed it
        else:
            failures.record_late_failure(state, event.worker, event.ending)
        if worker is not None and silent:
            state.output.skip_transitions(False)  # the run may be waiting for workers on that node
    elif worker.state in MEMBER_STATES:
        failures.member_ended(state, worker, event.ending)
    else:
        startup_failures.spare_failed(state, worker, event.ending)
    # A process that may still be alive has been killed. It stays among its slot's predecessors.
    if worker is not None and worker.state is not WorkerState.GONE and event.certain:
        state.cluster.set_state(worker, WorkerState.GONE)


def domains_found(state: CoordinatorState, event: e.DomainsFound) -> None:
    state.rank_order.record_domains(event.domains)
    state.output.skip_transitions()


def node_lost(state: CoordinatorState, event: e.NodeLost) -> None:
    node = state.cluster.nodes.get(event.node)
    state.cluster.dead.add(event.node)
    if node is None or node.lost:
        return state.output.explain("the run doesn't use this node")
    failures.attribute_to_node(state, node.id)
    node.lost = True
    state.cluster.unhealthy.discard(node.id)
    slots = [slot for bundle in node.bundles.values() for slot in bundle.slots]
    state.kill([slot.spare for slot in slots if slot.spare is not None])
    for slot in slots:
        if slot.member is not None:
            failures.member_ended(state, slot.member, Ending(EndKind.NODE_LOST))
    state.cluster.draining.discard(node.id)  # only now: the loss of a drained node isn't charged
    for worker in [w for w in state.cluster.workers.values() if w.state is WorkerState.DYING and w.node == node.id]:
        state.cluster.set_state(worker, WorkerState.GONE)  # a dead node has no processes left
    forget_bundles(state, [bundle for bundle in node.bundles.values() if bundle.group.id in state.cluster.groups])
    return state.output.explain(f"Ray has declared node {short_id(event.node)} dead")


def node_unreachable(state: CoordinatorState, event: e.NodeUnreachable) -> None:
    """Treat an unreachable node as lost once its ranks have fenced themselves, or immediately if its raylet is gone.

    Its bundles stay reserved. Workers requested there start when it is back, unless Ray declares it dead first.
    """
    node = state.cluster.nodes.get(event.node)
    if node is None or node.lost:
        return state.output.explain("the run doesn't use this node")
    limit = state.spec.timeouts.unreachable + FENCE_SECONDS
    lost = event.refused or event.seconds >= limit
    explains = event.seconds >= SUSPECT_SECONDS and node.id in state.run.incidents.suspects()
    if lost or explains:
        failures.attribute_to_node(state, node.id)
    if not lost:
        return state.output.explain(
            f"node {short_id(node.id)} counts as lost once it has been unreachable for {limit:g} s"
        )
    slots = [slot for bundle in node.bundles.values() for slot in bundle.slots]
    for slot in slots:
        if slot.spare is not None and slot.spare.process is not None:
            startup_failures.spare_failed(state, slot.spare, Ending(EndKind.NODE_LOST))
    state.cluster.suspect(node.id, suspect=True)
    why = "its raylet has ended" if event.refused else f"unreachable for {event.seconds:.0f} s"
    for slot in slots:
        if slot.member is not None:
            failures.member_ended(state, slot.member, Ending(EndKind.NODE_LOST, message=why), ago=event.seconds)
    return None


def forget_bundles(state: CoordinatorState, bundles: list[Bundle]) -> None:
    """Handle bundles that were lost with their node. Growth bundles are released; Ray reschedules the minimum's."""
    growth = {bundle.group.id: bundle.group for bundle in bundles if not bundle.group.minimum}
    for bundle in bundles:
        state.kill([slot.spare for slot in bundle.slots if slot.spare is not None])
        if bundle.group.minimum:
            state.cluster.lose(bundle)
            for slot in bundle.slots:
                state.cluster.set_due(slot, state.now + startup_failures.RETRY_SECONDS[0])
    state.release_groups(list(growth.values()))


def node_draining(state: CoordinatorState, event: e.NodeDraining) -> None:
    node = state.cluster.node(event.node)
    if not node.draining:
        node.draining = True
        node.ends_at = None if event.seconds is None else state.now + event.seconds
        state.cluster.draining.add(node.id)
        state.cluster.refresh_node(node)
        if state.phase is Phase.RUNNING and not state.generation.exiting:
            state.generation.cancel_change()  # losing this node too may put the run below its minimum
        if node.bundles:
            state.log(f"node {short_id(event.node)} is being drained{': ' + event.reason if event.reason else ''}")


def preemption_announced(state: CoordinatorState, event: e.PreemptionAnnounced) -> None:
    if state.phase in (Phase.HELD, Phase.STOPPING, Phase.SETTLING):
        return state.output.ignore("the run is about to end")
    state.log(f"{event.reason}: requesting a checkpoint", Level.WARNING)
    state.run.request_save(event.reason)
    return graceful_exit.deliver_save_request(state) if state.phase is Phase.RUNNING else None


def notice_ignored(state: CoordinatorState, event: e.NoticeIgnored) -> None:
    if event.generation != state.generation.number or not state.generation.members:
        return state.output.ignore("the generation has ended")
    first = state.generation.record_ignored_notice()
    if state.generation.leaving is not None:
        # The answer to an earlier notice may arrive late, when the program has begun to poll.
        return graceful_exit.ignored(state) if event.leaves else None
    if first:
        state.log("the ranks save when they call `between_steps`, which they haven't done so far", Level.WARNING)
    return None


def others_waiting(state: CoordinatorState, event: e.OthersWaiting) -> None:
    state.placement.record_others(event)
    if state.phase is Phase.RUNNING:
        scaling.log_blocked_growth(state)


def cluster_measured(state: CoordinatorState, event: e.ClusterMeasured) -> None:
    known = state.placement.capacity
    state.placement.record_capacity(event)
    if state.phase is Phase.RENDEZVOUS and not event.enough and (known is None or known.enough):
        state.rendezvous.remind_now(state.now)


def heartbeat_missed(state: CoordinatorState, event: e.HeartbeatMissed) -> None:
    worker = state.cluster.workers.get(event.worker)
    if worker is None or worker.state is WorkerState.DYING:
        return state.output.ignore("the worker has been killed")
    spec = state.spec.timeouts
    if worker.state in MEMBER_STATES:
        if event.silent >= spec.unresponsive:
            ending = Ending(EndKind.UNRESPONSIVE, message=f"no heartbeat for {event.silent:.0f} s")
            return failures.member_ended(state, worker, ending, ago=event.silent)
        if state.generation.first_warning(f"heartbeat of {worker.id}"):
            state.log(
                f"rank {worker.rank} (node {short_id(worker.node)}) has sent no heartbeat for {event.silent:.0f} s;"
                f" after {spec.unresponsive:.0f} s it counts as failed",
                Level.WARNING,
            )
    elif event.silent >= (spec.lease if worker.state is WorkerState.READY else spec.unresponsive):
        # Imports may hold the GIL for a long time, so a warming spare gets the longer timeout.
        startup_failures.spare_failed(state, worker, Ending(EndKind.UNRESPONSIVE))
    return None


def first_step(state: CoordinatorState, event: e.FirstStep) -> None:
    generation = state.generation
    at = state.now - event.ago
    if event.generation >= state.run.first_generation:  # also a late report ends a recovery
        recovery.end_at_step(state, event.generation, at)
    if event.generation != generation.number or generation.first_step_at is not None:
        state.output.ignore("another node has reported it, or a later generation has begun")
        return
    generation.record_first_step(max(at, generation.promoted_at))
    spares.request(state)  # Spares that have already started can now import the libraries of the ranks.


def step_reached(state: CoordinatorState, event: e.StepReached) -> None:
    if event.generation < state.run.first_generation:
        return state.output.ignore("the launcher's earlier run is over")
    is_highest = state.run.record_step(event, current=event.generation == state.generation.number)
    if is_highest:
        for hooks in state.hooks:
            if hooks.new_highest_step is not None:
                hooks.new_highest_step(state, event.generation)
    return recovery.warn_if_begun_again(state)


def stop_requested(state: CoordinatorState, event: e.StopRequested) -> None:
    if state.phase is Phase.HELD:
        return state.output.ignore("no run is active")
    if state.phase is Phase.SETTLING:
        assert state.run.incidents.newest is not None
        return state.run.incidents.newest.close_window(state.now)
    if state.phase not in (Phase.FORMING, Phase.RUNNING):
        graceful_exit.warn_about_unsaved_steps(state)
        return failures.finish(state, Outcome.STOPPED, f"run {state.spec.run_id} was stopped: {event.reason}")
    if state.phase is Phase.FORMING:
        failures.collect_returned(state)
    state.enter(Phase.STOPPING)
    state.run.stop(event.reason, state.now + state.spec.timeouts.stop, event.signal)
    if not state.held:
        failures.kill_spares(state)
    state.log(f"stopping: {event.reason}; the workers have {state.spec.timeouts.stop:g} s", Level.WARNING)
    if not state.generation.exiting:  # otherwise they would get a second SIGTERM while they save
        graceful_exit.begin(
            state, f"the run is stopped: {event.reason}", graceful=True, seconds=state.spec.timeouts.stop
        )
    return None


def release_requested(state: CoordinatorState, event: e.ReleaseRequested) -> None:
    if state.phase is Phase.HELD:
        return failures.release(state, event.reason)
    state.close_launcher()
    if state.phase not in (Phase.STOPPING, Phase.SETTLING):
        return stop_requested(state, e.StopRequested(at=state.now, reason=event.reason))
    return failures.kill_spares(state)  # the run is about to end and releases everything


def tick(state: CoordinatorState, event: e.Tick) -> None:
    pass


def _spare(state: CoordinatorState, worker: int, expected: WorkerState) -> Worker | None:
    """Return the worker if it is a spare in this state, otherwise None: the event is late or repeated."""
    known = state.cluster.workers.get(worker)
    if known is None or known.state is not expected:
        state.output.ignore("it has already ended, or the event is repeated")
        return None
    return known


def _member(state: CoordinatorState, worker: int, generation: int, expected: WorkerState) -> Worker | None:
    known = state.cluster.workers.get(worker)
    if known is None or known.state is not expected or generation != state.generation.number:
        state.output.ignore("it has already ended, or the event is repeated")
        return None
    return known


def _size_range(spec: RunSpec) -> str:
    if spec.world_sizes:
        return " or ".join(map(str, spec.world_sizes))
    low, high = spec.bounds.min_workers, spec.bounds.max_workers
    return str(low) if low == high else f"{low} to {high}"


def version_mismatch(driver: Mapping[str, str], node: Mapping[str, str]) -> str:
    """Return which of the node's versions differ from the driver's, or ''."""
    mismatches = []
    for name, version in driver.items():
        installed = node.get(name, "none")
        if (
            installed.split("+")[0] != version.split("+")[0]
        ):  # the local part of torch's version (+cpu, +cu130) may differ
            mismatches.append(f"{name} {installed} where the driver has {version}")
    return ", ".join(mismatches)
