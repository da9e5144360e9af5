"""The rendezvous, which waits until enough spares are ready and then forms a generation from them.

The workers don't negotiate with each other, as torchrun's agents do. The coordinator already knows which bundles are
*usable*, meaning that each of their slots contains a ready spare. It only has to choose when to stop waiting. If it
stops too early, the run needs another restart to add the stragglers. If it stops too late, GPUs sit idle.

`transitions.rendezvous` calls `form_or_wait` after each event. There are three cases:

1. The usable bundles reach the run's maximum size. The generation forms immediately.

2. They reach the minimum size. Workers that are still starting get a *last call*, after which the generation forms
   without them. The last call normally lasts for `timeouts.last_call`. If reaching the minimum took longer than that,
   the last call lasts equally long, because a slow file system delays all workers alike. The first generation gives
   its workers at least `FIRST_START_SECONDS`, and also waits for bundles that Ray hasn't placed yet. Later generations
   add such bundles by growing (see `scaling.py`).

3. They don't reach the minimum size. The rendezvous waits, and periodically logs the reason. If enough bundles are
   placed but their workers aren't ready, `timeouts.start` applies, after which the slow workers are replaced. If too
   few bundles are placed, `timeouts.placement` applies, after which the run fails. By default, that timeout doesn't
   count while the run is *queued*: the cluster is large enough, and the run only waits for other jobs to end.

A shortage of capacity doesn't always resolve itself. Ray never moves a bundle off a draining node, and it may have
placed a bundle on a node that is unreachable. Two partly lost placement groups can also deadlock, when each reserves
resources that the other needs (ray#65147). So before the rendezvous gives up, it tries one *renewal*: it releases all
of its placement groups, and requests them again. A queued run does the same, although it never gives up. A run that
has reserved nothing can't be part of a deadlock, so it keeps its request and its place in Ray's queue. If the
other placement group belongs to a raylaunch run, `sharing.py` brings the renewal forward.

If the user has set `world_sizes`, the generation takes the largest listed size that the usable bundles allow, and
`ranks.py` selects the bundles.
"""

from __future__ import annotations

import math

from raylaunch._internal.core.coordinator.cluster_state import Bundle, BundleState, Node, WorkerState
from raylaunch._internal.core.coordinator.decisions import exclusion, latest_checkpoint, sharing, spares
from raylaunch._internal.core.coordinator.generation import Reminder, Shortage
from raylaunch._internal.core.coordinator.ranks import build_promotions, select_bundles
from raylaunch._internal.core.coordinator.restart_policy import jitter
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.core.protocol.events import Growth
from raylaunch._internal.options.resources import describe_resources
from raylaunch._internal.text import plural

#: The lower bound of `timeouts.placement`. Ray places a feasible placement group in about 5 ms.
PLACEMENT_FLOOR_SECONDS = 1.0
#: How long to wait for each further node if a manually started cluster is too small. The value is chosen, not measured.
NODE_JOIN_SECONDS = 40.0
#: How long to wait if a local cluster seems too small. Ray may not have registered its resources yet.
LOCAL_REGISTRATION_SECONDS = 3.0
#: A run that will fail for lack of capacity within this many seconds gives no warning first.
BRIEF_WAIT_SECONDS = LOCAL_REGISTRATION_SECONDS + 1.0
#: If this many nodes have failed the health check and no node has passed it, the check itself is probably at fault. The
#: run then doesn't wait for an autoscaler to add further nodes. The value is chosen.
MAX_FAILED_NODES = 3
#: The renewal happens after this fraction of `timeouts.placement`.
RENEWAL_FRACTION = 0.5
#: The renewal happens later while other jobs are waiting, because they may take the released resources immediately. It
#: also happens later while an abandoned node may return with its bundles.
LATE_RENEWAL_FRACTION = 0.9
#: A draining node is assumed to terminate within this many seconds of its announced time. The value is chosen, not
#: measured.
TERMINATION_TOLERANCE_SECONDS = 30.0
#: The bounds of a renewal's pause between releasing the placement groups and requesting them again. The pause differs
#: between runs, so that deadlocked runs don't collide again.
MIN_RENEWAL_PAUSE_SECONDS = 0.5
MAX_RENEWAL_PAUSE_SECONDS = 2.5
#: The maximum number of nodes that a message lists.
MAX_LISTED_NODES = 8
#: The first workers may take this many seconds to start and join without a message, because imports are slow.
QUIET_LAUNCH_SECONDS = 15.0
#: The first rendezvous lasts at least this long if workers are still starting. Agents and forkservers start before the
#: rendezvous, so a fast first worker says nothing about the other nodes. The value is chosen, not measured.
FIRST_START_SECONDS = 10.0


class CapacityTimeoutError(Exception):
    """Too few bundles for the minimum size were available within `timeouts.placement`."""


class StartTimeoutError(Exception):
    """Enough bundles were available, but their workers didn't become ready within `timeouts.start`."""


# -- beginning a rendezvous ------------------------------------------------------------------------------------------


def begin_rendezvous(state: CoordinatorState, *, expected_bundles: int = 0) -> None:
    """Begin a rendezvous, and start the missing spares. See also `Rendezvous.expected_bundles`."""
    state.begin_rendezvous(backoff=_choose_backoff(state), expected_bundles=expected_bundles)
    fill_slots(state)
    if state.spec.world_sizes or state.run.sizes.failed:
        _expect_surviving_bundles(state)


def _expect_surviving_bundles(state: CoordinatorState) -> None:
    """Make the rendezvous wait for the workers that are starting in the bundles of the previous generation.

    With `world_sizes`, the run may have unused bundles whose spares are already ready. Without this wait, the
    generation would form from those bundles, and leave out the nodes that store the snapshot of `State`.
    """
    previous_keys = {key for keys in state.rank_order.last_layout.values() for key in keys}
    survivors = [bundle for bundle in _bundles_in(state, BundleState.STARTING) if bundle.key in previous_keys]
    state.rendezvous.expect(len(state.cluster.usable_bundles) + len(survivors))


def _choose_backoff(state: CoordinatorState) -> float:
    """Return the delay in seconds before the next generation, and log it if it is long. Only failures cause a delay."""
    if not state.run.incidents.recovering:
        return 0.0
    policy = state.run.restarts
    seed = f"{state.spec.run_id} {state.generation.number}"
    delay = policy.backoff(promoted_at=state.generation.promoted_at, now=state.now, seed=seed)
    reason = f"{policy.failures_without_progress} generations in a row have failed without progress"

    incident = state.run.incidents.recovering[-1]
    outage_delay = policy.outage_delay(
        incident.root_cause().failure.ending._cause,
        generation_seconds=state.now - state.generation.promoted_at,
    )
    if incident.charged and outage_delay > delay:
        delay = outage_delay
        reason = "the cause may be an outage that will pass"
    if delay > 1:
        state.log(f"{reason}: the next generation starts in {delay:.0f} s", Level.WARNING)
    return delay


def predict_ranks(state: CoordinatorState) -> None:
    """Predict the ranks of the next generation, so that new workers can be named after their future ranks."""
    bounds = state.spec.bounds
    bundles = _bundles_in(state, BundleState.USABLE, BundleState.STARTING)
    # The first generation waits for pending bundles, so its size is unknown until all bundles are placed.
    required_count = bounds.max_units if state.generation.number == 0 else bounds.min_units
    if required_count <= len(bundles) <= bounds.max_units:
        _order_ranks(state, bundles)


def _order_ranks(state: CoordinatorState, candidates: list[Bundle]) -> list[list[Bundle]]:
    """Select as many candidates as the allowed world sizes permit, and return them grouped by node, in rank order."""
    rank_order = state.rank_order
    count = state.fitting_units(len(candidates))
    bundles = select_bundles(candidates, count, last_layout=rank_order.last_layout, domains=rank_order.domains)
    return rank_order.order(bundles, state.cluster.nodes)


def _bundles_in(state: CoordinatorState, *bundle_states: BundleState) -> list[Bundle]:
    return [bundle for bundle in state.cluster.bundles() if bundle.state in bundle_states]


def fill_slots(state: CoordinatorState) -> None:
    """Start a spare in every slot that lacks one.

    This includes the slots of lost bundles, whose workers start once Ray has placed the bundles again.
    """
    if state.spec.health_check:
        # The health check runs when a worker starts, so a slot that needs the check needs a new spare.
        existing_spares = [slot.spare for slot in state.cluster.slots() if slot.needs_health_check]
        state.kill([spare for spare in existing_spares if spare is not None and not spare.runs_health_check])
    predict_ranks(state)

    for bundle in state.cluster.bundles():
        if bundle.node and state.cluster.nodes[bundle.node].lost:
            continue
        for slot in bundle.slots:
            if slot.spare is not None:
                continue
            awaits_retry = slot.due_at is not None or slot.failed_starts > 0
            slot.failed_starts = 0
            if bundle.placed or awaits_retry:
                state.start_worker(slot)


# -- forming or waiting ----------------------------------------------------------------------------------------------


def form_or_wait(state: CoordinatorState) -> None:
    """Form a generation if the time has come, and otherwise keep waiting.

    Raises:
        CapacityTimeoutError: `timeouts.placement` has expired.
        StartTimeoutError: `timeouts.start` has expired.
    """
    rendezvous = state.rendezvous
    if not state.poll_time(rendezvous.began_at):  # The backoff hasn't expired yet.
        return
    if state.run.incidents.recovering and exclusion.may_exclude_soon(state):
        return  # The incident will soon be settled, and may exclude a node that this generation would use.

    usable_count = state.cluster.bundle_states[BundleState.USABLE]
    if usable_count >= state.spec.bounds.max_units:
        _form_generation(state)
    elif usable_count >= state.spec.bounds.min_units:
        _form_after_last_call(state, usable_count)
    elif state.placement.retry_at is not None:
        rendezvous.pause_timeouts(state.now)  # Ray can't place the minimum group before it is requested again.
    elif available_bundle_count(state) >= state.spec.bounds.min_units:
        _wait_for_workers(state)
    else:
        _wait_for_capacity(state)


def available_bundle_count(state: CoordinatorState) -> int:
    """Return the number of bundles whose spares are ready or starting."""
    return state.cluster.bundle_states[BundleState.USABLE] + state.cluster.bundle_states[BundleState.STARTING]


def _may_save_in_background(state: CoordinatorState, *, node_count: int) -> bool:
    """Return whether the snapshots would survive if the latest exception returned in the next generation."""
    restarts = state.run.restarts
    has_restart_left = restarts.refusal() is None
    # A second failure excludes its node, and the snapshots of a single node have no mirrors.
    may_leave_only_node = node_count == 1 and exclusion.can_replace_nodes(state)
    return restarts.errors.is_first_exception and has_restart_left and not may_leave_only_node


def _form_generation(state: CoordinatorState) -> None:
    """Assign ranks to the ready spares and promote them, unless some of the spares must be replaced first."""
    usable_bundles = list(state.cluster.usable_bundles.values())
    bundles_by_node = _order_ranks(state, usable_bundles)
    promotions = build_promotions(
        bundles_by_node,
        generation=state.generation.number + 1,
        restart_count=state.run.restarts.total,
        follows_exception=state.run.restarts.errors.has_unresolved_exception,
        may_save_in_background=_may_save_in_background(state, node_count=len(bundles_by_node)),
        last_suspect_step=state.run.restarts.errors.last_suspect_step,
        micro_batch_limit=state.run.micro_batch_limit,
        seed=state.run.seed_of(state.generation.number + 1),
        state_paths=state.run.state_history.paths,
        interrupted_path=state.run.state_history.interrupted_path,
        gpus_per_worker=state.spec.gpus_per_worker,
    )
    mismatched_spares = spares.find_mismatched(state, promotions)
    if mismatched_spares:
        spares.replace_mismatched(state, mismatched_spares)
        state.rendezvous.expect(len(usable_bundles))
        state.output.wake_at(state.now)
        return

    latest_checkpoint.record_outcome(state)
    state.rank_order.commit()
    state.begin_generation(promotions)

    bounds = state.spec.bounds
    explanation = f"forming with {state.generation.world_size}/{bounds.max_workers} workers"
    if state.generation.world_size != bounds.max_workers:
        explanation += f", minimum is {bounds.min_workers}"
    state.output.explain(explanation)


def _form_after_last_call(state: CoordinatorState, usable_count: int) -> None:
    """Form a generation below the maximum size, once no further bundle is worth waiting for."""
    rendezvous = state.rendezvous
    timeouts = state.spec.timeouts
    minimum_ready_at = rendezvous.record_minimum_ready(state.now)

    if not state.cluster.bundle_states[BundleState.STARTING]:
        deadline = state.now
    elif usable_count < rendezvous.expected_bundles:
        deadline = rendezvous.began_at + timeouts.start
    else:
        seconds_to_minimum = minimum_ready_at - rendezvous.began_at
        deadline = minimum_ready_at + max(timeouts.last_call, seconds_to_minimum)
        could_be_larger = state.fitting_units(available_bundle_count(state)) > state.fitting_units(usable_count)
        if state.generation.number == 0 and timeouts.last_call > 0 and could_be_larger:
            deadline = max(deadline, rendezvous.began_at + FIRST_START_SECONDS)
    if state.generation.number == 0 and state.cluster.growth_pending > 0:
        deadline = max(deadline, rendezvous.growth_requested_at + timeouts.last_call)

    if state.poll_time(deadline):
        _form_generation(state)


def _wait_for_workers(state: CoordinatorState) -> None:
    """Keep waiting for starting workers, or raise `StartTimeoutError`."""
    elapsed = state.rendezvous.record_shortage(Shortage.READY_WORKERS, state.now)
    timeout = state.spec.timeouts.start
    if elapsed >= timeout:
        state.rendezvous.reset_start_timeout(state.now)
        raise StartTimeoutError(_describe_start_timeout(state, elapsed))
    state.output.wake_at(state.now + timeout - elapsed)
    _log_waiting(state, seconds_left=timeout - elapsed)


def _wait_for_capacity(state: CoordinatorState) -> None:
    """Keep waiting for Ray to place bundles, renew the placement groups, or raise `CapacityTimeoutError`."""
    rendezvous = state.rendezvous
    cluster = state.cluster
    elapsed = rendezvous.record_shortage(Shortage.CAPACITY, state.now)
    rendezvous.record_queueing(is_queued=_is_queued(state), elapsed=elapsed)
    timeout = _placement_timeout(state, elapsed)
    if exclusion.excluded_nodes(state):
        state.output.wake_at(max(state.now, rendezvous.shortage_began_at + exclusion.REPLACEMENT_WAIT_SECONDS))
    if elapsed >= timeout:
        raise CapacityTimeoutError(_describe_capacity_timeout(state, elapsed))

    if blocked_run := sharing.poll_blocked_run(state):
        _renew_placement_groups(state, f"the run is below its minimum size, and keeps {blocked_run} from training")
        return

    has_resources = cluster.reserved or cluster.workers
    if has_resources and not rendezvous.renewed:
        if any(_has_stuck_bundles(state, cluster.nodes[node_id]) for node_id in cluster.draining_nodes):
            _renew_placement_groups(state, "a node is being drained")
            return
        is_on_abandoned_node = any(cluster.nodes[node_id].bundles for node_id in cluster.abandoned_nodes)
        if is_on_abandoned_node and state.spec.placement_strategy == "STRICT_PACK":  # All bundles must move together.
            _renew_placement_groups(state, "the run's node doesn't answer")
            return
        renews_late = is_on_abandoned_node or state.placement.others.requests
        fraction = LATE_RENEWAL_FRACTION if renews_late else RENEWAL_FRACTION
        if math.isinf(timeout):
            renew_after = state.spec.placement_seconds * fraction
        else:
            renew_after = rendezvous.queued_seconds + (timeout - rendezvous.queued_seconds) * fraction
        if elapsed < renew_after:
            state.output.wake_at(state.now + renew_after - elapsed)
        elif math.isfinite(timeout) or not sharing.is_first_in_line(state):
            _renew_placement_groups(state, f"no capacity after {elapsed:.0f} s")
            return

    if math.isfinite(timeout):
        state.output.wake_at(state.now + timeout - elapsed)
    is_about_to_fail = timeout - elapsed < BRIEF_WAIT_SECONDS  # The error would repeat the warning.
    # Excluded nodes are readmitted in a moment, which may end the shortage.
    if not is_about_to_fail and not exclusion.excluded_nodes(state):
        _log_waiting(state, seconds_left=timeout - elapsed)


def _is_queued(state: CoordinatorState) -> bool:
    """Return whether the run waits without a limit, because Ray will place it once other jobs have ended."""
    capacity = state.placement.capacity
    if state.spec.timeouts.placement != "auto" or capacity is None:
        return False
    is_request_pending = state.cluster.minimum_pending > 0 and not state.rendezvous.refusal
    return is_request_pending and capacity.enough and not capacity.blocked


def _has_stuck_bundles(state: CoordinatorState, node: Node) -> bool:
    """Return whether a draining node has bundles and isn't about to terminate.

    Ray places the bundles elsewhere only after the node has terminated.
    """
    if not node.bundles:
        return False
    tolerance = max(TERMINATION_TOLERANCE_SECONDS, state.spec.timeouts.shutdown)
    return node.terminates_at is None or abs(node.terminates_at - state.now) > tolerance


def _placement_timeout(state: CoordinatorState, elapsed: float) -> float:
    """Return how many seconds the rendezvous may wait for capacity in total, including the `elapsed` seconds.

    If the cluster is too small and has no autoscaler, a long wait is pointless, so the default timeout is shortened.
    This applies only before the first generation. Later, the cluster may be missing a node that will come back.

    If all nodes are rejected before the first generation, any timeout is shortened. Later, the cause may be an outage.
    """
    timeouts = state.spec.timeouts
    capacity = state.placement.capacity
    placement_seconds = math.inf if timeouts.placement is None else state.spec.placement_seconds
    longest_timeout = max(placement_seconds, PLACEMENT_FLOOR_SECONDS)
    have_all_failed = state.generation.number == 0 and _have_all_nodes_failed(state)
    if have_all_failed and state.spec.health_check and len(state.cluster.nodes) >= MAX_FAILED_NODES:
        return LOCAL_REGISTRATION_SECONDS  # Ray can still place the replacements on idle nodes.
    if state.rendezvous.is_queued:
        return math.inf

    # A run that has been queued for a while has seen a sufficient cluster, whose missing node may come back.
    is_new_run = state.generation.number == 0 and state.rendezvous.queued_seconds < NODE_JOIN_SECONDS
    may_shorten = have_all_failed or (timeouts.placement == "auto" and is_new_run)
    if may_shorten and capacity is not None and not capacity.enough and capacity.growth is not Growth.MANAGED:
        join_seconds = NODE_JOIN_SECONDS if capacity.growth is Growth.BY_HAND else LOCAL_REGISTRATION_SECONDS
        deadline = capacity.at + join_seconds
        timeout = elapsed + max(0.0, deadline - state.now)
        return timeout if timeouts.placement == "auto" else min(timeout, longest_timeout)
    return state.rendezvous.queued_seconds + longest_timeout


def _have_all_nodes_failed(state: CoordinatorState) -> bool:
    """Return whether every node on which Ray has placed the run's bundles is rejected by its agent."""
    rejected_ids = state.rendezvous.rejected_nodes & state.cluster.unhealthy_nodes
    return 0 < len(rejected_ids) == len(state.cluster.nodes)


def _renew_placement_groups(state: CoordinatorState, reason: str) -> None:
    """Release all placement groups, and schedule a new request for the minimum group."""
    state.rendezvous.record_renewal(state.now)
    extra_pause = (MAX_RENEWAL_PAUSE_SECONDS - MIN_RENEWAL_PAUSE_SECONDS) * jitter(state.spec.run_id)
    retry_at = state.now + MIN_RENEWAL_PAUSE_SECONDS + extra_pause
    state.placement.schedule_retry(retry_at)
    state.output.wake_at(retry_at)
    state.release_all()
    message = f"{reason}: releasing all resources and requesting them again"
    state.log(message, Level.WARNING, shortage=not _lacks_healthy_nodes(state))


# -- messages --------------------------------------------------------------------------------------------------------


def log_forming(state: CoordinatorState) -> None:
    generation = state.generation
    message = f"forming generation {generation.number}: {generation.joined}/{generation.world_size} ranks joined"
    if not _waits_quietly(state):
        _log_if_due(state, generation.reminder, message)


def _log_waiting(state: CoordinatorState, *, seconds_left: float) -> None:
    reminder = state.rendezvous.reminder
    if not state.poll_time(reminder.due_at):  # Building the message is too expensive to do for every event.
        return

    lacks_capacity = state.rendezvous.shortage is Shortage.CAPACITY
    if not lacks_capacity and _waits_quietly(state):
        return

    is_first_message = reminder.count == 0
    if not lacks_capacity:
        message = f"waiting for workers: {_describe_starting_workers(state, with_hint=not is_first_message)}"
    elif _awaits_autoscaler(state):
        message = f"waiting for the cluster's autoscaler to add nodes: {_describe_available_bundles(state)}"
    elif is_first_message and _cluster_is_too_small(state):
        message = _describe_small_cluster(state)
    else:
        message = f"waiting for capacity: {_describe_available_bundles(state)}"
    # A draining node is expected to fall silent, so its silence is no outage.
    nodes = [state.cluster.nodes[node_id] for node_id in state.cluster.outages]
    if silent_nodes := sorted(state.cluster.name_of(node.id) for node in nodes if not node.draining):
        message += f"; no answer from {', '.join(silent_nodes[:MAX_LISTED_NODES])}"
    if state.rendezvous.is_queued:
        message += "; the cluster is large enough, but its resources are in use (timeouts.placement can limit the wait)"
    elif math.isfinite(seconds_left):
        message += f" (timeout in {seconds_left:.0f} s)"
    _log_if_due(state, reminder, message, shortage=lacks_capacity)


def _is_launching(state: CoordinatorState) -> bool:
    return state.generation.number == 0 or (state.generation.number == 1 and state.phase is Phase.FORMING)


def _waits_quietly(state: CoordinatorState) -> bool:
    """Return whether a launch is too young for a message about its workers. If so, request a `Tick` for later."""
    quiet_until = state.rendezvous.began_at + QUIET_LAUNCH_SECONDS
    return _is_launching(state) and not state.poll_time(quiet_until)


def _log_if_due(state: CoordinatorState, reminder: Reminder, message: str, *, shortage: bool = False) -> None:
    is_ordinary_wait = _is_launching(state) and not shortage
    level = Level.INFO if is_ordinary_wait and reminder.count == 0 else Level.WARNING
    if reminder.fire(state.now):
        state.log(message, level, shortage=shortage and not _lacks_healthy_nodes(state))
    state.output.wake_at(reminder.due_at)


def _describe_starting_workers(state: CoordinatorState, *, with_hint: bool) -> str:
    workers = [slot.spare for slot in state.cluster.slots() if slot.spare is not None and slot.bundle.placed]
    workers = [worker for worker in workers if worker.slot.bundle.node not in state.cluster.abandoned_nodes]
    late_workers = [worker for worker in workers if worker.state is not WorkerState.READY]
    ready_count = len(workers) - len(late_workers)
    node_count = len({worker.slot.bundle.node for worker in workers})

    text = f"{ready_count}/{len(workers)} ready on {plural(node_count, 'node')}"
    if any(worker.imported_as and worker.state is WorkerState.WARMING for worker in workers):
        text += "; spares are still importing the program's libraries"
    elif late_workers and not with_hint:
        text += "; the others are starting Python and importing libraries"
    if not with_hint:
        return text
    if late_workers and late_workers[0].process:
        return f"{text}; process {late_workers[0].process.pid} on node {late_workers[0].node_name} isn't ready"
    # Ray 2.60 retries a failing start without reporting the error.
    return f"{text}; if Ray can't start raylaunch's agent, the reason is in raylet.err in Ray's logs on that node"


def _describe_available_bundles(state: CoordinatorState) -> str:
    resources = describe_resources(state.spec.bundle_resources)
    return f"{available_bundle_count(state)}/{state.spec.bounds.min_units} bundles of {resources} available"


def _cluster_is_too_small(state: CoordinatorState) -> bool:
    """Return whether the cluster is known to be too small for the run's minimum size, even without other jobs."""
    return state.placement.capacity is not None and not state.placement.capacity.enough


def _awaits_autoscaler(state: CoordinatorState) -> bool:
    """Return whether the missing nodes may be booting. Unhealthy nodes need a repair, which has its own message."""
    capacity = state.placement.capacity
    may_have_autoscaler = capacity is not None and capacity.growth is Growth.MANAGED
    return may_have_autoscaler and _cluster_is_too_small(state) and not state.cluster.unhealthy_nodes


def _lacks_healthy_nodes(state: CoordinatorState) -> bool:
    """Return whether unhealthy nodes explain a shortage. A list of Ray's resources would then only hide the cause."""
    return bool(state.cluster.unhealthy_nodes) and _cluster_is_too_small(state)


def _describe_small_cluster(state: CoordinatorState) -> str:
    spec = state.spec
    capacity = state.placement.capacity
    if spec.use_gpu and capacity is not None and not capacity.has_gpus:
        return (
            "the run needs GPUs, but Ray has found none on any node. To train on CPUs, pass use_gpu=False"
            " (--no-use-gpu). Otherwise add nodes with GPUs, or check nvidia-smi and CUDA_VISIBLE_DEVICES where Ray"
            " was started"
        )

    if state.cluster.unhealthy_nodes:
        workers = plural(spec.bounds.min_workers, "worker")
        return f"the cluster without its unhealthy nodes is too small for {workers}: repair or replace those nodes"

    subject = "the cluster without exclude_nodes" if spec.exclude_nodes else "the cluster"
    if spec.label_selector:
        subject += f", counting only nodes with the labels {spec.label_selector},"

    per_node = f" ({spec.bounds.unit} on each node)" if spec.bounds.unit > 1 else ""
    return (
        f"{subject} is too small for {spec.bounds.min_workers} workers{per_node} with"
        f" {describe_resources(spec.resources_per_worker)} each, even when nothing else runs there: ask for fewer"
        " workers, let each reserve less (resources_per_worker, --resources-per-worker), or add nodes"
    )


def _describe_capacity_timeout(state: CoordinatorState, elapsed: float) -> str:
    text = f"run {state.spec.run_id} failed"
    if state.run.incidents.recovering:
        text += f" after {state.run.incidents.recovering[-1].describe()}"
    text += ": "

    # Unhealthy nodes come first, because the lack of capacity is usually only their consequence.
    reasons = sorted(node.unhealthy_reason for node in state.cluster.nodes.values() if node.unhealthy_reason)
    text += "".join(f"{reason}; " for reason in reasons[:MAX_LISTED_NODES])
    if len(reasons) > MAX_LISTED_NODES:
        text += f"and {len(reasons) - MAX_LISTED_NODES} more nodes; "

    if _have_all_nodes_failed(state):
        advice = "repair the nodes, or correct health_check" if state.spec.health_check else "repair the nodes"
        text += f"all nodes that it has tried are unhealthy ({advice})"
    else:
        setting = "timeouts.placement, --rdzv-conf join_timeout" if state.spec.runs_script else "timeouts.placement"
        text += (
            f"the cluster had no capacity for {state.spec.bounds.min_workers} workers for {elapsed:.0f} s"
            f" ({setting}): {_describe_available_bundles(state)}"
        )
        if _awaits_autoscaler(state):
            text += "; no autoscaler has added the nodes in time (see `ray status`)"
        if _cluster_is_too_small(state):
            text += f"; {_describe_small_cluster(state)}"

    if state.rendezvous.refusal:
        text += f"; Ray: {state.rendezvous.refusal}"
    if state.run.sizes.reason_for_fixed_size:
        text += f"; the run needs this size because {state.run.sizes.reason_for_fixed_size}"
    return text


def _describe_start_timeout(state: CoordinatorState, elapsed: float) -> str:
    descriptions = {_describe_starting_bundle(state, bundle) for bundle in _bundles_in(state, BundleState.STARTING)}
    details = "; ".join(sorted(descriptions)[:MAX_LISTED_NODES])
    return f"not ready after {elapsed:.0f} s (timeouts.start, --start-timeout): {details}"


def _describe_starting_bundle(state: CoordinatorState, bundle: Bundle) -> str:
    worker_states = {slot.spare.state.value if slot.spare else "not started" for slot in bundle.slots}
    worker_states.discard(WorkerState.READY.value)
    return f"a worker on node {state.cluster.name_of(bundle.node)} is {', '.join(sorted(worker_states))}"
