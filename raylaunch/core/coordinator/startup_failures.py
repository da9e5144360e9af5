"""Handles workers that fail or hang while starting.

A failed start is retried with backoff and costs no restart. But a rendezvous waits for at most `timeouts.start`, and
then counts one failure. A node with several consecutive failed starts is excluded if others can replace it. Before the
first generation, repeated failures end the run instead, so that the user can fix the cause.

While ranks train, a spare that isn't ready after `timeouts.start` is replaced (`transitions.py`), also without a
restart.
"""

from __future__ import annotations

from raylaunch.core.coordinator import exclusion, failures, spares
from raylaunch.core.coordinator.cluster_state import MAX_FAILED_STARTS, BundleState, Node, Worker, WorkerState
from raylaunch.core.coordinator.state import CoordinatorState, Phase
from raylaunch.core.protocol.commands import Level
from raylaunch.errors import UNHEALTHY, Ending, EndKind, Failure, short_id

#: The backoff after 1, 2, 3, ... consecutive failed starts.
RETRY_SECONDS = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0)


def starts_timed_out(state: CoordinatorState, reason: str) -> None:
    """Replace all workers whose start has timed out. Together with the failed starts, they count as one failure."""
    slots = [
        slot for bundle in state.cluster.bundles() if bundle.state is BundleState.STARTING for slot in bundle.slots
    ]
    late = [slot.spare for slot in slots if slot.spare is not None and slot.spare.state is not WorkerState.READY]
    ending = Ending(EndKind.TIMED_OUT, message=reason)
    failed = {worker.slot: (worker, failures.failure_of(state, worker, ending)) for worker in late}
    failed |= {slot: slot.failed for slot in slots if slot.failed is not None}  # more informative than a timeout
    state.output.wake_at(state.now + state.spec.timeouts.start)
    if not failed:
        return
    state.output.explain(reason)
    if state.run.incidents.newest is not None and not state.run.incidents.newest.settled:
        failures.settle(state, state.run.incidents.newest)  # each timeout is a separate failure
    first = next(iter(failed.values()))[0]
    incident = failures.incident_for(state, first, ending)
    for worker, failure in failed.values():
        incident.add(worker.id, failure, state.now)
        worker.slot.failed = None
    if not failures.charge(state, incident, first):
        return
    state.log(f"{incident.describe()}; starting new workers", Level.WARNING)
    nodes = {slot.bundle.node for slot in failed}
    if len(nodes) == 1:
        exclusion.exclude(state, state.cluster.node(*nodes), "has not started its workers within timeouts.start")
    state.kill(late)
    for worker in late:
        state.start_worker(worker.slot)


def spare_failed(state: CoordinatorState, worker: Worker, ending: Ending) -> None:
    """Kill a failed spare, and schedule its replacement with backoff."""
    slot, failure = worker.slot, failures.failure_of(state, worker, ending)
    spares.record_failed_import(state, worker, ending)
    state.kill([worker])
    awaited = state.phase in (Phase.RENDEZVOUS, Phase.PINGING)
    if ending.fatal and not state.generation.number:
        if not awaited:  # no run is waiting; the first run will fail with the same error
            slot.failed_starts = MAX_FAILED_STARTS
            return state.log(failure.describe(), Level.WARNING)
        return _cannot_start(state, worker, failure, failures.fatal_reason(ending))
    if ending.error_type == UNHEALTHY and failure.node:  # a rescheduled bundle's node may be unknown
        state.cluster.set_unhealthy(state.cluster.node(failure.node), ending.describe())
        return state.log(f"{ending.describe()}; the run continues without that node", Level.WARNING)
    slot.failed_starts += 1
    if ending.kind is not EndKind.NODE_LOST:
        slot.failed = worker, failure
        if awaited and slot.exhausted and not state.generation.number:
            node = short_id(failure.node)
            how = f" (exclude_nodes=[{node!r}], --exclude-node {node})" if failure.node else ""
            why = f"{slot.failed_starts} starts in a row failed there; repair that node or exclude it{how}"
            return _cannot_start(state, worker, failure, why)
        if awaited and state.rendezvous.record_start_failure(ending.describe()):  # many may fail for the same reason
            state.log(f"{failure.describe()}; starting another", Level.WARNING)
        if slot.failed_starts == MAX_FAILED_STARTS and failure.node and not slot.bundle.occupied:
            _exclude_failing_node(state, state.cluster.node(failure.node))
    if slot.bundle.group.id in state.cluster.groups:
        state.cluster.set_due(slot, state.now + RETRY_SECONDS[min(slot.failed_starts, len(RETRY_SECONDS)) - 1])
    return None


def _cannot_start(state: CoordinatorState, worker: Worker, failure: Failure, reason: str) -> None:
    """End the run before its first generation, because a worker can't start."""
    failures.incident_for(state, worker, failure.ending).add(worker.id, failure, state.now)
    failures.conclude(state, reason)


def _exclude_failing_node(state: CoordinatorState, node: Node) -> None:
    """Exclude a node on which starts keep failing. All its slots are marked exhausted, so that this happens once."""
    for slot in [slot for bundle in node.bundles.values() for slot in bundle.slots]:
        slot.failed_starts = max(slot.failed_starts, MAX_FAILED_STARTS)
    exclusion.exclude(state, node, f"has failed to start a worker {MAX_FAILED_STARTS} times in a row")
