"""Makes Ray reserve GPUs with given indices for a run's bundles, the same on every node.

Ray 2.60 always assigns the lowest free indices of a node. So this module reserves all free GPUs of a node one by one,
releases the wanted ones, and holds the others until a bundle of the run is placed there. In between, another job may
take a wanted GPU. A rank that gets other GPUs than the wanted ones reports an error.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import ray
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group

from raylaunch.core.driver import placement
from raylaunch.core.node.gpu_probe import probe_devices
from raylaunch.errors import ConfigError, short_id
from raylaunch.options import Options, RunSpec

#: How long Ray may take to reserve the free GPUs and to report their indices, in seconds.
CLAIM_SECONDS = 30.0
#: How long to wait for wanted GPUs that are in use, and the pause between two attempts, in seconds.
SETTLE_SECONDS = 3.0
AGAIN_SECONDS = 0.5
#: How often to check where the run's bundles are placed, in seconds. Ray only notifies their owner.
POLL_INTERVAL = 0.25
#: Timeout for joining the polling thread, in seconds.
END_SECONDS = 10.0


@dataclass(frozen=True)
class Claim:
    """The reserved GPUs of one node: one placement group for each GPU, by index."""

    node: str
    groups: dict[int, PlacementGroup]

    def release(self) -> None:
        """Release all of them."""
        _release(list(self.groups.values()))
        self.groups.clear()


@contextmanager
def chosen_gpus(options: Options, run_id: str, indices: tuple[int, ...]) -> Iterator[Options]:
    """Reserve the wanted GPUs for the duration of the block. Yields options that select the nodes that have them.

    Nodes that join later are not used.

    Raises:
        ConfigError: the wanted GPUs are in use on too many nodes.
    """
    spec = options.spec(run_id)
    if placement.NODE_LABEL in (spec.label_selector or {}):
        raise ConfigError(
            f"label_selector={spec.label_selector!r}: must not contain {placement.NODE_LABEL} if `devices` has GPU"
            " indices, because the nodes are selected by their free GPUs"
        )
    claims, fitting = _claim_fitting(spec, indices)
    over = threading.Event()
    releaser = threading.Thread(
        target=_release_when_placed, args=(claims, spec.run_id, over), name="raylaunch-gpus", daemon=True
    )
    try:
        if len(fitting) < spec.bounds.min_units:
            raise ConfigError(_refusal(spec, indices, claims))
        chosen = fitting[: spec.bounds.max_units]
        for claim in claims:
            if claim in chosen:
                _release([claim.groups.pop(index) for index in indices])
            else:
                claim.release()
        labels = {**(spec.label_selector or {}), placement.NODE_LABEL: f"in({','.join(one.node for one in chosen)})"}
        releaser.start()
        limited = spec.limited_to(len(chosen))
        yield replace(options, label_selector=labels, num_workers=limited.num_workers, world_sizes=limited.world_sizes)
    finally:
        over.set()
        if releaser.ident is not None:
            releaser.join(END_SECONDS)
        for claim in claims:
            claim.release()


def _claim_fitting(spec: RunSpec, indices: tuple[int, ...]) -> tuple[list[Claim], list[Claim]]:
    """Reserve free GPUs. Return the claims of all nodes, and of those that have all wanted GPUs.

    It tries again for `SETTLE_SECONDS`: Ray 2.60 reports freed GPUs some tenths of a second late.
    """
    until = time.monotonic() + SETTLE_SECONDS
    able = sum(node.get("GPU", 0) > max(indices) for node in placement.total_resources().values())
    wanted = max(spec.bounds.min_units, min(spec.bounds.max_units, able))
    while True:
        claims = _claim_all(spec, max(indices))
        fitting = [claim for claim in claims if set(indices) <= claim.groups.keys()]
        if len(fitting) >= wanted or time.monotonic() > until:
            return claims, fitting
        for claim in claims:
            claim.release()
        time.sleep(AGAIN_SECONDS)


def _claim_all(spec: RunSpec, highest: int) -> list[Claim]:
    """Reserve every free GPU on the nodes that have the wanted indices."""
    available = placement.free_resources()
    wanted: list[tuple[str, PlacementGroup]] = []
    found: dict[str, dict[int, PlacementGroup]] = {}
    try:
        for node, resources in placement.total_resources().items():
            if resources.get("GPU", 0) > highest:
                labels = {**(spec.label_selector or {}), placement.NODE_LABEL: node}
                for number in range(int(available.get(node, {}).get("GPU", 0))):
                    name = f"raylaunch:{spec.run_id}:gpu:{node}:{number}"
                    wanted.append((node, placement_group([{"GPU": 1}], name=name, bundle_label_selector=[labels])))
        if not wanted:
            return []
        probes = {probe_devices(group, 0, 1): (node, group) for node, group in wanted}
        ready, _ = ray.wait(list(probes), num_returns=len(probes), timeout=CLAIM_SECONDS)
        for reference in ready:
            node, group = probes[reference]
            devices = ray.get(reference)
            if len(devices) == 1 and devices[0].isdigit():
                found.setdefault(node, {})[int(devices[0])] = group
    except BaseException:
        _release([group for _, group in wanted])
        raise
    kept = {id(group) for groups in found.values() for group in groups.values()}
    _release([group for _, group in wanted if id(group) not in kept])
    return [Claim(node, groups) for node, groups in found.items()]


def _refusal(spec: RunSpec, indices: tuple[int, ...], claims: list[Claim]) -> str:
    free = {claim.node: sorted(claim.groups) for claim in claims}
    lines = []
    for node, resources in placement.total_resources().items():
        missing = [index for index in indices if index not in free.get(node, [])]
        if missing and resources.get("GPU", 0) > max(indices):
            which, there = ", ".join(map(str, missing)), ", ".join(map(str, free.get(node, []))) or "none"
            lines.append(f"node {short_id(node)}: in use by others: GPU {which}; free: {there}")
    nodes = spec.bounds.min_units
    problem = f"devices='cuda:{','.join(map(str, indices))}': not free on {nodes} node{'s' * (nodes != 1)}. "
    return problem + "; ".join(lines[:10])


def _release_when_placed(claims: list[Claim], run_id: str, over: threading.Event) -> None:
    """Release the claims on a node as soon as a bundle of the run is placed there."""
    while any(claim.groups for claim in claims) and not over.wait(POLL_INTERVAL):
        try:
            nodes = placement.nodes_of_run(run_id)
        except Exception:  # noqa: S112 - Ray doesn't answer: the end of the block releases everything
            continue
        for claim in claims:
            if claim.node in nodes:
                claim.release()


def _release(groups: list[PlacementGroup]) -> None:
    for group in groups:
        if ray.is_initialized():  # otherwise Ray 2.60 would start a new session
            remove_placement_group(group)
