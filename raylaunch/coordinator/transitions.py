"""One function per phase, called after every event. It decides whether to leave the phase. See `machine.TABLE`."""

from __future__ import annotations

from raylaunch.coordinator import failures, formation, leaving, root_cause, scaling, starts
from raylaunch.coordinator.cluster_state import BundleState, WorkerState
from raylaunch.coordinator.commands import Level, Outcome
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.run_state import RunState
from raylaunch.errors import Ending, EndKind

#: A spare that has not answered a ping for this many seconds is replaced.
SILENT_SECONDS = 5.0

_BUSY = frozenset({WorkerState.JOINING, WorkerState.RUNNING})


def nothing(c: RunState) -> None:
    pass


def held(c: RunState) -> None:
    failures.watch_incidents(c)
    start_due_workers(c)
    replace_silent(c)
    if c.cluster.groups or c.gathering.ask_at is not None:  # otherwise the next run requests the groups
        scaling.ask_for_growth(c)


def gathering(c: RunState) -> None:
    failures.watch_incidents(c)
    start_due_workers(c)
    replace_silent(c)
    scaling.ask_for_growth(c)
    verdict = formation.decide(c)
    if verdict is not None and verdict.outcome is Outcome.NO_ROOM:
        failures.finish(c, verdict.outcome, verdict.reason, c.recovering[-1] if c.recovering else None)
    elif verdict is not None:
        starts.starts_timed_out(c, verdict.reason)
        if c.phase is Phase.RENDEZVOUS:
            scaling.ask_for_growth(c)  # in the place of a node that is left out now


def pinging(c: RunState) -> None:
    failures.watch_incidents(c)
    if c.unanswered and c.now < c.ping_until:
        return c.wake(c.ping_until)
    gone = c.unanswered.keys() | {node.id for node in c.cluster.nodes.values() if node.suspect}
    silent = [w for w in c.cluster.workers.values() if w.state is WorkerState.READY and w.node in gone]
    for worker in silent:
        worker.silent_since = c.now
    c.cluster.set_states(silent, WorkerState.SILENT)
    for node in c.unanswered:
        c.cluster.suspect(node, suspect=True)
    c.because(f"{len(gone)} nodes did not answer the ping" if silent else "the ping is over")
    c.unanswered = {}
    c.ping_owed = False
    return formation.begin(c)


def forming(c: RunState) -> None:
    failures.watch_incidents(c)
    start_due_workers(c)
    if c.joined == c.world_size:
        return formed(c)
    limits = c.spec.timeouts
    until = c.promoted_at + limits.start + limits.process_group
    if c.now < until:
        formation.tell_forming(c)
        return c.wake(until)
    late = [worker for worker in failures.present_members(c) if worker.state is WorkerState.JOINING]
    ranks = ", ".join(str(worker.rank) for worker in late[:10])
    seconds = c.now - c.promoted_at
    message = f"ranks {ranks} had not joined the process group after {seconds:.0f} s"
    return failures.fail(c, late[0], Ending(EndKind.TIMED_OUT, message=message))


def formed(c: RunState) -> None:
    c.formed_at = c.now
    c.ping_owed = False
    c.spares_due = c.now + scaling.SPARES_AFTER_SECONDS if c.spec.spares else None
    size = f"{c.world_size}/{c.spec.bounds.max_workers} on {c.num_nodes} node{'s'[: c.num_nodes != 1]}"
    if c.recovering:
        for incident in c.recovering:
            seconds = c.now - incident.opened_at
            recovered = root_cause.Recovered(incident, c.generation, seconds, c.world_size, incident.generation)
            if incident.settled:
                recovered.settle()
            c.recoveries.append(recovered)
        seconds = c.now - c.recovering[0].opened_at
        c.recovering = []
        c.tell(f"re-formed {size} in {seconds:.2f} s (generation {c.generation})", Level.WARNING)
    else:
        c.tell(f"formed {size} (generation {c.generation})")
    c.enter(Phase.RUNNING)
    failures.collect_returned(c)
    leaving.ask_to_save(c)
    scaling.tell_what_blocks(c)


def running(c: RunState) -> None:
    failures.watch_incidents(c)
    if c.collected == c.world_size:
        return failures.finish(c, Outcome.SUCCEEDED, f"run {c.spec.run_id} finished in {c.costs.with_time()}")
    start_due_workers(c)
    replace_silent(c)
    scaling.ask_for_growth(c)
    scaling.replenish_spares(c)
    if c.leaving is None:
        return scaling.decide(c)
    return scaling.carry_out(c) if leaving.have_left(c) else None


def settling(c: RunState) -> None:
    assert c.incident is not None, "a run in SETTLING has an incident"
    failures.watch_incidents(c)
    if c.incident.settled:
        text = f"run {c.spec.run_id} failed: {c.incident.describe()}"
        failures.finish(c, c.outcome, f"{text}; {c.verdict}" if c.verdict else text, c.incident)


def stopping(c: RunState) -> None:
    busy = [worker.rank for worker in failures.present_members(c) if worker.state in _BUSY]
    if busy and c.now < c.stop_until:
        return c.wake(c.stop_until)
    if busy:
        ranks = root_cause.ranges([rank for rank in busy if rank is not None])
        c.tell(
            f"{ranks} had not ended after timeouts.stop={c.spec.timeouts.stop:g} s, and will be killed. If saving takes"
            " longer, set it higher (in `raylaunch run`: --shutdown-timeout)",
            Level.WARNING,
        )
    return failures.finish(c, Outcome.STOPPED, f"run {c.spec.run_id} was stopped: {c.verdict}")


def start_due_workers(c: RunState) -> None:
    """Start workers in the slots whose pause after a failed start is over, and replace those that hang."""
    limit = c.spec.timeouts.start
    for slot in c.cluster.due_slots(c.now):
        waits_here = c.phase in (Phase.RUNNING, Phase.HELD) and c.plan is None  # otherwise another limit applies
        if slot.spare is None:
            c.start_worker(slot)
        elif waits_here and slot.bundle.state is BundleState.COMING:
            starts.spare_failed(c, slot.spare, Ending(EndKind.TIMED_OUT, message=f"not ready after {limit:.0f} s"))
        else:
            c.cluster.set_due(slot, c.now + limit)
    due = c.cluster.next_due()
    if due is not None:
        c.wake(due)


def replace_silent(c: RunState) -> None:
    """Kill spares that don't answer, and start new ones in their slots."""
    if not c.cluster.silent:
        return None
    oldest = next(iter(c.cluster.silent.values())).silent_since
    if c.now < oldest + SILENT_SECONDS:
        return c.wake(oldest + SILENT_SECONDS)
    for worker in [w for w in c.cluster.silent.values() if w.silent_since + SILENT_SECONDS <= c.now]:
        starts.spare_failed(c, worker, Ending(EndKind.NODE_LOST))  # its whole node may be gone
    return start_due_workers(c)
