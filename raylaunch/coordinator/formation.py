"""The rendezvous: collects ready slots, and decides when to wait, to form a generation or to give up.

- The maximum is ready: form at once.
- The minimum is ready: wait for workers that are starting, for `timeouts.last_call`, or for as long as the minimum took
  if that is longer, since a slow file system delays all workers. Only the first generation also waits for bundles
  that Ray hasn't placed yet; later they join by growth.
- Less than the minimum is ready: wait for at most `timeouts.placement` (no room) or `timeouts.start` (room, but workers
  not ready), and tell the user why.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass

from raylaunch.coordinator import exclusion, requests
from raylaunch.coordinator.cluster_state import Bundle, BundleState, Node, WorkerState
from raylaunch.coordinator.commands import Level, Outcome
from raylaunch.coordinator.events import Growth
from raylaunch.coordinator.generation import Reminder, Shortage
from raylaunch.coordinator.ranks import promotions
from raylaunch.coordinator.state import State
from raylaunch.errors import short_id
from raylaunch.options import describe_resources

#: With `timeouts.placement=0`, Ray still gets this many seconds. It places a group that fits in about 5 ms.
PLACEMENT_FLOOR_SECONDS = 1.0
#: How long to wait for another node to join after the last one, in seconds. Not measured.
JOINING_SECONDS = 40.0
#: The same for a cluster that the driver has started itself: Ray may not have counted all resources yet.
COUNTING_SECONDS = 3.0
#: When to release all groups and request them again, as a share of `timeouts.placement`. The second value applies while
#: groups of other jobs wait: Ray may give them the released nodes at once.
RENEWAL_SHARES = (0.5, 0.9)
#: A draining node may end this many seconds earlier or later than announced. Not measured.
NODE_END_SECONDS = 30.0
#: Pause between releasing all groups and requesting them again, in seconds: from the first value to the second. Two
#: partly lost groups can block each other forever (ray#65147). The pause differs between runs, so that two runs don't
#: request at the same time.
RENEWAL_PAUSE_SECONDS = (0.5, 2.5)
#: How many nodes a message names.
SHOWN_NODES = 8
#: If no steps are known, only generations that last less than this many seconds lead to a pause.
SHORT_SECONDS = 2.0
#: Pauses after one, two, three and more generations in a row that have failed without progress, in seconds.
BACKOFF_SECONDS = (0.0, 0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0)


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The rendezvous has timed out: there was no room (NO_ROOM), or workers didn't get ready (FAILED)."""

    outcome: Outcome
    reason: str


def begin(state: State, *, expected: int = 0) -> None:
    """Start a rendezvous, and a spare in every slot that has none. See `Rendezvous.expected`."""
    state.begin_rendezvous(backoff=_backoff(state), expected=expected)
    fill_slots(state, given_up=True)


def _backoff(state: State) -> float:
    """Return how long to wait before the next generation, because the last ones have failed without progress.

    A file system or network that they need may be overloaded or restarting. Planned changes don't wait.
    """
    failures = state.run.progress.failures_without_progress
    trained = state.run.progress.highest_step < 0 and state.now >= state.generation.promoted_at + SHORT_SECONDS
    if not state.run.incidents.recovering or not failures or trained:
        return 0.0
    longest = BACKOFF_SECONDS[min(failures, len(BACKOFF_SECONDS)) - 1]
    pause = longest * (0.5 + _jitter(f"{state.spec.run_id} {state.generation.number}") / 2)
    if pause > 1:
        why = f"{failures} generations in a row have failed without progress"
        state.log(f"{why}: the next one starts in {pause:.0f} s", Level.WARNING)
    return pause


def _jitter(text: str) -> float:
    """Return a number from 0 to 1 that differs between runs. No random numbers here: it is derived from a text."""
    return zlib.crc32(text.encode()) % 1000 / 1000


def predict_ranks(state: State) -> None:
    """Predict the next generation's ranks, so that workers can be named after them before it forms.

    The size of an elastic run's first generation is unknown until the maximum is placed.
    """
    bounds = state.spec.bounds
    bundles = [bundle for bundle in state.cluster.bundles() if bundle.state in (BundleState.USABLE, BundleState.COMING)]
    if (bounds.min_units if state.generation.number else bounds.max_units) <= len(bundles) <= bounds.max_units:
        state.rank_order.predict(bundles, state.cluster.nodes)


def fill_slots(state: State, *, given_up: bool) -> None:
    """Start a spare in every slot that has none. With `given_up`, also in slots that were given up.

    This includes lost bundles. Their workers wait until Ray has placed the bundle again. Spares are replaced where the
    health check must run first.
    """
    if state.spec.health_check:
        spares = [slot.spare for bundle in state.cluster.bundles() for slot in bundle.slots if slot.unchecked]
        state.kill([spare for spare in spares if spare is not None and not spare.checks])
    predict_ranks(state)
    for bundle in state.cluster.bundles():
        node = state.cluster.nodes[bundle.node] if bundle.node else None
        if node is not None and (node.lost or (node.unhealthy and node.unhealthy_until == math.inf)):
            continue
        for slot in bundle.slots:
            if slot.spare is not None:
                continue
            lost = slot.due_at is not None or slot.failed_starts
            if given_up:
                slot.failed_starts = 0
            if (bundle.placed or lost) and not slot.given_up:
                state.start_worker(slot)


def decide(state: State) -> GiveUp | None:
    """Form a generation or wait. Return a `GiveUp` if the rendezvous has timed out."""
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
    if state.placement.retry_at is not None:  # no group is requested, so time without room doesn't count
        rendezvous.record_shortage(None, state.now)
        return None
    return _wait(state)


def _last_call(state: State, usable: int) -> None:
    rendezvous, last_call = state.rendezvous, state.spec.timeouts.last_call
    ready_at = rendezvous.reach_minimum(state.now)
    until = state.now
    if state.cluster.bundle_states[BundleState.COMING]:
        until = ready_at + max(last_call, ready_at - rendezvous.began_at)
        if usable < rendezvous.expected:
            until = rendezvous.began_at + state.spec.timeouts.start
    if not state.generation.number and state.cluster.requested > state.cluster.reserved + state.cluster.minimum_pending:
        until = max(until, rendezvous.growth_requested_at + last_call)
    if state.now < until:
        state.output.wake_at(until)
    else:
        form(state)


def _wait(state: State) -> GiveUp | None:
    rendezvous, limits, bundle_states = state.rendezvous, state.spec.timeouts, state.cluster.bundle_states
    room = bundle_states[BundleState.USABLE] + bundle_states[BundleState.COMING]
    if room >= state.spec.bounds.min_units:
        spent, limit = rendezvous.record_shortage(Shortage.READY_WORKERS, state.now), limits.start
    else:
        spent = rendezvous.record_shortage(Shortage.ROOM, state.now)
        limit = _room_limit(state, spent)
        if exclusion.excluded(state):
            state.output.wake_at(rendezvous.shortage_began_at + exclusion.REPLACED_SECONDS)
    if spent >= limit:
        return _give_up(state, spent, room)
    if (
        rendezvous.shortage is Shortage.ROOM
        and not rendezvous.renewed
        and (state.cluster.reserved or state.cluster.workers)
    ):
        # Ray moves no bundle off a draining node, and may have placed lost bundles on an unreachable node.
        drained = any(_keeps_bundles(state, state.cluster.nodes[node]) for node in state.cluster.draining)
        share, share_if_others_wait = RENEWAL_SHARES
        patience = limit * (share_if_others_wait if state.placement.others_waiting else share)
        if drained or spent >= patience:
            _renew(state, "a node is being drained" if drained else f"there has been no room for {spent:.0f} s")
            return None
        state.output.wake_at(state.now + patience - spent)
    state.output.wake_at(state.now + limit - spent)
    _log_waiting(state, room, limit - spent)
    return None


def _keeps_bundles(state: State, node: Node) -> bool:
    """Return whether a draining node has bundles, and doesn't end soon. Ray moves them only when it ends."""
    near = max(NODE_END_SECONDS, state.spec.timeouts.stop)
    return bool(node.bundles) and (node.ends_at is None or abs(node.ends_at - state.now) > near)


def _room_limit(state: State, spent: float) -> float:
    """Return how long the rendezvous may be short of room in total, in seconds. `spent`: how long it has been."""
    limits, cluster = state.spec.timeouts, state.placement.capacity
    first = limits.placement is None and not state.generation.number  # later, a lost node may come back
    if first and cluster is not None and not cluster.enough and cluster.growth is not Growth.MANAGED:
        joining = JOINING_SECONDS if cluster.growth is Growth.BY_HAND else COUNTING_SECONDS
        return spent + max(0.0, cluster.at + joining - state.now)
    return max(limits.longest_placement, PLACEMENT_FLOOR_SECONDS)


def _too_small(state: State) -> str:
    """Return why the cluster is too small for the minimum, with a remedy, or ''."""
    if state.placement.capacity is None or state.placement.capacity.enough:
        return ""
    bounds = state.spec.bounds
    where = f" ({bounds.unit} on each node)" if bounds.unit > 1 else ""
    cluster = "the cluster without exclude_nodes" if state.spec.exclude_nodes else "the cluster"
    return (
        f"{cluster} is too small for {bounds.min_workers} workers{where} with"
        f" {describe_resources(state.spec.resources_per_worker)} each, even when nothing else runs there: ask for fewer"
        " workers, let each reserve less (resources_per_worker), or add nodes"
    )


def _give_up(state: State, spent: float, room: int) -> GiveUp:
    """Return the `GiveUp` for what the rendezvous is short of."""
    rendezvous, bounds = state.rendezvous, state.spec.bounds
    after = f" after {state.run.incidents.recovering[-1].describe()}" if state.run.incidents.recovering else ""
    if rendezvous.shortage is Shortage.ROOM:
        text = (
            f"run {state.spec.run_id} failed{after}: the cluster had no room for {bounds.min_workers} workers for"
            f" {spent:.0f} s (timeouts.placement): {room} of {bounds.min_units} bundles of"
            f" {describe_resources(state.spec.bundle_resources)} could be used"
        )
        if too_small := _too_small(state):
            text += f"; {too_small}"
        unhealthy = sorted(node.unhealthy for node in state.cluster.nodes.values() if node.unhealthy)
        if unhealthy:
            more = f"; and {len(unhealthy) - SHOWN_NODES} more nodes" if len(unhealthy) > SHOWN_NODES else ""
            text += f"; not used: {'; '.join(unhealthy[:SHOWN_NODES])}{more}"
        if rendezvous.refusal:
            text += f"; Ray: {rendezvous.refusal}"
        return GiveUp(Outcome.NO_ROOM, text)
    slow = sorted({_where(bundle) for bundle in state.cluster.bundles() if bundle.state is BundleState.COMING})
    rendezvous.restart_start_timeout(state.now)
    return GiveUp(Outcome.FAILED, f"not ready after {spent:.0f} s (timeouts.start): {'; '.join(slow[:SHOWN_NODES])}")


def _renew(state: State, why: str) -> None:
    """Release all groups and request them again, once per lack of room."""
    state.rendezvous.record_renewal(state.now)
    low, high = RENEWAL_PAUSE_SECONDS
    retry_at = state.now + low + (high - low) * _jitter(state.spec.run_id)
    state.placement.schedule_retry(retry_at)
    state.output.wake_at(retry_at)
    state.release_groups(list(state.cluster.groups.values()))
    state.log(f"{why}: releasing all resources and requesting them again", Level.WARNING, shortage=True)


def form(state: State) -> None:
    """Form a generation: assign ranks to the ready spares and promote them."""
    bundles = state.rank_order.assign(list(state.cluster.usable.values()), state.cluster.nodes)
    state.begin_generation(
        promotions(
            bundles,
            generation=state.generation.number + 1,
            restart_count=state.run.restarts.total,
            gpus_per_worker=state.spec.gpus_per_worker,
        )
    )
    low, high = state.spec.bounds.min_workers, state.spec.bounds.max_workers
    short = "" if state.generation.world_size == high else f", minimum is {low}"
    state.output.explain(f"forming with {state.generation.world_size} of {high}{short}")
    requests.ranks_promoted(state)


def log_forming(state: State) -> None:
    """Tell the user from time to time how many ranks have not joined yet."""
    generation = state.generation
    waiting = f"{generation.world_size - generation.joined} of {generation.world_size} ranks"
    _remind(state, generation.reminder, f"forming generation {generation.number}: {waiting} have not joined yet")


def _log_waiting(state: State, room: int, left: float) -> None:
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
        late = [spare for spare in spares if spare.state is not WorkerState.READY]
        if rendezvous.reminder.count and late and late[0].process:
            text += f" (process {late[0].process.pid} on node {short_id(late[0].node)} isn't)"
        elif rendezvous.reminder.count:  # Ray 2.60 retries without reporting errors
            text += " (if Ray can't start raylaunch's agent, the reason is in raylet.err in Ray's logs on that node)"
    _remind(
        state, rendezvous.reminder, f"{text}; gives up in {left:.0f} s", shortage=rendezvous.shortage is Shortage.ROOM
    )


def _remind(state: State, reminder: Reminder, text: str, *, shortage: bool = False) -> None:
    if reminder.fire(state.now):
        state.log(text, Level.WARNING, shortage=shortage)
    state.output.wake_at(reminder.due_at)


def _where(bundle: Bundle) -> str:
    states = [slot.spare.state.value if slot.spare else "not started" for slot in bundle.slots]
    return f"a worker on node {bundle.node[:8]} is {', '.join(sorted(set(states) - {'ready'}))}"
