"""The validated arguments of a run: `RunSpec`, `Bounds`, `Timeouts`.

`make_spec` checks the arguments before anything is started. It raises a `ConfigError` that names the argument, its
value and what is allowed. The `RunSpec` that it returns is frozen plain data: the journal writes it as JSON, and the
coordinator gets no other information about the run. This module imports only the standard library.
"""

from __future__ import annotations

import functools
import inspect
import math
import numbers
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ParamSpec, TypeVar

from raylaunch.errors import ConfigError

#: Upper limit of a timeout, in seconds (three years): the operating system's timers can hold it.
LONGEST_TIMEOUT = 1e8
#: Upper limit of the minimum of `num_workers`; catches typos.
LARGEST_MINIMUM = 100_000
PLACEMENT_STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
BACKENDS = ("gloo", "nccl", "mpi", "ucc", "xccl")

#: What a run's id may be.
RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

P = ParamSpec("P")
R = TypeVar("R")


def spelling_checked(function: Callable[P, R]) -> Callable[P, R]:
    """Make `function` raise a ConfigError for an unknown argument, with the name of the most similar valid one."""
    signature = inspect.signature(function)
    names = [name for name in signature.parameters if name != "self"]

    @functools.wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> R:
        for name in kwargs:
            if name not in signature.parameters:
                import difflib  # keeps `import raylaunch` fast

                near = difflib.get_close_matches(name, names, n=1, cutoff=0.5)
                hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(names)}"
                raise ConfigError(f"{name}: no such argument; {hint}")
        return function(*args, **kwargs)

    return checked


@dataclass(frozen=True)
class Timeouts:
    """How long each phase of a run may take, in seconds. Training itself has no limit.

    The defaults are choices, not measurements, except where a comment names a source.
    """

    #: How long to wait for room for the minimum; 0: fail at once if there is none. None: 600, but less for the first
    #: start on a cluster that is too small and can't grow.
    placement: float | None = None
    #: From the placement of a worker's bundle until the worker is ready: process start and imports. After promotion,
    #: the time to load the function.
    start: float = 300.0
    #: How long promoted workers may take to join the process group.
    process_group: float = 300.0
    #: How long to wait for more slots once the minimum is ready (torchrun: 30).
    last_call: float = 1.0
    #: How long workers have to stop before they are killed (torchrun: 30; `ray job stop` gives the driver 3).
    stop: float = 10.0
    #: A worker that can't reach its coordinator for this long ends itself. Longer than a coordinator's restart (1.7).
    lease: float = 30.0
    #: The ranks of a node that is unreachable for this long end themselves. One second later the others re-form.
    unreachable: float = 9.0
    #: A worker that sends no heartbeat for this long has failed.
    unresponsive: float = 300.0
    #: A generation in which nothing moves for this long has failed. "auto": 60, or five times the longest pause between
    #: two steps. None: never.
    hang: float | str | None = "auto"
    #: How long a generation runs at least before it is ended in order to grow.
    min_generation_age: float = 10.0

    def __post_init__(self) -> None:
        for item in fields(self):
            value = getattr(self, item.name)
            if (value is None and item.name in ("placement", "hang")) or (value == "auto" and item.name == "hang"):
                continue
            if isinstance(value, bool) or not isinstance(value, (int, float)) or not abs(value) <= LONGEST_TIMEOUT:
                raise ConfigError(f"timeouts.{item.name}={value!r}: must be a finite number of seconds, at most 1e8")
            may_be_zero = item.name in ("placement", "last_call", "stop", "min_generation_age")
            if value < 0 or (value == 0 and not may_be_zero):
                raise ConfigError(f"timeouts.{item.name}={value!r}: must be {'at least' if may_be_zero else 'above'} 0")
            object.__setattr__(self, item.name, float(value))

    @property
    def longest_placement(self) -> float:
        """`placement`, or its longest default."""
        return 600.0 if self.placement is None else self.placement


Timeouts.__init__ = spelling_checked(Timeouts.__init__)  # type: ignore[method-assign]


@dataclass(frozen=True)
class Bounds:
    """`min_workers <= world_size <= max_workers`, in multiples of `unit` (workers_per_node, or 1)."""

    min_workers: int
    max_workers: int
    unit: int = 1

    @property
    def min_units(self) -> int:
        """The minimum, in bundles."""
        return self.min_workers // self.unit

    @property
    def max_units(self) -> int:
        """The maximum, in bundles."""
        return self.max_workers // self.unit


@dataclass(frozen=True)
class RunSpec:
    """The validated settings of one run, as plain data for the journal and the coordinator."""

    run_id: str
    bounds: Bounds
    #: What one worker reserves: amounts by Ray's resource names.
    resources_per_worker: dict[str, float] = field(default_factory=lambda: {"CPU": 1.0})
    placement_strategy: str = "PACK"
    label_selector: dict[str, str] | None = None
    #: Ids, addresses or names of nodes that the run never uses. See `excluded_as`.
    exclude_nodes: tuple[str, ...] = ()
    #: Whether the user's health check runs where a rank has failed.
    health_check: bool = False
    #: The process group's backend; None if train_fn initialises the group itself.
    backend: str | None = "gloo"
    #: How many failures the run survives; -1: any number.
    max_restarts: int = 3
    #: After how many failed generations in a row without a new highest step the run ends; None: never.
    no_progress: int | None = 5
    grow: bool = True
    #: Warm spares per node; -1: "auto", one per slot.
    spares: int = -1
    timeouts: Timeouts = field(default_factory=Timeouts)
    virtual_local_rank: bool = False
    #: The driver's versions, by package name. Every node must have the same.
    versions: dict[str, str] = field(default_factory=dict)

    @property
    def gpus_per_worker(self) -> float:
        """The number of GPUs that one worker reserves."""
        return self.resources_per_worker.get("GPU", 0.0)

    @property
    def bundle_resources(self) -> dict[str, float]:
        """What one bundle reserves."""
        return {name: amount * self.bounds.unit for name, amount in self.resources_per_worker.items()}


def make_spec(
    *,
    num_workers: int | tuple[int, int] = 1,
    use_gpu: bool = False,
    workers_per_node: int | None = None,
    resources_per_worker: Mapping[str, float] | None = None,
    placement_strategy: str = "PACK",
    label_selector: Mapping[str, str] | None = None,
    exclude_nodes: Sequence[str] = (),
    health_check: Callable[[], Any] | Sequence[str] | None = None,
    backend: str | None = "auto",
    max_restarts: int = 3,
    no_progress: int | None = 5,
    grow: bool = True,
    spares: int | str = "auto",
    timeouts: Timeouts | None = None,
    run_id: str | None = None,
    name: str | None = None,
    virtual_local_rank: bool = False,
) -> RunSpec:
    """Check the arguments of `raylaunch.run` and return them as a `RunSpec`. A launcher has a `name`, not a `run_id`.

    Raises `ConfigError`.
    """
    for switch, value in (("use_gpu", use_gpu), ("grow", grow), ("virtual_local_rank", virtual_local_rank)):
        if not isinstance(value, bool):
            raise ConfigError(f"{switch}={value!r}: must be True or False")
    resources = _resources(resources_per_worker, use_gpu)
    chosen = _backend(backend, use_gpu)
    _check_gpus(resources.get("GPU", 0.0), chosen, virtual_local_rank)
    if placement_strategy not in PLACEMENT_STRATEGIES:
        raise ConfigError(
            f"placement_strategy={placement_strategy!r}: must be one of {', '.join(PLACEMENT_STRATEGIES)}"
        )
    if timeouts is not None and not isinstance(timeouts, Timeouts):
        raise ConfigError(f"timeouts={timeouts!r}: must be a raylaunch.Timeouts")
    if workers_per_node is not None and placement_strategy == "STRICT_PACK":
        raise ConfigError(
            f"placement_strategy={placement_strategy!r}: workers_per_node={workers_per_node!r} spreads the workers over"
            " different nodes"
        )
    bounds = _bounds(num_workers, workers_per_node)
    shared = resources.get("GPU", 0.0) * bounds.unit
    if resources.get("GPU", 0.0) < 1 and shared > 1 and not shared.is_integer():
        raise ConfigError(
            f"resources_per_worker['GPU']={resources['GPU']:g}: workers_per_node={workers_per_node} makes"
            f" {shared:g} GPUs on each node: must be a whole number, or at most one"
        )
    return RunSpec(
        run_id=plain(_run_id(run_id, "run_id") if name is None else _run_id(name, "name")),
        bounds=bounds,
        resources_per_worker=plain(resources),
        placement_strategy="STRICT_SPREAD" if workers_per_node is not None else plain(placement_strategy),
        label_selector=plain(_labels(label_selector)),
        exclude_nodes=tuple(plain(_node_names(exclude_nodes))),
        health_check=_has_check(health_check),
        backend=chosen,
        max_restarts=check_max_restarts(max_restarts),
        no_progress=_no_progress(no_progress),
        grow=grow,
        spares=_spares(spares),
        timeouts=Timeouts(**{one.name: getattr(timeouts, one.name) for one in fields(Timeouts) if timeouts}),
        virtual_local_rank=virtual_local_rank,
    )


def plain(value: Any) -> Any:
    """Return a copy with built-in types only. Other processes may be unable to import the user's enums."""
    import json  # keeps `import raylaunch` fast

    return json.loads(json.dumps(value))


def check_max_restarts(max_restarts: Any) -> int:
    """Return `max_restarts` if it is valid. Raises `ConfigError`."""
    if not _is_int(max_restarts) or max_restarts < -1:
        raise ConfigError(f"max_restarts={max_restarts!r}: must be a whole number, at least 0, or -1 for no limit")
    return int(max_restarts)


def _no_progress(generations: Any) -> int | None:
    if generations is None:
        return None
    if not _is_int(generations) or generations < 1:
        raise ConfigError(f"no_progress={generations!r}: must be a whole number of generations, at least 1, or None")
    return int(generations)


def _is_int(value: object) -> bool:
    return isinstance(value, numbers.Integral) and not isinstance(value, bool)


def _bounds(num_workers: Any, workers_per_node: Any) -> Bounds:
    shown = f"num_workers={num_workers!r}"
    pair = num_workers if isinstance(num_workers, (tuple, list)) else (num_workers, num_workers)
    if len(pair) != 2 or not all(_is_int(number) for number in pair):
        raise ConfigError(f"{shown}: must be a whole number, or a pair of them (minimum, maximum)")
    low, high = int(pair[0]), int(pair[1])
    if low < 1:
        raise ConfigError(f"{shown}: must be at least 1")
    if low > LARGEST_MINIMUM:
        raise ConfigError(f"{shown}: the minimum must be at most {LARGEST_MINIMUM}")
    if low > high:
        raise ConfigError(f"{shown}: the minimum is above the maximum; did you mean ({high}, {low})?")
    unit = 1 if workers_per_node is None else workers_per_node
    if not _is_int(unit) or unit < 1:
        raise ConfigError(f"workers_per_node={workers_per_node!r}: must be a whole number, at least 1, or None")
    if low % unit or high % unit:
        raise ConfigError(f"{shown}: must be in multiples of workers_per_node={workers_per_node}")
    return Bounds(low, high, int(unit))


def _resources(given: Any, use_gpu: bool) -> dict[str, float]:
    if given is not None and not isinstance(given, Mapping):
        raise ConfigError(f"resources_per_worker={given!r}: must map resource names to amounts, as {{'CPU': 4}}")
    amounts = dict(given or {})
    for name, amount in amounts.items():
        shown = f"resources_per_worker[{name!r}]={amount!r}"
        if not isinstance(name, str) or not name.strip():
            raise ConfigError(f"{shown}: a resource's name must be a string, and not empty")
        if isinstance(amount, bool) or not isinstance(amount, numbers.Real) or not math.isfinite(amount) or amount < 0:
            raise ConfigError(f"{shown}: must be a number, at least 0")
    if "GPU" in amounts and amounts["GPU"] and not use_gpu:
        raise ConfigError(f"resources_per_worker={given!r} asks for GPUs: also set use_gpu=True")
    amounts.setdefault("CPU", 1)
    if use_gpu:
        amounts.setdefault("GPU", 1)
        if not amounts["GPU"]:
            raise ConfigError(f"resources_per_worker={given!r} asks for no GPU, but use_gpu=True")
    resources = {name: float(amount) for name, amount in amounts.items() if amount}
    if not resources:
        raise ConfigError(f"resources_per_worker={given!r}: a worker must reserve something")
    return resources


def _backend(backend: Any, use_gpu: bool) -> str | None:
    if backend is None:
        return None
    if backend == "auto":
        return "nccl" if use_gpu else "gloo"
    parts = [part.rpartition(":")[2] for part in backend.split(",")] if isinstance(backend, str) else [""]
    if not all(part in BACKENDS for part in parts):
        allowed = ", ".join(repr(name) for name in ("auto", *BACKENDS))
        raise ConfigError(
            f"backend={backend!r}: must be one of {allowed}, a list such as 'cpu:gloo,cuda:nccl', or None"
        )
    if "nccl" in parts and not use_gpu:
        raise ConfigError(f"backend={backend!r}: nccl needs use_gpu=True; on CPUs use 'gloo'")
    return str(plain(backend))


def _check_gpus(gpus: float, backend: str | None, virtual_local_rank: bool) -> None:
    shown = f"resources_per_worker['GPU']={gpus:g}"
    if gpus > 1 and (not virtual_local_rank or not gpus.is_integer()):
        raise ConfigError(f"{shown}: one worker drives one GPU; several (a whole number) need virtual_local_rank=True")
    if 0 < gpus < 1 and backend not in (None, "gloo"):
        raise ConfigError(f"{shown}: workers that share a GPU need backend='gloo' (nccl refuses a GPU given twice)")


def _labels(given: Any) -> dict[str, str] | None:
    if given is None:
        return None
    if not isinstance(given, Mapping) or not all(isinstance(k, str) and isinstance(v, str) for k, v in given.items()):
        raise ConfigError(f"label_selector={given!r}: must map label names to values, all strings")
    return dict(given) or None


def _node_names(given: Any) -> tuple[str, ...]:
    if not isinstance(given, (tuple, list)) or not all(isinstance(name, str) and name.strip() for name in given):
        raise ConfigError(
            f"exclude_nodes={given!r}: must be a list of node ids, addresses or hostnames, as ['10.0.0.7', 'gpu-12']"
        )
    return tuple(name.strip() for name in given)


def excluded_as(names: Sequence[str], node: str, address: str, hostname: str) -> str:
    """Return which of the names in `exclude_nodes` means this node, or "".

    A name may be the node's id or at least its first 8 characters, its address, or its hostname, with or without the
    domain.
    """
    host = hostname.lower()
    for name in names:
        low = name.lower()
        same_host = host in (low, low.partition(".")[0]) or low == host.partition(".")[0]
        if name == address or same_host or (len(name) >= 8 and node.startswith(low)):
            return name
    return ""


def _has_check(given: Any) -> bool:
    command = isinstance(given, (tuple, list)) and given and all(isinstance(part, str) and part for part in given)
    if given is not None and not callable(given) and not command:
        raise ConfigError(
            f"health_check={given!r}: must be a function without arguments, or a command as a list of strings"
        )
    if callable(given):
        _check_signature(given)
    return given is not None


def _check_signature(function: Callable[..., Any]) -> None:
    """Refuse a health check that would fail on every node."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # some builtins have none
        return
    try:
        signature.bind()
    except TypeError as error:
        raise ConfigError(f"health_check={function!r}: must be callable without arguments: {error}") from None
    if inspect.iscoroutinefunction(function):
        raise ConfigError(f"health_check={function!r}: must not be a coroutine function, which would check nothing")


def _spares(spares: Any) -> int:
    if spares == "auto":
        return -1
    if not _is_int(spares) or spares < 0:
        raise ConfigError(f"spares={spares!r}: must be a whole number per node, at least 0, or 'auto'")
    return int(spares)


def describe_resources(resources: Mapping[str, float]) -> str:
    """Return resources as text, such as `{CPU: 1, GPU: 0.5}`."""
    return "{" + ", ".join(f"{name}: {amount:g}" for name, amount in sorted(resources.items()) if amount) + "}"


def count_fitting(wanted: Mapping[str, float], node: Mapping[str, float]) -> int:
    """Return how many times the wanted resources fit on an empty node. Ray counts resources in ten-thousandths."""
    return min(
        int(round(node.get(name, 0.0) * 1e4) // round(amount * 1e4)) for name, amount in wanted.items() if amount
    )


def _run_id(run_id: Any, argument: str) -> str:
    if run_id is None:
        return os.urandom(5).hex()
    if not isinstance(run_id, str) or not RUN_ID.fullmatch(run_id):
        raise ConfigError(
            f"{argument}={run_id!r}: must be 1 to 64 letters, digits, '.', '_' or '-', and begin with a letter or digit"
        )
    return run_id
