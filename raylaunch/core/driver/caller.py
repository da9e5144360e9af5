"""The Ray task or actor that starts a run: what it holds, and the bundles that it has reserved for the run's workers.

A Tune trial runs in the first bundle of a placement group, and Ray schedules its children in that group
(`placement_group_capture_child_tasks`). If the free bundles of such a group hold the minimum, the run *borrows* them:
it requests no group of its own, and removes none. `session.py` decides that once; `executor.py` hands the bundles out.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import ray
from ray.util.placement_group import PlacementGroup, placement_group_table

from raylaunch import ray_private
from raylaunch.core.coordinator.actor import actor_name
from raylaunch.core.driver import placement
from raylaunch.core.protocol.commands import Command, RequestBundles, StartWorker
from raylaunch.options import RunSpec, count_fitting, describe_resources

logger = logging.getLogger("raylaunch")

#: How long to wait for bundles that seem to be in use, and the pause between two checks, in seconds. Ray 2.60 reports
#: changes of free resources some tenths of a second late, such as the end of the previous run.
SETTLE_SECONDS = 3.0
AGAIN_SECONDS = 0.1
#: Poll interval for a bundle that is lost or on an unwanted node, in seconds.
POLL_INTERVAL = 1.0
#: The namespace in Ray's key-value store that says which run has borrowed a bundle.
CLAIMS = "raylaunch-bundles"

Resources = Mapping[str, float]


@dataclass(frozen=True)
class Caller:
    """The task or actor that has started a run. A driver holds nothing."""

    #: What Ray has assigned to it.
    held: Resources = field(default_factory=dict)
    #: Its placement group, and the resources of that group's bundles by index.
    group: PlacementGroup | None = None
    bundles: Mapping[int, Resources] = field(default_factory=dict)
    #: Whether Ray schedules its children in that group. Otherwise the bundles may be meant for others.
    captures: bool = False

    @classmethod
    def current(cls) -> Caller:
        """Return the caller. Ray 2.60 knows a task's placement group only on the task's own thread."""
        if not ray_private.in_worker():
            return cls()
        context, group = ray.get_runtime_context(), ray.util.get_current_placement_group()
        bundles = {} if group is None else placement_group_table(group)["bundles"]
        captures = bool(context.should_capture_child_tasks_in_placement_group)
        return cls(context.get_assigned_resources(), group, bundles, captures)

    def borrow(self, spec: RunSpec) -> RunSpec:
        """Return `spec` with the bundles that the run borrows, and a maximum that they hold; or unchanged.

        The run's coordinator must exist: other runs leave the bundles alone as long as it does.
        """
        bounds, total = spec.bounds, _sum(list(self.bundles.values()))
        left = {name: amount - self.held.get(name, 0.0) for name, amount in total.items()}
        pinned = placement.NODE_LABEL in (
            spec.label_selector or {}
        )  # as by `elastic/gpu_indices.py`, to GPUs outside of it
        if self.group is None or not self.captures or pinned:
            return spec
        if count_fitting(spec.bundle_resources, left) < bounds.min_units:
            return spec
        prefix, suitable = f"{self.group.id.hex()}:", placement.suitable_nodes(spec)
        free = self._free_bundles(self.group, prefix, spec.run_id)
        nodes = {index: node for index, node in enumerate(placement.nodes_of(self.group)) if node in suitable}
        places: list[int] = []
        for index, count in Counter(fitting_places(spec, self.bundles, free, nodes)).items():
            key = f"{prefix}{index}".encode()
            if len(places) < bounds.max_units and ray_private.put_new(key, spec.run_id.encode(), CLAIMS):
                places += [index] * min(count, bounds.max_units - len(places))
        if len(places) < bounds.min_units:
            self.delete_claims(spec.run_id)
            return spec
        limited = spec.limited_to(len(places))
        most = limited.bounds.max_workers
        level = logging.WARNING if most < bounds.max_workers else logging.INFO
        logger.log(
            level, "%s uses its caller's placement group, which has room for %d of its workers", spec.run_id, most
        )
        return replace(limited, borrowed=tuple(places[: limited.bounds.max_units]))

    def delete_claims(self, run_id: str) -> None:
        """Delete a run's claims. Those of a run whose caller was killed are deleted by the group's next run."""
        assert self.group is not None, "only bundles of a group are claimed"
        with contextlib.suppress(Exception):  # the run's result matters more, if Ray's GCS is gone
            for key in ray_private.keys(f"{self.group.id.hex()}:".encode(), CLAIMS):
                if ray_private.get(key, CLAIMS) == run_id.encode():
                    ray_private.delete(key, CLAIMS)

    def _free_bundles(self, group: PlacementGroup, prefix: str, run_id: str) -> dict[int, Resources]:
        """Return the free resources of the bundles that no other run has borrowed. Waits until Ray is up to date."""
        until = time.monotonic() + SETTLE_SECONDS
        while True:
            claimed, available = _claimed(prefix, run_id), ray.available_resources()
            free: dict[int, Resources] = {  # under the names that Ray 2.60 gives to a bundle's resources
                index: {name: available.get(f"{name}_group_{index}_{group.id.hex()}", 0.0) for name in bundle}
                for index, bundle in self.bundles.items()
                if index not in claimed
            }
            if _sum([*free.values(), self.held]) == _sum(list(self.bundles.values())) or time.monotonic() > until:
                return free
            time.sleep(AGAIN_SECONDS)

    def own_cpus(self) -> float:
        """Return the CPUs that the caller holds outside of any placement group."""
        return self.held.get("CPU", 0.0) if self.group is None else 0.0

    def describe(self, spec: RunSpec, free: Resources) -> str:
        """Return what the caller holds of the resources that the run waits for, with a remedy; or ''."""
        if spec.borrowed:
            return "the run uses only its caller's placement group, and waits for bundles on lost or unusable nodes"
        wanted, units = spec.bundle_resources, spec.bounds.min_units
        scarce = {name for name, amount in wanted.items() if free.get(name, 0.0) < amount * units} or set(wanted)
        held = self.held if self.group is None else _sum(list(self.bundles.values()))
        if not any(held.get(name) for name in scarce):
            return ""
        if self.group is None:
            return (
                f"the task or actor that has started this run itself holds {describe_resources(held)}, which the"
                " workers can't use: give it num_cpus=0 and no GPUs, because workers reserve their own resources"
            )
        text = f"the caller's own placement group holds {describe_resources(held)}, but the run can't use it: "
        if not self.captures:
            return f"{text}schedule the caller with placement_group_capture_child_tasks=True, or outside of the group"
        return (
            f"{text}besides the caller's {describe_resources(self.held)}, it needs free bundles for {units} x"
            f" {describe_resources(wanted)} on suitable nodes. For a Tune trial, reserve {_factory(spec)}"
        )


def _factory(spec: RunSpec) -> str:
    """Return the code with which a Tune trial reserves bundles for the run's minimum."""
    units, strategy = spec.bounds.min_units, spec.placement_strategy
    workers = f"[{spec.bundle_resources}] * {units}"
    if units == 1 or strategy == "PACK":
        return f"tune.PlacementGroupFactory([{{'CPU': 1}}] + {workers})"
    # The strategy would also apply to a bundle of the trial, which would then need a node of its own or room on theirs.
    return f"tune.PlacementGroupFactory([{{}}] + {workers}, strategy={strategy!r})"


def fitting_places(
    spec: RunSpec, bundles: Mapping[int, Resources], free: Mapping[int, Resources], nodes: Mapping[int, str]
) -> list[int]:
    """Return a bundle's index for each of the run's bundles that fits into it. `nodes`: of the bundles to consider."""
    wanted, by_node = spec.bundle_resources, dict[str, list[int]]()
    for index, node in nodes.items():
        # Ray doesn't say which of a bundle's several GPUs a part of it has.
        if "GPU" not in wanted or bundles[index].get("GPU", 0.0) <= max(1.0, wanted["GPU"]):
            by_node.setdefault(node, []).extend([index] * count_fitting(wanted, free.get(index, {})))
    if spec.placement_strategy == "STRICT_PACK":
        return max(by_node.values(), key=len, default=[])
    most = 1 if spec.placement_strategy == "STRICT_SPREAD" else None
    return [index for places in by_node.values() for index in places[:most]]


def _claimed(prefix: str, run_id: str) -> set[int]:
    """Return the bundles that other runs have borrowed, and delete the claims of runs that have ended."""
    claims = {key: ray_private.get(key, CLAIMS) or b"" for key in ray_private.keys(prefix.encode(), CLAIMS)}
    living = {actor["name"] for actor in ray.util.list_named_actors(True)} - {actor_name(run_id)}
    ended = {key for key, holder in claims.items() if actor_name(holder.decode()) not in living}
    for key in ended:
        ray_private.delete(key, CLAIMS)
    return {int(key.removeprefix(prefix.encode())) for key in claims.keys() - ended}


def _sum(parts: Sequence[Resources]) -> dict[str, float]:
    """Add resources up, with Ray's precision."""
    total = {name: round(sum(part.get(name, 0.0) for part in parts), 4) for name in set().union(*parts)}
    return {name: amount for name, amount in total.items() if amount}


class BorrowedBundles:
    """Serves the coordinator's requests for groups from the caller's bundles. Runs on the driver's loop."""

    def __init__(self, group: PlacementGroup, places: Sequence[int]) -> None:
        self._group = group
        self._free = list(places)
        #: For each of the coordinator's groups, the indices of its bundles in the caller's group.
        self._taken: dict[int, list[int]] = {}

    async def take(self, request: RequestBundles) -> PlacementGroup:
        """Wait until enough bundles on the wanted nodes are free, and take them. Returns the caller's group."""
        while True:
            nodes = await self._nodes()
            allowed = set(request.only_nodes or nodes) - {"", *request.avoid_nodes}
            found = [index for index in self._free if nodes[index] in allowed][: request.bundles]
            if len(found) == request.bundles:
                for index in found:
                    self._free.remove(index)
                self._taken[request.group] = found
                return self._group
            await asyncio.sleep(POLL_INTERVAL)

    def give_back(self, number: int) -> None:
        """Make the bundles of one of the coordinator's groups available to its later requests."""
        self._free += self._taken.pop(number, ())

    def translate(self, command: Command) -> Command:
        """Return a command for an agent, with the index that its bundle has in the caller's group."""
        if isinstance(command, StartWorker):
            return replace(command, bundle=self._taken[command.group][command.bundle])
        return command

    async def placed(self, number: int) -> tuple[str, ...]:
        """Wait until the bundles of one of the coordinator's groups have nodes, and return these.

        `ready()` would also wait for the lost bundles of its other groups.
        """
        indices = self._taken[number]
        while True:
            nodes = await self._nodes()
            if all(nodes[index] for index in indices):
                return tuple(nodes[index] for index in indices)
            await asyncio.sleep(POLL_INTERVAL)

    async def _nodes(self) -> tuple[str, ...]:
        if not ray.is_initialized():  # otherwise Ray 2.60 would start a new session
            raise ConnectionError("the connection to Ray is closed")
        return await asyncio.get_running_loop().run_in_executor(None, placement.nodes_of, self._group)
