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
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import check_integer, is_int
from raylaunch._internal.options.splits import as_split
from raylaunch._internal.options.user_env import check_env
from raylaunch._internal.text import function_name, spelling_hint
from raylaunch._user_paths import local_path

if TYPE_CHECKING:
    from raylaunch._result import Report

#: The longest allowed timeout, in seconds (about three years). Much larger values would overflow system timers.
LONGEST_TIMEOUT = 1e8
#: A run may require at most this many workers in order to start. A larger minimum is almost certainly a typo.
LARGEST_MINIMUM = 100_000
#: The maximum length of `world_sizes`. The list must fit into an environment variable.
MAX_LISTED_SIZES = 4096
#: The default of `timeouts.save` in seconds.
DEFAULT_SAVE_SECONDS = 600.0
#: Whether a stop of this process's runs waits for a save if `timeouts.save` has its default. The pytest plugin
#: clears it.
stop_awaits_save = True
DEFAULT_MAX_RESTARTS = 3
#: `RunSpec.spares` has this value if the user passed `spares="auto"`.
AUTO_SPARES = -1
PLACEMENT_STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")
BACKENDS = ("gloo", "nccl", "mpi", "ucc", "xccl")
#: The values of `numa_binding` (torch 2.13's AffinityMode).
AFFINITY_MODES = ("node", "socket", "exclusive", "core-complex")
#: The clouds whose preemption notices `plugins/spot/` can read.
SPOT_CLOUDS = ("aws", "gcp", "azure")
#: The defaults of `timeouts.unreachable` in seconds (ADR 57). The long limit is below NCCL's default timeout of 600 s.
#: With its default settings, Ray 2.60 declares a silent node dead after about a minute, and a cut-off node must
#: have killed its ranks by then.
ELASTIC_OUTAGE_SECONDS = 9.0
DEFAULT_OUTAGE_SECONDS = 50.0
LONG_OUTAGE_SECONDS = 300.0
#: A test compares these values with `own_ray.outage_variables`, which the coordinator can't import.
OUTAGE_ADVICE = (
    "To raise Ray's limit, set these variables on all nodes before Ray starts: RAY_health_check_timeout_ms=86000"
    " RAY_grpc_client_keepalive_timeout_ms=430000 RAY_gcs_rpc_server_reconnect_timeout_s=430"
    " RAY_subscriber_timeout_ms=430000"
)
#: The shortest lease in seconds. A busy node may stall for many seconds, and so may the coordinator.
MIN_LEASE_SECONDS = 50.0
#: After its lease has expired, a worker tries for this many seconds more, because it may merely have been suspended.
LEASE_RETRY_SECONDS = 10.0
#: The longest pause between two retransmissions of Linux's TCP, in seconds.
MAX_RETRANSMISSION_SECONDS = 120.0
#: A silent worker is first reported after this many seconds, or after half of `timeouts.unresponsive` if that is less.
SILENT_WORKER_SECONDS = 30.0
#: The values other than numbers that fields of `Timeouts` accept, and how an error describes those values.
_SPECIAL_TIMEOUTS = {"placement": ("auto", None), "unreachable": ("auto",), "hang": ("auto", None)}
_TIMEOUT_ADVICE = {
    "placement": ', or "auto", or None for no limit',
    "unreachable": ', or "auto". The wait always has a limit, because Ray itself gives up a silent node',
    "hang": ', or "auto", or None to disable hang detection',
}
#: The syntax of a run id.
RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

P = ParamSpec("P")
R = TypeVar("R")
#: A function that receives the name and the value of an option, and raises `ConfigError` if the value is invalid.
Check = Callable[[str, Any], object]


def with_argument_hints(function: Callable[P, R], advice: Mapping[str, str] | None = None) -> Callable[P, R]:
    """Wrap a function so that an unknown keyword argument raises a `ConfigError` that suggests a similar name.

    Args:
        function: The function to wrap.
        advice: Hints for arguments that belong to a different function, by argument name. Such a hint is shown instead
            of a similar name.
    """
    signature = inspect.signature(function)
    valid_names = [name for name in signature.parameters if name != "self"]

    def hint_for(name: str) -> str:

        if advice is not None and name in advice:
            return advice[name]
        return spelling_hint(name, valid_names, plural_noun="arguments")

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        for name in kwargs:
            if name not in signature.parameters:
                raise ConfigError(f"{name}: no such argument; {hint_for(name)}")
        return function(*args, **kwargs)

    return wrapper


@dataclass(frozen=True, kw_only=True)
class Timeouts:
    """The timeouts of a run, in seconds. There is no timeout for training itself.

    Unless stated otherwise, the defaults are based on judgment rather than on measurements.

    Example:
        Wait up to an hour for resources, and restart after ten minutes without progress::

            timeouts = raylaunch.Timeouts(placement=3600, hang=600)
            raylaunch.run(train, num_workers=8, timeouts=timeouts)

    Raises:
        ConfigError: A value isn't a number between 0 and 1e8. Only `placement`, `last_call`, `save`, `shutdown` and
            `min_generation_age` may be 0. Only `placement` and `hang` may be None.
    """

    #: How long to wait for the resources of the minimum number of workers. With 0, the run fails unless the resources
    #: are free. With None, there is no limit.
    #:
    #: With "auto", the limit depends on the cluster. If the cluster is large enough but busy with other jobs, the run
    #: waits indefinitely. In other cases, the run waits for 600 s, except that a new run gives up sooner if the cluster
    #: is too small and can't grow.
    placement: float | Literal["auto"] | None = "auto"
    #: How long a worker may take to start its process and import its modules, once its resources are reserved. The same
    #: timeout applies again to loading the training function, and to joining the process group. Later waits in that
    #: group are limited by `collective`.
    start: float = 300.0
    #: How long to wait for additional workers once the minimum number is ready. torchrun waits 30 s. Unless the
    #: value is 0, a run also waits during its first 10 s for workers that are already starting.
    last_call: float = 1.0
    #: How long a stop or a planned change waits for a checkpoint, if the program can save on request, for example with
    #: a `State` that has a `path`. The ranks never get less time than `shutdown`.
    #:
    #: In a Ray job, a stopped run allows at least the time in Ray's environment variable RAY_JOB_STOP_WAIT_TIME_S.
    #: `ray job stop` kills the job after that time regardless of this timeout, so increase the variable if saving takes
    #: longer.
    save: float = DEFAULT_SAVE_SECONDS
    #: How long the ranks may take to exit after raylaunch sends them SIGTERM, or after a stop for which no save is
    #: expected. Ranks that remain are then killed with SIGKILL. A program that saves in its own signal handler must
    #: finish within this time.
    shutdown: float = 10.0
    #: How long the run waits for a node that can't be reached over the network. The node's ranks then exit, and one
    #: second later the run treats the node as lost.
    #:
    #: With "auto", the timeout is 50 s, or 9 s for an elastic run, which can continue without the node. With
    #: `max_restarts=0`, a lost node ends the run, so the default is instead 300 s on a cluster that raylaunch has
    #: started, and 50 s on other clusters. The wait always has a limit, because Ray itself gives up a silent node.
    unreachable: float | Literal["auto"] = "auto"
    #: A worker is considered failed if it sends no heartbeat for this long, although its node answers.
    unresponsive: float = 300.0
    #: A generation is considered hung, and fails, if all of its ranks are idle for this long. With "auto", raylaunch
    #: warns once the ranks have been idle for five times the longest pause between two steps, but for at least 60 s. It
    #: kills the ranks only if the hang is certain (for example, the ranks are in mismatched collectives), or when
    #: torch's own timeout has expired. None disables hang detection.
    hang: float | Literal["auto"] | None = "auto"
    #: How long a rank's non-daemon threads and `atexit` handlers may run after the training function has returned.
    exit: float = 3600.0
    #: How long a generation must have run before it may be replaced by a larger generation.
    min_generation_age: float = 10.0
    #: How long a rank waits for its peers in the process group that raylaunch creates, for example at a barrier. The
    #: default is Ray Train's. A group that the program creates, also with `new_group`, has its own `timeout` argument.
    collective: float = 1800.0

    def __post_init__(self) -> None:
        for timeout_field in fields(self):
            name = timeout_field.name
            value = getattr(self, name)
            if value not in _SPECIAL_TIMEOUTS.get(name, ()):
                _check_timeout(name, value)
                object.__setattr__(self, name, float(value))


Timeouts.__init__ = with_argument_hints(Timeouts.__init__)  # type: ignore[method-assign]


@dataclass(frozen=True, kw_only=True)
class StopLimits:
    """How long ranks may take to save and exit, in seconds, given the timeouts and the driver's surroundings."""

    #: How long a stop waits for ranks that won't save. In a Ray job, that is never less than Ray would wait.
    exit_seconds: float
    #: How long a requested save may take.
    save_seconds: float
    #: How long a stop may last. This equals `save_seconds`, except in a test.
    longest_stop_seconds: float
    #: The time from the signal of `ray job stop` until Ray kills the driver, or None outside a Ray job.
    job_seconds: int | None

    @classmethod
    def resolve(cls, timeouts: Timeouts, *, job_seconds: int | None = None, awaits_save: bool = True) -> StopLimits:
        """Return the limits for `timeouts.save` and `timeouts.shutdown`."""
        exit_seconds = max(timeouts.shutdown, job_seconds or 0)
        save_seconds = max(timeouts.save, exit_seconds)
        return cls(
            exit_seconds=exit_seconds,
            save_seconds=save_seconds,
            longest_stop_seconds=save_seconds if awaits_save else exit_seconds,
            job_seconds=job_seconds,
        )


def silent_worker_seconds(timeouts: Timeouts) -> float:
    """Return the silence in seconds after which a ready spare is replaced, and the user is warned about a rank."""
    return min(SILENT_WORKER_SECONDS, timeouts.unresponsive / 2)


def longest_silence(outage_seconds: float) -> float:
    """Return for how many seconds an outage of the given length can silence a connection, with a margin.

    TCP doubles its pause after each lost packet. So when the outage ends, the next attempt may be as far away as the
    outage was long.
    """
    backoff_seconds = min(outage_seconds, MAX_RETRANSMISSION_SECONDS)
    return max(MIN_LEASE_SECONDS, outage_seconds + backoff_seconds + LEASE_RETRY_SECONDS)


def _check_timeout(name: str, value: Any) -> None:
    argument = f"timeouts.{name}={value!r}"
    alternatives = _TIMEOUT_ADVICE.get(name, "")

    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    is_in_range = is_number and abs(value) <= LONGEST_TIMEOUT
    if not is_in_range:
        raise ConfigError(f"{argument}: must be a finite number of seconds, at most 1e8{alternatives}")

    may_be_zero = name in ("placement", "last_call", "save", "shutdown", "min_generation_age")
    if may_be_zero and value < 0:
        raise ConfigError(f"{argument}: must be at least 0")
    if not may_be_zero and value <= 0:
        raise ConfigError(f"{argument}: must be above 0{alternatives}")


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


def option(*, default: Any, check: Check) -> Any:
    """Return the dataclass field for an option. `_check_fields` calls `check` with the option's name and value."""
    return field(default=default, metadata={"check": check})


def must(requirement: str, is_valid: Callable[[Any], object]) -> Check:
    """Return a check that raises the error "must <requirement>" unless `is_valid(value)` is true."""

    def check(name: str, value: Any) -> None:
        if not is_valid(value):
            raise ConfigError(f"{name}={value!r}: must {requirement}")

    return check


def optional(check: Check) -> Check:
    """Return a check that also accepts None."""

    def check_unless_none(name: str, value: Any) -> None:
        if value is not None:
            check(name, value)

    return check_unless_none


def or_auto(check: Check) -> Check:
    """Return a check that also accepts "auto", which stands for a default that depends on the situation."""

    def check_unless_auto(name: str, value: Any) -> None:
        try:
            if not (isinstance(value, str) and value == "auto"):
                check(name, value)
        except ConfigError as error:
            advice = "; for the default, pass 'auto'" if value is None or isinstance(value, str) else ""
            raise ConfigError(f"{error}{advice}") from None

    return check_unless_auto


def one_of(*choices: str | None) -> Check:
    return must(f"be one of {', '.join(map(repr, choices))}", lambda value: value in choices)


def integer_from(minimum: int, *, maximum: int | None = None) -> Check:
    return functools.partial(check_integer, minimum=minimum, maximum=maximum)


def _list_of_strings(example: str) -> Check:
    """Return a check for a list or tuple of non-empty strings. The error message shows `example`."""
    return must(f"be a list or tuple of strings (none of them empty), such as {example}", _are_strings)


def _are_strings(items: object) -> bool:
    return isinstance(items, (tuple, list)) and all(isinstance(item, str) and item.strip() for item in items)


def _are_labels(labels: object) -> bool:
    return isinstance(labels, Mapping) and all(isinstance(text, str) for text in (*labels, *labels.values()))


def _has_string_keys(arguments: object) -> bool:
    return isinstance(arguments, Mapping) and all(isinstance(name, str) for name in arguments)


def _are_exception_types(items: object) -> bool:
    return isinstance(items, (tuple, list)) and all(
        isinstance(item, type) and issubclass(item, BaseException) for item in items
    )


check_boolean = must("be True or False", lambda value: isinstance(value, bool))
check_identifier = must(
    "be 1 to 64 letters, digits, '.', '_' or '-', and begin with a letter or digit",
    lambda value: value is None or (isinstance(value, str) and RUN_ID.fullmatch(value)),
)
check_max_restarts = must(
    "be a whole number, at least 0, or -1 for no limit", lambda value: is_int(value) and value >= -1
)


def _check_num_workers(name: str, value: Any) -> None:
    argument = f"{name}={value!r}"
    bounds = _as_bounds(value)
    if len(bounds) != 2 or not all(is_int(number) for number in bounds):
        raise ConfigError(f"{argument}: must be a whole number, or a pair of them (minimum, maximum)")
    minimum, maximum = bounds
    if min(minimum, maximum) < 1:
        raise ConfigError(f"{argument}: must be at least 1")
    if minimum > LARGEST_MINIMUM:
        raise ConfigError(f"{argument}: the minimum must be at most {LARGEST_MINIMUM}")
    if minimum > maximum:
        raise ConfigError(f"{argument}: the minimum is above the maximum; did you mean ({maximum}, {minimum})?")


def _check_world_sizes(name: str, value: Any) -> None:
    argument = f"{name}={value!r}"
    is_collection = isinstance(value, (tuple, list, range, set, frozenset))
    sizes = list(itertools.islice(value, MAX_LISTED_SIZES + 1)) if is_collection else []
    if not sizes or not all(is_int(size) for size in sizes):
        raise ConfigError(
            f"{argument}: must be a tuple, list or range of one or more whole numbers, such as (8, 16, 32)"
        )
    if len(sizes) > MAX_LISTED_SIZES:
        raise ConfigError(f"{name}: must have at most {MAX_LISTED_SIZES} sizes; for any size, use num_workers instead")
    if min(sizes) < 1:
        raise ConfigError(f"{argument}: each size must be at least 1")
    if min(sizes) > LARGEST_MINIMUM:
        raise ConfigError(f"{argument}: the smallest size must be at most {LARGEST_MINIMUM}")


def _as_bounds(num_workers: Any) -> tuple[int, ...]:
    """Return `num_workers` as a tuple `(minimum, maximum)`. A single number is used for both bounds."""
    return tuple(num_workers) if isinstance(num_workers, (tuple, list)) else (num_workers, num_workers)


def _check_resources(name: str, amounts: Any) -> None:
    if not isinstance(amounts, Mapping):
        raise ConfigError(f"{name}={amounts!r}: must map resource names to amounts, such as {{'CPU': 4}}")
    for resource, amount in amounts.items():
        argument = f"{name}[{resource!r}]={amount!r}"
        if not isinstance(resource, str) or not resource.strip():
            raise ConfigError(f"{argument}: a resource's name must be a string, and not empty")
        is_number = isinstance(amount, numbers.Real) and not isinstance(amount, bool)
        if not is_number or not math.isfinite(amount) or amount < 0:
            raise ConfigError(f"{argument}: must be a number, at least 0")


def _check_backend(name: str, backend: Any) -> None:
    is_known = isinstance(backend, str) and _backend_names(backend) <= set(BACKENDS)
    if backend != "auto" and not is_known:
        allowed = ", ".join(map(repr, ("auto", *BACKENDS)))
        raise ConfigError(f"{name}={backend!r}: must be one of {allowed}, a list such as 'cpu:gloo,cuda:nccl', or None")


def _backend_names(backend: str) -> set[str]:
    """Return the names of the backends in a string such as "gloo" or "cpu:gloo,cuda:nccl"."""
    return {part.rpartition(":")[2] for part in backend.split(",")}


def _check_health_check(name: str, check: Any) -> None:
    argument = f"{name}={check!r}"
    is_word_list = isinstance(check, (tuple, list)) and all(isinstance(word, str) and word for word in check)
    if is_word_list and check:
        return
    if not callable(check):
        raise ConfigError(f"{argument}: must be a function without arguments, or a command as a list of strings")
    try:
        signature = _signature(check)
    except (TypeError, ValueError):  # Some built-in functions have no signature.
        return
    try:
        signature.bind()
    except TypeError as error:
        raise ConfigError(f"{argument}: must be callable without arguments: {error}") from None
    if inspect.iscoroutinefunction(check):
        raise ConfigError(f"{argument}: must not be a coroutine function, which would check nothing")


def _signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a user's function without evaluating its annotations.

    Since Python 3.14, annotations are evaluated lazily, so they may refer to undefined names.
    """
    options: dict[str, Any] = {"follow_wrapped": follow_wrapped}
    if sys.version_info >= (3, 14):
        import annotationlib

        options["annotation_format"] = annotationlib.Format.STRING
    return inspect.signature(function, **options)


def check_callable(name: str, function: Any) -> None:
    """Raise `ConfigError` unless the value of an option is callable."""
    if not callable(function):
        raise ConfigError(f"{name}={function!r}: must be callable")


def _check_on_report(name: str, callback: Any) -> None:
    if not callable(callback):
        raise ConfigError(f"{name}={callback!r}: must be a function that takes a Report")
    is_coroutine = _function_matches(inspect.iscoroutinefunction, callback)
    is_generator = _function_matches(inspect.isgeneratorfunction, callback)
    if is_coroutine or is_generator:
        raise ConfigError(f"{name}={callback!r}: must be an ordinary function; calling this one would run nothing")
    try:
        _signature(callback, follow_wrapped=False).bind(None)
    except ValueError:  # Some built-in functions have no signature.
        return
    except TypeError as error:
        raise ConfigError(f"{name}={callback!r}: must take one argument, a Report: {error}") from None


def _check_args(name: str, args: Any) -> None:
    if not isinstance(args, (tuple, list)):
        raise ConfigError(f"{name}={args!r}: must be a tuple of the positional arguments, such as ({args!r},)")


def _check_datasets(name: str, datasets: Any) -> None:
    # The messages omit the value, because the repr of a dataset may start to read the data.
    if not _has_string_keys(datasets):
        raise ConfigError(f"{name}: must map names to Ray Data's datasets, such as {{'train': dataset}}")
    ray_data = sys.modules.get("ray.data")  # If Ray Data hasn't been imported, no value can be a Dataset.
    for key, source in datasets.items():
        dataset = as_split(source).dataset
        if ray_data is None or not isinstance(dataset, ray_data.Dataset):
            raise ConfigError(
                f"{name}[{key!r}]: must be a ray.data.Dataset, but is a {type(dataset).__name__}; pass other data in"
                " args"
            )


def _check_runtime_env(name: str, value: Any) -> None:
    if not isinstance(value, Mapping):  # The message omits the value, which may contain secrets.
        raise ConfigError(f"{name}: must be a dictionary, as in Ray, but is a {type(value).__name__}")


def _check_directory(name: str, path: Any) -> None:
    if path == "" or not isinstance(path, (str, os.PathLike)):
        raise ConfigError(f"{name}={path!r}: must be a path")
    if "\0" in str(path):
        raise ConfigError(f"{name}={path!r}: the operating system allows no zero byte")
    if "://" in local_path(str(path)):  # A URL would be treated as a relative path.
        raise ConfigError(f"{name}={path!r}: must be a directory, not a URL; mount the storage on all nodes")


@dataclass(frozen=True, kw_only=True)
class SharedOptions:
    """The options that every process may see. Their values must be plain data without secrets."""

    num_workers: int | tuple[int, int] | Literal["auto"] = option(default="auto", check=or_auto(_check_num_workers))
    world_sizes: Sequence[int] | None = option(default=None, check=optional(_check_world_sizes))
    use_gpu: bool = option(default=False, check=check_boolean)
    workers_per_node: int | None = option(default=None, check=optional(integer_from(1)))
    resources_per_worker: Mapping[str, float] | None = option(default=None, check=optional(_check_resources))
    placement_strategy: str = option(default="auto", check=or_auto(one_of(*PLACEMENT_STRATEGIES)))
    label_selector: Mapping[str, str] | None = option(
        default=None, check=optional(must("map label names to values, all strings", _are_labels))
    )
    topology_label: str | None = option(
        default=None,
        check=optional(
            must("be the name of a node label, such as 'ray.io/gpu-domain'", lambda name: _are_strings([name]))
        ),
    )
    exclude_nodes: Sequence[str] = option(default=(), check=_list_of_strings("['10.0.0.7', 'gpu-12']"))
    backend: str | None = option(default="auto", check=optional(_check_backend))
    max_restarts: int | Literal["auto"] = option(default="auto", check=or_auto(check_max_restarts))
    grow: bool = option(default=True, check=check_boolean)
    spot: str | None = option(default=None, check=optional(one_of(*SPOT_CLOUDS)))
    spares: int | Literal["auto"] = option(
        default="auto",
        check=must(
            "be a whole number per node, at least 0, or 'auto'",
            lambda value: value >= 0 if is_int(value) else value == "auto",
        ),
    )
    preload: Sequence[str] | None = option(default=(), check=optional(_list_of_strings("('my_models',)")))
    timeouts: Timeouts | None = option(
        default=None, check=optional(must("be a raylaunch.Timeouts", lambda value: isinstance(value, Timeouts)))
    )
    apply_edits: bool = option(default=False, check=check_boolean)
    virtual_local_rank: bool = option(default=False, check=check_boolean)
    numa_binding: str | None = option(default=None, check=optional(one_of(*AFFINITY_MODES)))
    isolation: str = option(default="actor", check=one_of("actor", "process"))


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
    on_report: Callable[[Report], object] | None = option(default=None, check=optional(_check_on_report))
    health_check: Callable[[], Any] | Sequence[str] | None = option(default=None, check=optional(_check_health_check))
    env: Mapping[str, str] | None = option(default=None, check=optional(check_env))
    copy_env: Sequence[str] = option(default=("*",), check=_list_of_strings("('MY_*',)"))
    runtime_env: Mapping[str, Any] | None = option(default=None, check=optional(_check_runtime_env))
    log_dir: str | os.PathLike[str] | None = option(default=None, check=optional(_check_directory))

    def __post_init__(self) -> None:
        _check_fields(self)
        self._check_sizes()
        self._check_placement()
        self._check_gpus()
        if self.train_fn is not None:
            self._check_call(self.train_fn)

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

    def _requested_bounds(self) -> tuple[int, ...]:
        """Return the minimum and the maximum number of workers, without regard to `world_sizes`."""
        return _as_bounds(1 if self.num_workers == "auto" else self.num_workers)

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
        argument = f"world_sizes={self.world_sizes!r}"
        minimum, maximum = self._requested_bounds()
        for size in self.world_sizes or ():
            if size % (self.workers_per_node or 1):
                raise ConfigError(
                    f"{argument}: {size} workers don't fill whole nodes; each size must be a multiple of"
                    f" workers_per_node={self.workers_per_node} (--nproc-per-node)"
                )
            if self.num_workers != "auto" and not minimum <= size <= maximum:
                allowed = f"only {minimum}" if minimum == maximum else f"{minimum} to {maximum}"
                raise ConfigError(
                    f"{argument}: has the size {size}, but num_workers (--num-workers, or --nnodes times"
                    f" --nproc-per-node) allows {allowed}; remove that size, or leave out the bounds, which the listed"
                    " sizes imply"
                )

    def _check_placement(self) -> None:
        """Check that a worker reserves some resource, and that the other options agree with `workers_per_node`."""
        per_node_argument = f"workers_per_node={self.workers_per_node}"
        if not self._resolved_resources():
            raise ConfigError(f"resources_per_worker={self.resources_per_worker!r}: a worker must reserve something")
        if self.workers_per_node is None:
            return
        if self.placement_strategy not in ("auto", "STRICT_SPREAD"):
            raise ConfigError(
                f"placement_strategy={self.placement_strategy!r}: contradicts {per_node_argument}, which implies"
                " 'STRICT_SPREAD' for groups of that many workers; leave out one of the two options"
            )
        if not self.world_sizes and any(number % self.workers_per_node for number in self._requested_bounds()):
            meaning = ", which means one worker" if self.num_workers == "auto" else ""
            raise ConfigError(
                f"num_workers={self.num_workers!r}{meaning}: must be given in multiples of {per_node_argument}"
            )

    def _check_gpus(self) -> None:
        """Check that the number of GPUs per worker agrees with `use_gpu`, the backend and `workers_per_node`."""
        gpus = self._resolved_resources().get("GPU", 0.0)
        backend = self._resolved_backend()
        if bool(gpus) != self.use_gpu:
            problem = "asks for GPUs: also set use_gpu=True" if gpus else "asks for no GPU, but use_gpu=True"
            raise ConfigError(f"resources_per_worker={self.resources_per_worker!r} {problem}")
        if not gpus and "nccl" in _backend_names(backend or ""):
            raise ConfigError(f"backend={backend!r}: nccl needs use_gpu=True; on CPUs use 'gloo'")

        argument = f"resources_per_worker['GPU']={gpus:g}"
        if gpus > 1 and not (self.virtual_local_rank and gpus.is_integer()):
            raise ConfigError(
                f"{argument}: one worker drives one GPU; several (a whole number) need virtual_local_rank=True"
                " (--virtual-local-rank)"
            )
        if 0 < gpus < 1 and backend not in (None, "gloo"):
            raise ConfigError(
                f"{argument}: workers that share a GPU need backend='gloo' (nccl refuses a GPU given twice)"
            )

        gpus_per_node = gpus * (self.workers_per_node or 1)
        if gpus_per_node > 1 and not gpus_per_node.is_integer():
            raise ConfigError(
                f"{argument}: workers_per_node={self.workers_per_node} makes {gpus_per_node:g} GPUs on each node:"
                " must be a whole number, or at most one"
            )

        # A worker can't use parts of two GPUs, so the workers' shares must fill each GPU of a node exactly.
        if gpus < 1 < gpus_per_node and not math.isclose(1 / gpus, round(1 / gpus)):
            raise ConfigError(
                f"{argument}: with workers_per_node={self.workers_per_node}, some GPUs would have more workers than"
                " they have room for; use a share that divides a GPU evenly, such as 0.5 with an even workers_per_node"
            )

    def _check_call(self, fn: Callable[..., Any]) -> None:
        """Raise `ConfigError` if calling `train_fn` would fail on every rank, or wouldn't execute its body."""
        name = function_name(fn)
        if type(fn).__module__ == "ray.remote_function":  # `isinstance` would require importing Ray.
            raise ConfigError(f"train_fn={name}: is a Ray task; pass the function without `ray.remote`")
        if _function_matches(inspect.iscoroutinefunction, fn):
            # The suggested code can refer only to a plain function by name, not to a method or a partial.
            callee = name if inspect.isfunction(fn) else "train_fn"
            suggestion = f"lambda *args, **kwargs: asyncio.run({callee}(*args, **kwargs))"
            raise ConfigError(f"train_fn={name}: is a coroutine function; pass `{suggestion}`")
        if _function_matches(inspect.isgeneratorfunction, fn) or _function_matches(inspect.isasyncgenfunction, fn):
            raise ConfigError(f"train_fn={name}: is a generator function; calling it would run nothing")
        try:
            # A decorator may change the signature. For example, the wrapper of `hydra.main` takes no arguments.
            signature = _signature(fn, follow_wrapped=False)
        except (TypeError, ValueError):  # Some built-in functions have no signature.
            return
        try:
            signature.bind(*self.args, **(self.kwargs or {}))
        except TypeError as error:
            raise ConfigError(f"args, kwargs: don't fit train_fn, which is {name}{signature}: {error}") from None


def _check_fields(options: Options) -> None:
    for option_field in fields(options):
        check = option_field.metadata["check"]
        check(option_field.name, getattr(options, option_field.name))


def _function_matches(predicate: Callable[[Any], bool], fn: Any) -> bool:
    """Return whether a predicate is true for a function, or for the `__call__` method of a callable object."""
    return predicate(fn) or predicate(getattr(type(fn), "__call__", None))  # noqa: B004 - inspected, not called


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


def random_id() -> str:
    """Return an id for a run that the user hasn't named."""
    return os.urandom(5).hex()


def matching_exclusion(names: Sequence[str], node: str, address: str, hostname: str) -> str | None:
    """Return the entry of `exclude_nodes` that matches a node, or None if no entry matches.

    An entry can be the node's address, its hostname with or without the domain, or at least the first 8 characters of
    its id. As in messages, the hostname and a slash may precede the id.
    """
    hostname = hostname.lower()
    short_hostname = hostname.partition(".")[0]
    for name in names:
        lower_name = name.lower()
        short_name = lower_name.partition(".")[0]
        matches_hostname = "/" not in name and (hostname in (lower_name, short_name) or lower_name == short_hostname)
        id_prefix = lower_name.rpartition("/")[2]
        matches_id = len(id_prefix) >= 8 and node.startswith(id_prefix)
        if name == address or matches_hostname or matches_id:
            return name
    return None


def describe_resources(resources: Mapping[str, float]) -> str:
    """Return resources as text, such as `{CPU: 1, GPU: 0.5}`."""
    entries = [f"{name}: {amount:g}" for name, amount in sorted(resources.items()) if amount]
    return "{" + ", ".join(entries) + "}"


def count_fitting(request: Mapping[str, float], capacity: Mapping[str, float]) -> int:
    """Return how many copies of a resource request fit into the capacity of a node."""
    counts = []
    for name, amount in request.items():
        if amount:
            # Ray counts resources in whole ten-thousandths. Doing the same avoids floating-point errors.
            available_units = round(capacity.get(name, 0.0) * 1e4)
            requested_units = round(amount * 1e4)
            counts.append(available_units // requested_units)
    return min(counts)
