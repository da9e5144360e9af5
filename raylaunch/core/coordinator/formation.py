"""The rendezvous: collects ready slots, and decides whether to wait, to form a generation or to time out.

- The maximum is ready: form immediately.
- The minimum is ready: wait for workers that are starting. The limit is `timeouts.last_call`, or the time that the
  minimum took if that is longer, since a slow file system delays all workers. Only the first generation also waits for
  pending bundles; later ones add them by growth.
- Less than the minimum is ready: log the reason, and wait for at most `timeouts.placement` (too few bundles) or
  `timeouts.start` (enough bundles, but their workers aren't ready).

With `world_sizes`, the generation has the largest listed size that is ready, and `ranks.py` selects its bundles.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from raylaunch.core.coordinator import exclusion, spares
from raylaunch.core.coordinator.cluster_state import Bundle, BundleState, Node, WorkerState
from raylaunch.core.coordinator.generation import Reminder, Shortage
from raylaunch.core.coordinator.ranks import promotions, select
from raylaunch.core.coordinator.restart_policy import jitter
from raylaunch.core.coordinator.state import CoordinatorState
from raylaunch.core.protocol.commands import Level, Outcome
from raylaunch.core.protocol.events import Growth
from raylaunch.errors import short_id
from raylaunch.options import describe_resources

#: The lower bound of `timeouts.placement`. Ray places a feasible group in about 5 ms.
PLACEMENT_FLOOR_SECONDS = 1.0
#: In a manually started cluster that is too small, how long to wait for each further node. Not measured.
NODE_JOIN_SECONDS = 40.0
#: The same for a local cluster, whose resources Ray may not have registered yet.
LOCAL_REGISTRATION_SECONDS = 3.0
#: When to release all groups and request them again, as a fraction of `timeouts.placement`. The second value applies
#: while other jobs have pending groups, which may take the released nodes immediately.
RENEWAL_SHARES = (0.5, 0.9)
#: The tolerance for a draining node's announced termination time. Not measured.
NODE_END_SECONDS = 30.0
#: The range of the delay between releasing all groups and requesting them again. Two partly lost groups can deadlock
#: (ray#65147), so the delay is jittered per run.
RENEWAL_PAUSE_SECONDS = (0.5, 2.5)
#: The maximum number of nodes listed in a message.
MAX_LISTED_NODES = 8


@dataclass(frozen=True, slots=True)
class RendezvousTimeout:
    """The rendezvous has timed out: there was no room (NO_ROOM), or workers didn't get ready (FAILED)."""

    outcome: Outcome
    reason: str


def begin(state: CoordinatorState, *, expected: int = 0) -> None:
    """Start a rendezvous, and a spare in every slot that has none. See `Rendezvous.expected`."""
    state.begin_rendezvous(backoff=_backoff(state), expected=expected)
    fill_slots(state, reset_failures=True)
    if state.spec.world_sizes:
        _expect_survivors(state)


def _expect_survivors(state: CoordinatorState) -> None:
    """Make the rendezvous wait for the starting workers in the bundles of the last generation.

    Unused bundles have warm spares. They would otherwise replace the nodes that hold the snapshot of `State`.
    """
    last_keys = {key for keys in state.rank_order.last.values() for key in keys}
    starting = [bundle for bundle in state.cluster.bundles() if bundle.state is BundleState.STARTING]
    survivors = sum(bundle.key in last_keys for bundle in starting)
    state.rendezvous.expect(len(state.cluster.usable) + survivors)


def _backoff(state: CoordinatorState) -> float:
    """Return the delay in seconds before the next generation, and log a long one. Planned changes have no delay."""
    if not state.run.incidents.recovering:
        return 0.0
    policy = state.run.restarts
    seed = f"{state.spec.run_id} {state.generation.number}"
    pause = policy.backoff(promoted_at=state.generation.promoted_at, now=state.now, seed=seed)
    if pause > 1:
        why = f"{policy.failures_without_progress} generations in a row have failed without progress"
        state.log(f"{why}: the next one starts in {pause:.0f} s", Level.WARNING)
    return pause


def predict_ranks(state: CoordinatorState) -> None:
    """Predict the next generation's ranks, so that workers can be named after them before it forms.

    The size of an elastic run's first generation is unknown until the maximum is placed.
    """
    bounds = state.spec.bounds
    bundles = [
        bundle for bundle in state.cluster.bundles() if bundle.state in (BundleState.USABLE, BundleState.STARTING)
    ]
    if (bounds.min_units if state.generation.number else bounds.max_units) <= len(bundles) <= bounds.max_units:
        _order_ranks(state, bundles)


def _order_ranks(state: CoordinatorState, bundles: list[Bundle]) -> list[list[Bundle]]:
    """Return the bundles of the largest generation that these bundles allow, grouped by node and in rank order."""
    count = state.spec.bounds.fitting_units(len(bundles))
    selected = select(bundles, count, last=state.rank_order.last, domains=state.rank_order.domains)
    return state.rank_order.order(selected, state.cluster.nodes)


def fill_slots(state: CoordinatorState, *, reset_failures: bool) -> None:
    """Start a spare in every slot that has none. With `reset_failures`, also retry exhausted slots.

    This includes lost bundles, whose workers wait until Ray has placed them again. In slots that need a health check,
    existing spares are replaced.
    """
    if state.spec.health_check:
        spares = [slot.spare for bundle in state.cluster.bundles() for slot in bundle.slots if slot.needs_health_check]
        state.kill([spare for spare in spares if spare is not None and not spare.runs_health_check])
    predict_ranks(state)
    for bundle in state.cluster.bundles():
        node = state.cluster.nodes[bundle.node] if bundle.node else None
        if node is not None and (node.lost or (node.unhealthy and node.unhealthy_until == math.inf)):
            continue
        for slot in bundle.slots:
            if slot.spare is not None:
                continue
            lost = slot.due_at is not None or slot.failed_starts
            if reset_failures:
                slot.failed_starts = 0
            if (bundle.placed or lost) and not slot.exhausted:
                state.start_worker(slot)


def decide(state: CoordinatorState) -> RendezvousTimeout | None:
    """Form a generation or wait. Return a `RendezvousTimeout` if the rendezvous has timed out."""
    rendezvous, bounds, usable = state.rendezvous, state.spec.bounds, state.cluster.bundle_states[BundleState.USABLE]
    if state.now < rendezvous.began_at:
        state.output.wake_at(rendezvous.began_at)
        return None
    if state.run.incidents.recovering and exclusion.is_undecided(state):
        return None  # the incident will soon be settled
    if usable >= bounds.max_units:
        form(state)
        return None
    if usable >= bounds.min_units:
        _last_call(state, usable)
        return None
    if state.placement.retry_at is not None:  # no group is requested, so the placement timeout is paused
        rendezvous.record_shortage(None, state.now)
        return None
    return _wait(state)


def _last_call(state: CoordinatorState, usable: int) -> None:
    rendezvous, last_call = state.rendezvous, state.spec.timeouts.last_call
    ready_at = rendezvous.reach_minimum(state.now)
    until = state.now
    if state.cluster.bundle_states[BundleState.STARTING]:
        until = ready_at + max(last_call, ready_at - rendezvous.began_at)
        if usable < rendezvous.expected:
            until = rendezvous.began_at + state.spec.timeouts.start
    if not state.generation.number and state.cluster.requested > state.cluster.reserved + state.cluster.minimum_pending:
        until = max(until, rendezvous.growth_requested_at + last_call)
    if state.now < until:
        state.output.wake_at(until)
    else:
        form(state)


def _wait(state: CoordinatorState) -> RendezvousTimeout | None:
    rendezvous, limits, bundle_states = state.rendezvous, state.spec.timeouts, state.cluster.bundle_states
    room = bundle_states[BundleState.USABLE] + bundle_states[BundleState.STARTING]
    if room >= state.spec.bounds.min_units:
        spent, limit = rendezvous.record_shortage(Shortage.READY_WORKERS, state.now), limits.start
    else:
        spent = rendezvous.record_shortage(Shortage.ROOM, state.now)
        limit = _placement_timeout(state, spent)
        if exclusion.excluded(state):
            state.output.wake_at(rendezvous.shortage_began_at + exclusion.REPLACED_SECONDS)
    if spent >= limit:
        return _timeout(state, spent, room)
    if (
        rendezvous.shortage is Shortage.ROOM
        and not rendezvous.renewed
        and (state.cluster.reserved or state.cluster.workers)
    ):
        # Ray moves no bundle off a draining node, and may have placed lost bundles on an unreachable node.
        drained = any(_pins_bundles(state, state.cluster.nodes[node]) for node in state.cluster.draining)
        share, share_if_others_wait = RENEWAL_SHARES
        renew_after = limit * (share_if_others_wait if state.placement.others_waiting else share)
        if drained or spent >= renew_after:
            _renew(state, "a node is being drained" if drained else f"there has been no room for {spent:.0f} s")
            return None
        state.output.wake_at(state.now + renew_after - spent)
    state.output.wake_at(state.now + limit - spent)
    _log_waiting(state, room, limit - spent)
    return None


def _pins_bundles(state: CoordinatorState, node: Node) -> bool:
    """Return whether a draining node holds bundles and won't terminate soon. Ray reschedules them only then."""
    near = max(NODE_END_SECONDS, state.spec.timeouts.stop)
    return bool(node.bundles) and (node.ends_at is None or abs(node.ends_at - state.now) > near)


def _placement_timeout(state: CoordinatorState, spent: float) -> float:
    """Return the placement timeout of this rendezvous in seconds, of which `spent` have elapsed."""
    limits, cluster = state.spec.timeouts, state.placement.capacity
    first = limits.placement is None and not state.generation.number  # later, a lost node may come back
    if first and cluster is not None and not cluster.enough and cluster.growth is not Growth.MANAGED:
        joining = NODE_JOIN_SECONDS if cluster.growth is Growth.BY_HAND else LOCAL_REGISTRATION_SECONDS
        return spent + max(0.0, cluster.at + joining - state.now)
    return max(limits.longest_placement, PLACEMENT_FLOOR_SECONDS)


def _too_small(state: CoordinatorState) -> str:
    """Return why the cluster is too small for the minimum, with a remedy, or ''."""
    if state.placement.capacity is None or state.placement.capacity.enough:
        return ""
    bounds = state.spec.bounds
    where = f" ({bounds.unit} on each node)" if bounds.unit > 1 else ""
    cluster = "the cluster without exclude_nodes" if state.spec.exclude_nodes else "the cluster"
    if state.cluster.unhealthy:
        cluster = "the cluster without its unhealthy nodes"
    labels = state.spec.label_selector
    cluster += f", counting only nodes with the labels {labels}," if labels else ""
    return (
        f"{cluster} is too small for {bounds.min_workers} workers{where} with"
        f" {describe_resources(state.spec.resources_per_worker)} each, even when nothing else runs there: ask for fewer"
        " workers, let each reserve less (resources_per_worker, --resources-per-worker), or add nodes"
    )


def _timeout(state: CoordinatorState, spent: float, room: int) -> RendezvousTimeout:
    """Return the `RendezvousTimeout` that describes the current shortage."""
    rendezvous, bounds = state.rendezvous, state.spec.bounds
    after = f" after {state.run.incidents.recovering[-1].describe()}" if state.run.incidents.recovering else ""
    if rendezvous.shortage is Shortage.ROOM:
        text = (
            f"run {state.spec.run_id} failed{after}: the cluster had no room for {bounds.min_workers} workers for"
            f" {spent:.0f} s (timeouts.placement, --rdzv-conf join_timeout): {room} of {bounds.min_units} bundles of"
            f" {describe_resources(state.spec.bundle_resources)} could be used"
        )
        if too_small := _too_small(state):
            text += f"; {too_small}"
        unhealthy = sorted(node.unhealthy for node in state.cluster.nodes.values() if node.unhealthy)
        if unhealthy:
            more = f"; and {len(unhealthy) - MAX_LISTED_NODES} more nodes" if len(unhealthy) > MAX_LISTED_NODES else ""
            text += f"; not used: {'; '.join(unhealthy[:MAX_LISTED_NODES])}{more}"
        if rendezvous.refusal:
            text += f"; Ray: {rendezvous.refusal}"
        return RendezvousTimeout(Outcome.NO_ROOM, text)
    slow = sorted(
        {_describe_unready(bundle) for bundle in state.cluster.bundles() if bundle.state is BundleState.STARTING}
    )
    rendezvous.restart_start_timeout(state.now)
    text = f"not ready after {spent:.0f} s (timeouts.start, --start-timeout): {'; '.join(slow[:MAX_LISTED_NODES])}"
    return RendezvousTimeout(Outcome.FAILED, text)


def _renew(state: CoordinatorState, why: str) -> None:
    """Release all groups and request them again. This happens once per shortage of bundles."""
    state.rendezvous.record_renewal(state.now)
    low, high = RENEWAL_PAUSE_SECONDS
    retry_at = state.now + low + (high - low) * jitter(state.spec.run_id)
    state.placement.schedule_retry(retry_at)
    state.output.wake_at(retry_at)
    state.release_all()
    state.log(f"{why}: releasing all resources and requesting them again", Level.WARNING, shortage=True)


def form(state: CoordinatorState) -> None:
    """Form a generation: assign ranks to the ready spares and promote them."""
    usable = list(state.cluster.usable.values())
    commands = promotions(
        _order_ranks(state, usable),
        generation=state.generation.number + 1,
        restart_count=state.run.restarts.total,
        gpus_per_worker=state.spec.gpus_per_worker,
    )
    if spares.replace_mismatched(state, commands):
        state.rendezvous.expect(len(usable))
        state.output.wake_at(state.now)
        return
    for hooks in state.hooks:
        if hooks.before_generation is not None:
            hooks.before_generation(state)
    state.rank_order.commit()
    state.begin_generation(commands)
    low, high = state.spec.bounds.min_workers, state.spec.bounds.max_workers
    short = "" if state.generation.world_size == high else f", minimum is {low}"
    state.output.explain(f"forming with {state.generation.world_size} of {high}{short}")


def log_forming(state: CoordinatorState) -> None:
    """Periodically log how many ranks have not joined yet."""
    generation = state.generation
    waiting = f"{generation.world_size - generation.joined} of {generation.world_size} ranks"
    _remind(state, generation.reminder, f"forming generation {generation.number}: {waiting} have not joined yet")


def _log_waiting(state: CoordinatorState, room: int, left: float) -> None:
    rendezvous, wanted = state.rendezvous, state.spec.bounds.min_units
    if state.now < rendezvous.reminder.due_at:
        state.output.wake_at(rendezvous.reminder.due_at)
        return
    if rendezvous.shortage is Shortage.ROOM and not rendezvous.reminder.count and (too_small := _too_small(state)):
        text = too_small
    elif rendezvous.shortage is Shortage.ROOM:
        each = describe_resources(state.spec.bundle_resources)
        text = f"waiting for room: {room} of {wanted} bundles of {each} can be used"
    else:
        spares = [
            slot.spare for bundle in state.cluster.bundles() for slot in bundle.slots if slot.spare and bundle.placed
        ]
        nodes = len({spare.slot.bundle.node for spare in spares})
        ready = sum(spare.state is WorkerState.READY for spare in spares)
        processes = f"{len(spares)} process{'es'[: 2 * (len(spares) != 1)]}"
        text = f"starting {processes} on {nodes} node{'s'[: nodes != 1]}: {ready} of them are ready"
        if any(spare.imported_as and spare.state is WorkerState.WARMING for spare in spares):
            text += ", and spares are still importing the program's libraries"
        late = [spare for spare in spares if spare.state is not WorkerState.READY]
        if rendezvous.reminder.count and late and late[0].process:
            text += f" (process {late[0].process.pid} on node {short_id(late[0].node)} isn't)"
        elif rendezvous.reminder.count:  # Ray 2.60 retries without reporting errors
            text += " (if Ray can't start raylaunch's agent, the reason is in raylet.err in Ray's logs on that node)"
    _remind(
        state, rendezvous.reminder, f"{text}; gives up in {left:.0f} s", shortage=rendezvous.shortage is Shortage.ROOM
    )


def _remind(state: CoordinatorState, reminder: Reminder, text: str, *, shortage: bool = False) -> None:
    if reminder.fire(state.now):
        state.log(text, Level.WARNING, shortage=shortage)
    state.output.wake_at(reminder.due_at)


def _describe_unready(bundle: Bundle) -> str:
    states = [slot.spare.state.value if slot.spare else "not started" for slot in bundle.slots]
    return f"a worker on node {bundle.node[:8]} is {', '.join(sorted(set(states) - {'ready'}))}"
