"""One function per event: records the event's fact in the run's state, the same way in every phase.

What to do next is decided in `transitions.py`, except that a failure ends its generation at once. An event about
something that has already ended is late and changes nothing.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from raylaunch.coordinator import events as e
from raylaunch.coordinator import exclusion, failures, formation, hangs, leaving, scaling, starts
from raylaunch.coordinator.cluster_state import MEMBER_STATES, Bundle, ClusterState, Worker, WorkerState
from raylaunch.coordinator.commands import CollectResult, Level, Outcome, Process
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.run_state import Gathering, RunState
from raylaunch.errors import UNHEALTHY, Ending, EndKind, short_id
from raylaunch.options import RunSpec

#: Ranks that can't reach the coordinator's node end themselves after `timeouts.unreachable`. The others re-form this
#: many seconds later: both sides check at least once a second.
FENCE_SECONDS = 1.0
#: A node that has been unreachable for this many seconds explains why other ranks lost a peer.
DOUBT_SECONDS = 1.0


def hold_requested(c: RunState, event: e.HoldRequested) -> None:
    c.held = True
    c.because(f"{_span(event.spec)} workers are to be reserved")
    _reserve(c, event.spec)
    c.enter(Phase.HELD)


def run_requested(c: RunState, event: e.RunRequested) -> None:
    c.requested_at = c.now
    c.because(f"a run of {_span(event.spec)} workers was requested")
    if c.phase is Phase.NEW:
        _reserve(c, event.spec)
        return c.enter(Phase.RENDEZVOUS)
    for incident in tuple(c.open_incidents):
        failures.settle(c, incident)
    c.spec = event.spec
    c.forget_run()
    exclusion.use_again(c, exclusion.left_out(c), "another run begins")
    if not c.cluster.groups and c.gathering.ask_at is None:  # the previous run released its groups: no room
        c.gathering.ask_at = c.now
    return failures.prepare_next(c)


def _reserve(c: RunState, spec: RunSpec) -> None:
    c.spec = spec
    c.cluster = ClusterState(spec.bounds.unit)
    c.gathering = Gathering(c.now)
    c.request_group(spec.bounds.min_units, minimum=True)


def bundles_placed(c: RunState, event: e.BundlesPlaced) -> None:
    group = c.cluster.groups.get(event.group)
    if group is None:
        return c.ignore("the group was released")
    if c.phase in (Phase.STOPPING, Phase.SETTLING) and not c.held:
        return c.because("the run is about to end")
    for bundle, node in zip(group.bundles, event.nodes, strict=True):
        if not bundle.placed:
            c.cluster.place(bundle, node)
    forget_bundles(c, [bundle for bundle in group.bundles if bundle.node in c.cluster.dead])
    # Not for each growth bundle: that would be quadratic.
    if not c.members and (group.minimum or c.cluster.reserved == c.spec.bounds.max_units):
        formation.predict_ranks(c)
    for bundle in group.bundles if group.id in c.cluster.groups else ():
        for slot in bundle.slots:
            if bundle.placed and slot.spare is None and slot.member is None:
                c.start_worker(slot)
    c.because(f"group {group.id} is placed on {len(set(event.nodes))} nodes")
    return None


def bundles_lost(c: RunState, event: e.BundlesLost) -> None:
    group = c.cluster.groups.get(event.group)
    if group is None:
        return c.ignore("the group was released")
    ending = Ending(EndKind.KILLED, message=f"its placement group is gone: {event.reason}")
    for slot in [slot for bundle in group.bundles for slot in bundle.slots]:
        if slot.member is not None:
            failures.member_ended(c, slot.member, ending)
    if event.group in c.cluster.groups:
        c.release_groups([group])
        c.because(f"group {group.id} is gone: {event.reason}")
        if group.minimum:
            c.gathering.refusal = event.reason
            c.gathering.ask_at = c.now + 1.0
    return None


def worker_started(c: RunState, event: e.WorkerStarted) -> None:
    worker = _spare(c, event.worker, WorkerState.STARTING)
    if worker is None:
        return
    bundle = worker.slot.bundle
    worker.node, worker.host = event.node, event.host
    worker.process = Process(event.pid, event.pid_started)
    bundle.devices, worker.own_devices = event.devices, event.own_devices
    if not bundle.placed or bundle.node != event.node:
        c.cluster.place(bundle, event.node)
    c.cluster.set_state(worker, WorkerState.WARMING)
    c.cluster.suspect(event.node, suspect=False)
    wrong = differences(c.spec.versions, event.versions)
    if wrong:
        ending = Ending(
            EndKind.CANNOT_WORK,
            error_type=UNHEALTHY,
            message=f"node {short_id(event.node)} has {wrong}",
            fatal=True,
        )
        starts.spare_failed(c, worker, ending)
    elif worker.early is not None:
        worker_ready(c, worker.early)


def worker_ready(c: RunState, event: e.WorkerReady) -> None:
    known = c.cluster.workers.get(event.worker)
    if known is not None and known.state is WorkerState.STARTING:  # this event came before WorkerStarted
        known.early = event
        return
    worker = _spare(c, event.worker, WorkerState.WARMING)
    if worker is None:
        return
    worker.port = event.port
    if worker.checks:
        worker.slot.unchecked = False
    worker.slot.failed = None
    c.cluster.suspect(worker.node, suspect=False)
    c.cluster.set_state(worker, WorkerState.READY)


def worker_answered(c: RunState, event: e.WorkerAnswered) -> None:
    worker = c.cluster.workers.get(event.worker)
    if worker is None or worker.ping != event.ping or worker.state is WorkerState.DYING:
        return c.ignore("the ping is over")
    worker.ping = 0
    c.unanswered.pop(worker.node, None)
    node = c.cluster.node(worker.node)
    spares = [slot.spare for bundle in node.bundles.values() for slot in bundle.slots if slot.spare is not None]
    silent = [spare for spare in spares if spare.state is WorkerState.SILENT]
    c.cluster.set_states(silent, WorkerState.READY)
    c.cluster.suspect(worker.node, suspect=False)
    return None


def worker_joined(c: RunState, event: e.WorkerJoined) -> None:
    worker = _member(c, event.worker, event.generation, WorkerState.JOINING)
    if worker is not None:
        c.cluster.suspect(worker.node, suspect=False)
        c.cluster.set_state(worker, WorkerState.RUNNING)
        c.cluster.forget_predecessors(worker.slot)
        worker.slot.failed_starts = 0
        c.joined += 1
        if c.phase is Phase.STOPPING:
            leaving.joined_late(c, worker)


def worker_returned(c: RunState, event: e.WorkerReturned) -> None:
    known = c.cluster.workers.get(event.worker)
    if known is not None and known.state is WorkerState.JOINING:  # this event came before WorkerJoined
        worker_joined(c, e.WorkerJoined(event.at, event.worker, event.generation))
    worker = _member(c, event.worker, event.generation, WorkerState.RUNNING)
    if worker is not None:
        c.cluster.set_state(worker, WorkerState.RETURNED)
        if event.left or c.ranks_end:  # or it returned because of SIGTERM
            leaving.left(c)
        elif c.phase is not Phase.FORMING:  # a collected rank leaves its group: joining ranks would fail
            c.command(CollectResult(worker.id, c.generation))
        c.idle = {}


def result_collected(c: RunState, event: e.ResultCollected) -> None:
    worker = _member(c, event.worker, event.generation, WorkerState.RETURNED)
    if worker is not None:
        c.cluster.set_state(worker, WorkerState.COLLECTED)
        c.collected += 1


def worker_failed(c: RunState, event: e.WorkerFailed) -> None:
    worker = c.cluster.workers.get(event.worker)
    if worker is None:
        return c.ignore("the worker is gone")
    if worker.state in MEMBER_STATES and event.generation == c.generation:
        return failures.member_ended(c, worker, event.ending)
    if worker.state in (WorkerState.STARTING, WorkerState.WARMING):
        return starts.spare_failed(c, worker, event.ending)
    if worker.state is WorkerState.DYING and event.generation == worker.generation:
        return failures.learnt(c, worker.id, event.ending)
    return c.ignore("the worker's generation is over")


def worker_lost(c: RunState, event: e.WorkerLost) -> None:
    worker = c.cluster.workers.get(event.worker)
    silent = event.ending.kind is EndKind.NODE_LOST
    if worker is not None and silent:
        c.cluster.suspect(worker.node or worker.slot.bundle.node, suspect=True)
    if worker is None or worker.state is WorkerState.DYING:
        if event.killed or (event.killed is None and event.ending.kind is EndKind.KILLED):
            c.nothing_new = True  # the run has killed it
        else:
            failures.learnt(c, event.worker, event.ending)
        if worker is not None and silent:
            c.nothing_new = False  # the run may be waiting for workers on that node
    elif worker.state in MEMBER_STATES:
        failures.member_ended(c, worker, event.ending)
    else:
        starts.spare_failed(c, worker, event.ending)
    # A process that may still be alive has been killed. It stays among its slot's predecessors.
    if worker is not None and worker.state is not WorkerState.GONE and event.certain:
        c.cluster.set_state(worker, WorkerState.GONE)


def node_lost(c: RunState, event: e.NodeLost) -> None:
    node = c.cluster.nodes.get(event.node)
    c.cluster.dead.add(event.node)
    if node is None or node.lost:
        return c.because("the run doesn't use this node")
    failures.node_explains(c, node.id)
    node.lost = True
    c.cluster.unhealthy.discard(node.id)
    slots = [slot for bundle in node.bundles.values() for slot in bundle.slots]
    c.kill([slot.spare for slot in slots if slot.spare is not None])
    for slot in slots:
        if slot.member is not None:
            failures.member_ended(c, slot.member, Ending(EndKind.NODE_LOST))
    c.cluster.draining.discard(node.id)  # only now: the loss of a drained node isn't charged
    for worker in [w for w in c.cluster.workers.values() if w.state is WorkerState.DYING and w.node == node.id]:
        c.cluster.set_state(worker, WorkerState.GONE)  # a dead node has no processes left
    forget_bundles(c, [bundle for bundle in node.bundles.values() if bundle.group.id in c.cluster.groups])
    return c.because(f"Ray has declared node {short_id(event.node)} dead")


def node_unreachable(c: RunState, event: e.NodeUnreachable) -> None:
    """Give up an unreachable node once its ranks have ended themselves, or at once if its raylet has ended.

    Its bundles stay reserved. Workers requested there start when the node is back, unless Ray declares it dead first.
    """
    node = c.cluster.nodes.get(event.node)
    if node is None or node.lost:
        return c.because("the run doesn't use this node")
    limit = c.spec.timeouts.unreachable + FENCE_SECONDS
    lost = event.refused or event.seconds >= limit
    explains = event.seconds >= DOUBT_SECONDS and node.id in c.suspects()
    if lost or explains:
        failures.node_explains(c, node.id)
    if not lost:
        return c.because(f"node {short_id(node.id)} counts as lost once it has been unreachable for {limit:g} s")
    slots = [slot for bundle in node.bundles.values() for slot in bundle.slots]
    for slot in slots:
        if slot.spare is not None and slot.spare.process is not None:
            starts.spare_failed(c, slot.spare, Ending(EndKind.NODE_LOST))
    c.cluster.suspect(node.id, suspect=True)
    why = "its raylet has ended" if event.refused else f"unreachable for {event.seconds:.0f} s"
    for slot in slots:
        if slot.member is not None:
            failures.member_ended(c, slot.member, Ending(EndKind.NODE_LOST, message=why))
    return None


def forget_bundles(c: RunState, bundles: list[Bundle]) -> None:
    """Handle bundles that were lost with their node: release growth units; Ray places the minimum's bundles again."""
    growth = {bundle.group.id: bundle.group for bundle in bundles if not bundle.group.minimum}
    for bundle in bundles:
        c.kill([slot.spare for slot in bundle.slots if slot.spare is not None])
        if bundle.group.minimum:
            c.cluster.lose(bundle)
            for slot in bundle.slots:
                c.cluster.set_due(slot, c.now + starts.RETRY_SECONDS[0])
    c.release_groups(list(growth.values()))


def node_draining(c: RunState, event: e.NodeDraining) -> None:
    node = c.cluster.node(event.node)
    if not node.draining:
        node.draining = True
        node.ends_at = None if event.seconds is None else c.now + event.seconds
        c.cluster.draining.add(node.id)
        c.cluster.refresh_node(node)
        if c.phase is Phase.RUNNING and not c.ranks_end:
            c.plan = c.leaving = None  # without this node, too, the run may fall below its minimum
        if node.bundles:
            c.tell(f"node {short_id(event.node)} is being drained{': ' + event.reason if event.reason else ''}")


def preemption_announced(c: RunState, event: e.PreemptionAnnounced) -> None:
    if c.phase in (Phase.HELD, Phase.STOPPING, Phase.SETTLING):
        return c.ignore("the run is about to end")
    c.tell(f"{event.reason}: the ranks are told to save a checkpoint", Level.WARNING)
    c.save_asked, c.save_until = event.reason, math.inf
    return leaving.ask_to_save(c) if c.phase is Phase.RUNNING else None


def notice_ignored(c: RunState, event: e.NoticeIgnored) -> None:
    if event.generation != c.generation or not c.members:
        return c.ignore("the generation has ended")
    told, c.ignores_notices = c.ignores_notices, True
    if c.leaving is not None:
        return leaving.ignored(c)
    if not told:
        c.tell("the ranks save when they call `between_steps`, which they haven't done so far", Level.WARNING)
    return None


def others_waiting(c: RunState, event: e.OthersWaiting) -> None:
    c.others_waiting, c.others = event.waiting, event.groups
    if c.phase is Phase.RUNNING:
        scaling.tell_what_blocks(c)


def cluster_measured(c: RunState, event: e.ClusterMeasured) -> None:
    known, c.measured = c.measured, event
    if c.phase is Phase.RENDEZVOUS and not event.enough and (known is None or known.enough):
        c.gathering.tell_at, c.gathering.told = c.now, 0  # tell the user at once


def heartbeat_missed(c: RunState, event: e.HeartbeatMissed) -> None:
    worker = c.cluster.workers.get(event.worker)
    if worker is None or worker.state is WorkerState.DYING:
        return c.ignore("the worker has been killed")
    spec = c.spec.timeouts
    if worker.state in MEMBER_STATES:
        if event.silent >= spec.unresponsive:
            ending = Ending(EndKind.UNRESPONSIVE, message=f"no heartbeat for {event.silent:.0f} s")
            return failures.member_ended(c, worker, ending)
        if worker.id not in c.silence_told:
            c.silence_told.add(worker.id)
            c.tell(
                f"rank {worker.rank} (node {short_id(worker.node)}) has sent no heartbeat for {event.silent:.0f} s;"
                f" after {spec.unresponsive:.0f} s it counts as failed",
                Level.WARNING,
            )
    elif event.silent >= (spec.lease if worker.state is WorkerState.READY else spec.unresponsive):
        # Imports may hold the GIL for a long time. A ready spare only waits, so it must send heartbeats.
        starts.spare_failed(c, worker, Ending(EndKind.UNRESPONSIVE))
    return None


def rank_idle(c: RunState, event: e.RankIdle) -> None:
    worker = _member(c, event.worker, event.generation, WorkerState.RUNNING)
    if worker is not None:
        c.idle[worker.id] = event
        hangs.end_if_hung(c)


def rank_active(c: RunState, event: e.RankActive) -> None:
    worker = _member(c, event.worker, event.generation, WorkerState.RUNNING)
    if worker is not None:
        c.idle.pop(worker.id, None)


def step_reached(c: RunState, event: e.StepReached) -> None:
    if event.generation <= c.earlier_generation:
        return c.ignore("the launcher's earlier run is over")
    if event.generation == c.generation:
        c.reported = event
    c.steps.reached(event, c.highest_step)
    if event.step > c.highest_step:
        c.highest_step, c.total_steps = event.step, event.total
        c.forgiven = c.restarts_before.get(event.generation, c.forgiven)
        c.made_progress()
        if event.generation > c.hung_in:
            c.hung_at.clear()
    return None


def stop_requested(c: RunState, event: e.StopRequested) -> None:
    if c.phase is Phase.HELD:
        return c.ignore("no run is going on")
    if c.phase is Phase.SETTLING:
        assert c.incident is not None
        c.incident.settle_at = c.now
        return None
    c.verdict = event.reason
    if c.phase not in (Phase.FORMING, Phase.RUNNING):
        return failures.finish(c, Outcome.STOPPED, f"run {c.spec.run_id} was stopped: {event.reason}")
    if c.phase is Phase.FORMING:
        failures.collect_returned(c)
    c.enter(Phase.STOPPING)
    c.stop_until = c.now + c.spec.timeouts.stop
    if not c.held:
        failures.dismiss_spares(c)
    c.tell(f"stopping: {event.reason}; the workers have {c.spec.timeouts.stop:g} s", Level.WARNING)
    if not c.ranks_end:  # otherwise they would get a second SIGTERM while they save
        leaving.begin(c, f"the run is stopped: {event.reason}", patient=True, seconds=c.spec.timeouts.stop)
    return None


def release_requested(c: RunState, event: e.ReleaseRequested) -> None:
    if c.phase is Phase.HELD:
        return failures.release(c, event.reason)
    c.held = False
    if c.phase not in (Phase.STOPPING, Phase.SETTLING):
        return stop_requested(c, e.StopRequested(c.now, event.reason))
    return failures.dismiss_spares(c)  # the run is about to end and releases everything


def tick(c: RunState, event: e.Tick) -> None:
    pass


def _spare(c: RunState, worker: int, state: WorkerState) -> Worker | None:
    """Return the worker if it is a spare in this state, otherwise None: the event is late or repeated."""
    known = c.cluster.workers.get(worker)
    if known is None or known.state is not state:
        c.ignore("it has already ended, or the event is repeated")
        return None
    return known


def _member(c: RunState, worker: int, generation: int, state: WorkerState) -> Worker | None:
    known = c.cluster.workers.get(worker)
    if known is None or known.state is not state or generation != c.generation:
        c.ignore("it has already ended, or the event is repeated")
        return None
    return known


def _span(spec: RunSpec) -> str:
    low, high = spec.bounds.min_workers, spec.bounds.max_workers
    return str(low) if low == high else f"{low} to {high}"


def differences(driver: Mapping[str, str], node: Mapping[str, str]) -> str:
    """Return which of the node's versions differ from the driver's, or ''."""
    wrong = []
    for name, version in driver.items():
        there = node.get(name, "none")
        if there.split("+")[0] != version.split("+")[0]:  # the local part of torch's version (+cpu, +cu130) may differ
            wrong.append(f"{name} {there} where the driver has {version}")
    return ", ".join(wrong)
