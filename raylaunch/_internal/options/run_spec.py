"""The configuration of a run with its defaults resolved, which is written to the journal and sent to every process."""

from __future__ import annotations

import bisect
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from raylaunch._internal.options.checks import is_int
from raylaunch._internal.options.shared_options import SharedOptions
from raylaunch._internal.options.timeouts import (
    DEFAULT_OUTAGE_SECONDS,
    ELASTIC_OUTAGE_SECONDS,
    LONG_OUTAGE_SECONDS,
    StopLimits,
    Timeouts,
    longest_silence,
)

DEFAULT_MAX_RESTARTS = 3
#: `RunSpec.spares` has this value if the user passed `spares="auto"`.
AUTO_SPARES = -1


@dataclass(frozen=True)
class Bounds:
    """The world sizes that a run may have.

    A run grows and shrinks by whole placement group bundles, which this class calls *units*. Its world size is
    therefore a multiple of `unit` between `min_workers` and `max_workers`, inclusive.
    """

    min_workers: int
    max_workers: int
    #: The number of workers in a bundle. It is `workers_per_node` if that option is set.
    unit: int = 1
    #: The sizes listed in the `world_sizes` option, in ascending order. The tuple is empty if that option isn't set.
    listed: tuple[int, ...] = ()

    @property
    def min_units(self) -> int:
        """The number of bundles that the smallest world size needs."""
        return self.min_workers // self.unit

    @property
    def max_units(self) -> int:
        """The number of bundles that the largest world size needs."""
        return self.max_workers // self.unit

    @property
    def sizes(self) -> Sequence[int]:
        """The allowed world sizes, in ascending order."""
        largest = min(self.max_workers, sys.maxsize)  # `len` fails for a longer range.
        return self.listed or range(self.min_workers, largest + 1, self.unit)

    def fitting_units(self, available: int) -> int:
        """Return the number of bundles in the largest allowed world size that fits into `available` bundles.

        If not even the smallest world size fits, the result is `available`.
        """
        if not self.listed or available < self.min_units:
            return min(available, self.max_units)
        available_workers = available * self.unit
        index = bisect.bisect_right(self.listed, available_workers) - 1
        return self.listed[index] // self.unit


@dataclass(frozen=True, kw_only=True)
class RunSpec(SharedOptions):
    """The configuration of a run as the coordinator, the journal and the nodes see it.

    `Options.spec` creates this object from the shared options, with their defaults resolved.
    """

    run_id: str
    #: Whether the user has given a health check.
    health_check: bool = False
    #: Whether the user has left `max_restarts` at its default, so that an exception may end the run at once.
    has_default_restarts: bool = False
    #: Whether the user has given `datasets`.
    has_datasets: bool = False
    #: The versions installed on the driver, by package name. Every node must have the same versions.
    versions: dict[str, str] = field(default_factory=dict)
    #: The glob patterns of the `{latest:GLOB}` placeholders in the script's arguments.
    latest: tuple[str, ...] = ()
    #: A run inside a Ray Tune trial claims bundles from the caller's placement group. These are the indices of the
    #: claimed bundles. The tuple is empty if the run creates its own placement groups.
    claimed_bundles: tuple[int, ...] = ()
    #: The names of the plugins that each process of the run loads.
    plugins: tuple[str, ...] = ()
    stop_limits: StopLimits
    #: Whether the Ray cluster exists for this run or job.
    has_own_ray: bool = False
    #: Whether raylaunch has started that cluster, so that Ray outlasts any outage that the run outlasts.
    has_long_ray_limits: bool = False
    #: Whether the ranks run a script. Messages then also name the flags of `raylaunch run`.
    runs_script: bool = False

    # The following options are declared again, because their resolved values have narrower types.
    num_workers: tuple[int, int] = field()
    #: The allowed sizes in ascending order. The first and the last size equal the bounds in `num_workers`.
    world_sizes: tuple[int, ...] | None = None
    resources_per_worker: dict[str, float] = field()
    max_restarts: int = DEFAULT_MAX_RESTARTS
    exclude_nodes: tuple[str, ...] = ()
    preload: tuple[str, ...] | None = ()
    placement_strategy: str = "PACK"
    #: The number of spares on each node, or `AUTO_SPARES`.
    spares: int = field()
    timeouts: Timeouts = field()

    @property
    def bounds(self) -> Bounds:
        """The world sizes that are allowed."""
        min_workers, max_workers = self.num_workers
        return Bounds(min_workers, max_workers, unit=self.workers_per_node or 1, listed=self.world_sizes or ())

    @property
    def placement_seconds(self) -> float:
        """The number in `timeouts.placement`, or else the limit that "auto" usually means."""
        return self.timeouts.placement if isinstance(self.timeouts.placement, float) else 600.0

    @property
    def unreachable_seconds(self) -> float:
        """The value of `timeouts.unreachable`, or its default. All other limits for outages derive from this value."""
        if self.timeouts.unreachable != "auto":
            return self.timeouts.unreachable
        if self.max_restarts == 0:  # Giving up a node ends the run, so the run waits as long as Ray allows.
            return LONG_OUTAGE_SECONDS if self.has_own_ray else DEFAULT_OUTAGE_SECONDS
        can_go_on_without_node = self.bounds.min_workers < self.bounds.max_workers
        return ELASTIC_OUTAGE_SECONDS if can_go_on_without_node else DEFAULT_OUTAGE_SECONDS

    @property
    def lease_seconds(self) -> float:
        """How long a process of the run waits for an answer from another node. A worker exits after this time."""
        return longest_silence(self.unreachable_seconds)

    @property
    def collective_advice(self) -> str:
        """How the user can allow a longer wait in a collective. Without a backend, the program creates all groups."""
        if self.backend is None:
            return "if the ranks must wait longer, pass a larger timeout to init_process_group or new_group"
        return (
            f"if the ranks must wait longer, increase Timeouts(collective={self.timeouts.collective:g}), or the timeout"
            " argument of a group that the program creates itself"
        )

    def limited_to(self, units: int) -> RunSpec:
        """Return a copy whose world sizes all fit into `units` bundles. The smallest world size must fit."""
        maximum = self.bounds.fitting_units(units) * self.bounds.unit
        sizes = self.world_sizes
        if sizes:
            sizes = tuple(size for size in sizes if size <= maximum)
        return replace(self, num_workers=(self.bounds.min_workers, maximum), world_sizes=sizes)

    @property
    def gpus_per_worker(self) -> float:
        """The number of GPUs that one worker reserves."""
        return self.resources_per_worker.get("GPU", 0.0)

    @property
    def bundle_resources(self) -> dict[str, float]:
        """The Ray resources that one bundle reserves."""
        return {name: amount * self.bounds.unit for name, amount in self.resources_per_worker.items()}


def plain(value: Any) -> Any:
    """Return a copy of an option's value in which enums and subclasses are replaced by their base types.

    Other processes may be unable to import the user's classes, and so couldn't unpickle the original value.
    """
    if isinstance(value, Timeouts):
        return Timeouts(**{item.name: plain(getattr(value, item.name)) for item in fields(Timeouts)})
    if isinstance(value, Mapping):
        return {plain(key): plain(item) for key, item in value.items()}
    if isinstance(value, (tuple, list)):
        return tuple(map(plain, value))
    if isinstance(value, str):
        return str.__str__(value)  # For an enum member, `str(value)` would return the name instead of the value.
    if value is None or isinstance(value, bool):
        return value
    return int(value) if is_int(value) else float(value)
