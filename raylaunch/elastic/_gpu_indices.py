"""Makes Ray assign specific GPUs to a run, for device strings such as "cuda:2,3". This code runs in the driver.

Ray has no way to request a GPU by index: Ray 2.60 always assigns a node's lowest free indices. The workaround is to
leave Ray no other choice:

1. Reserve every free GPU with its own placement group, and run a task in each placement group to learn the GPU's index.
2. Release only the requested GPUs, so that Ray places the run's bundles on them.
3. Release a node's other GPUs as soon as the run has a bundle on that node.

Another job may take a requested GPU during step 2. Each rank therefore checks its GPUs when it starts (see _call.py).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import ray
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.driver import placement
from raylaunch._internal.core.node.gpu_probe import probe_devices
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.text import plural
from raylaunch.elastic._call import node_indices

#: How long Ray may take to reserve the free GPUs and to report their indices, in seconds.
CLAIM_TIMEOUT = 30.0
#: How long to keep retrying while requested GPUs are in use, and the pause between attempts, in seconds.
RETRY_TIMEOUT = 3.0
RETRY_INTERVAL = 0.5
#: The interval for polling the placement of the run's bundles, in seconds. Ray notifies only the bundles' owner.
POLL_INTERVAL = 0.25
#: The timeout for joining the polling thread, in seconds.
JOIN_TIMEOUT = 10.0


@dataclass(frozen=True)
class GpuClaim:
    """The temporarily reserved GPUs of one node. `groups` maps each GPU index to the placement group reserving it."""

    node: str
    groups: dict[int, PlacementGroup]

    def release(self) -> None:
        _release(list(self.groups.values()))
        self.groups.clear()


@contextmanager
def steer_to_gpus(options: Options, run_id: str, indices: tuple[int, ...]) -> Iterator[Options]:
    """Steer a run that starts inside the `with` block onto the GPUs with the given indices.

    Yields:
        A copy of `options` that restricts the run to nodes on which these GPUs are free. The run won't use nodes that
            join the cluster later.

    Raises:
        ConfigError: The requested GPUs are free on too few nodes.
    """
    spec = options.spec(run_id)
    if placement.NODE_LABEL in (spec.label_selector or {}):
        raise ConfigError(
            f"label_selector={spec.label_selector!r}: must not contain {placement.NODE_LABEL} if `devices` has GPU"
            " indices, because the nodes are selected by their free GPUs"
        )

    claims, usable_claims = _claim_with_retries(spec, indices)
    stop_event = threading.Event()
    release_thread = threading.Thread(
        target=_release_when_placed, args=(claims, spec.run_id, stop_event), name="raylaunch-gpus", daemon=True
    )
    try:
        # `min_units` and `max_units` count bundles. The run has one bundle per node, so they also count nodes.
        if len(usable_claims) < spec.bounds.min_units:
            raise ConfigError(_describe_busy_gpus(spec, indices, claims))

        selected_claims = usable_claims[: spec.bounds.max_units]
        for claim in claims:
            if claim in selected_claims:
                _release([claim.groups.pop(index) for index in indices])
            else:
                claim.release()

        node_ids = ",".join(claim.node for claim in selected_claims)
        labels = {**(spec.label_selector or {}), placement.NODE_LABEL: f"in({node_ids})"}
        release_thread.start()
        limited_spec = spec.limited_to(len(selected_claims))
        yield replace(
            options, label_selector=labels, num_workers=limited_spec.num_workers, world_sizes=limited_spec.world_sizes
        )
    finally:
        stop_event.set()
        if release_thread.ident is not None:  # The thread was started.
            release_thread.join(JOIN_TIMEOUT)
        for claim in claims:
            claim.release()


def _claim_with_retries(spec: RunSpec, indices: tuple[int, ...]) -> tuple[list[GpuClaim], list[GpuClaim]]:
    """Reserve the free GPUs. Return all claims, and the subset of claims that contain every requested GPU.

    If too few nodes qualify, retry for up to `RETRY_TIMEOUT` seconds. After a GPU is released, Ray 2.60 takes a few
    tenths of a second to report that the GPU is free.
    """
    deadline = Deadline(RETRY_TIMEOUT)
    candidate_nodes = [node for node in placement.total_resources().values() if node.get("GPU", 0) > max(indices)]
    target_node_count = max(spec.bounds.min_units, min(spec.bounds.max_units, len(candidate_nodes)))

    while True:
        claims = _claim_free_gpus(spec, max(indices))
        usable_claims = [claim for claim in claims if set(indices) <= claim.groups.keys()]
        if len(usable_claims) >= target_node_count or deadline.has_passed:
            return claims, usable_claims
        for claim in claims:
            claim.release()
        time.sleep(RETRY_INTERVAL)


def _claim_free_gpus(spec: RunSpec, highest_index: int) -> list[GpuClaim]:
    """Reserve every free GPU on each node that has enough GPUs to include `highest_index`."""
    free_resources = placement.free_resources()
    requests: list[tuple[str, PlacementGroup]] = []
    groups_by_node: dict[str, dict[int, PlacementGroup]] = {}
    try:
        for node, resources in placement.total_resources().items():
            if resources.get("GPU", 0) > highest_index:
                labels = {**(spec.label_selector or {}), placement.NODE_LABEL: node}
                free_gpu_count = int(free_resources.get(node, {}).get("GPU", 0))
                for number in range(free_gpu_count):
                    name = f"raylaunch:{spec.run_id}:gpu:{node}:{number}"
                    group = placement_group([{"GPU": 1}], name=name, bundle_label_selector=[labels])
                    requests.append((node, group))
        if not requests:
            return []

        # Only a task inside a placement group can see which GPU Ray has assigned to it.
        probes = {probe_devices(group, 0, 1, convert=node_indices): (node, group) for node, group in requests}
        finished_probes, _ = ray.wait(list(probes), num_returns=len(probes), timeout=CLAIM_TIMEOUT)
        for reference in finished_probes:
            node, group = probes[reference]
            for gpu_index in ray.get(reference):
                groups_by_node.setdefault(node, {})[gpu_index] = group
    except BaseException:
        _release([group for _, group in requests])
        raise

    # Remove the placement groups that weren't placed in time, or whose GPU index is unknown.
    claimed_ids = {id(group) for groups in groups_by_node.values() for group in groups.values()}
    _release([group for _, group in requests if id(group) not in claimed_ids])
    return [GpuClaim(node, groups) for node, groups in groups_by_node.items()]


def _describe_busy_gpus(spec: RunSpec, indices: tuple[int, ...], claims: list[GpuClaim]) -> str:
    free_gpus_by_node = {claim.node: sorted(claim.groups) for claim in claims}
    names = placement.node_names(placement.all_nodes())
    details = []
    for node, resources in placement.total_resources().items():
        free_gpus = free_gpus_by_node.get(node, [])
        busy_gpus = [index for index in indices if index not in free_gpus]
        if busy_gpus and resources.get("GPU", 0) > max(indices):
            busy_text = ", ".join(map(str, busy_gpus))
            free_text = ", ".join(map(str, free_gpus)) or "none"
            details.append(f"node {names.get(node, node)}: in use by others: GPU {busy_text}; free: {free_text}")

    indices_text = ",".join(map(str, indices))
    required_nodes = plural(spec.bounds.min_units, "node")
    return f"devices='cuda:{indices_text}': not free on {required_nodes}. {'; '.join(details[:10])}"


def _release_when_placed(claims: list[GpuClaim], run_id: str, stop_event: threading.Event) -> None:
    """Release the claims on a node as soon as a bundle of the run is placed there."""
    while any(claim.groups for claim in claims) and not stop_event.wait(POLL_INTERVAL):
        try:
            nodes = placement.nodes_of_run(run_id)
        except Exception:  # noqa: S112 - if Ray never answers, `steer_to_gpus` releases the claims when it exits
            continue
        for claim in claims:
            if claim.node in nodes:
                claim.release()


def _release(groups: list[PlacementGroup]) -> None:
    for group in groups:
        if ray.is_initialized():  # Without a connection, this call would start a new Ray session (Ray 2.60).
            remove_placement_group(group)
