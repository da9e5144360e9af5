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

from raylaunch.coordinator import exclusion
from raylaunch.coordinator.cluster_state import Bundle, BundleState, Node, WorkerState
from raylaunch.coordinator.commands import Level, Outcome
from raylaunch.coordinator.events import Growth
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.ranks import promotions
from raylaunch.coordinator.run_state import Gathering, RunState
from raylaunch.errors import short_id
from raylaunch.options import describe_resources

#: The user is told what a rendezvous waits for after this many seconds, and then at doubling intervals.
FIRST_TELL_SECONDS = 10.0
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
PAUSES = (0.0, 0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0)


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The rendezvous has timed out: there was no room (NO_ROOM), or workers didn't get ready (FAILED)."""

    outcome: Outcome
    reason: str


def begin(c: RunState) -> None:
    """Start a rendezvous, and a spare in every slot that has none."""
    c.gathering = Gathering(c.now + _pause(c), ask_at=c.gathering.ask_at)
    c.enter(Phase.RENDEZVOUS)
    fill_slots(c, given_up=True)


def _pause(c: RunState) -> float:
    """Return how long to wait before the next generation, because the last ones have failed without progress.

    A file system or network that they need may be overloaded or restarting. Planned changes don't wait.
    """
    trained = c.highest_step < 0 and c.now >= c.promoted_at + SHORT_SECONDS
    if not c.recovering or not c.fruitless or trained:
        return 0.0
    longest = PAUSES[min(c.fruitless, len(PAUSES)) - 1]
    pause = longest * (0.5 + _share(f"{c.spec.run_id} {c.generation}") / 2)
    if pause > 1:
        why = f"{c.fruitless} generations in a row have failed without progress"
        c.tell(f"{why}: the next one starts in {pause:.0f} s", Level.WARNING)
    return pause


def _share(text: str) -> float:
    """Return a number from 0 to 1 that differs between runs. No random numbers here: it is derived from a text."""
    return zlib.crc32(text.encode()) % 1000 / 1000


def predict_ranks(c: RunState) -> None:
    """Predict the next generation's ranks, so that workers can be named after them before it forms.

    The size of an elastic run's first generation is unknown until the maximum is placed.
    """
    bounds = c.spec.bounds
    bundles = [bundle for bundle in c.cluster.bundles() if bundle.state in (BundleState.USABLE, BundleState.COMING)]
    if (bounds.min_units if c.generation else bounds.max_units) <= len(bundles) <= bounds.max_units:
        c.rank_order.predict(bundles, c.cluster.nodes)


def fill_slots(c: RunState, *, given_up: bool) -> None:
    """Start a spare in every slot that has none. With `given_up`, also in slots that were given up.

    This includes lost bundles. Their workers wait until Ray has placed the bundle again. Spares are replaced where the
    health check must run first.
    """
    if c.spec.health_check:
        spares = [slot.spare for bundle in c.cluster.bundles() for slot in bundle.slots if slot.unchecked]
        c.kill([spare for spare in spares if spare is not None and not spare.checks])
    predict_ranks(c)
    for bundle in c.cluster.bundles():
        node = c.cluster.nodes[bundle.node] if bundle.node else None
        if node is not None and (node.lost or (node.unhealthy and node.unhealthy_until == math.inf)):
            continue
        for slot in bundle.slots:
            if slot.spare is not None:
                continue
            lost = slot.due_at is not None or slot.failed_starts
            if given_up:
                slot.failed_starts = 0
            if (bundle.placed or lost) and not slot.given_up:
                c.start_worker(slot)


def decide(c: RunState) -> GiveUp | None:
    """Form a generation or wait. Return a `GiveUp` if the rendezvous has timed out."""
    g, bounds, usable = c.gathering, c.spec.bounds, c.cluster.bundle_states[BundleState.USABLE]
    if c.now < g.since:
        c.wake(g.since)
        return None
    if c.recovering and exclusion.is_undecided(c):
        return None  # the incident will soon be settled
    if usable >= bounds.max_units:
        form(c)
        return None
    if usable >= bounds.min_units:
        _last_call(c, usable)
        return None
    g.min_since = None
    if g.ask_at is not None:  # no group is requested, so time without room doesn't count
        _record_shortage(c, "")
        return None
    return _wait(c)


def _last_call(c: RunState, usable: int) -> None:
    g, last_call = c.gathering, c.spec.timeouts.last_call
    if g.min_since is None:
        _record_shortage(c, "")
        g.min_since = c.now
    until = c.now
    if c.cluster.bundle_states[BundleState.COMING]:
        until = g.min_since + max(last_call, g.min_since - g.since)
        if usable < g.expected:
            until = g.since + c.spec.timeouts.start
    if not c.generation and c.cluster.asked > c.cluster.reserved + c.cluster.minimum_pending:
        until = max(until, g.last_growth_asked + last_call)
    if c.now < until:
        c.wake(until)
    else:
        form(c)


def _record_shortage(c: RunState, short_of: str) -> float:
    """Record what the rendezvous is short of. Return the total time of this shortage, in seconds."""
    g = c.gathering
    if short_of != g.short_of:
        if g.short_of:
            g.spent[g.short_of] += c.now - g.short_since
        g.short_of, g.short_since = short_of, c.now
    return g.spent[short_of] + c.now - g.short_since if short_of else 0.0


def _wait(c: RunState) -> GiveUp | None:
    g, limits, bundle_states = c.gathering, c.spec.timeouts, c.cluster.bundle_states
    room = bundle_states[BundleState.USABLE] + bundle_states[BundleState.COMING]
    if room >= c.spec.bounds.min_units:
        spent, limit = _record_shortage(c, "ready workers"), limits.start
        g.spent["room"], g.renewed = 0.0, False  # a later lack of room counts from zero
    else:
        spent = _record_shortage(c, "room")
        limit = _room_limit(c, spent)
        if exclusion.left_out(c):
            c.wake(g.short_since + exclusion.REPLACED_SECONDS)
    if spent >= limit:
        return _give_up(c, spent, room)
    if g.short_of == "room" and not g.renewed and (c.cluster.reserved or c.cluster.workers):
        # Ray moves no bundle off a draining node, and may have placed lost bundles on an unreachable node.
        drained = any(_keeps_bundles(c, c.cluster.nodes[node]) for node in c.cluster.draining)
        share, share_if_others_wait = RENEWAL_SHARES
        patience = limit * (share_if_others_wait if c.others_waiting else share)
        if drained or spent >= patience:
            _renew(c, "a node is being drained" if drained else f"there has been no room for {spent:.0f} s")
            return None
        c.wake(c.now + patience - spent)
    c.wake(c.now + limit - spent)
    _tell_waiting(c, room, limit - spent)
    return None


def _keeps_bundles(c: RunState, node: Node) -> bool:
    """Return whether a draining node has bundles, and doesn't end soon. Ray moves them only when it ends."""
    near = max(NODE_END_SECONDS, c.spec.timeouts.stop)
    return bool(node.bundles) and (node.ends_at is None or abs(node.ends_at - c.now) > near)


def _room_limit(c: RunState, spent: float) -> float:
    """Return how long the rendezvous may be short of room in total, in seconds. `spent`: how long it has been."""
    limits, cluster = c.spec.timeouts, c.measured
    first = limits.placement is None and not c.generation  # later, a lost node may come back
    if first and cluster is not None and not cluster.enough and cluster.growth is not Growth.MANAGED:
        joining = JOINING_SECONDS if cluster.growth is Growth.BY_HAND else COUNTING_SECONDS
        return spent + max(0.0, cluster.at + joining - c.now)
    return max(limits.longest_placement, PLACEMENT_FLOOR_SECONDS)


def _too_small(c: RunState) -> str:
    """Return why the cluster is too small for the minimum, with a remedy, or ''."""
    if c.measured is None or c.measured.enough:
        return ""
    bounds = c.spec.bounds
    where = f" ({bounds.unit} on each node)" if bounds.unit > 1 else ""
    cluster = "the cluster without exclude_nodes" if c.spec.exclude_nodes else "the cluster"
    return (
        f"{cluster} is too small for {bounds.min_workers} workers{where} with"
        f" {describe_resources(c.spec.resources_per_worker)} each, even when nothing else runs there: ask for fewer"
        " workers, let each reserve less (resources_per_worker), or add nodes"
    )


def _give_up(c: RunState, spent: float, room: int) -> GiveUp:
    """Return the `GiveUp` for what the rendezvous is short of."""
    g, bounds = c.gathering, c.spec.bounds
    after = f" after {c.recovering[-1].describe()}" if c.recovering else ""
    if g.short_of == "room":
        text = (
            f"run {c.spec.run_id} failed{after}: the cluster had no room for {bounds.min_workers} workers for"
            f" {spent:.0f} s (timeouts.placement): {room} of {bounds.min_units} bundles of"
            f" {describe_resources(c.spec.bundle_resources)} could be used"
        )
        if too_small := _too_small(c):
            text += f"; {too_small}"
        unhealthy = sorted(node.unhealthy for node in c.cluster.nodes.values() if node.unhealthy)
        if unhealthy:
            more = f"; and {len(unhealthy) - SHOWN_NODES} more nodes" if len(unhealthy) > SHOWN_NODES else ""
            text += f"; not used: {'; '.join(unhealthy[:SHOWN_NODES])}{more}"
        if g.refusal:
            text += f"; Ray: {g.refusal}"
        return GiveUp(Outcome.NO_ROOM, text)
    slow = sorted({_where(bundle) for bundle in c.cluster.bundles() if bundle.state is BundleState.COMING})
    g.spent["ready workers"], g.short_since = 0.0, c.now
    return GiveUp(Outcome.FAILED, f"not ready after {spent:.0f} s (timeouts.start): {'; '.join(slow[:SHOWN_NODES])}")


def _renew(c: RunState, why: str) -> None:
    """Release all groups and request them again, once per lack of room."""
    g = c.gathering
    g.renewed = True
    _record_shortage(c, "")  # time without requested groups doesn't count
    low, high = RENEWAL_PAUSE_SECONDS
    g.ask_at = c.now + low + (high - low) * _share(c.spec.run_id)
    c.wake(g.ask_at)
    c.release_groups(list(c.cluster.groups.values()))
    c.tell(f"{why}: releasing all resources and requesting them again", Level.WARNING, shortage=True)


def form(c: RunState) -> None:
    """Form a generation: assign ranks to the ready spares and promote them."""
    bundles = c.rank_order.assign(list(c.cluster.usable.values()), c.cluster.nodes)
    c.generation += 1
    # A step may be reported after the end of its generation.
    c.restarts_before = {g: n for g, n in c.restarts_before.items() if g >= c.generation - 2} | {
        c.generation: c.restarts
    }
    c.members = {}
    c.joined = c.collected = 0
    promoted = promotions(
        bundles, generation=c.generation, restart_count=c.restarts, gpus_per_worker=c.spec.gpus_per_worker
    )
    for command in promoted:
        c.command(command)
        for local_rank, number in enumerate(command.workers):
            worker = c.cluster.workers[number]
            worker.generation, worker.rank, worker.local_rank = (
                c.generation,
                command.first.rank + local_rank,
                local_rank,
            )
            c.members[worker.rank] = number
    c.cluster.set_states([c.cluster.workers[number] for number in c.members.values()], WorkerState.JOINING)
    c.world_size, c.num_nodes = len(c.members), len(promoted)
    c.promoted_at = c.now
    c.gathering.tell_at, c.gathering.told = c.now + FIRST_TELL_SECONDS, 0
    low, high = c.spec.bounds.min_workers, c.spec.bounds.max_workers
    short = "" if c.world_size == high else f", minimum is {low}"
    c.because(f"forming with {c.world_size} of {high}{short}")
    c.enter(Phase.FORMING)


def tell_forming(c: RunState) -> None:
    """Tell the user from time to time how many ranks have not joined yet."""
    waiting = c.world_size - c.joined
    _tell_now_and_then(c, f"forming generation {c.generation}: {waiting} of {c.world_size} ranks have not joined yet")


def _tell_waiting(c: RunState, room: int, left: float) -> None:
    g, wanted = c.gathering, c.spec.bounds.min_units
    if not g.tell_at:
        g.tell_at = g.since + FIRST_TELL_SECONDS
    if c.now < g.tell_at:
        c.wake(g.tell_at)
        return
    if g.short_of == "room" and not g.told and (too_small := _too_small(c)):
        text = too_small
    elif g.short_of == "room":
        each = describe_resources(c.spec.bundle_resources)
        text = f"waiting for room: {room} of {wanted} bundles of {each} can be used"
    else:
        spares = [slot.spare for bundle in c.cluster.bundles() for slot in bundle.slots if slot.spare and bundle.placed]
        nodes = len({spare.slot.bundle.node for spare in spares})
        ready = sum(spare.state is WorkerState.READY for spare in spares)
        processes = f"{len(spares)} process{'es'[: 2 * (len(spares) != 1)]}"
        text = f"starting {processes} on {nodes} node{'s'[: nodes != 1]}: {ready} of them are ready"
        late = [spare for spare in spares if spare.state is not WorkerState.READY]
        if g.told and late and late[0].process:
            text += f" (process {late[0].process.pid} on node {short_id(late[0].node)} isn't)"
        elif g.told:  # Ray 2.60 retries without reporting errors
            text += " (if Ray can't start raylaunch's agent, the reason is in raylet.err in Ray's logs on that node)"
    _tell_now_and_then(c, f"{text}; gives up in {left:.0f} s", shortage=g.short_of == "room")


def _tell_now_and_then(c: RunState, text: str, *, shortage: bool = False) -> None:
    g = c.gathering
    if c.now >= g.tell_at:
        g.told += 1
        g.tell_at = c.now + FIRST_TELL_SECONDS * 2**g.told
        c.tell(text, Level.WARNING, shortage=shortage)
    c.wake(g.tell_at)


def _where(bundle: Bundle) -> str:
    states = [slot.spare.state.value if slot.spare else "not started" for slot in bundle.slots]
    return f"a worker on node {bundle.node[:8]} is {', '.join(sorted(set(states) - {'ready'}))}"
