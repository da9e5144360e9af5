"""Handles workers that fail or hang before they are promoted.

The failure of a spare doesn't interrupt training, so it doesn't count against `max_restarts`. The spare is replaced
after a backoff. Two rules prevent endless retries:

- After `MAX_FAILED_STARTS` consecutive failures in one slot, the node is excluded, provided that another node could
  replace it. Before the first generation, the run fails instead, so that the user can fix the cause.
- A rendezvous waits at most `timeouts.start` for its workers. Each such timeout does count as one restart.

An error that is fatal before the first generation, such as a missing script, is retried later in the run. The same
start has worked before, so the cause is probably an outage.

The handlers call this module when a spare fails, and `transitions.py` calls it when a timeout expires.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator import restart_policy
from raylaunch._internal.core.coordinator.cluster_state import MAX_FAILED_STARTS, BundleState, Node, Worker, WorkerState
from raylaunch._internal.core.coordinator.decisions import exclusion, failures, spares
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.failures.endings import Ending, EndKind, Failure
from raylaunch._internal.text import short_id

#: The backoff in seconds after 1, 2, 3, ... consecutive failed starts.
RETRY_SECONDS = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0)
#: A rendezvous repeats the check of a rejected node after this many seconds. The value is chosen.
RECHECK_SECONDS = 10.0


def handle_start_timeout(state: CoordinatorState, reason: str) -> None:
    """Replace the workers that a rendezvous has waited for in vain, and count one restart for all of them."""
    slots = [slot for slot in state.cluster.slots() if slot.bundle.state is BundleState.STARTING]
    late_workers = [
        slot.spare for slot in slots if slot.spare is not None and slot.spare.state is not WorkerState.READY
    ]
    ending = Ending(EndKind.TIMED_OUT, message=reason)
    failed_starts = {worker.slot: (worker, failures.make_failure(state, worker, ending)) for worker in late_workers}
    for slot in slots:
        if slot.last_failed_start is not None:  # An actual error is more informative than the timeout.
            failed_starts[slot] = slot.last_failed_start

    state.output.wake_at(state.now + state.spec.timeouts.start)
    if not failed_starts:
        return
    state.output.explain(reason)

    # Each timeout is an incident of its own, so that it counts as a restart.
    previous_incident = state.run.incidents.newest
    if previous_incident is not None and not previous_incident.settled:
        failures.settle(state, previous_incident)
    first_worker, _ = next(iter(failed_starts.values()))
    incident = failures.find_or_open_incident(state, first_worker, ending)
    for worker, failure in failed_starts.values():
        incident.add(worker.id, failure, state.now)
        worker.slot.last_failed_start = None
    may_restart = failures.charge_restart(state, incident, first_worker)
    if not may_restart:
        return

    state.log(f"{incident.describe()}; starting new workers", Level.WARNING)
    node_ids = {slot.bundle.node for slot in failed_starts}
    if len(node_ids) == 1:
        node = state.cluster.node(node_ids.pop())
        exclusion.exclude(state, node, reason="has not started its workers within timeouts.start")
    state.kill(late_workers)
    for worker in late_workers:
        state.start_worker(worker.slot)


def check_first_attempt(state: CoordinatorState, spare: Worker) -> None:
    """Replace a spare that still has no process when the early timer of `CoordinatorState.start_worker` expires."""
    is_node_silent = spare.slot.bundle.node in state.cluster.outages
    if spare.state is WorkerState.STARTING and not is_node_silent:
        ending = Ending(EndKind.TIMED_OUT, message="its process has not started")
        handle_spare_failure(state, spare, ending)
    else:
        state.cluster.set_due(spare.slot, spare.start_deadline)


def handle_spare_failure(state: CoordinatorState, worker: Worker, ending: Ending) -> None:
    """Kill a failed spare. Depending on the failure, fail the run, exclude the node, or schedule a replacement."""
    failure = failures.make_failure(state, worker, ending)
    spares.log_failed_import(state, worker, ending)
    state.kill([worker])

    verdict = restart_policy.decide(ending._cause, is_spare=True, is_first_start=state.generation.number == 0)
    if verdict.end_reason:
        _fail_before_first_generation(state, worker, failure, verdict.end_reason)
    elif verdict.excludes_node and failure.node_id:  # The node may be unknown if Ray has moved the bundle.
        node = state.cluster.node(failure.node_id)
        exclusion.reject(state, node, ending.describe())
        retry_at = node.unhealthy_until if state.phase is Phase.RUNNING else state.now + RECHECK_SECONDS
        state.cluster.set_due(worker.slot, retry_at)
    else:
        _retry_start(state, worker, failure)


def _retry_start(state: CoordinatorState, worker: Worker, failure: Failure) -> None:
    """Count a failed start, enforce `MAX_FAILED_STARTS`, and schedule the next attempt."""
    slot = worker.slot
    slot.failed_starts += 1

    if failure.ending.kind is not EndKind.NODE_LOST:
        slot.last_failed_start = (worker, failure)
        # `spares.py` reports the failures of early imports.
        is_setup_error = failure.ending.kind is EndKind.CANNOT_WORK and worker.imported_as is None
        if state.phase is Phase.RENDEZVOUS:
            if slot.exhausted and state.generation.number == 0:
                reason = _describe_repeated_failures(slot.failed_starts, failure.node_id)
                _fail_before_first_generation(state, worker, failure, reason)
                return
            is_new_reason = state.rendezvous.record_start_failure(failure.ending.describe())
            if is_new_reason:  # Many workers may fail for the same reason.
                state.log(f"{failure.describe()}; starting another worker", Level.WARNING)
        elif is_setup_error and state.generation.first_warning("failed start"):
            state.log(f"{failure.describe()}; training continues, and the start is retried", Level.WARNING)
        if slot.failed_starts == MAX_FAILED_STARTS and failure.node_id and not slot.bundle.occupied:
            _exclude_failing_node(state, state.cluster.node(failure.node_id), failure)

    if slot.bundle.group.id in state.cluster.groups:
        attempt = min(slot.failed_starts, len(RETRY_SECONDS))
        state.cluster.set_due(slot, state.now + RETRY_SECONDS[attempt - 1])


def _describe_repeated_failures(failed_starts: int, node_id: str) -> str:
    text = f"{failed_starts} starts in a row failed there; repair that node or exclude it"
    if node_id:
        name = short_id(node_id)
        text += f" (exclude_nodes=[{name!r}], --exclude-node {name})"
    return text


def _fail_before_first_generation(state: CoordinatorState, worker: Worker, failure: Failure, reason: str) -> None:
    """Fail the run, with a worker's failed start as the root cause."""
    incident = failures.find_or_open_incident(state, worker, failure.ending)
    incident.add(worker.id, failure, state.now)
    failures.fail_run(state, reason)


def _exclude_failing_node(state: CoordinatorState, node: Node, last_failure: Failure) -> None:
    # Mark all of the node's slots as exhausted, so that they don't each trigger another exclusion.
    for slot in node.slots():
        slot.failed_starts = max(slot.failed_starts, MAX_FAILED_STARTS)
    reason = f"has failed to start a worker {MAX_FAILED_STARTS} times in a row ({last_failure.ending.describe()})"
    exclusion.exclude(state, node, reason=reason, first_seconds=exclusion.START_EXCLUSION_SECONDS)
