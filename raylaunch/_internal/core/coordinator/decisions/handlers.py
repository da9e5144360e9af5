"""The event handlers, which record events in the coordinator's state.

`Coordinator.handle` calls one handler for each event. Most handlers only update the state, and leave the next step to
`transitions.py`. The exceptions are failures and requests to start or stop, which change the phase immediately.

Events can be repeated, can overtake each other, and can concern a worker or a generation that no longer exists. So most
handlers first check that the event still applies. Some also look at the phase. For example, the exit of a rank isn't
a failure while the run is stopping.
"""

from __future__ import annotations

from collections.abc import Mapping

from raylaunch._internal.core.coordinator.cluster_state import (
    MEMBER_STATES,
    PREPARING_STATES,
    Bundle,
    Worker,
    WorkerState,
)
from raylaunch._internal.core.coordinator.decisions import (
    failures,
    formation,
    gpu_memory,
    graceful_exit,
    outages,
    recovery,
    scaling,
    spares,
    startup_failures,
    stopping,
)
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol import events
from raylaunch._internal.core.protocol.commands import CollectResult, Level, Process
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.options.timeouts import silent_worker_seconds
from raylaunch._internal.text import plural

#: The delay before the minimum group is requested again, after Ray has rejected or removed it.
PLACEMENT_RETRY_SECONDS = 1.0


# -- requests from the user ------------------------------------------------------------------------------------------


def run_requested(state: CoordinatorState, event: events.RunRequested) -> None:
    """Begin the run, and request its resources."""
    state.output.explain(f"a run of {_describe_size(event.spec)} workers was requested")
    state.begin_run(event.spec, ray_start_seconds=event.ray_start_seconds, seed=event.seed)


def _describe_size(spec: RunSpec) -> str:
    if spec.world_sizes:
        return " or ".join(map(str, spec.world_sizes))
    if spec.bounds.min_workers == spec.bounds.max_workers:
        return str(spec.bounds.min_workers)
    return f"{spec.bounds.min_workers} to {spec.bounds.max_workers}"


# -- placement groups ------------------------------------------------------------------------------------------------


def bundles_placed(state: CoordinatorState, event: events.BundlesPlaced) -> None:
    """Record where Ray has placed a placement group, and start a worker in each of its empty slots."""
    cluster = state.cluster
    group = cluster.groups.get(event.group)
    if group is None:
        state.output.ignore("the placement group was released")
        return
    if state.phase in (Phase.STOPPING, Phase.SETTLING):
        state.output.explain("the run is about to end")
        return

    group.placed_at = state.now
    for bundle, node_id in zip(group.bundles, event.nodes, strict=True):
        if not bundle.placed:
            cluster.place(bundle, node_id)
    _handle_lost_bundles(state, [bundle for bundle in group.bundles if bundle.node in cluster.dead_nodes])

    # Predicting the ranks after every single growth group would take quadratic time.
    reached_min_or_max = group.minimum or cluster.reserved == state.spec.bounds.max_units
    if reached_min_or_max and not state.generation.members:
        formation.predict_ranks(state)

    if group.id in cluster.groups:  # A growth group on a dead node was released above.
        for bundle in group.bundles:
            for slot in bundle.slots:
                if bundle.placed and slot.spare is None and slot.member is None:
                    state.start_worker(slot)
    state.output.explain(f"placement group {group.id} is placed on {plural(len(set(event.nodes)), 'node')}")


def bundles_lost(state: CoordinatorState, event: events.BundlesLost) -> None:
    """Handle a placement group that Ray has rejected or removed. The minimum group is requested again."""
    group = state.cluster.groups.get(event.group)
    if group is None:
        state.output.ignore("the placement group was released")
        return

    ending = Ending(EndKind.KILLED, message=f"its placement group is gone: {event.reason}")
    for bundle in group.bundles:
        for slot in bundle.slots:
            if slot.member is not None:
                failures.handle_rank_exit(state, slot.member, ending)

    if event.group in state.cluster.groups:
        state.release_groups([group])
        state.output.explain(f"placement group {group.id} is gone: {event.reason}")
        if group.minimum:
            state.rendezvous.record_refusal(event.reason)
            state.placement.schedule_retry(state.now + PLACEMENT_RETRY_SECONDS)


def others_waiting(state: CoordinatorState, event: events.OthersWaiting) -> None:
    """Record the requests of other jobs. `sharing.py` describes how the run responds."""
    was_growth_blocked = state.placement.others.waiting
    state.placement.record_others_waiting(event)
    state.cluster.mark_nodes_changed()
    if state.phase is Phase.RUNNING and not was_growth_blocked:
        scaling.log_blocked_growth(state)


def cluster_measured(state: CoordinatorState, event: events.ClusterMeasured) -> None:
    """Record the cluster's size. If the cluster turns out to be too small, the rendezvous logs this immediately."""
    previous_capacity = state.placement.capacity
    seemed_large_enough = previous_capacity is None or previous_capacity.enough
    state.placement.record_capacity(event, min_units=state.spec.bounds.min_units)
    if state.phase is Phase.RENDEZVOUS and seemed_large_enough and not event.enough:
        state.rendezvous.remind_now(state.now)


def _handle_lost_bundles(state: CoordinatorState, bundles: list[Bundle]) -> None:
    """Handle bundles whose node has died.

    Growth groups are released. Bundles of the minimum group become pending, because Ray places them again by itself.
    """
    for bundle in bundles:
        state.kill([slot.spare for slot in bundle.slots if slot.spare is not None])
        if bundle.group.minimum:
            state.cluster.mark_lost(bundle)
            for slot in bundle.slots:
                state.cluster.set_due(slot, state.now + startup_failures.RETRY_SECONDS[0])
    state.release_groups([bundle.group for bundle in bundles if not bundle.group.minimum])


# -- workers ---------------------------------------------------------------------------------------------------------


def worker_started(state: CoordinatorState, event: events.WorkerStarted) -> None:
    """Record a new worker's process, node and GPUs, and check that the node has the same versions as the driver."""
    worker = _expect_worker(state, event.worker, WorkerState.STARTING)
    if worker is None:
        return
    worker.node = event.node
    worker.node_name = state.cluster.name_of(event.node)
    worker.host = event.host
    worker.hostname = event.hostname
    worker.master_addr = event.master_addr
    worker.has_master_addr = event.has_master_addr
    worker.process = Process(pid=event.pid, started=event.pid_started)
    worker.own_devices = event.own_devices

    bundle = worker.slot.bundle
    bundle.devices = event.devices
    bundle.device_order = event.device_order
    if not bundle.placed or bundle.node != event.node:
        state.cluster.place(bundle, event.node)
    node = state.cluster.node(event.node)
    node.cpus = event.cpus
    node.requested_rank = event.node_rank
    if event.sort_name:
        state.rank_order.sort_names[node.id] = event.sort_name
    state.cluster.set_state(worker, WorkerState.WARMING)
    state.cluster.set_suspect(event.node, suspect=False)

    mismatch = version_mismatch(state.spec.versions, event.versions)
    if mismatch:
        message = f"node {state.cluster.name_of(event.node)} has {mismatch}"
        ending = Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNFIT_NODE)
        startup_failures.handle_spare_failure(state, worker, ending)
    elif worker.deferred_ready is not None:
        worker_ready(state, worker.deferred_ready)


def version_mismatch(driver: Mapping[str, str], node: Mapping[str, str]) -> str:
    """List the packages whose versions differ between the driver and a node. The text is empty if all match."""
    mismatches = []
    for name, driver_version in driver.items():
        node_version = node.get(name, "none")
        # The local part of torch's version, such as +cpu or +cu130, may differ.
        if node_version.split("+")[0] != driver_version.split("+")[0]:
            mismatches.append(f"{name} {node_version} where the driver has {driver_version}")
    return ", ".join(mismatches)


def worker_ready(state: CoordinatorState, event: events.WorkerReady) -> None:
    """Record that a spare can be promoted, and begin its early imports if they are due."""
    worker = state.cluster.workers.get(event.worker)
    if worker is not None and worker.state is WorkerState.STARTING:  # This event has overtaken WorkerStarted.
        worker.deferred_ready = event
        return

    worker = _expect_worker(state, event.worker, WorkerState.WARMING)
    if worker is None:
        return
    worker.port = event.port
    worker.pinned = event.pinned
    if worker.runs_health_check:
        worker.slot.needs_health_check = False
    elif state.is_health_check_due(worker.slot):  # For example, Ray has moved the bundle since the worker's start.
        state.kill([worker])
        state.start_worker(worker.slot)
        return
    worker.slot.last_failed_start = None
    state.cluster.set_suspect(worker.node, suspect=False)
    state.cluster.set_state(worker, WorkerState.READY)

    if spares.import_is_due(state, worker):
        spares.begin_import(state, worker)
    else:
        spares.log_if_all_ready(state)


def worker_joined(state: CoordinatorState, event: events.WorkerJoined) -> None:
    worker = _expect_rank(state, event.worker, event.generation, WorkerState.JOINING)
    if worker is None:
        return
    state.cluster.set_suspect(worker.node, suspect=False)
    state.cluster.set_state(worker, WorkerState.RUNNING)
    state.cluster.forget_predecessors(worker.slot)
    worker.slot.failed_starts = 0
    state.generation.record_joined()
    if state.phase is Phase.STOPPING:
        stopping.stop_late_rank(state, worker)


def worker_returned(state: CoordinatorState, event: events.WorkerReturned) -> None:
    """Record that a rank has returned from train_fn. If the rank has finished training, fetch its return value."""
    worker = state.cluster.workers.get(event.worker)
    if worker is not None and worker.state is WorkerState.JOINING:  # This event has overtaken WorkerJoined.
        worker_joined(state, events.WorkerJoined(at=event.at, worker=event.worker, generation=event.generation))

    worker = _expect_rank(state, event.worker, event.generation, WorkerState.RUNNING)
    if worker is None:
        return
    state.cluster.set_state(worker, WorkerState.RETURNED)
    if event.left:
        state.run.progress.record_exit_on_notice()
    if event.left or state.generation.exiting:
        # The rank has returned early, because of a notice or of SIGTERM.
        graceful_exit.record_rank_exit(state)
    else:
        state.generation.record_finished_rank()
        # A rank leaves the process group once its value is fetched, which would break ranks that are still joining.
        if state.phase is not Phase.FORMING:
            state.output.add(CollectResult(worker=worker.id, generation=state.generation.number))

    for hooks in state.hooks:
        hooks.rank_returned(state)


def result_collected(state: CoordinatorState, event: events.ResultCollected) -> None:
    worker = _expect_rank(state, event.worker, event.generation, WorkerState.RETURNED)
    if worker is not None:
        state.cluster.set_state(worker, WorkerState.COLLECTED)
        state.generation.record_collected()


def worker_failed(state: CoordinatorState, event: events.WorkerFailed) -> None:
    """Handle an error that a worker has reported itself, such as an exception in train_fn."""
    worker = state.cluster.workers.get(event.worker)
    if worker is None:
        state.output.ignore("the worker is gone")
    elif worker.state in MEMBER_STATES and event.generation == state.generation.number:
        failures.handle_rank_exit(state, worker, event.ending)
    elif worker.state in PREPARING_STATES:
        startup_failures.handle_spare_failure(state, worker, event.ending)
    elif worker.state is WorkerState.DYING and event.generation == worker.generation:
        failures.record_late_failure(state, worker.id, event.ending)
    else:
        state.output.ignore("the worker's generation is over")


def worker_lost(state: CoordinatorState, event: events.WorkerLost) -> None:
    """Handle a worker whose process has exited or can no longer be reached."""
    if event.ending.kind is EndKind.NODE_OUT_OF_MEMORY:
        spares.give_up(state)

    worker = state.cluster.workers.get(event.worker)
    if worker is None:
        _record_exit_after_kill(state, event)
        return

    node_may_be_lost = event.ending.kind is EndKind.NODE_LOST
    if node_may_be_lost:
        state.cluster.set_suspect(worker.node or worker.slot.bundle.node, suspect=True)
        outages.node_declared_dead(state, worker.node)

    if worker.state is WorkerState.DYING:
        _record_exit_after_kill(state, event)
        if node_may_be_lost:
            state.output.skip_transitions(skip=False)  # The rendezvous may be waiting for workers on that node.
    elif worker.state in MEMBER_STATES:
        failures.handle_rank_exit(state, worker, event.ending)
    else:
        startup_failures.handle_spare_failure(state, worker, event.ending)

    # If the process may still exist, the worker stays DYING, and so remains among its slot's predecessors.
    if event.certain and worker.state is not WorkerState.GONE:
        state.cluster.set_state(worker, WorkerState.GONE)


def memory_exhausted(state: CoordinatorState, event: events.MemoryExhausted) -> None:
    node_name = state.cluster.name_of(event.node)
    state.log(f"node {node_name} has run out of memory, and the kernel has killed a process there", Level.WARNING)
    spares.give_up(state)


def _record_exit_after_kill(state: CoordinatorState, event: events.WorkerLost) -> None:
    """Handle the exit of a worker after the coordinator has issued the command to kill it.

    If the worker died before the command took effect, its failure may be the root cause.
    """
    was_killed = event.killed
    if was_killed is None:
        was_killed = event.ending.kind is EndKind.KILLED
    if was_killed:
        state.output.skip_transitions()
    else:
        failures.record_late_failure(state, event.worker, event.ending)


def heartbeat_missed(state: CoordinatorState, event: events.HeartbeatMissed) -> None:
    """Treat a worker as failed if it has sent no heartbeat for too long. For a rank, a warning comes first."""
    worker = state.cluster.workers.get(event.worker)
    if worker is None or worker.state is WorkerState.DYING:
        state.output.ignore("the worker has been killed")
        return

    timeouts = state.spec.timeouts
    if worker.state not in MEMBER_STATES:
        # Imports may hold the GIL for a long time, so a spare that isn't ready gets the longer timeout.
        timeout = silent_worker_seconds(timeouts) if worker.state is WorkerState.READY else timeouts.unresponsive
        if event.silent >= timeout:
            startup_failures.handle_spare_failure(state, worker, Ending(EndKind.UNRESPONSIVE))
    elif event.silent >= timeouts.unresponsive:
        ending = Ending(EndKind.UNRESPONSIVE, message=f"no heartbeat for {event.silent:.0f} s")
        failures.handle_rank_exit(state, worker, ending, ago=event.silent)
    elif state.generation.first_warning(f"heartbeat of {worker.id}"):
        state.log(
            f"rank {worker.rank} (node {worker.node_name}) has sent no heartbeat for {event.silent:.0f} s"
            f" (timeout after {timeouts.unresponsive:.0f} s)",
            Level.WARNING,
        )


def _expect_worker(state: CoordinatorState, worker_id: int, expected_state: WorkerState) -> Worker | None:
    """Return the worker if it is in the expected state. Otherwise, mark the event as late and return None."""
    worker = state.cluster.workers.get(worker_id)
    if worker is None or worker.state is not expected_state:
        state.output.ignore("the worker has already exited, or the event is repeated")
        return None
    return worker


def _expect_rank(
    state: CoordinatorState, worker_id: int, generation: int, expected_state: WorkerState
) -> Worker | None:
    """Like `_expect_worker`, but also require that the event comes from the latest generation."""
    if generation != state.generation.number:
        state.output.ignore("the worker's generation is over")
        return None
    return _expect_worker(state, worker_id, expected_state)


# -- nodes -----------------------------------------------------------------------------------------------------------


def nodes_found(state: CoordinatorState, event: events.NodesFound) -> None:
    """Record the nodes' names, and their values of `topology_label`, which affect the order of ranks."""
    state.cluster.node_names.update(event.names)
    state.rank_order.record_domains(event.domains)
    for node_id, name in event.names.items():
        # The ranks are predicted before a node's first worker has started. Until then, the host's name must suffice.
        state.rank_order.sort_names.setdefault(node_id, name.partition("/")[0])
    state.output.skip_transitions()


def node_lost(state: CoordinatorState, event: events.NodeLost) -> None:
    """Give up the workers and bundles of a node that Ray has declared dead."""
    cluster = state.cluster
    node = cluster.nodes.get(event.node)
    cluster.dead_nodes.add(event.node)
    if node is None or node.lost:
        state.output.explain("the run doesn't use this node")
        return

    failures.attribute_to_node(state, node.id)
    outages.node_declared_dead(state, node.id)
    node.lost = True
    cluster.unhealthy_nodes.discard(node.id)
    cluster.abandoned_nodes.discard(node.id)
    slots = node.slots()
    state.kill([slot.spare for slot in slots if slot.spare is not None])
    for slot in slots:
        if slot.member is not None:
            failures.handle_rank_exit(state, slot.member, Ending(EndKind.NODE_LOST))
    # This must follow the failures above, which don't count against `max_restarts` if the node was draining.
    cluster.draining_nodes.discard(node.id)

    # A dead node has no processes left.
    for worker in list(cluster.workers.values()):
        if worker.state is WorkerState.DYING and worker.node == node.id:
            cluster.set_state(worker, WorkerState.GONE)
    _handle_lost_bundles(state, [bundle for bundle in node.bundles.values() if bundle.group.id in cluster.groups])
    state.output.explain(f"Ray has declared node {state.cluster.name_of(event.node)} dead")


def node_draining(state: CoordinatorState, event: events.NodeDraining) -> None:
    """Record that Ray is about to remove a node. `scaling.py` then moves the run off the node if it can."""
    node = state.cluster.node(event.node)
    if node.draining:
        return
    node.draining = True
    node.draining_since = state.now
    node.terminates_at = None if event.seconds is None else state.now + event.seconds
    state.cluster.draining_nodes.add(node.id)
    state.cluster.refresh_node(node)

    if state.phase is Phase.RUNNING and not state.generation.exiting:
        # A change that is already planned may rely on this node to reach the minimum size.
        state.generation.cancel_change()
    if node.bundles:
        detail = f": {event.reason}" if event.reason else ""
        state.log(f"node {state.cluster.name_of(event.node)} is being drained{detail}")


# -- training --------------------------------------------------------------------------------------------------------


def preemption_announced(state: CoordinatorState, event: events.PreemptionAnnounced) -> None:
    """Ask the ranks to save a checkpoint, because the driver has received a preemption signal."""
    if state.phase in (Phase.STOPPING, Phase.SETTLING):
        state.output.ignore("the run is about to end")
        return
    state.log(f"{event.reason}: requesting a checkpoint", Level.WARNING)
    state.run.request_save(event.reason)
    if state.phase is Phase.RUNNING:
        graceful_exit.deliver_save_request(state)


def notice_ignored(state: CoordinatorState, event: events.NoticeIgnored) -> None:
    """Handle a program that doesn't check for notices. If its ranks were asked to exit, terminate them instead."""
    generation = state.generation
    if event.generation != generation.number or not generation.members:
        state.output.ignore("the generation has ended")
        return

    is_first_event = not generation.ignores_notices
    generation.record_ignored_notice()
    if generation.exit_request is not None:
        # Act only if the ignored notice was a request to exit. A program that ignored an earlier request to save may
        # have begun to check for notices since then.
        if event.leaves:
            graceful_exit.handle_ignored_request(state)
    elif is_first_event:
        state.log("checkpoint delayed: the ranks haven't called `between_steps` yet", Level.WARNING)


def save_checked(state: CoordinatorState, event: events.SaveChecked) -> None:
    worker = state.cluster.workers.get(event.worker)
    if worker is None or worker.state not in MEMBER_STATES:
        state.output.ignore("the worker's generation is over")
    else:
        state.generation.can_save[worker.id] = event.can_save


def first_step(state: CoordinatorState, event: events.FirstStep) -> None:
    """Record the first step of a generation, which completes a recovery."""
    generation = state.generation
    stepped_at = state.now - event.ago
    recovery.record_first_step(state, event.generation, stepped_at)  # Even a late event completes a recovery.

    if event.generation != generation.number or generation.first_step_at is not None:
        state.output.ignore("another node has reported the step, or a later generation has begun")
        return
    generation.record_first_step(max(stepped_at, generation.promoted_at))
    spares.request(state)  # Spares that have already started can now import the libraries of the ranks.


def step_reached(state: CoordinatorState, event: events.StepReached) -> None:
    is_progress = state.run.record_step(event, from_latest_generation=event.generation == state.generation.number)
    if is_progress:
        for hooks in state.hooks:
            hooks.new_highest_step(state, event.generation)
    recovery.warn_if_started_over(state)


def state_used(state: CoordinatorState, event: events.StateUsed) -> None:
    """Record what later generations must know about the program's State, change a size, or stop for a pause."""
    is_ending = state.phase in (Phase.STOPPING, Phase.SETTLING)
    if is_ending:
        state.output.ignore("the run is about to end")
    elif event.action is events.StateAction.PAUSED:
        # The checkpoint exists, so the pause holds even if its generation has failed in the meantime.
        reason = "the program has called state.pause()"
        stopping.stop_requested(
            state, events.StopRequested(at=state.now, reason=reason, source=events.StopSource.PAUSE)
        )
    elif event.action is events.StateAction.DIVERGED:
        state.run.restarts.errors.record_suspect_steps(event)
    elif event.action is events.StateAction.OUT_OF_GPU_MEMORY:
        gpu_memory.halve_micro_batch(state, event)
    elif event.action is events.StateAction.NEEDS_FIXED_SIZE:
        size = event.world_size or state.generation.world_size
        sizes = state.spec.bounds.sizes
        if state.is_current(event.generation) and len(sizes) > 1 and size in sizes:
            state.run.sizes.reason_for_fixed_size = event.reason
            scaling.fix_size(state, size)
    else:
        state.run.state_history.record(event)


def tick(state: CoordinatorState, event: events.Tick) -> None:
    """Do nothing. A tick only advances `state.now`, so that the transition function can check its deadlines."""
