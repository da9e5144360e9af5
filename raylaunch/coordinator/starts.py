"""Workers that don't start: they fail, or hang.

A failed start is repeated after a pause. That costs no restart, but a rendezvous waits for its workers for at most
`timeouts.start`, and then counts one failure. A node where several starts in a row have failed is left out, if others
can replace it. Before the first generation, repeated failures end the run, so that the user can correct the mistake.

While ranks train, a spare that isn't ready after `timeouts.start` is replaced (`transitions.py`).
That costs no restart.
"""

from __future__ import annotations

from raylaunch.coordinator import exclusion, failures
from raylaunch.coordinator.cluster_state import MAX_FAILED_STARTS, BundleState, Node, Worker, WorkerState
from raylaunch.coordinator.commands import Level
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.run_state import RunState
from raylaunch.errors import UNHEALTHY, Ending, EndKind, Failure

#: Pauses before failed starts are repeated, in seconds: after the first one, the second one, and so on.
RETRY_SECONDS = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0)


def starts_timed_out(c: RunState, reason: str) -> None:
    """Replace all workers that take too long to start. Together with the failed starts they count as one failure."""
    slots = [slot for bundle in c.cluster.bundles() if bundle.state is BundleState.COMING for slot in bundle.slots]
    late = [slot.spare for slot in slots if slot.spare is not None and slot.spare.state is not WorkerState.READY]
    ending = Ending(EndKind.TIMED_OUT, message=reason)
    failed = {worker.slot: (worker, failures.failure_of(c, worker, ending)) for worker in late}
    failed |= {slot: slot.failed for slot in slots if slot.failed is not None}  # these have the reason
    c.wake(c.now + c.spec.timeouts.start)
    if not failed:
        return
    c.because(reason)
    if c.incident is not None and not c.incident.settled:
        failures.settle(c, c.incident)  # each timeout is a separate failure
    first = next(iter(failed.values()))[0]
    incident = failures.incident_for(c, first, ending)
    for worker, failure in failed.values():
        incident.add(worker.id, failure, c.now)
        worker.slot.failed = None
    if not failures.charge(c, incident, first):
        return
    c.tell(f"{incident.describe()}; starting new workers", Level.WARNING)
    nodes = {slot.bundle.node for slot in failed}
    if len(nodes) == 1:
        exclusion.leave_out(c, c.cluster.node(*nodes), "has not started its workers within timeouts.start")
    c.kill(late)
    for worker in late:
        c.start_worker(worker.slot)


def spare_failed(c: RunState, worker: Worker, ending: Ending) -> None:
    """Replace a spare that has ended, after a pause."""
    slot, failure = worker.slot, failures.failure_of(c, worker, ending)
    c.kill([worker])
    gathering = c.phase in (Phase.RENDEZVOUS, Phase.PINGING)
    if ending.fatal and not c.generation:
        if not gathering:  # no run is waiting; the first run will fail with the same error
            slot.failed_starts = MAX_FAILED_STARTS
            return c.tell(failure.describe(), Level.WARNING)
        return _cannot_start(c, worker, failure, failures.fatal_sentence(ending))
    if ending.error_type == UNHEALTHY and failure.node:  # it isn't known yet where a lost bundle was placed again
        c.cluster.set_unhealthy(c.cluster.node(failure.node), ending.describe())
        return c.tell(f"{ending.describe()}; the run goes on without that node", Level.WARNING)
    slot.failed_starts += 1
    if ending.kind is not EndKind.NODE_LOST:
        slot.failed = worker, failure
        if gathering and slot.given_up and not c.generation:
            why = f"{slot.failed_starts} starts in a row failed there; repair that node or exclude it"
            return _cannot_start(c, worker, failure, why)
        if gathering and ending.describe() != c.gathering.told_failure:  # many may fail for the same reason
            c.gathering.told_failure = ending.describe()
            c.tell(f"{failure.describe()}; starting another", Level.WARNING)
        if slot.failed_starts == MAX_FAILED_STARTS and failure.node and not slot.bundle.occupied:
            _give_up_slots(c, c.cluster.node(failure.node))
    if slot.bundle.group.id in c.cluster.groups:
        c.cluster.set_due(slot, c.now + RETRY_SECONDS[min(slot.failed_starts, len(RETRY_SECONDS)) - 1])
    return None


def _cannot_start(c: RunState, worker: Worker, failure: Failure, verdict: str) -> None:
    """End the run before its first generation, because a worker can't start."""
    failures.incident_for(c, worker, failure.ending).add(worker.id, failure, c.now)
    failures.conclude(c, verdict)


def _give_up_slots(c: RunState, node: Node) -> None:
    """Leave out a node on which starts keep failing. Its slots are given up together, so that this happens once."""
    for slot in [slot for bundle in node.bundles.values() for slot in bundle.slots]:
        slot.failed_starts = max(slot.failed_starts, MAX_FAILED_STARTS)
    exclusion.leave_out(c, node, f"has failed to start a worker {MAX_FAILED_STARTS} times in a row")
