"""Turns parsed options into a plan: what to run, and with how many workers.

Invalid options are rejected here, before anything starts. `size_for` later resolves what depends on the cluster: the
number of workers on each node, and whether they use GPUs. torchrun counts the devices of its own machine. Here only the
cluster's nodes count, because the launcher's machine may have no GPU, and runs no workers.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raylaunch.core.protocol.command import Logs, RankCommand
from raylaunch.errors import ConfigError
from raylaunch.options import Options, Timeouts, check_max_restarts, count_fitting, describe_resources
from raylaunch.torchrun import rendezvous_options, values
from raylaunch.torchrun.entry import command_of
from raylaunch.torchrun.options import OPTIONS, WITHOUT_EFFECT, DefaultText, comma_separated

#: The default time from SIGTERM to SIGKILL, in seconds (torch 2.13).
SHUTDOWN_SECONDS = 30

#: The values of --nproc-per-node that aren't numbers.
COUNTED = ("auto", "cpu", "gpu")


@dataclass(frozen=True)
class SizeRequest:
    """What the command line asks for.

    `per_node`: workers on each node: a number, one of `COUNTED`, or None if they may run anywhere. `use_gpu` None: use
    GPUs if the cluster has them. `resources`: what each worker reserves, as far as given. `min_nodes`: the smallest
    number of nodes.
    """

    per_node: int | str | None
    use_gpu: bool | None
    resources: Mapping[str, float]
    min_nodes: int


@dataclass(frozen=True)
class Size:
    """The workers on each node, and their use of GPUs. `note`: a message for the user, or ""."""

    per_node: int | None
    use_gpu: bool
    note: str = ""


def settled(request: SizeRequest) -> Size | None:
    """Return the size if it doesn't depend on the cluster, else None."""
    if isinstance(request.per_node, str) or request.use_gpu is None:
        return None
    return Size(request.per_node, request.use_gpu)


def size_for(request: SizeRequest, nodes: Sequence[Mapping[str, float]]) -> Size:
    """Return the size for a cluster.

    Args:
        request: what was asked for.
        nodes: the resources of each node of the cluster, by Ray's names.

    Raises:
        ConfigError: no node has the resources for one worker.
    """
    gpus = request.resources.get("GPU", 1.0)
    use_gpu, note = request.use_gpu, ""
    if request.per_node == "gpu":
        use_gpu = True
    elif request.per_node == "cpu":
        use_gpu = bool(use_gpu)
    if use_gpu is None:
        most = max((node.get("GPU", 0.0) for node in nodes), default=0.0)
        wanted = gpus * (request.per_node if isinstance(request.per_node, int) else 1)
        use_gpu = most >= wanted
        if most and not use_gpu:
            note = (
                f"no node has {wanted:g} GPUs (the most is {most:g}), so the workers get none; with --use-gpu"
                " they wait for such a node"
            )
    if not isinstance(request.per_node, str):
        return Size(request.per_node, use_gpu, note)
    amounts = {"CPU": 1.0, **request.resources}
    if use_gpu:
        amounts["GPU"] = gpus
    counted = "GPU" if use_gpu and request.per_node != "cpu" else "CPU"
    fits = sorted((count_fitting(amounts, node) for node in nodes if node.get(counted)), reverse=True)
    fits = [number for number in fits if number]
    if not fits:
        each = describe_resources(amounts)
        raise ConfigError(f"--nproc-per-node={request.per_node}: no node of the cluster has {each} for one worker")
    # All nodes get the same number of workers: the largest that `min_nodes` nodes can hold.
    return Size(fits[min(request.min_nodes, len(fits)) - 1], use_gpu, note)


@dataclass(frozen=True)
class Plan:
    """The run that a command line or a LaunchConfig describes."""

    #: The smallest and the largest number of nodes, or of workers if `size_request.per_node` is None.
    bounds: tuple[int, int]
    size_request: SizeRequest
    #: The run's options, from `provisional_options`. `options_for` adds what depends on the cluster.
    options: Options
    command: RankCommand
    logs: Logs = field(default_factory=Logs)
    world_sizes: tuple[int, ...] | None = None
    run_id: str | None = None
    max_restarts: int = 0
    logs_specs: str | None = None
    address: str | None = None
    standalone: bool = False
    signals: tuple[signal.Signals, ...] = ()
    event_log_handler: str = "null"
    #: Messages for the user, one line each.
    notes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        check_max_restarts("max_restarts", self.max_restarts)

    def options_for(self, size: Size) -> Options:
        """Return the run's options for this size. Raises `ConfigError`."""
        size_options = _size_options(self.bounds, self.size_request, size)
        return replace(self.options, world_sizes=self.world_sizes, **size_options)


def provisional_options(
    bounds: tuple[int, int],
    request: SizeRequest,
    *,
    world_sizes: tuple[int, ...] | None = None,
    variables: Sequence[str] = (),
    **others: Any,
) -> Options:
    """Return the options of a plan, with placeholders for what depends on the cluster.

    Args:
        bounds: as in `Plan`.
        request: the requested size.
        world_sizes: the only world sizes that are allowed.
        variables: machine-specific environment variables that are nevertheless copied to all nodes.
        **others: further fields of `Options`.

    Raises:
        ConfigError: the options are invalid.
    """
    per_node = request.per_node
    if isinstance(per_node, str):
        per_node = 1
        world_sizes = None  # They can be checked only against the real number of workers on a node.
    return Options(
        world_sizes=world_sizes,
        backend=None,
        # As under torchrun, ranks inherit the launcher's environment, and aren't connected to Ray.
        copy_env=("*", *variables),
        isolation="process",
        **_size_options(bounds, request, Size(per_node, bool(request.use_gpu))),
        **others,
    )


def _size_options(bounds: tuple[int, int], request: SizeRequest, size: Size) -> dict[str, Any]:
    """Return the fields of `Options` that depend on the size."""
    unit = size.per_node or 1
    resources = {name: amount for name, amount in request.resources.items() if name != "GPU" or size.use_gpu}
    return {
        "num_workers": (bounds[0] * unit, bounds[1] * unit),
        "workers_per_node": size.per_node,
        "use_gpu": size.use_gpu,
        "resources_per_worker": resources,
    }


def plan(args: argparse.Namespace, environ: Mapping[str, str], cwd: str) -> Plan:
    """Return the plan for a command line.

    Args:
        args: the parsed options.
        environ: the launcher's environment.
        cwd: the launcher's working directory.

    Raises:
        ConfigError: the options are invalid.
    """
    rendezvous_options.check_backend(args.rdzv_backend)
    notes = []
    command = command_of(args, environ, cwd)
    without_effect = [option.name for option in WITHOUT_EFFECT if _given(args, option.dest)]
    without_effect += ["--master-port"] if args.master_port and not command.master_port else []
    without_effect += [
        name for name in rendezvous_options.parse_conf(args.rdzv_conf) if name in rendezvous_options.WITHOUT_EFFECT
    ]
    if without_effect:
        notes.append(
            "without effect on Ray, where the coordinator assigns ranks and detects failures:"
            f" {', '.join(without_effect)}"
        )
    run_id = rendezvous_options.run_id_for(args.rdzv_id)
    if run_id is not None and run_id != args.rdzv_id:
        notes.append(f"the run's id is {run_id}, because Ray doesn't allow the name {args.rdzv_id!r}")
    resources = values.amounts("--resources-per-worker", args.resources_per_worker)
    use_gpu = args.use_gpu
    if use_gpu is False and resources.get("GPU"):
        raise ConfigError(
            f"--resources-per-worker={args.resources_per_worker}: can't reserve GPUs together with --no-use-gpu"
        )
    if use_gpu is None and "GPU" in resources:
        use_gpu = resources["GPU"] > 0
    if args.standalone and args.address:
        raise ConfigError(
            f"--standalone starts a new Ray cluster, and --address={args.address} uses an existing"
            " one: give only one of them"
        )
    world_sizes = values.world_sizes("--world-sizes", args.world_sizes)
    bounds, per_node = _bounds(args, world_sizes, notes)
    request = SizeRequest(per_node, _gpu_of(per_node, use_gpu), resources, bounds[0])
    logs = _logs(args, environ)
    options = provisional_options(
        bounds,
        request,
        world_sizes=world_sizes,
        timeouts=_timeouts(args, environ),
        label_selector=values.labels("--label-selector", args.label_selector),
        exclude_nodes=tuple(args.exclude_node),
        no_progress=args.no_progress or None,
        health_check=values.words("--health-check", args.health_check),
        spares=_spares(args.spares),
        preload=_preload(args),
        runtime_env=values.runtime_env(args.runtime_env),
        variables=values.variables("--env", args.env, environ),
        log_dir=_log_dir(args.log_dir, cwd, notes),
        **_passed_on(args),
    )
    return Plan(
        bounds=bounds,
        size_request=request,
        options=options,
        command=command,
        logs=logs,
        world_sizes=world_sizes,
        run_id=run_id,
        max_restarts=args.max_restarts,
        logs_specs=args.logs_specs,
        address=args.address,
        standalone=args.standalone,
        signals=signals_for(args.signals_to_handle),
        event_log_handler=args.event_log_handler,
        notes=tuple(notes),
    )


def _passed_on(args: argparse.Namespace) -> dict[str, Any]:
    """Return the values that go unchanged into `Options`, by the names of its fields."""
    parsed = {option.dest: getattr(args, option.dest) for option in OPTIONS if option.passed_on}
    return {name: value for name, value in parsed.items() if value is not None}


def _given(args: argparse.Namespace, dest: str) -> bool:
    """Return whether an option differs from its default."""
    option = next(option for option in OPTIONS if option.dest == dest)
    return bool(getattr(args, dest) != option.default)


def min_max(option: str, text: str) -> tuple[int, int]:
    """Parse `4` or `2:4`; returns (minimum, maximum)."""
    parts = text.split(":")
    if len(parts) > 2 or not all(re.fullmatch(r"\s*[+-]?\d+\s*", part) for part in parts):
        raise ConfigError(f"{option}={text}: must be a whole number, or MIN:MAX")
    low, high = int(parts[0]), int(parts[-1])
    if not 0 < low <= high:
        raise ConfigError(f"{option}={text}: the minimum must be > 0 and <= the maximum, got {low} and {high}")
    return low, high


def _bounds(
    args: argparse.Namespace, world_sizes: tuple[int, ...] | None, notes: list[str]
) -> tuple[tuple[int, int], int | str | None]:
    """Return the bounds, and the workers per node."""
    if args.num_workers is not None:
        both = [name for name in ("nnodes", "nproc_per_node") if _given(args, name)]
        if both:
            name = "--" + both[0].replace("_", "-")
            raise ConfigError(f"--num-workers={args.num_workers}: can't be used together with {name}")
        return min_max("--num-workers", args.num_workers), None
    implies_nodes = isinstance(args.nnodes, DefaultText)
    if world_sizes and implies_nodes and isinstance(args.nproc_per_node, DefaultText):
        return (world_sizes[0], world_sizes[-1]), None
    if args.placement_strategy is not None:
        raise ConfigError(
            f"--placement-strategy={args.placement_strategy}: needs --num-workers; --nnodes always uses different nodes"
        )
    per_node = _per_node(args.nproc_per_node)
    if world_sizes and args.standalone and len(world_sizes) > 1:
        raise ConfigError(
            f"--world-sizes={args.world_sizes}: --standalone starts one node, on which --nproc-per-node allows only one"
            " size; leave out --nnodes and --nproc-per-node"
        )
    if world_sizes and implies_nodes and not args.standalone:
        return _nodes_for(world_sizes, per_node), per_node
    low, high = min_max("--nnodes", args.nnodes)
    if args.standalone and low > 1:
        raise ConfigError(f"--standalone starts one node, but --nnodes={args.nnodes} needs at least {low}")
    if args.standalone and high > 1:
        notes.append(f"--standalone starts one node, so the run has one node instead of --nnodes={args.nnodes}")
        high = 1
    return (low, high), per_node


def _nodes_for(world_sizes: tuple[int, ...], per_node: int | str) -> tuple[int, int]:
    """Return bounds for the number of nodes that include all of these world sizes."""
    if isinstance(per_node, str):  # The workers of a node are counted later.
        return 1, world_sizes[-1]
    return math.ceil(world_sizes[0] / per_node), math.ceil(world_sizes[-1] / per_node)


def _per_node(text: str) -> int | str:
    if text in COUNTED:
        return text
    if not re.fullmatch(r"\s*[+-]?\d+\s*", text):
        raise ConfigError(f"Unsupported nproc_per_node value: {text}; must be a whole number, {', '.join(COUNTED)}")
    number = int(text)
    if number < 1:
        raise ConfigError(f"--nproc-per-node={text}: must be at least 1")
    return number


def _gpu_of(per_node: int | str | None, use_gpu: bool | None) -> bool | None:
    if per_node == "gpu" and use_gpu is False:
        raise ConfigError(
            "--nproc-per-node=gpu starts a worker for each GPU, and can't be used together with --no-use-gpu"
        )
    return {"gpu": True, "cpu": use_gpu or False}.get(str(per_node), use_gpu)


def _spares(text: str) -> int | str:
    if text == "auto" or not re.fullmatch(r"\d+", text):
        if text != "auto":
            raise ConfigError(f"--spares={text}: must be a whole number, at least 0, or auto")
        return text
    return int(text)


def _preload(args: argparse.Namespace) -> tuple[str, ...]:
    names = tuple(name.strip() for name in args.preload.split(",") if name.strip())
    invalid = [name for name in names if not re.fullmatch(r"[^\W\d]\w*(\.[^\W\d]\w*)*", name)]
    if invalid:
        raise ConfigError(f"--preload={args.preload}: {invalid[0]!r} is not the name of a module")
    if names and args.no_preload:
        raise ConfigError(f"--preload={args.preload} contradicts --no-preload: leave one of them out")
    return names


def _timeouts(args: argparse.Namespace, environ: Mapping[str, str]) -> Timeouts:
    conf = rendezvous_options.timeouts_of(rendezvous_options.parse_conf(args.rdzv_conf), "--rdzv-conf ")
    if args.start_timeout is not None:
        conf["start"] = values.seconds("--start-timeout", args.start_timeout)
    hang = args.hang_timeout
    return Timeouts(
        stop=shutdown_seconds(args.shutdown_timeout, environ),
        hang="auto" if hang == "auto" else values.seconds("--hang-timeout", hang) or None,
        **conf,
    )


def shutdown_seconds(given: int | None, environ: Mapping[str, str]) -> float:
    """Return the time from SIGTERM to SIGKILL in seconds, by torch's rules."""
    if given is None:
        name = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
        return values.seconds(name, environ[name]) if name in environ else SHUTDOWN_SECONDS
    return values.seconds("--shutdown-timeout", str(given))


def signals_for(text: str) -> tuple[signal.Signals, ...]:
    """Parse the value of --signals-to-handle."""
    found = []
    for name in filter(None, (part.strip() for part in text.split(","))):
        number = getattr(signal.Signals, name, None)
        if number is None:
            raise ConfigError(f"--signals-to-handle={text}: there is no signal {name!r}")
        if number in (signal.SIGKILL, signal.SIGSTOP):
            raise ConfigError(f"--signals-to-handle={text}: {name} can't be handled by any process")
        found.append(number)
    return tuple(found)


def _logs(args: argparse.Namespace, environ: Mapping[str, str]) -> Logs:
    prefix = args.log_line_prefix_template or environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE")
    return Logs(
        redirects=values.streams("--redirects", args.redirects),
        tee=values.streams("--tee", args.tee),
        local_ranks_filter=values.ranks("--local-ranks-filter", args.local_ranks_filter),
        duplicate_stdout_filters=_filters(args.duplicate_stdout_filters),
        duplicate_stderr_filters=_filters(args.duplicate_stderr_filters),
        **({} if prefix is None else {"prefix": prefix}),
    )


def _log_dir(text: str | None, cwd: str, notes: list[str]) -> str | None:
    if text == os.devnull:  # torch writes no files then
        notes.append(f"--log-dir={text}: the console needs the log files, so they are in Ray's session log folder")
    return os.path.join(cwd, text) if text and text != os.devnull else None


def _filters(texts: str | Sequence[str]) -> tuple[str, ...]:
    return tuple(comma_separated(texts) if isinstance(texts, str) else texts)
