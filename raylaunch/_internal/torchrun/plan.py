"""Turns the parsed command line into a `Plan`, which describes the program to run and the workers to run it on.

The launcher builds the plan before it connects to Ray, so that invalid options are rejected before anything starts. Two
settings may still be open at that point: the number of workers per node (with --nproc-per-node=gpu, for example), and
whether the workers use GPUs. torchrun decides them by counting the devices of its own host. raylaunch must inspect the
cluster instead, because the launcher's host may have no GPUs and needn't run any workers.

The plan therefore contains a `SizeRequest`. After the launcher has connected, `size_for` resolves the request to a
`Size`, and `Plan.options_for` produces the final options of the run.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raylaunch._internal.core.driver.discovery import ray_job_id
from raylaunch._internal.core.protocol.rank_command import Logs, RankCommand
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import other_accelerator
from raylaunch._internal.options.resources import count_fitting, describe_resources
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.shared_options import check_max_restarts, check_num_workers, check_option
from raylaunch._internal.options.spellings import Spellings, given, name_in, spelled
from raylaunch._internal.options.timeouts import Timeouts, check_seconds
from raylaunch._internal.torchrun import rendezvous_options, values
from raylaunch._internal.torchrun.entry import command_from_args, with_identity
from raylaunch._internal.torchrun.options import MEETING, OPTIONS, WITHOUT_EFFECT, DefaultText
from raylaunch._user_paths import local_path

#: The default grace period between SIGTERM and SIGKILL, which is the same as in torch 2.13.
DEFAULT_SHUTDOWN_SECONDS = 30.0

#: The values of --nproc-per-node that derive the number of workers from the devices of a node.
DEVICE_KEYWORDS = ("auto", "cpu", "gpu", "npu", "xpu")
#: The attribute of the parsed command line for each option whose name differs.
_ATTRIBUTES = {
    "workers_per_node": "nproc_per_node",
    "exclude_nodes": "exclude_node",
    **{f"timeouts.{name}": f"{name}_timeout" for name in ("start", "save", "shutdown", "hang", "unreachable")},
}


@dataclass(frozen=True)
class SizeRequest:
    """The number of workers per node and their resources, as the user has requested them."""

    #: The number of workers on each node, or one of `DEVICE_KEYWORDS`. None lets Ray distribute the workers freely.
    per_node: int | str | None
    #: Whether the workers use GPUs, or None if that depends on whether the cluster has GPUs.
    use_gpu: bool | None
    #: The resources per worker that the user has specified, without defaults.
    resources: Mapping[str, float]
    #: The minimum number of nodes.
    min_nodes: int


def size_request(
    *, per_node: int | str | None, use_gpu: bool | None, resources: Mapping[str, float], min_nodes: int
) -> SizeRequest:
    """Return a request in which the resources decide about GPUs if `use_gpu` is None, or raise `ConfigError`."""
    check_option("resources_per_worker", resources)
    resources_argument = given("resources_per_worker", resources)
    if use_gpu is False and resources.get("GPU"):
        raise ConfigError(f"{resources_argument}: can't reserve GPUs together with {given('use_gpu', use_gpu)}")
    refusal = given("use_gpu", use_gpu) if use_gpu is False else resources_argument
    if use_gpu is None and "GPU" in resources:
        use_gpu = bool(resources["GPU"] > 0)
    if per_node == "gpu" and use_gpu is False:
        raise ConfigError(
            f"{given('workers_per_node', per_node)} starts a worker for each GPU, and can't be used together with"
            f" {refusal}"
        )
    return SizeRequest(per_node=per_node, use_gpu=use_gpu, resources=dict(resources), min_nodes=min_nodes)


@dataclass(frozen=True)
class Size:
    """A `SizeRequest` after the settings that depend on the cluster have been resolved."""

    #: The number of workers on each node. None lets Ray distribute the workers freely.
    per_node: int | None
    use_gpu: bool
    #: The name of the Ray resource if the workers use one of `OTHER_ACCELERATORS`.
    accelerator: str | None = None


def size_for(request: SizeRequest, nodes: Sequence[Mapping[str, float]]) -> Size:
    """Resolve a size request for a particular cluster.

    Args:
        request: The size that the user has requested.
        nodes: The total Ray resources of each node in the cluster.

    Raises:
        ConfigError: The cluster has GPUs, but too few. Or the number of workers is to be derived from the devices, but
            no node can fit a single worker.
    """
    per_node = request.per_node
    use_gpu = request.use_gpu
    accelerator = _choose_accelerator(request, nodes)
    if use_gpu is None and not accelerator:
        gpus = most_gpus(nodes)
        use_gpu = per_node == "gpu" or (gpus > 0 and per_node != "cpu")
        if isinstance(per_node, int) and 0 < gpus < per_node:
            can_share_evenly = per_node / gpus in (2, 4, 8)
            sharing_advice = f" To share the GPUs, use --resources-per-worker=GPU={gpus / per_node}."
            raise ConfigError(
                f"{per_node} workers per node need {per_node} GPUs, but no node has more than {gpus}. Request more"
                f" GPUs, or use --nproc-per-node={gpus}. To train on CPUs, use --no-use-gpu (use_gpu=False in a"
                f" LaunchConfig).{sharing_advice if can_share_evenly else ''} If a larger node will join the cluster,"
                " use --use-gpu to wait for that node"
            )

    if isinstance(per_node, str):
        per_node = _max_workers_per_node(request, nodes, device="GPU" if use_gpu else accelerator)
    return Size(per_node=per_node, use_gpu=bool(use_gpu), accelerator=accelerator)


def _choose_accelerator(request: SizeRequest, nodes: Sequence[Mapping[str, float]]) -> str | None:
    """Return the accelerator other than a GPU that the user has requested, or that a cluster without GPUs has."""
    if requested := other_accelerator(request.resources):
        return requested
    if request.use_gpu is not None or request.per_node in ("cpu", "gpu") or most_gpus(nodes):
        return None
    found = next(filter(None, map(other_accelerator, nodes)), None)
    return None if found in request.resources else found  # The user has set the amount to 0.


def most_gpus(nodes: Sequence[Mapping[str, float]]) -> int:
    return int(max((node.get("GPU", 0) for node in nodes), default=0))


def _max_workers_per_node(request: SizeRequest, nodes: Sequence[Mapping[str, float]], *, device: str | None) -> int:
    """Return how many workers each node can run, if the run uses the `request.min_nodes` largest nodes."""
    resources = {"CPU": 1.0, **request.resources}
    if device:
        resources.setdefault(device, 1.0)
    device_type = device if device and request.per_node != "cpu" else "CPU"

    capacities = [count_fitting(resources, node) for node in nodes if node.get(device_type)]
    capacities = [capacity for capacity in capacities if capacity]
    if not capacities:
        argument = spelled("workers_per_node", f"--nproc-per-node={request.per_node}")
        raise ConfigError(
            f"{argument}: no node of the cluster has {describe_resources(resources)}"
            " for one worker. If such a node will join the cluster, give the number of workers per node instead, and"
            " add --use-gpu if the workers need GPUs"
        )

    # All nodes run the same number of workers, so the smallest of the required nodes sets the limit.
    capacities.sort(reverse=True)
    return min(capacities[: request.min_nodes])


@dataclass(frozen=True)
class Plan:
    """A validated description of a run, built from a command line or from a `LaunchConfig`."""

    #: The minimum and the maximum number of nodes. If `size_request.per_node` is None, the bounds count workers
    #: instead.
    bounds: tuple[int, int]
    size_request: SizeRequest
    #: The provisional options of the run. `options_for` fills in the values that depend on the cluster.
    options: Options
    command: RankCommand
    logs: Logs = field(default_factory=Logs)
    world_sizes: tuple[int, ...] | None = None
    run_id: str | None = None
    max_restarts: int = 0
    logs_specs: str | None = None
    address: str | None = None
    #: Whether the run has a single node, and no other launcher takes part.
    standalone: bool = False
    signals: tuple[signal.Signals, ...] = ()
    event_log_handler: str = "null"
    #: One-line messages that the launcher shows to the user before it connects to Ray.
    notes: tuple[str, ...] = ()
    #: The user's words for the options, for the checks that run after the plan has been built.
    spellings: Spellings = field(default_factory=Spellings, compare=False)

    def __post_init__(self) -> None:
        check_max_restarts("max_restarts", self.max_restarts)

    def options_for_connecting(self) -> Options:
        """Return the options from which a private Ray instance derives its number of CPUs."""
        request = self.size_request
        wants_all_gpus = request.per_node == "gpu" or (request.per_node == "auto" and request.use_gpu is not False)
        if not wants_all_gpus:
            return self.options
        # The provisional options assume one worker per node, but the instance needs CPUs for a worker on each GPU.
        return replace(self.options, num_workers=(request.min_nodes, sys.maxsize))

    def options_for(self, size: Size) -> Options:
        """Return the final options of the run, or raise `ConfigError` if they are invalid for the resolved size."""
        size_options = _size_options(self.bounds, self.size_request, size)
        with self.spellings.applied():
            return replace(self.options, world_sizes=self.world_sizes, max_restarts=self.max_restarts, **size_options)


def provisional_options(
    bounds: tuple[int, int],
    request: SizeRequest,
    *,
    world_sizes: tuple[int, ...] | None = None,
    **other_options: Any,
) -> Options:
    """Build and validate the options of a plan before the cluster is known.

    Where the request depends on the cluster, the options assume one worker per node and no GPUs.

    Args:
        bounds: The minimum and the maximum number of nodes or workers, as in `Plan.bounds`.
        request: The size that the user has requested.
        world_sizes: The world sizes to which the run is restricted.
        **other_options: Further fields of `Options`.

    Raises:
        ConfigError: The options are invalid.
    """
    per_node = request.per_node
    if isinstance(per_node, str):
        per_node = 1
        world_sizes = None  # The world sizes can't be validated until the actual number of workers per node is known.
    provisional_size = Size(per_node=per_node, use_gpu=bool(request.use_gpu))

    return Options(
        world_sizes=world_sizes,
        backend=None,
        # As under torchrun, ranks inherit the launcher's environment, and aren't connected to Ray.
        isolation="process",
        **_size_options(bounds, request, provisional_size),
        **other_options,
    )


def _size_options(bounds: tuple[int, int], request: SizeRequest, size: Size) -> dict[str, Any]:
    minimum, maximum = bounds
    # The bounds count nodes if `per_node` is set, and workers otherwise.
    unit = size.per_node or 1
    resources = dict(request.resources)
    if not size.use_gpu:
        resources.pop("GPU", None)
    if size.accelerator:
        resources.setdefault(size.accelerator, 1.0)
    return {
        "num_workers": (minimum * unit, maximum * unit),
        "workers_per_node": size.per_node,
        "use_gpu": size.use_gpu,
        "resources_per_worker": resources,
    }


def plan(args: argparse.Namespace, environ: Mapping[str, str], cwd: str, *, for_head: bool = False) -> Plan:
    """Validate a parsed command line, and return the plan that it describes.

    Args:
        args: The result of `parser.parse`.
        environ: The environment variables of the launcher.
        cwd: The working directory of the launcher.
        for_head: Whether the job's launchers have formed the cluster, and have thus used the options in `MEETING`.

    Raises:
        ConfigError: The options are invalid.
    """
    with flag_spellings(args).applied():
        return _plan(args, environ, cwd, for_head=for_head)


def flag_spellings(args: argparse.Namespace) -> Spellings:
    """Return the words of a command line and of its variables by the names of the options that they set."""
    typed = dict(args.typed)
    typed.update({name: typed[attribute] for name, attribute in _ATTRIBUTES.items() if attribute in typed})
    if "runtime_env" in typed:  # `raylaunch cluster` has no options for the workers.
        typed["runtime_env"] = name_in(typed["runtime_env"])
        if args.num_workers is None:
            typed["num_workers"] = f"{typed['nnodes']} with {typed['nproc_per_node']}"
    return Spellings(typed, uses_flags=True)


def _plan(args: argparse.Namespace, environ: Mapping[str, str], cwd: str, *, for_head: bool) -> Plan:
    typed = args.typed
    rendezvous_options.check_backend(typed["rdzv_backend"], args.rdzv_backend)
    command = command_from_args(args, environ, cwd)

    notes = []
    ignored_settings = _ignored_settings(args, command, for_head=for_head)
    if ignored_settings:
        notes.append(
            "without effect on Ray, where the coordinator assigns ranks and detects failures:"
            f" {', '.join(ignored_settings)}"
        )
    run_id = rendezvous_options.run_id_for(args.rdzv_id)
    if run_id is not None and run_id != args.rdzv_id:
        notes.append(f"the run's id is {run_id}, because Ray doesn't allow the name {args.rdzv_id!r}")

    amounts = values.parse_mapping(typed["resources_per_worker"], args.resources_per_worker)
    resources = {name: values.as_number(amount) for name, amount in amounts.items()}
    address = _cluster_address(args, environ, notes)
    world_sizes = None if args.world_sizes is None else _parse_world_sizes(args.world_sizes)
    bounds, per_node = _bounds_and_workers_per_node(args, world_sizes, notes)
    if per_node == "npu":
        resources = {"NPU": 1.0, **resources}
    if per_node == "xpu":  # Ray counts Intel's devices as GPUs.
        per_node = "gpu"
    request = size_request(per_node=per_node, use_gpu=args.use_gpu, resources=resources, min_nodes=bounds[0])

    logs = _log_settings(args, environ)
    options = provisional_options(
        bounds,
        request,
        world_sizes=world_sizes,
        timeouts=parse_timeouts(args, environ),
        label_selector=values.parse_mapping(typed["label_selector"], args.label_selector) or None,
        exclude_nodes=tuple(args.exclude_node),
        health_check=values.split_command_line(typed["health_check"], args.health_check),
        spares=values.as_count(args.spares),
        preload=_parse_preload(args),
        runtime_env=values.parse_runtime_env(typed["runtime_env"], args.runtime_env),
        log_dir=_resolve_log_dir(args.log_dir, cwd, notes),
        **_forwarded_options(args),
    )
    if args.standalone and address != "local" and per_node is None:  # Ray could spread the workers over several nodes.
        options = replace(options, placement_strategy="STRICT_PACK")
    return Plan(
        bounds=bounds,
        size_request=request,
        options=options,
        command=command if run_id is None or args.standalone else with_identity(command),
        logs=logs,
        world_sizes=world_sizes,
        run_id=run_id,
        max_restarts=args.max_restarts,
        logs_specs=args.logs_specs,
        address=address,
        standalone=args.standalone,
        signals=parse_signals(args.signals_to_handle),
        event_log_handler=args.event_log_handler,
        notes=tuple(notes),
        spellings=flag_spellings(args),
    )


def _cluster_address(args: argparse.Namespace, environ: Mapping[str, str], notes: list[str]) -> str | None:
    """Return the address that --address or --standalone selects, and append any message for the user to `notes`."""
    address: str | None = args.address
    if not args.standalone or address == "local":
        return address
    # The launcher of a Ray job usually runs on the cluster's head, which isn't meant for training.
    if ray_job_id(environ) is not None:
        notes.append("in a Ray job, --standalone uses one node of the cluster; --address=local would use this machine")
        return address
    if address:
        raise ConfigError(
            f"{args.typed['standalone']} starts a new Ray cluster, and {args.typed['address']} uses an existing"
            " one: give only one of them"
        )
    return "local"


def _ignored_settings(args: argparse.Namespace, command: RankCommand, *, for_head: bool) -> list[str]:
    """Return the options and the --rdzv-conf keys that the user has set, but that have no effect on Ray."""
    if for_head:  # The usual line of a job script names a backend, which is not worth a message.
        options = [option for option in WITHOUT_EFFECT if option.name != "--rdzv-backend"]
    else:
        used_addresses = (command.master_addr, f"[{command.master_addr}]")
        options = [*WITHOUT_EFFECT, *(option for option in MEETING if getattr(args, option.dest) not in used_addresses)]
    names = [option.name for option in options if _differs_from_default(args, option.dest)]
    if args.master_port and not command.master_port and not for_head:  # A job's launchers may have met on that port.
        names.append("--master-port")
    rdzv_conf = rendezvous_options.parse_conf(args.typed["rdzv_conf"], args.rdzv_conf)
    if for_head:
        rdzv_conf.pop("is_host", None)
    names.extend(key for key in rdzv_conf if key in rendezvous_options.IGNORED_KEYS)
    return names


def _forwarded_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the values of the options that are marked `passed_on`, as keyword arguments for `Options`."""
    values_by_name = {option.dest: getattr(args, option.dest) for option in OPTIONS if option.passed_on}
    return {name: value for name, value in values_by_name.items() if value is not None}


def _differs_from_default(args: argparse.Namespace, dest: str) -> bool:
    option = next(option for option in OPTIONS if option.dest == dest)
    return bool(getattr(args, dest) != option.default)


def parse_bounds(name: str, text: str) -> tuple[int, int]:
    """Parse a value such as `4` or `2:4` into a pair `(minimum, maximum)`. `name` is "nnodes" or "num_workers"."""
    first, colon, last = text.partition(":")
    minimum = values.as_integer(first)
    maximum = values.as_integer(last) if colon else minimum
    if isinstance(minimum, str) or isinstance(maximum, str):
        raise ConfigError(f"{given(name, text)}: must be a whole number, or MIN:MAX")
    check_num_workers(name, (minimum, maximum))
    return minimum, maximum


def _parse_world_sizes(text: str) -> tuple[int, ...]:
    """Parse a list such as `8,16,32`, and return the distinct sizes in ascending order."""
    sizes: set[Any] = {values.as_count(part.strip()) for part in text.split(",")}
    check_option("world_sizes", sizes)
    return tuple(sorted(sizes))


def _bounds_and_workers_per_node(
    args: argparse.Namespace, world_sizes: tuple[int, ...] | None, notes: list[str]
) -> tuple[tuple[int, int], int | str | None]:
    """Return the values for `Plan.bounds` and `SizeRequest.per_node`, and append any message for the user to `notes`.

    The user can specify the size as a number of workers (--num-workers), or as a number of nodes (--nnodes with
    --nproc-per-node). If the bounds are omitted, they are derived from --world-sizes.
    """
    typed = args.typed
    if args.num_workers is not None:
        for dest in ("nnodes", "nproc_per_node"):
            if _differs_from_default(args, dest):
                raise ConfigError(f"{typed['num_workers']}: can't be used together with {typed[dest]}")
        return parse_bounds("num_workers", args.num_workers), None

    nnodes_is_default = isinstance(args.nnodes, DefaultText)
    if world_sizes and nnodes_is_default and isinstance(args.nproc_per_node, DefaultText):
        return (world_sizes[0], world_sizes[-1]), None

    # In all remaining cases, the bounds count nodes.
    per_node = _parse_nproc_per_node(args.nproc_per_node)
    if world_sizes and args.standalone and len(world_sizes) > 1:
        raise ConfigError(
            f"{typed['world_sizes']}: {typed['standalone']} starts one node, on which {typed['nproc_per_node']} allows"
            " only one size; leave out --nnodes and --nproc-per-node"
        )
    if world_sizes and nnodes_is_default and not args.standalone:
        return _node_bounds_for(world_sizes, per_node), per_node

    minimum, maximum = parse_bounds("nnodes", args.nnodes)
    if args.standalone and minimum > 1:
        raise ConfigError(f"{typed['standalone']} starts one node, but {typed['nnodes']} needs at least {minimum}")
    if args.standalone and maximum > 1:
        notes.append(f"{typed['standalone']} starts one node, so the run has one node instead of {typed['nnodes']}")
        maximum = 1
    return (minimum, maximum), per_node


def _node_bounds_for(world_sizes: tuple[int, ...], per_node: int | str) -> tuple[int, int]:
    """Return the minimum and the maximum number of nodes that these world sizes need."""
    # If the number of workers per node isn't known yet, return the widest bounds that could be needed.
    if isinstance(per_node, str):
        return 1, world_sizes[-1]
    return math.ceil(world_sizes[0] / per_node), math.ceil(world_sizes[-1] / per_node)


def _parse_nproc_per_node(text: str) -> int | str:
    per_node = values.as_integer(text)
    if isinstance(per_node, int):
        check_option("workers_per_node", per_node)
    elif per_node not in DEVICE_KEYWORDS:
        raise ConfigError(f"{given('workers_per_node', text)}: must be a whole number, {', '.join(DEVICE_KEYWORDS)}")
    return per_node


def _parse_preload(args: argparse.Namespace) -> tuple[str, ...]:
    names = tuple(name.strip() for name in args.preload.split(",") if name.strip())
    invalid_names = [name for name in names if not re.fullmatch(r"[^\W\d]\w*(\.[^\W\d]\w*)*", name)]
    if invalid_names:
        raise ConfigError(f"{args.typed['preload']}: {invalid_names[0]!r} is not the name of a module")
    if names and args.no_preload:
        raise ConfigError(f"{args.typed['preload']} contradicts {args.typed['no_preload']}: leave one of them out")
    return names


def parse_timeouts(args: argparse.Namespace, environ: Mapping[str, str]) -> Timeouts:
    """Return the timeouts of `raylaunch run`, or of `raylaunch cluster`, which has only some of the options."""
    typed_conf = args.typed["rdzv_conf"]
    rdzv_conf = rendezvous_options.parse_conf(typed_conf, args.rdzv_conf)
    timeouts: dict[str, Any] = rendezvous_options.parse_timeouts(rdzv_conf, name_in(typed_conf))
    for name in ("start", "save", "hang", "unreachable"):
        if (text := getattr(args, f"{name}_timeout", None)) is not None:
            timeouts[name] = values.as_number(text)
    if timeouts.get("hang") == 0:  # On the command line, 0 disables hang detection. `Timeouts` uses None for that.
        timeouts["hang"] = None
    return Timeouts(shutdown=shutdown_seconds(args.shutdown_timeout, environ), **timeouts)


def shutdown_seconds(shutdown_timeout: int | None, environ: Mapping[str, str]) -> float:
    """Return `timeouts.shutdown` for a replacement of torchrun. As in torch, the option overrides the environment."""
    name = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
    text = environ.get(name, DEFAULT_SHUTDOWN_SECONDS) if shutdown_timeout is None else str(shutdown_timeout)
    seconds: float = values.as_number(text)
    if shutdown_timeout is None:  # `Timeouts` would blame the option.
        check_seconds(f"{name}={text}", seconds)
    return seconds


def parse_signals(text: str) -> tuple[signal.Signals, ...]:
    signals = []
    for part in text.split(","):
        name = part.strip()
        if not name:
            continue
        number = getattr(signal.Signals, name, None)
        if number is None:
            raise ConfigError(f"{given('signals_to_handle', text)}: there is no signal {name!r}")
        if number in (signal.SIGKILL, signal.SIGSTOP):
            raise ConfigError(f"{given('signals_to_handle', text)}: {name} can't be handled by any process")
        signals.append(number)
    return tuple(signals)


def _log_settings(args: argparse.Namespace, environ: Mapping[str, str]) -> Logs:
    logs = Logs(
        redirects=values.parse_streams(args.typed["redirects"], args.redirects),
        tee=values.parse_streams(args.typed["tee"], args.tee),
        local_ranks_filter=values.parse_ranks(args.typed["local_ranks_filter"], args.local_ranks_filter),
        duplicate_stdout_filters=tuple(args.duplicate_stdout_filters),
        duplicate_stderr_filters=tuple(args.duplicate_stderr_filters),
    )
    prefix = args.log_line_prefix_template or environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE")
    if prefix is not None:
        logs = replace(logs, prefix=prefix)
    return logs


def _resolve_log_dir(text: str | None, cwd: str, notes: list[str]) -> str | None:
    """Return --log-dir as an absolute path, or None for the default. Append any message for the user to `notes`."""
    if not text:
        return None
    if text == os.devnull:
        # torchrun writes no log files in this case, but raylaunch reads the console output from those files.
        notes.append(f"--log-dir={text}: the console needs the log files, so they are in the default log directory")
        return None
    return os.path.join(cwd, local_path(text))
