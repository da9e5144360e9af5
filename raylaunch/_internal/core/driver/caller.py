"""Supports runs that are started from inside a Ray task or actor, which this module calls the *caller*.

The typical caller is a Ray Tune trial. Tune reserves a placement group for each trial, runs the trial in the first
bundle, and expects the trial's workers to use the other bundles (`placement_group_capture_child_tasks`). If the run
requested placement groups of its own, it would reserve the resources twice.

So if the run's minimum size fits into the free bundles of the caller's placement group, the run *claims* these
bundles, and neither creates nor removes any placement group. The driver makes this choice once, by calling
`Caller.claim`. The `Executor` then serves the coordinator's requests from `ClaimedBundles`.

Several runs may share a placement group. Each run therefore records its claims in Ray's key-value store. The key is
"<placement group id>:<bundle index>", and the value is the run id. A claim is valid while the run's coordinator exists.

A task or an actor may also start the driver as a subprocess, such as `raylaunch run`. Ray treats that process as a
separate job, and only the user knows whether the parent's resources are meant for the run. So such a run claims
nothing, but names its parent if resources are lacking.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import ray
import ray.exceptions
from ray.util.placement_group import PlacementGroup, placement_group_table

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.coordinator.actor import coordinated_runs
from raylaunch._internal.core.driver import discovery, placement
from raylaunch._internal.core.protocol.commands import Command, RequestBundles, StartWorker
from raylaunch._internal.core.system import procfs
from raylaunch._internal.core.system.background import log_errors
from raylaunch._internal.options.resources import count_fitting, describe_resources
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.private_apis import ray_private

logger = logging.getLogger("raylaunch")

#: How long to wait for bundles that appear to be in use, and how often to check them, in seconds. Ray 2.60 reports
#: freed resources, for example after the previous run, with a delay of a few tenths of a second.
SETTLE_TIMEOUT = 3.0
SETTLE_POLL_INTERVAL = 0.1
#: Poll interval for a bundle that is lost or on an unwanted node, in seconds.
POLL_INTERVAL = 1.0
#: The namespace of the claims in Ray's key-value store.
CLAIMS_NAMESPACE = "raylaunch-bundles"

Resources = Mapping[str, float]


@dataclass(frozen=True)
class Caller:
    """The Ray task, actor or job that has started a run. For a plain driver, all fields have their defaults."""

    #: The resources that Ray has assigned to the caller itself.
    resources: Resources = field(default_factory=dict)
    #: The placement group in which the caller runs.
    group: PlacementGroup | None = None
    #: The resources of each bundle in the placement group, by bundle index.
    bundles: Mapping[int, Resources] = field(default_factory=dict)
    #: Whether Ray schedules the caller's child tasks in the placement group. If not, the bundles may be meant for other
    #: work, and the run doesn't claim them.
    captures_child_tasks: bool = False
    #: Whether `resources` belong to the entry point of a Ray job, as with --entrypoint-num-cpus.
    is_job: bool = False
    #: Whether the driver is a subprocess of the calling task or actor.
    is_parent: bool = False
    #: Whether Ray tells what the caller holds. Ray 2.60 reports a task's resources only to the task itself.
    has_known_resources: bool = True

    @classmethod
    def current(cls) -> Caller:
        """Return the current caller. Ray 2.60 only reports the placement group on the task's own thread."""
        if not ray_private.in_worker():
            resources = ray_private.job_resources()
            return cls._parent() if resources is None else cls(resources=resources, is_job=True)

        context = ray.get_runtime_context()
        group = ray.util.get_current_placement_group()
        bundles = {} if group is None else placement_group_table(group)["bundles"]
        return cls(
            resources=context.get_assigned_resources(),
            group=group,
            bundles=bundles,
            captures_child_tasks=bool(context.should_capture_child_tasks_in_placement_group),
        )

    @classmethod
    def _parent(cls) -> Caller:
        """Return the task or actor of this cluster from which this process descends, or else a plain driver."""
        ancestors = set(procfs.ancestors())
        session_name = ray.get_runtime_context().get_session_name()
        for raylet in discovery.raylets():
            if raylet.process.pid in ancestors and raylet.ray_session_dir.endswith(session_name):
                actor = ray_private.find_actor(raylet.node_id, ancestors)
                resources, group_id = actor or ({}, b"")
                if group_id:
                    bundles = placement_group_table(PlacementGroup(ray.PlacementGroupID(group_id)))["bundles"]
                    resources = _sum_resources(list(bundles.values()))
                return cls(resources=resources, is_parent=True, has_known_resources=actor is not None)
        return cls()

    def claim(self, spec: RunSpec) -> RunSpec:
        """Try to claim bundles from the caller's placement group, and return the updated spec.

        On success, `claimed_bundles` contains the bundle indices, and the run's maximum size is reduced to fit them.
        Otherwise `spec` is returned unchanged. The run's coordinator must already exist, because it keeps the claims
        valid.
        """
        # `elastic/_gpu_indices.py` pins a run to nodes in order to use particular GPUs outside the placement group.
        is_pinned_to_nodes = placement.NODE_LABEL in (spec.label_selector or {})
        if self.group is None or not self.captures_child_tasks or is_pinned_to_nodes:
            return spec

        bounds = spec.bounds
        group_resources = self._group_resources()
        unused_resources = {name: amount - self.resources.get(name, 0.0) for name, amount in group_resources.items()}
        if count_fitting(spec.bundle_resources, unused_resources) < bounds.min_units:
            return spec

        indices = self._claim_bundles(self.group, spec)
        if len(indices) < bounds.min_units:
            self.delete_claims(spec.run_id)
            return spec

        limited_spec = spec.limited_to(len(indices))
        max_workers = limited_spec.bounds.max_workers
        level = logging.WARNING if max_workers < bounds.max_workers else logging.INFO
        logger.log(
            level,
            "%s uses its caller's placement group, which fits %d/%d workers",
            spec.run_id,
            max_workers,
            bounds.max_workers,
        )
        return replace(limited_spec, claimed_bundles=tuple(indices[: limited_spec.bounds.max_units]))

    def _claim_bundles(self, group: PlacementGroup, spec: RunSpec) -> list[int]:
        """Claim free bundles up to the run's maximum size, and return their indices.

        A claimed bundle may be larger than the bundles that the run requests. Its index appears once for each requested
        bundle that it will hold.
        """
        prefix = f"{group.id.hex()}:"
        suitable_nodes = placement.suitable_nodes(spec)
        free_resources = self._free_bundles(group, prefix, spec.run_id)
        nodes = {index: node for index, node in enumerate(placement.nodes_of(group)) if node in suitable_nodes}
        capacities = Counter(usable_bundle_indices(spec, self.bundles, free_resources, nodes))

        indices: list[int] = []
        for index, capacity in capacities.items():
            missing_count = spec.bounds.max_units - len(indices)
            if missing_count <= 0:
                break
            key = f"{prefix}{index}".encode()
            is_claimed = ray_private.put_if_absent(key, spec.run_id.encode(), CLAIMS_NAMESPACE)
            if is_claimed:
                indices += [index] * min(capacity, missing_count)
        return indices

    def _group_resources(self) -> dict[str, float]:
        return _sum_resources(list(self.bundles.values()))

    def delete_claims(self, run_id: str) -> None:
        """Delete a run's claims. If the caller is killed first, the next run in the placement group deletes them."""
        assert self.group is not None, "only a caller with a placement group has claims"
        with log_errors("release the bundles of the caller's placement group"):
            for key in ray_private.keys(f"{self.group.id.hex()}:".encode(), CLAIMS_NAMESPACE):
                if ray_private.get(key, CLAIMS_NAMESPACE) == run_id.encode():
                    ray_private.delete(key, CLAIMS_NAMESPACE)

    def _free_bundles(self, group: PlacementGroup, prefix: str, run_id: str) -> dict[int, Resources]:
        """Return the free resources of each bundle that no other run has claimed.

        Ray's figures may be stale. If anyone but the caller appears to use the placement group, this method waits up to
        `SETTLE_TIMEOUT` for the resources to become free.
        """
        for _ in Deadline(SETTLE_TIMEOUT).polls(SETTLE_POLL_INTERVAL):
            claimed_indices = _bundles_claimed_by_others(prefix, run_id)
            cluster_resources = ray.available_resources()
            free_by_bundle: dict[int, Resources] = {}
            for index, bundle in self.bundles.items():
                if index not in claimed_indices:
                    suffix = f"_group_{index}_{group.id.hex()}"  # This is how Ray 2.60 names a bundle's resources.
                    free_by_bundle[index] = {name: cluster_resources.get(name + suffix, 0.0) for name in bundle}

            is_only_used_by_caller = (
                _sum_resources([*free_by_bundle.values(), self.resources]) == self._group_resources()
            )
            if is_only_used_by_caller:
                break
        return free_by_bundle

    def holds_any(self, resources: Resources) -> bool:
        """Return whether the caller or its placement group has reserved any of these kinds of resource.

        Such a caller may wait for itself, and several such callers may wait for each other.
        """
        reserved_resources = self.resources if self.group is None else self._group_resources()
        is_reserved = any(amount and reserved_resources.get(name) for name, amount in resources.items())
        return is_reserved or not self.has_known_resources

    def cpus_outside_placement_group(self) -> float:
        """Return the number of CPUs that a calling task or actor has reserved, or 0 if it runs in a placement group."""
        return self.resources.get("CPU", 0.0) if self.group is None and not (self.is_job or self.is_parent) else 0.0

    def describe(self, spec: RunSpec, free_resources: Resources) -> str | None:
        """Return advice for the user if the caller has reserved resources that the run lacks, and None otherwise."""
        if spec.claimed_bundles:
            return "the run uses only its caller's placement group, and waits for bundles on lost or unusable nodes"

        bundle = spec.bundle_resources
        bundle_count = spec.bounds.min_units
        scarce_names = {
            name for name, amount in bundle.items() if free_resources.get(name, 0.0) < amount * bundle_count
        }
        if not scarce_names:
            # The cluster-wide totals suffice, so they don't reveal which resource is scarce. Consider all of them.
            scarce_names = set(bundle)

        reserved_resources = self.resources if self.group is None else self._group_resources()
        if self.has_known_resources and not any(reserved_resources.get(name) for name in scarce_names):
            return None

        reservation = describe_resources(reserved_resources)
        if self.is_parent:
            holder = "the Ray task that has started this process may itself hold resources"
            if self.has_known_resources:
                holder = f"the Tune trial or Ray actor that has started this process itself holds {reservation}"
            return (
                f"{holder}, which the workers can't use. To train on that parent's own CPUs and GPUs, as torchrun does,"
                " pass --standalone to `raylaunch run` or `raylaunch wrap`, or set RAY_ADDRESS=local for this process"
            )
        if self.is_job:
            return (
                f"the entry point of this job itself holds {reservation}, which the workers can't use: submit jobs"
                " without --entrypoint-num-cpus and similar options, because workers reserve their own resources"
            )
        if self.group is None:
            return (
                f"the task or actor that has started this run itself holds {reservation}, which the"
                " workers can't use: give it num_cpus=0 and no GPUs, because workers reserve their own resources"
            )
        text = f"the caller's own placement group holds {reservation}, but the run can't use it: "
        if not self.captures_child_tasks:
            return f"{text}schedule the caller with placement_group_capture_child_tasks=True, or outside of the group"
        return (
            f"{text}besides the caller's {describe_resources(self.resources)}, it needs free bundles for"
            f" {bundle_count} x {describe_resources(bundle)} on suitable nodes."
            f" For a Tune trial, reserve {_tune_factory_code(spec)}"
        )


def _tune_factory_code(spec: RunSpec) -> str:
    """Return the code with which a Tune trial reserves bundles for the run's minimum number of workers."""
    bundle_count = spec.bounds.min_units
    strategy = spec.placement_strategy
    workers = f"[{spec.bundle_resources}] * {bundle_count}"
    if bundle_count == 1 or strategy == "PACK":
        return f"tune.PlacementGroupFactory([{{'CPU': 1}}] + {workers})"
    # The trial's own bundle is left empty. Otherwise the strategy would apply to that bundle too, and would require
    # either an extra node or extra capacity on the workers' node.
    return f"tune.PlacementGroupFactory([{{}}] + {workers}, strategy={strategy!r})"


def usable_bundle_indices(
    spec: RunSpec, bundles: Mapping[int, Resources], free: Mapping[int, Resources], nodes: Mapping[int, str]
) -> list[int]:
    """Return the indices of the caller's bundles that the run can use.

    One of the caller's bundles may be large enough for several of the run's bundles. Its index is then repeated.

    Args:
        spec: The run's specification.
        bundles: The total resources of each of the caller's bundles, by index.
        free: The free resources of each bundle, by index.
        nodes: The node of each bundle, by index. Bundles that are missing here aren't used.
    """
    request = spec.bundle_resources
    indices_by_node: dict[str, list[int]] = {}
    for index, node in nodes.items():
        # A bundle with several GPUs can't be split, because Ray doesn't report which GPUs belong to which part.
        would_split_gpus = "GPU" in request and bundles[index].get("GPU", 0.0) > max(1.0, request["GPU"])
        if not would_split_gpus:
            capacity = count_fitting(request, free.get(index, {}))
            indices_by_node.setdefault(node, []).extend([index] * capacity)

    if spec.placement_strategy == "STRICT_PACK":
        return max(indices_by_node.values(), key=len, default=[])
    if spec.placement_strategy == "STRICT_SPREAD":
        return [indices[0] for indices in indices_by_node.values() if indices]
    return [index for indices in indices_by_node.values() for index in indices]


def _bundles_claimed_by_others(prefix: str, run_id: str) -> set[int]:
    """Return the indices of the bundles that other runs have claimed, and delete stale claims."""
    claims = {
        key: ray_private.get(key, CLAIMS_NAMESPACE) or b""
        for key in ray_private.keys(prefix.encode(), CLAIMS_NAMESPACE)
    }
    other_runs = coordinated_runs() - {run_id}  # A claim with this run's id was left by an earlier run with that id.

    claimed_indices = set()
    for key, claiming_run in claims.items():
        if claiming_run.decode() in other_runs:
            claimed_indices.add(int(key.removeprefix(prefix.encode())))
        else:
            ray_private.delete(key, CLAIMS_NAMESPACE)
    return claimed_indices


def _sum_resources(parts: Sequence[Resources]) -> dict[str, float]:
    """Add up resources, round the totals to Ray's precision of four decimals, and omit totals of zero."""
    totals = {}
    for name in set().union(*parts):
        amount = round(sum(part.get(name, 0.0) for part in parts), 4)
        if amount:
            totals[name] = amount
    return totals


class ClaimedBundles:
    """Serves the coordinator's requests for placement groups from the caller's bundles, on the driver loop.

    The coordinator requests and releases placement groups as usual. Each of these groups is in fact a subset of the
    bundles in the caller's placement group.
    """

    def __init__(self, group: PlacementGroup, indices: Sequence[int]) -> None:
        self._group = group
        self._free_indices = list(indices)
        #: The indices of the caller's bundles that make up each of the coordinator's groups, by group id.
        self._indices_by_group: dict[int, list[int]] = {}

    async def take(self, request: RequestBundles) -> PlacementGroup:
        """Wait for enough free bundles, assign them to a request, and return the caller's placement group."""
        while True:
            nodes = await self._bundle_nodes()
            allowed_nodes = set(request.only_nodes or nodes) - {placement.NO_NODE, *request.avoid_nodes}
            candidates = [index for index in self._free_indices if nodes[index] in allowed_nodes]
            indices = candidates[: request.bundles]
            if len(indices) == request.bundles:
                for index in indices:
                    self._free_indices.remove(index)
                self._indices_by_group[request.group] = indices
                return self._group
            await asyncio.sleep(POLL_INTERVAL)

    def give_back(self, group_id: int) -> None:
        """Make the bundles that were assigned to a group id available to later requests."""
        self._free_indices += self._indices_by_group.pop(group_id, ())

    def translate(self, command: Command) -> Command:
        """Convert the bundle index of a `StartWorker` command to an index into the caller's placement group."""
        if isinstance(command, StartWorker):
            return replace(command, bundle=self._indices_by_group[command.group][command.bundle])
        return command

    async def wait_for_nodes(self, group_id: int) -> tuple[str, ...]:
        """Wait until all bundles that are assigned to a group id are placed, and return their nodes.

        `PlacementGroup.ready()` isn't suitable, because it would wait for all of the caller's bundles.
        """
        indices = self._indices_by_group[group_id]
        while True:
            nodes = await self._bundle_nodes()
            if all(nodes[index] for index in indices):
                return tuple(nodes[index] for index in indices)
            await asyncio.sleep(POLL_INTERVAL)

    async def _bundle_nodes(self) -> tuple[str, ...]:
        return await asyncio.get_running_loop().run_in_executor(None, placement.nodes_of, self._group)


def raise_if_cancelled() -> None:
    """Raise `TaskCancelledError` if this code runs in an actor task that has been cancelled.

    Ordinary tasks need no such check, because Ray raises `KeyboardInterrupt` in them.
    """
    cancelled = False
    if ray.is_initialized():  # Ray 2.60 would reinitialize itself after a shutdown.
        context = ray.get_runtime_context()
        with contextlib.suppress(RuntimeError):  # `is_canceled` isn't supported in a driver or in an async actor.
            cancelled = context.is_canceled() and context.get_actor_id() is not None
    if cancelled:
        raise ray.exceptions.TaskCancelledError
