"""The options of `run` and `Launcher`, each declared once with type, default, check and description.

To add an option, add a field to the class that says who may see it. The signatures and docstrings of `run` and
`Launcher` are generated from the fields (`api.py`), and ElasticLauncher's `run_options` accept them. A flag for
`raylaunch run` is one entry with `passed_on=True` in `torchrun/options.py`.

    SharedOptions   plain data: the coordinator, the journal and every node get it, as `spec.<name>`
    Options         adds what may hold secrets or code, and stays with the driver unless `WorkerConfig` passes it on
    RunOptions      what may differ between the runs of a launcher

Constructing `Options` or `RunOptions` checks them, and raises a `ConfigError` that names the option, its value and what
is allowed. This module imports neither Ray nor torch.
"""

from __future__ import annotations

import bisect
import functools
import inspect
import itertools
import math
import numbers
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, ParamSpec, TypeVar

from raylaunch.core.system.user_env import DEFAULT_COPY_ENV, check_env
from raylaunch.errors import ConfigError

#: Upper limit of a timeout, in seconds (three years): the operating system's timers can hold it.
LONGEST_TIMEOUT = 1e8
#: Upper limit of the minimum of `num_workers`; catches typos.
LARGEST_MINIMUM = 100_000
#: Upper limit of the length of `world_sizes`, which must fit into an environment variable.
MAX_LISTED_SIZES = 4096
PLACEMENT_STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
BACKENDS = ("gloo", "nccl", "mpi", "ucc", "xccl")
#: The syntax of a run id.
RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

P = ParamSpec("P")
R = TypeVar("R")
#: Takes an option's name and value, and raises `ConfigError` if the value is invalid.
Check = Callable[[str, Any], None]


def spelling_checked(function: Callable[P, R], elsewhere: Mapping[str, str] | None = None) -> Callable[P, R]:
    """Make `function` raise a ConfigError for an unknown argument, with the name of the most similar valid one.

    `elsewhere`: the advice for arguments that belong in another place, by name.
    """
    signature = inspect.signature(function)
    names = [name for name in signature.parameters if name != "self"]

    @functools.wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> R:
        for name in kwargs:
            if name not in signature.parameters:
                import difflib  # keeps `import raylaunch` fast

                near = difflib.get_close_matches(name, names, n=1, cutoff=0.5)
                hint = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(names)}"
                raise ConfigError(f"{name}: no such argument; {(elsewhere or {}).get(name, hint)}")
        return function(*args, **kwargs)

    return checked


@dataclass(frozen=True)
class Timeouts:
    """The timeouts of a run's phases, in seconds. Training itself has none.

    The defaults are choices, not measurements, except where a comment names a source.
    """

    #: How long to wait for the minimum's resources; 0: fail if they aren't free. None: 600, but less for the first
    #: start on a cluster that is too small and can't grow.
    placement: float | None = None
    #: From the placement of a worker's bundle until the worker is ready: process start and imports. After promotion,
    #: the time to load the function.
    start: float = 300.0
    #: How long promoted workers may take to join the process group.
    process_group: float = 300.0
    #: How long to wait for more slots once the minimum is ready (torchrun: 30).
    last_call: float = 1.0
    #: The grace period from SIGTERM to SIGKILL (torchrun: 30; `ray job stop` gives the driver 3).
    stop: float = 10.0
    #: A worker that can't reach its coordinator for this long exits. Longer than a coordinator's restart (1.7).
    lease: float = 30.0
    #: The ranks of a node that is unreachable for this long exit. One second later the others re-form.
    unreachable: float = 9.0
    #: A worker that sends no heartbeat for this long has failed.
    unresponsive: float = 300.0
    #: A generation in which all ranks are idle for this long has failed. "auto": it is reported after 60, or five times
    #: the longest pause between two steps, and ended only with proof or after torch's timeout. None: no detection.
    hang: float | str | None = "auto"
    #: The minimum age of a generation before it is restarted to grow.
    min_generation_age: float = 10.0

    def __post_init__(self) -> None:
        for item in fields(self):
            value = getattr(self, item.name)
            if (value is None and item.name in ("placement", "hang")) or (value == "auto" and item.name == "hang"):
                continue
            must, others = f"timeouts.{item.name}={value!r}: must be", ', or "auto" or None' * (item.name == "hang")
            if isinstance(value, bool) or not isinstance(value, (int, float)) or not abs(value) <= LONGEST_TIMEOUT:
                raise ConfigError(f"{must} a finite number of seconds, at most 1e8{others}")
            may_be_zero = item.name in ("placement", "last_call", "stop", "min_generation_age")
            if value < 0 or (value == 0 and not may_be_zero):
                raise ConfigError(f"{must} {'at least' if may_be_zero else 'above'} 0{others}")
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
    #: The only sizes that are allowed, ascending from the minimum to the maximum. Empty: all sizes are allowed.
    listed: tuple[int, ...] = ()

    @property
    def min_units(self) -> int:
        """The minimum, in bundles."""
        return self.min_workers // self.unit

    @property
    def max_units(self) -> int:
        """The maximum, in bundles."""
        return self.max_workers // self.unit

    @property
    def sizes(self) -> Sequence[int]:
        """The allowed world sizes, in ascending order."""
        largest = min(self.max_workers, sys.maxsize)  # `len` fails for a longer range
        return self.listed or range(self.min_workers, largest + 1, self.unit)

    def fitting_units(self, available: int) -> int:
        """Return how many of the available bundles the largest allowed size uses. Below the minimum, that is all."""
        if not self.listed or available < self.min_units:
            return min(available, self.max_units)
        return self.listed[bisect.bisect_right(self.listed, available * self.unit) - 1] // self.unit


def option(default: Any, check: Check, description: str) -> Any:
    """Declare an option, as a dataclass field."""
    return field(default=default, metadata={"check": check, "description": description})


def _must(requirement: str, holds: Callable[[Any], object]) -> Check:
    """Return a check that refuses a value for which `holds` is false, with the message "must <requirement>"."""

    def check(name: str, value: Any) -> None:
        if not holds(value):
            raise ConfigError(f"{name}={value!r}: must {requirement}")

    return check


def _optional(check: Check) -> Check:
    return lambda name, value: None if value is None else check(name, value)


def _one_of(*choices: str) -> Check:
    return _must(f"be one of {', '.join(choices)}", lambda value: value in choices)


def _integer(minimum: int, alternative: str) -> Check:
    return _must(f"be a whole number, at least {minimum}, or {alternative}", lambda n: _is_int(n) and n >= minimum)


def _strings(example: str) -> Check:
    return _must(f"be a list or tuple of strings (none of them empty), as {example}", _are_strings)


def _is_int(value: object) -> bool:
    return isinstance(value, numbers.Integral) and not isinstance(value, bool)


def _are_strings(items: object) -> bool:
    return isinstance(items, (tuple, list)) and all(isinstance(item, str) and item.strip() for item in items)


def _are_labels(labels: object) -> bool:
    return isinstance(labels, Mapping) and all(isinstance(text, str) for text in (*labels, *labels.values()))


def _are_keywords(arguments: object) -> bool:
    return isinstance(arguments, Mapping) and all(isinstance(name, str) for name in arguments)


def _are_exception_types(items: object) -> bool:
    return isinstance(items, (tuple, list)) and all(isinstance(t, type) and issubclass(t, BaseException) for t in items)


_boolean = _must("be True or False", lambda value: isinstance(value, bool))
_identifier = _must(
    "be 1 to 64 letters, digits, '.', '_' or '-', and begin with a letter or digit",
    lambda value: value is None or (isinstance(value, str) and RUN_ID.fullmatch(value)),
)
check_max_restarts = _must("be a whole number, at least 0, or -1 for no limit", lambda n: _is_int(n) and n >= -1)


def _check_num_workers(name: str, value: Any) -> None:
    shown, pair = f"{name}={value!r}", _pair(value)
    if len(pair) != 2 or not all(_is_int(number) for number in pair):
        raise ConfigError(f"{shown}: must be a whole number, or a pair of them (minimum, maximum)")
    low, high = pair
    if min(low, high) < 1:
        raise ConfigError(f"{shown}: must be at least 1")
    if low > LARGEST_MINIMUM:
        raise ConfigError(f"{shown}: the minimum must be at most {LARGEST_MINIMUM}")
    if low > high:
        raise ConfigError(f"{shown}: the minimum is above the maximum; did you mean ({high}, {low})?")


def _check_world_sizes(name: str, value: Any) -> None:
    shown = f"{name}={value!r}"
    is_collection = isinstance(value, (tuple, list, range, set, frozenset))
    sizes = list(itertools.islice(value, MAX_LISTED_SIZES + 1)) if is_collection else []
    if not sizes or not all(_is_int(size) for size in sizes):
        raise ConfigError(f"{shown}: must be a tuple, list or range of one or more whole numbers, as (8, 16, 32)")
    if len(sizes) > MAX_LISTED_SIZES:
        raise ConfigError(f"{name}: must have at most {MAX_LISTED_SIZES} sizes; for any size, use num_workers instead")
    if min(sizes) < 1:
        raise ConfigError(f"{shown}: each size must be at least 1")
    if min(sizes) > LARGEST_MINIMUM:
        raise ConfigError(f"{shown}: the smallest size must be at most {LARGEST_MINIMUM}")


def _pair(num_workers: Any) -> tuple[int, ...]:
    return tuple(num_workers) if isinstance(num_workers, (tuple, list)) else (num_workers, num_workers)


def _check_resources(name: str, amounts: Any) -> None:
    if not isinstance(amounts, Mapping):
        raise ConfigError(f"{name}={amounts!r}: must map resource names to amounts, as {{'CPU': 4}}")
    for resource, amount in amounts.items():
        shown = f"{name}[{resource!r}]={amount!r}"
        if not isinstance(resource, str) or not resource.strip():
            raise ConfigError(f"{shown}: a resource's name must be a string, and not empty")
        if isinstance(amount, bool) or not isinstance(amount, numbers.Real) or not math.isfinite(amount) or amount < 0:
            raise ConfigError(f"{shown}: must be a number, at least 0")


def _check_backend(name: str, backend: Any) -> None:
    if backend != "auto" and not (isinstance(backend, str) and _backend_names(backend) <= set(BACKENDS)):
        allowed = ", ".join(map(repr, ("auto", *BACKENDS)))
        raise ConfigError(f"{name}={backend!r}: must be one of {allowed}, a list such as 'cpu:gloo,cuda:nccl', or None")


def _backend_names(backend: str) -> set[str]:
    return {part.rpartition(":")[2] for part in backend.split(",")}


def _check_health_check(name: str, check: Any) -> None:
    shown = f"{name}={check!r}"
    if isinstance(check, (tuple, list)) and check and all(isinstance(word, str) and word for word in check):
        return
    if not callable(check):
        raise ConfigError(f"{shown}: must be a function without arguments, or a command as a list of strings")
    try:
        signature = _signature(check)
    except (TypeError, ValueError):  # some builtins have no signature
        return
    try:
        signature.bind()
    except TypeError as error:
        raise ConfigError(f"{shown}: must be callable without arguments: {error}") from None
    if inspect.iscoroutinefunction(check):
        raise ConfigError(f"{shown}: must not be a coroutine function, which would check nothing")


def _signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a user's function. Since Python 3.14, its annotations may use undefined names."""
    options: dict[str, Any] = {"follow_wrapped": follow_wrapped}
    if sys.version_info >= (3, 14):
        import annotationlib

        options["annotation_format"] = annotationlib.Format.STRING
    return inspect.signature(function, **options)


def _check_on_report(name: str, callback: Any) -> None:
    _must("be a function that takes a Report", callable)(name, callback)
    if _is(inspect.iscoroutinefunction, callback) or _is(inspect.isgeneratorfunction, callback):
        raise ConfigError(f"{name}={callback!r}: must be an ordinary function; calling this one would run nothing")
    try:
        _signature(callback, follow_wrapped=False).bind(None)
    except ValueError:  # some builtins have no signature
        return
    except TypeError as error:
        raise ConfigError(f"{name}={callback!r}: must take one argument, a Report: {error}") from None


def _check_args(name: str, args: Any) -> None:
    if not isinstance(args, (tuple, list)):
        raise ConfigError(f"{name}={args!r}: must be a tuple of the positional arguments, as ({args!r},)")


def _check_datasets(name: str, datasets: Any) -> None:
    if not _are_keywords(datasets):  # the message leaves out the value: showing a dataset may start to read it
        raise ConfigError(f"{name}: must map names to Ray Data's datasets, as {{'train': dataset}}")
    ray_data = sys.modules.get("ray.data")  # if it is not imported, no value can be a Dataset
    for key, dataset in datasets.items():
        if ray_data is None or not isinstance(dataset, ray_data.Dataset):
            raise ConfigError(
                f"{name}[{key!r}]: must be a ray.data.Dataset, but is a {type(dataset).__name__}; pass other data in"
                " args"
            )


def _check_runtime_env(name: str, value: Any) -> None:
    if not isinstance(value, Mapping):  # the message leaves out the value, which may hold secrets
        raise ConfigError(f"{name}: must be a dictionary, as in Ray, but is a {type(value).__name__}")


def _check_folder(name: str, path: Any) -> None:
    if path == "" or not isinstance(path, (str, os.PathLike)):
        raise ConfigError(f"{name}={path!r}: must be a path")
    if "\0" in str(path):
        raise ConfigError(f"{name}={path!r}: the operating system allows no zero byte")
    if "://" in str(path):  # it would become a folder below the working directory
        raise ConfigError(f"{name}={path!r}: must be a folder, not a URL; mount the storage on all nodes")


class _DefaultNumber(int):
    """A default that can be told from the same number given by the user."""


#: `world_sizes` replaces this default, but may contradict an explicit `num_workers=1`.
_DEFAULT_NUM_WORKERS = _DefaultNumber(1)


@dataclass(frozen=True, kw_only=True)
class SharedOptions:
    """The options that every process may see. Their values must be plain data without secrets."""

    num_workers: int | tuple[int, int] = option(
        _DEFAULT_NUM_WORKERS, _check_num_workers, "the number of ranks; (minimum, maximum) for an elastic run."
    )
    world_sizes: Sequence[int] | None = option(
        None,
        _optional(_check_world_sizes),
        "the only numbers of ranks that an elastic run may have, such as (8, 16, 32). The group forms with the largest"
        " size that fits, and grows only when a larger size fits. `num_workers` can then be left out; if it is given,"
        " all sizes must be within it.",
    )
    use_gpu: bool = option(False, _boolean, "whether each worker gets a GPU.")
    workers_per_node: int | None = option(
        None,
        _optional(_integer(1, "None")),
        "how many workers to place on each node; the run then grows and shrinks by whole nodes.",
    )
    resources_per_worker: Mapping[str, float] | None = option(
        None,
        _optional(_check_resources),
        "what each worker reserves, as in Ray; by default one CPU, and one GPU with `use_gpu`.",
    )
    placement_strategy: str = option(
        "PACK",
        _one_of(*PLACEMENT_STRATEGIES),
        "how Ray places the minimum: PACK, SPREAD, STRICT_PACK or STRICT_SPREAD.",
    )
    label_selector: Mapping[str, str] | None = option(
        None,
        _optional(_must("map label names to values, all strings", _are_labels)),
        "Ray labels that the nodes must have.",
    )
    topology_label: str | None = option(
        None,
        _optional(_must("be the name of a node label, as 'ray.io/gpu-domain'", lambda name: _are_strings([name]))),
        "a Ray label that names each node's rack or NVLink domain; nodes with the same value get neighbouring ranks.",
    )
    exclude_nodes: Sequence[str] = option(
        (),
        _strings("['10.0.0.7', 'gpu-12']"),
        "nodes that are never used: their ids (at least 8 characters), addresses or hostnames.",
    )
    backend: str | None = option(
        "auto",
        _optional(_check_backend),
        'the backend of the process group that is initialised before `train_fn` is called. "auto": nccl on GPUs, gloo'
        " on CPUs. None: no process group, for frameworks that initialise it themselves.",
    )
    no_progress: int | None = option(
        5,
        _optional(_integer(1, "None")),
        "the run ends after this many failed generations in a row without a new highest step, even if `max_restarts`"
        " allows more; None: never. Needs a program that reports its steps.",
    )
    grow: bool = option(True, _boolean, "whether a running group is re-formed to use new resources, up to the maximum.")
    spares: int | str = option(
        "auto",
        _must("be a whole number per node, at least 0, or 'auto'", lambda n: n >= 0 if _is_int(n) else n == "auto"),
        'the number of warm spare processes per node, which make recoveries fast. "auto": one per worker.',
    )
    preload: Sequence[str] = option(
        ("torch",), _strings("('torch',)"), "modules that workers import in advance, before they become ranks."
    )
    timeouts: Timeouts | None = option(
        None,
        _optional(_must("be a raylaunch.Timeouts", lambda value: isinstance(value, Timeouts))),
        "the timeouts of the run's phases.",
    )
    virtual_local_rank: bool = option(
        False, _boolean, "whether each worker sees only its own GPU, as device 0, with LOCAL_RANK=0."
    )
    isolation: str = option(
        "actor",
        _one_of("actor", "process"),
        '"actor": each rank is a Ray actor. "process": it is a plain process that isn\'t connected to Ray.',
    )


@dataclass(frozen=True, kw_only=True)
class RunSpec(SharedOptions):
    """All that the coordinator and the journal know about a run: the shared options, resolved by `Options.spec`."""

    run_id: str
    #: -1: any number. The spec of a launcher has no budget of its own.
    max_restarts: int
    #: Whether the user has given a health check.
    health_check: bool = False
    #: The driver's versions, by package name. Every node must have the same.
    versions: dict[str, str] = field(default_factory=dict)
    #: The patterns of the command's `{latest:GLOB}` placeholders.
    latest: tuple[str, ...] = ()
    #: For each of the run's bundles, its index in the caller's placement group. Empty: the run has its own groups.
    borrowed: tuple[int, ...] = ()
    #: The names of the plugins that each process of the run loads.
    plugins: tuple[str, ...] = ()

    # Shared options whose type is narrower once they are resolved.
    num_workers: tuple[int, int] = field()
    #: In ascending order. The first and the last size are `num_workers`.
    world_sizes: tuple[int, ...] | None = None
    resources_per_worker: dict[str, float] = field()
    #: -1: "auto".
    spares: int = field()
    timeouts: Timeouts = field()

    @property
    def bounds(self) -> Bounds:
        """The world sizes that are allowed."""
        return Bounds(*self.num_workers, self.workers_per_node or 1, self.world_sizes or ())

    def limited_to(self, units: int) -> RunSpec:
        """Return the spec without the world sizes that need more than this many bundles, which hold the minimum."""
        maximum = self.bounds.fitting_units(units) * self.bounds.unit
        sizes = self.world_sizes and tuple(size for size in self.world_sizes if size <= maximum)
        return replace(self, num_workers=(self.bounds.min_workers, maximum), world_sizes=sizes)

    @property
    def gpus_per_worker(self) -> float:
        """The number of GPUs that one worker reserves."""
        return self.resources_per_worker.get("GPU", 0.0)

    @property
    def bundle_resources(self) -> dict[str, float]:
        """What one bundle reserves."""
        return {name: amount * self.bounds.unit for name, amount in self.resources_per_worker.items()}


@dataclass(frozen=True, kw_only=True, repr=False)
class Options(SharedOptions):
    """The options that `run` and `Launcher` have in common. Those declared here never reach journal or coordinator."""

    health_check: Callable[[], Any] | Sequence[str] | None = option(
        None,
        _optional(_check_health_check),
        "a function without arguments, or a command. It runs where a rank has failed, before another rank starts there."
        " If it returns False, raises or exits with a code other than 0, the node is no longer used.",
    )
    env: Mapping[str, str] | None = option(None, _optional(check_env), "environment variables for the workers.")
    copy_env: Sequence[str] = option(
        DEFAULT_COPY_ENV, _strings("('MY_*',)"), "patterns of the driver's environment variables that the workers get."
    )
    runtime_env: Mapping[str, Any] | None = option(
        None, _optional(_check_runtime_env), "Ray's runtime_env for the workers."
    )
    log_dir: str | os.PathLike[str] | None = option(
        None,
        _optional(_check_folder),
        "where to create the run's log folder, which is named after the run id and has the journal and the ranks'"
        " output; by default in Ray's session log folder. The driver's console shows it too, for up to 16 ranks.",
    )

    def __post_init__(self) -> None:
        _check_fields(self)
        self._check_sizes()
        self._check_placement()
        self._check_gpus()

    def spec(self, run_id: str, max_restarts: int = 0) -> RunSpec:
        """Return the shared options as plain data, with "auto" and the defaults that depend on others resolved."""
        values = {item.name: getattr(self, item.name) for item in fields(SharedOptions)}
        sizes = sorted(set(self.world_sizes or ()))
        values.update(
            run_id=run_id,
            max_restarts=max_restarts,
            health_check=self.health_check is not None,
            num_workers=(sizes[0], sizes[-1]) if sizes else _pair(self.num_workers),
            world_sizes=sizes or None,
            resources_per_worker=self._resources(),
            placement_strategy=self.placement_strategy if self.workers_per_node is None else "STRICT_SPREAD",
            label_selector=self.label_selector or None,
            exclude_nodes=[name.strip() for name in self.exclude_nodes],
            backend=self._backend(),
            spares=-1 if self.spares == "auto" else self.spares,
            timeouts=self.timeouts or Timeouts(),
        )
        return RunSpec(**plain(values))

    def _resources(self) -> dict[str, float]:
        amounts = {"CPU": 1, "GPU": int(self.use_gpu), **(self.resources_per_worker or {})}
        return {name: float(amount) for name, amount in amounts.items() if amount}

    def _backend(self) -> str | None:
        if self.backend == "auto":
            return "nccl" if self.use_gpu else "gloo"
        return self.backend

    def _check_sizes(self) -> None:
        """Refuse a listed world size that the run could never have."""
        shown = f"world_sizes={self.world_sizes!r}"
        minimum, maximum = _pair(self.num_workers)
        has_bounds = not isinstance(self.num_workers, _DefaultNumber)
        for size in self.world_sizes or ():
            if size % (self.workers_per_node or 1):
                raise ConfigError(
                    f"{shown}: {size} workers don't fill whole nodes; each size must be a multiple of"
                    f" workers_per_node={self.workers_per_node} (--nproc-per-node)"
                )
            if has_bounds and not minimum <= size <= maximum:
                allowed = f"only {minimum}" if minimum == maximum else f"{minimum} to {maximum}"
                raise ConfigError(
                    f"{shown}: has the size {size}, but num_workers (--num-workers, or --nnodes times --nproc-per-node)"
                    f" allows {allowed}; remove that size, or leave out the bounds, which the listed sizes imply"
                )

    def _check_placement(self) -> None:
        per_node = f"workers_per_node={self.workers_per_node}"
        if not self._resources():
            raise ConfigError(f"resources_per_worker={self.resources_per_worker!r}: a worker must reserve something")
        if self.workers_per_node is None:
            return
        if self.placement_strategy == "STRICT_PACK":
            raise ConfigError(f"placement_strategy='STRICT_PACK': {per_node} spreads the workers over different nodes")
        if not self.world_sizes and any(number % self.workers_per_node for number in _pair(self.num_workers)):
            raise ConfigError(f"num_workers={self.num_workers!r}: must be in multiples of {per_node}")

    def _check_gpus(self) -> None:
        gpus, backend = self._resources().get("GPU", 0.0), self._backend()
        if bool(gpus) != self.use_gpu:
            problem = "asks for GPUs: also set use_gpu=True" if gpus else "asks for no GPU, but use_gpu=True"
            raise ConfigError(f"resources_per_worker={self.resources_per_worker!r} {problem}")
        if not gpus and "nccl" in _backend_names(backend or ""):
            raise ConfigError(f"backend={backend!r}: nccl needs use_gpu=True; on CPUs use 'gloo'")
        shown = f"resources_per_worker['GPU']={gpus:g}"
        if gpus > 1 and not (self.virtual_local_rank and gpus.is_integer()):
            raise ConfigError(
                f"{shown}: one worker drives one GPU; several (a whole number) need virtual_local_rank=True"
                " (--virtual-local-rank)"
            )
        if 0 < gpus < 1 and backend not in (None, "gloo"):
            raise ConfigError(f"{shown}: workers that share a GPU need backend='gloo' (nccl refuses a GPU given twice)")
        per_node = gpus * (self.workers_per_node or 1)
        if per_node > 1 and not per_node.is_integer():
            raise ConfigError(
                f"{shown}: workers_per_node={self.workers_per_node} makes {per_node:g} GPUs on each node: must be a"
                " whole number, or at most one"
            )


@dataclass(frozen=True, kw_only=True, repr=False)
class RunOptions:
    """The function of one run, and how its failures are treated: the arguments of `Launcher.run`."""

    train_fn: Callable[..., Any] = field(
        kw_only=False,
        metadata={
            "check": _must("be callable", callable),
            "description": "the function to call on each worker's main thread. It must be importable on the workers,"
            " or defined in `__main__`.",
        },
    )
    args: Sequence[Any] = option(
        (),
        _check_args,
        "its positional arguments, the same on every rank. ObjectRefs are passed on as ObjectRefs.",
    )
    kwargs: Mapping[str, Any] | None = option(
        None,
        _optional(_must("map argument names to values", _are_keywords)),
        "its keyword arguments.",
    )
    datasets: Mapping[str, Any] | None = option(
        None,
        _optional(_check_datasets),
        "Ray Data's datasets by name. Each generation's ranks get equal shards of them from `Context.dataset_shard`.",
    )
    max_restarts: int = option(
        3,
        check_max_restarts,
        "how many restarts are allowed without progress; -1 for any number. A new highest step, reported by `State` or"
        " `Context.progress`, renews this budget. If no steps are reported, it is the limit for the whole run. A lost"
        " node is one failure. Growth and drained nodes don't count.",
    )
    no_retry: Sequence[type[BaseException]] = option(
        (),
        _must("be a tuple of exception types, as (ValueError,)", _are_exception_types),
        "exception types that end the run at once.",
    )
    on_report: Callable[[Any], object] | None = option(
        None,
        _optional(_check_on_report),
        "a function that is called with a `Report` for each call of `Context.report`, in the caller's thread. An"
        " exception in it stops the run, and reaches the caller.",
    )

    def __post_init__(self) -> None:
        _check_fields(self)
        self._check_call()

    def _check_call(self) -> None:
        """Refuse a call that would fail on every rank, or do nothing."""
        from raylaunch.core.pickling.pickled_call import function_name  # keeps `import raylaunch` fast

        fn, name = self.train_fn, function_name(self.train_fn)
        if type(fn).__module__ == "ray.remote_function":  # without importing Ray
            raise ConfigError(f"train_fn={name}: is a Ray task; pass the function without `ray.remote`")
        if _is(inspect.iscoroutinefunction, fn):
            called = name if inspect.isfunction(fn) else "train_fn"  # a method, a partial or an object has no such name
            wrapped = f"lambda *args, **kwargs: asyncio.run({called}(*args, **kwargs))"
            raise ConfigError(f"train_fn={name}: is a coroutine function; pass `{wrapped}`")
        if _is(inspect.isgeneratorfunction, fn) or _is(inspect.isasyncgenfunction, fn):
            raise ConfigError(f"train_fn={name}: is a generator function; calling it would run nothing")
        try:
            # The wrapper's own signature, not the wrapped function's: hydra.main's wrapper takes no arguments.
            signature = _signature(fn, follow_wrapped=False)
        except (TypeError, ValueError):  # some builtins have no signature
            return
        try:
            signature.bind(*self.args, **(self.kwargs or {}))
        except TypeError as error:
            raise ConfigError(f"args, kwargs: don't fit train_fn, which is {name}{signature}: {error}") from None


@dataclass(frozen=True, kw_only=True, repr=False)
class RunArguments(Options, RunOptions):
    """The arguments of `raylaunch.run`."""

    run_id: str | None = option(None, _identifier, "the run's id; by default a random one.")

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_call()


@dataclass(frozen=True, kw_only=True, repr=False)
class LauncherArguments(Options):
    """The arguments of `raylaunch.Launcher`."""

    name: str | None = option(
        None,
        _identifier,
        "the launcher's name in the cluster; by default a random one. Its runs have the ids `name-1`, `name-2`, ...",
    )


def _check_fields(options: Options | RunOptions) -> None:
    for item in fields(options):
        item.metadata["check"](item.name, getattr(options, item.name))


def _is(kind: Callable[[Any], bool], fn: Any) -> bool:
    """Whether a function, or an object's `__call__`, is of this kind."""
    return kind(fn) or kind(getattr(type(fn), "__call__", None))  # noqa: B004 - inspected, not called


def plain(value: Any) -> Any:
    """Return a copy without the user's enums and subclasses, which other processes may be unable to import."""
    if isinstance(value, Timeouts):
        return Timeouts(**{item.name: plain(getattr(value, item.name)) for item in fields(Timeouts)})
    if isinstance(value, Mapping):
        return {plain(key): plain(item) for key, item in value.items()}
    if isinstance(value, (tuple, list)):
        return tuple(map(plain, value))
    if isinstance(value, str):
        return str.__str__(value)  # `str` would return an enum's name
    if value is None or isinstance(value, bool):
        return value
    return int(value) if _is_int(value) else float(value)


def random_id() -> str:
    """Return an id for a run or a launcher that the user hasn't named."""
    return os.urandom(5).hex()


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


def describe_resources(resources: Mapping[str, float]) -> str:
    """Return resources as text, such as `{CPU: 1, GPU: 0.5}`."""
    return "{" + ", ".join(f"{name}: {amount:g}" for name, amount in sorted(resources.items()) if amount) + "}"


def count_fitting(wanted: Mapping[str, float], node: Mapping[str, float]) -> int:
    """Return how many times the wanted resources fit on an empty node. Ray counts resources in ten-thousandths."""
    return min(
        int(round(node.get(name, 0.0) * 1e4) // round(amount * 1e4)) for name, amount in wanted.items() if amount
    )
