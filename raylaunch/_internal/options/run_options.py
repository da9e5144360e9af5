"""The options of a run, as dataclasses that validate their values.

Every front end (`_api.py`, `raylaunch run`, `elastic_launch` and `ElasticLauncher`) builds these objects in the driver.
Each option is a field with a type, a default and a check. The docstring of `raylaunch.run` describes the meaning of
each option.

The class in which an option is declared determines which processes can see its value:

- `SharedOptions` contains plain data without secrets. These options are copied into a `RunSpec`, which is written to
  the journal and sent to the coordinator and to every node.
- `Options` adds the options that may contain secrets or code. They stay in the driver, unless `WorkerConfig` passes
  them on to the nodes.

To add an option, add a field to one of these classes and a parameter to `run` in `_api.py`.

The constructor of `Options` raises a `ConfigError` that names the invalid option, its value and the allowed values.
This module imports neither Ray nor torch.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import (
    check_callable,
    list_of_strings,
    must,
    option,
    optional,
)
from raylaunch._internal.options.run_spec import AUTO_SPARES, DEFAULT_MAX_RESTARTS, RunSpec, plain
from raylaunch._internal.options.shared_options import SharedOptions, as_bounds, backend_names
from raylaunch._internal.options.spellings import given, spelled, wording
from raylaunch._internal.options.splits import as_split
from raylaunch._internal.options.timeouts import StopLimits, Timeouts
from raylaunch._internal.options.user_env import check_env
from raylaunch._internal.options.user_functions import check_call, check_health_check, check_on_report
from raylaunch._user_paths import local_path

if TYPE_CHECKING:
    from raylaunch._result import Report


def _has_string_keys(arguments: object) -> bool:
    return isinstance(arguments, Mapping) and all(isinstance(name, str) for name in arguments)


def _are_exception_types(items: object) -> bool:
    return isinstance(items, (tuple, list)) and all(
        isinstance(item, type) and issubclass(item, BaseException) for item in items
    )


def _check_args(name: str, args: Any) -> None:
    if not isinstance(args, (tuple, list)):
        raise ConfigError(f"{name}={args!r}: must be a tuple of the positional arguments, such as ({args!r},)")


def _check_datasets(name: str, datasets: Any) -> None:
    # The messages omit the value, because the repr of a dataset may start to read the data.
    if not _has_string_keys(datasets):
        raise ConfigError(f"{name}: must map names to Ray Data's datasets, such as {{'train': dataset}}")
    ray_data = sys.modules.get("ray.data")  # If Ray Data hasn't been imported, no value can be a Dataset.
    for key, source in datasets.items():
        split = as_split(source)
        if ray_data is not None and isinstance(split.dataset, ray_data.Dataset):
            continue
        found = f"is a {type(split.dataset).__name__}"
        if split.transform is not None:
            found = f"the pair's first item {found}"
        elif isinstance(split.dataset, tuple):
            found += f" of ({', '.join(type(item).__name__ for item in split.dataset[:5])})"
        raise ConfigError(
            f"{name}[{key!r}]: must be a ray.data.Dataset or a tuple (dataset, function), but {found}; pass other data"
            " in args"
        )


def _check_runtime_env(name: str, value: Any) -> None:
    if not isinstance(value, Mapping):  # The message omits the value, which may contain secrets.
        raise ConfigError(f"{name}: must be a dictionary, as in Ray, but is a {type(value).__name__}")


def _check_directory(name: str, path: Any) -> None:
    if path == "" or not isinstance(path, (str, os.PathLike)):
        raise ConfigError(f"{given(name, path)}: must be a path")
    if "\0" in str(path):
        raise ConfigError(f"{given(name, path)}: the operating system allows no zero byte")
    if "://" in local_path(str(path)):  # A URL would be treated as a relative path.
        raise ConfigError(f"{given(name, path)}: must be a directory, not a URL; mount the storage on all nodes")


@dataclass(frozen=True, kw_only=True, repr=False)
class Options(SharedOptions):
    """All options of a run.

    The fields that this class adds may contain secrets or code, so they never reach the journal or the coordinator.
    """

    #: The function that each rank calls, or None if the ranks run a script or a program.
    train_fn: Callable[..., Any] | None = field(
        default=None, kw_only=False, metadata={"check": optional(check_callable)}
    )
    args: Sequence[Any] = option(default=(), check=_check_args)
    kwargs: Mapping[str, Any] | None = option(
        default=None, check=optional(must("map argument names to values", _has_string_keys))
    )
    datasets: Mapping[str, Any] | None = option(default=None, check=optional(_check_datasets))
    no_restart_on: Sequence[type[BaseException]] = option(
        default=(), check=must("be a tuple of exception types, such as (ValueError,)", _are_exception_types)
    )
    on_report: Callable[[Report], object] | None = option(default=None, check=optional(check_on_report))
    health_check: Callable[[], Any] | Sequence[str] | None = option(default=None, check=optional(check_health_check))
    env: Mapping[str, str] | None = option(default=None, check=optional(check_env))
    copy_env: Sequence[str] = option(default=("*",), check=list_of_strings("('MY_*',)"))
    runtime_env: Mapping[str, Any] | None = option(default=None, check=optional(_check_runtime_env))
    log_dir: str | os.PathLike[str] | None = option(default=None, check=optional(_check_directory))

    def __post_init__(self) -> None:
        _check_fields(self)
        self._check_sizes()
        self._check_placement()
        self._check_gpus()
        if self.train_fn is not None:
            check_call(self.train_fn, self.args, self.kwargs or {})

    def spec(self, run_id: str) -> RunSpec:
        """Return a `RunSpec` that contains the shared options as plain data, with their defaults resolved."""
        values = {item.name: getattr(self, item.name) for item in fields(SharedOptions)}
        sizes = sorted(set(self.world_sizes or ()))
        default_strategy = "STRICT_SPREAD" if self.workers_per_node else "PACK"
        values.update(
            run_id=run_id,
            health_check=self.health_check is not None,
            has_datasets=bool(self.datasets),
            max_restarts=DEFAULT_MAX_RESTARTS if self.max_restarts == "auto" else self.max_restarts,
            has_default_restarts=self.max_restarts == "auto",
            num_workers=(sizes[0], sizes[-1]) if sizes else self._requested_bounds(),
            world_sizes=sizes or None,
            resources_per_worker=self._resolved_resources(),
            placement_strategy=default_strategy if self.placement_strategy == "auto" else self.placement_strategy,
            label_selector=self.label_selector or None,
            exclude_nodes=[name.strip() for name in self.exclude_nodes],
            backend=self._resolved_backend(),
            spares=AUTO_SPARES if self.spares == "auto" else self.spares,
            timeouts=self.timeouts or Timeouts(),
        )
        return RunSpec(**plain(values), stop_limits=StopLimits.resolve(values["timeouts"]))

    def threads_per_worker(self) -> int:
        """Return the default of OMP_NUM_THREADS, which is the number of CPUs that a worker reserves."""
        return max(1, int(self._resolved_resources().get("CPU", 1)))

    def _given(self, name: str) -> str:
        return given(name, getattr(self, name))

    def _requested_bounds(self) -> tuple[int, ...]:
        """Return the minimum and the maximum number of workers, without regard to `world_sizes`."""
        return as_bounds(1 if self.num_workers == "auto" else self.num_workers)

    def _resolved_resources(self) -> dict[str, float]:
        """Return the resources of one worker, including the defaults and omitting amounts of zero."""
        amounts = {"CPU": 1, "GPU": 1 if self.use_gpu else 0, **(self.resources_per_worker or {})}
        return {name: float(amount) for name, amount in amounts.items() if amount}

    def _resolved_backend(self) -> str | None:
        if self.backend == "auto":
            return "nccl" if self.use_gpu else "gloo"
        return self.backend

    def _check_sizes(self) -> None:
        """Check that every size in `world_sizes` agrees with `workers_per_node` and `num_workers`."""
        argument = self._given("world_sizes")
        minimum, maximum = self._requested_bounds()
        for size in self.world_sizes or ():
            if size % (self.workers_per_node or 1):
                raise ConfigError(
                    f"{argument}: {size} workers don't fill whole nodes; each size must be a multiple of"
                    f" {self.workers_per_node}, because of {self._given('workers_per_node')}"
                )
            if self.num_workers != "auto" and not minimum <= size <= maximum:
                allowed = f"only {minimum}" if minimum == maximum else f"{minimum} to {maximum}"
                raise ConfigError(
                    f"{argument}: has the size {size}, but {self._given('num_workers')} allows {allowed}; remove that"
                    " size, or leave out the bounds, which the listed sizes imply"
                )

    def _check_placement(self) -> None:
        """Check that a worker reserves some resource, and that the other options agree with `workers_per_node`."""
        per_node_argument = self._given("workers_per_node")
        if not self._resolved_resources():
            raise ConfigError(f"{self._given('resources_per_worker')}: a worker must reserve something")
        if self.workers_per_node is None:
            return
        if self.placement_strategy not in ("auto", "STRICT_SPREAD"):
            raise ConfigError(
                f"{self._given('placement_strategy')}: contradicts {per_node_argument}, which implies"
                " 'STRICT_SPREAD' for groups of that many workers; leave out one of the two options"
            )
        if not self.world_sizes and any(number % self.workers_per_node for number in self._requested_bounds()):
            meaning = ", which means one worker" if self.num_workers == "auto" else ""
            raise ConfigError(
                f"{self._given('num_workers')}{meaning}: must be given in multiples of {per_node_argument}"
            )

    def _check_gpus(self) -> None:
        """Check that the number of GPUs per worker agrees with `use_gpu`, the backend and `workers_per_node`."""
        gpus = self._resolved_resources().get("GPU", 0.0)
        backend = self._resolved_backend()
        if bool(gpus) != self.use_gpu:
            problem = (
                "asks for GPUs: also set use_gpu=True"
                if gpus
                else f"asks for no GPU, but {given('use_gpu', True)} does"
            )
            raise ConfigError(f"{self._given('resources_per_worker')} {problem}")
        if not gpus and "nccl" in backend_names(backend or ""):
            raise ConfigError(f"backend={backend!r}: nccl needs use_gpu=True; on CPUs use 'gloo'")

        argument = spelled("resources_per_worker", f"resources_per_worker['GPU']={gpus:g}")
        if gpus > 1 and not (self.virtual_local_rank and gpus.is_integer()):
            raise ConfigError(
                f"{argument}: one worker drives one GPU; several (a whole number) need"
                f" {wording('virtual_local_rank=True', flags='--virtual-local-rank')}"
            )
        if 0 < gpus < 1 and backend not in (None, "gloo"):
            raise ConfigError(
                f"{argument}: workers that share a GPU need backend='gloo' (nccl refuses a GPU given twice)"
            )

        gpus_per_node = gpus * (self.workers_per_node or 1)
        if gpus_per_node > 1 and not gpus_per_node.is_integer():
            raise ConfigError(
                f"{argument}: {self._given('workers_per_node')} makes {gpus_per_node:g} GPUs on each node:"
                " must be a whole number, or at most one"
            )

        # A worker can't use parts of two GPUs, so the workers' shares must fill each GPU of a node exactly.
        if gpus < 1 < gpus_per_node and not math.isclose(1 / gpus, round(1 / gpus)):
            raise ConfigError(
                f"{argument}: with {self._given('workers_per_node')}, some GPUs would have more workers than"
                " they have room for; use a share that divides a GPU evenly, such as 0.5 with an even number of"
                " workers per node"
            )


def _check_fields(options: Options) -> None:
    for option_field in fields(options):
        check = option_field.metadata["check"]
        check(option_field.name, getattr(options, option_field.name))
