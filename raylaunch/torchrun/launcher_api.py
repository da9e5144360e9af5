"""torch.distributed.launcher.api on Ray: the same calls, results and exceptions. Imports torch."""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

from torch.distributed.elastic import metrics
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure, record
from torch.distributed.elastic.rendezvous.api import RendezvousTimeoutError
from torch.distributed.launcher import api as torch_api
from torch.numa.binding import NumaOptions

from raylaunch.core.protocol.command import Logs
from raylaunch.errors import ConfigError, Failure, PlacementTimeout, RunFailedError
from raylaunch.options import Options, Timeouts
from raylaunch.result import RunResult
from raylaunch.torchrun.entry import Entrypoint, command_for
from raylaunch.torchrun.event_records import Reporter
from raylaunch.torchrun.execution import Followed, launch, launch_or_follow, run_command, run_function
from raylaunch.torchrun.failure import error_data, process_exit_code, wall_clock, write_error_file
from raylaunch.torchrun.logs_specs import log_dir_of, logs_of, notes_on
from raylaunch.torchrun.plan import Plan, SizeRequest, provisional_options, shutdown_seconds, signals_for
from raylaunch.torchrun.rendezvous_options import run_id_for, timeouts_of

__all__ = [
    "ChildFailedError",
    "LaunchConfig",
    "NumaOptions",
    "ProcessFailure",
    "SignalException",
    "elastic_launch",
    "launch_agent",
    "record",
]

logger = logging.getLogger("raylaunch")

#: torch's LaunchConfig (2.13) always adds this to `rdzv_configs`.
_DEFAULT_RDZV_TIMEOUT = ("timeout", 900)


@dataclass
class LaunchConfig(torch_api.LaunchConfig):  # type: ignore[misc] # torch's types are not followed
    """torch's LaunchConfig, with additional fields for Ray.

    `rdzv_backend` has no effect: the coordinator forms the group. All functions accept torch's own LaunchConfig too.
    The fields that torch has added from 2.10 to 2.16 exist with every release.

    Attributes:
        use_gpu: reserve one GPU for each worker; None: if the cluster has GPUs.
        resources_per_worker: what each worker reserves, by Ray's names; default: one CPU, and one GPU with `use_gpu`.
        label_selector: use only nodes with these Ray labels.
        topology_label: a Ray label; nodes with the same value get neighbouring ranks.
        runtime_env: Ray's runtime environment, for the workers' code and packages.
        spares: warm processes in reserve on each node. "auto": one for each worker.
        preload: modules that each node imports in advance. None: torch for a function, and nothing for a script.
    """

    signals_to_handle: str = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
    duplicate_stdout_filters: list[str] | None = None
    duplicate_stderr_filters: list[str] | None = None
    virtual_local_rank: bool = False
    shutdown_timeout: int | None = None
    exit_barrier_timeout: float | None = None  # without effect: a run always waits for all of its ranks

    use_gpu: bool | None = None
    resources_per_worker: Mapping[str, float] | None = None
    label_selector: Mapping[str, str] | None = None
    runtime_env: Mapping[str, Any] | None = None
    spares: int | str = "auto"
    preload: Sequence[str] | None = None
    topology_label: str | None = None


#: The fields of `LaunchConfig` that go unchanged into the fields of `Options` with the same names.
_PASSED_ON = tuple(
    item.name
    for item in fields(Options)
    if item.name in inspect.get_annotations(LaunchConfig)
    and item.name not in ("use_gpu", "resources_per_worker", "preload")  # `plan_of` converts these
)


class elastic_launch:  # noqa: N801 - torch's name
    """Runs a function or a command as the workers of `config`: `elastic_launch(config, entrypoint)(*args)`.

    Args:
        config: a LaunchConfig, of this module or of torch.
        entrypoint: a function, or the name of a program: `elastic_launch(config, "python")("script.py")`.
        health_check_server: started before the run and stopped after it, as torch does.
    """

    def __init__(self, config: Any, entrypoint: Entrypoint, health_check_server: Any = None) -> None:
        self._config = config
        self._entrypoint = entrypoint
        self._health_check_server = health_check_server

    def __call__(self, *args: Any) -> dict[int, Any]:
        """Launch the run; see `launch_agent`."""
        return launch_agent(self._config, self._entrypoint, list(args), self._health_check_server)


def launch_agent(
    config: Any, entrypoint: Entrypoint, args: list[Any], health_check_server: Any = None
) -> dict[int, Any]:
    """Run a function or a command on the Ray cluster, and wait for it.

    Uses the current Ray session, or connects as `raylaunch.run` does. If the program is started on several nodes with
    the same `run_id`, the first one launches the run, and the others return or raise the same result.

    Returns:
        The return values by global rank, of all ranks on all nodes; None for each rank of a command.

    Raises:
        ConfigError: the configuration is invalid. Nothing was started.
        ChildFailedError: a worker failed, and no restart was left; raylaunch's RunFailedError is its `__cause__`.
        RunStoppedError: `raylaunch stop` has stopped the run.
        RendezvousTimeoutError: the cluster had too few free resources until the timeout.
        SignalException: this process received one of `config.signals_to_handle`; the run was stopped first.
    """
    plan = plan_of(config, entrypoint, args)
    metrics.initialize_metrics(metrics.MetricsConfig(config.metrics_cfg))
    report = Reporter(plan)

    def run_here(options: Options, run_id: str) -> RunResult:
        if callable(entrypoint):
            return run_function(plan, entrypoint, args, options, run_id)
        return run_command(plan, options, run_id)

    def work(options: Options, run_id: str) -> RunResult:
        config.run_id = run_id  # as torch does with a generated id
        try:
            return launch_or_follow(plan, run_here, logger.warning, options, run_id)
        except Followed as followed:
            return followed.result()

    try:
        with _health_checks(health_check_server):
            result = launch(plan, work, connection=_session(), log=logger.warning, exception_for=_signal_exception)
    except PlacementTimeout as error:
        report.failed(error)
        raise RendezvousTimeoutError(str(error)) from error
    except RunFailedError as error:
        report.failed(error)
        _put_metrics(plan, "failed", 0)
        raised = child_failed_error(plan.command.target, error)
        if raised is None:
            raise
        raise raised from error
    except BaseException as error:
        report.failed(error)
        raise
    report.succeeded(result)
    _put_metrics(plan, "success", result.restarts)
    return dict(enumerate(result))


def plan_of(config: Any, entrypoint: Entrypoint, args: Sequence[Any]) -> Plan:
    """Return the plan for a LaunchConfig. Raises `ConfigError`."""

    def option(name: str) -> Any:  # torch's own class lacks Ray's fields, and those of newer releases
        return getattr(config, name, getattr(LaunchConfig, name))

    low, high, per_node = config.min_nodes, config.max_nodes, config.nproc_per_node
    if not all(isinstance(number, int) for number in (low, high, per_node)) or not 0 < low <= high or per_node < 1:
        raise ConfigError(
            f"min_nodes={low!r}, max_nodes={high!r}, nproc_per_node={per_node!r}: must be whole numbers, with"
            " 0 < min_nodes <= max_nodes and 0 < nproc_per_node"
        )
    resources = dict(option("resources_per_worker") or {})
    use_gpu = option("use_gpu")
    if use_gpu is None and "GPU" in resources:
        use_gpu = resources["GPU"] > 0
    prefix = config.log_line_prefix_template
    logs = Logs(
        duplicate_stdout_filters=tuple(option("duplicate_stdout_filters") or ()),
        duplicate_stderr_filters=tuple(option("duplicate_stderr_filters") or ()),
        **({} if prefix is None else {"prefix": prefix}),
    )
    rendezvous = {name: value for name, value in config.rdzv_configs.items() if (name, value) != _DEFAULT_RDZV_TIMEOUT}
    mode = "" if config.numa_options is None else config.numa_options.affinity_mode.value
    if (preload := option("preload")) is None:
        preload = ("torch",) if callable(entrypoint) else ()
    cwd = "" if callable(entrypoint) else os.getcwd()  # The session chooses the directory of a function.
    command = replace(command_for(entrypoint, args), cwd=cwd, role=config.role, numa_binding=mode)
    request = SizeRequest(per_node, use_gpu, resources, low)
    options = provisional_options(
        (low, high),
        request,
        timeouts=Timeouts(
            stop=shutdown_seconds(option("shutdown_timeout"), os.environ), **timeouts_of(rendezvous, "rdzv_configs ")
        ),
        preload=tuple(preload),
        log_dir=log_dir_of(config.logs_specs),
        **{name: option(name) for name in _PASSED_ON},
    )
    return Plan(
        bounds=(low, high),
        size_request=request,
        options=options,
        command=command,
        logs=logs_of(config.logs_specs, logs),
        run_id=run_id_for(config.run_id),
        max_restarts=config.max_restarts,
        signals=signals_for(option("signals_to_handle")),
        event_log_handler=config.event_log_handler,
        notes=tuple(notes_on(config.logs_specs, "logs_specs")),
    )


def child_failed_error(name: str, error: RunFailedError) -> ChildFailedError | None:
    """Return a ChildFailedError for a failed run, or None if no worker failed. The root cause is its first failure."""
    cause = error.root_cause
    if cause is None:
        return None
    write_error_file(error, cause)
    root = _process_failure(error, cause)
    failures = {-1 if cause.rank is None else cause.rank: root}
    for rank, failure in sorted(error.failures.items()):
        if rank not in failures:
            failures[rank] = _process_failure(error, failure)
            # torch reports the earliest failure, in whole seconds, as the root cause.
            failures[rank].timestamp = max(failures[rank].timestamp, root.timestamp)
    return ChildFailedError(name, failures)


def _process_failure(error: RunFailedError, failure: Failure) -> ProcessFailure:
    """Convert a failure to torch's ProcessFailure."""
    local_rank = -1 if failure.local_rank is None else failure.local_rank
    converted = ProcessFailure(local_rank, failure.pid, process_exit_code(failure), "")
    data, converted.timestamp = error_data(error, failure), int(wall_clock(failure.at))
    converted.error_file_data = data
    converted.message = data["message"]
    path = write_error_file(error, failure) if failure.ending.traceback else ""
    converted.error_file = path or converted.error_file
    return converted


@contextlib.contextmanager
def _session() -> Iterator[None]:
    """Use the current Ray session, or open one as `raylaunch.run` does. It stays open."""
    from raylaunch.core.driver.session import connect

    connect()
    yield


@contextlib.contextmanager
def _health_checks(server: Any) -> Iterator[None]:
    if server is None:
        yield
        return
    server.start()
    try:
        yield
    finally:
        server.stop()


def _signal_exception(number: int) -> SignalException:
    name = signal.Signals(number)
    return SignalException(f"Process {os.getpid()} got signal: {name}", sigval=name)


def _put_metrics(plan: Plan, end: str, restarts: int) -> None:
    """Record the metrics that torch records for a run."""
    prefix = f"workers.{plan.command.role}"
    metrics.put_metric(f"{prefix}.run_total", 1)
    for one in ("success", "failed"):
        for how, happened in (("with_retries", restarts > 0), ("no_retries", restarts == 0)):
            metrics.put_metric(f"{prefix}.run_{one}_{how}", int(one == end and happened))
