"""A replacement for `torch.distributed.launcher.api` that launches on Ray.

The functions accept the same arguments as torch's functions, and produce the same results and exceptions. They run in
the user's process, where they convert a `LaunchConfig` to a `Plan` and execute it. Importing this module imports torch.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, Literal

from torch.distributed.elastic import metrics
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure, record
from torch.distributed.elastic.rendezvous.api import RendezvousTimeoutError
from torch.distributed.launcher import api as torch_api
from torch.numa.binding import NumaOptions

from raylaunch._internal.core.protocol.rank_command import Logs
from raylaunch._internal.core.system.own_ray import import_ray
from raylaunch._internal.failures.endings import Failure
from raylaunch._internal.failures.errors import PlacementTimeoutError, RunFailedError
from raylaunch._internal.options.checks import (
    check_boolean,
    check_integer,
    must,
    or_auto,
    refuse_other_accelerators,
    require_linux,
)
from raylaunch._internal.options.run_ids import random_id
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.shared_options import check_num_workers
from raylaunch._internal.options.spellings import Spellings, given
from raylaunch._internal.options.timeouts import DEFAULT_SAVE_SECONDS, Timeouts, check_seconds
from raylaunch._internal.torchrun.entry import Entrypoint, command_from_entrypoint, with_identity
from raylaunch._internal.torchrun.event_records import ElasticEventRecorder
from raylaunch._internal.torchrun.execution import launch
from raylaunch._internal.torchrun.failure import (
    FollowerExit,
    error_data,
    process_exit_code,
    to_epoch_seconds,
    write_error_file,
)
from raylaunch._internal.torchrun.logs_specs import apply_stream_settings, log_dir_of, logs_specs_warnings
from raylaunch._internal.torchrun.plan import (
    Plan,
    SizeRequest,
    parse_signals,
    provisional_options,
    shutdown_seconds,
    size_request,
)
from raylaunch._internal.torchrun.rendezvous_options import parse_timeouts, run_id_for
from raylaunch._internal.torchrun.values import as_number
from raylaunch._public import set_public_module

if TYPE_CHECKING:
    from torch.distributed.elastic.agent.server.health_check_server import HealthCheckServer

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

#: In torch 2.13, `LaunchConfig` adds this item to `rdzv_configs` by default. It is ignored, because it isn't a choice
#: of the user.
_DEFAULT_RDZV_TIMEOUT = ("timeout", 900)
#: torch's failure records require a rank. This value is used for a worker that failed before it was assigned a rank.
_NO_RANK = -1


@dataclass
class LaunchConfig(torch_api.LaunchConfig):
    """torch's `LaunchConfig`, extended with fields for Ray.

    The fields that were added in torch 2.10 to 2.16 are available even with an older torch release. `rdzv_backend`
    has no effect, because raylaunch's coordinator performs the rendezvous. If you don't need the additional fields, you
    can keep using torch's own class.

    Example:
        Request two to four nodes with eight GPU workers each::

            config = LaunchConfig(min_nodes=2, max_nodes=4, nproc_per_node=8, use_gpu=True)

    Attributes:
        use_gpu: Whether to reserve a GPU for each worker. With "auto", GPUs are used if the cluster has any.
        resources_per_worker: The Ray resources to reserve for each worker. The default is one CPU, plus one GPU if GPUs
            are used.
        label_selector: The Ray labels that a node must have to be used.
        runtime_env: The Ray runtime environment, which provides code and packages to the workers.
        spares: The number of processes to start in advance on each node, for fast restarts. "auto" starts one spare for
            each rank, unless `max_restarts` is 0.
        preload: Further modules that may be imported in advance, in addition to torch and the other known libraries.
            With None, nothing is imported in advance.
        unreachable_timeout: How many seconds to wait for a node that is cut off. See `Timeouts.unreachable`.
        save_timeout: How many seconds a stop or a planned change waits for a checkpoint. See `Timeouts.save`.
    """

    signals_to_handle: str = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
    duplicate_stdout_filters: list[str] | None = None
    duplicate_stderr_filters: list[str] | None = None
    virtual_local_rank: bool = False
    shutdown_timeout: int | None = None
    # This field has no effect, because a run always waits for all of its ranks.
    exit_barrier_timeout: float | None = None

    use_gpu: bool | Literal["auto"] = "auto"
    resources_per_worker: Mapping[str, float] | None = None
    label_selector: Mapping[str, str] | None = None
    runtime_env: Mapping[str, Any] | None = None
    spares: int | Literal["auto"] = "auto"
    preload: Sequence[str] | None = ()
    unreachable_timeout: float | Literal["auto"] = "auto"
    save_timeout: float = DEFAULT_SAVE_SECONDS


#: These fields exist in both `LaunchConfig` and `Options`, but `plan_from_config` must convert their values.
_CONVERTED_FIELDS = ("use_gpu", "resources_per_worker")
#: The remaining fields that exist in both classes. Their values are copied unchanged.
_FORWARDED_FIELDS = tuple(
    field.name
    for field in fields(Options)
    if field.name in inspect.get_annotations(LaunchConfig) and field.name not in _CONVERTED_FIELDS
)


class elastic_launch:  # noqa: N801 - torch's name
    """Creates a callable that runs a function or an executable on every rank.

    The arguments of the call are passed to the entrypoint. `launch_agent` describes the result and the exceptions.

    Example:
        Run a function, and then a script, on two ranks::

            config = LaunchConfig(min_nodes=1, max_nodes=1, nproc_per_node=2)
            values_by_rank = elastic_launch(config, train)(0.1)
            elastic_launch(config, sys.executable)("train.py", "--lr=0.1")

    Args:
        config: A `LaunchConfig`, from either raylaunch or torch.
        entrypoint: A function, or the name of an executable.
        health_check_server: An optional server that is started before the run and stopped afterwards, as in torch.
    """

    def __init__(
        self,
        config: torch_api.LaunchConfig,
        entrypoint: Entrypoint,
        health_check_server: HealthCheckServer | None = None,
    ) -> None:
        self._config = config
        self._entrypoint = entrypoint
        self._health_check_server = health_check_server

    def __call__(self, *args: Any) -> dict[int, Any]:
        """Run the entrypoint with these arguments, and return its return values by rank."""
        return launch_agent(self._config, self._entrypoint, list(args), self._health_check_server)


def launch_agent(
    config: torch_api.LaunchConfig,
    entrypoint: Entrypoint,
    args: list[Any],
    health_check_server: HealthCheckServer | None = None,
) -> dict[int, Any]:
    """Run a function or an executable on every rank, and wait for the result.

    The function connects to Ray in the same way as `raylaunch.run`. If it is called on several nodes with the same
    `config.run_id`, the first caller launches the run. The other callers wait, and then return the same result or raise
    the same error.

    Example:
        Call `train(0.1)` on every rank::

            values_by_rank = launch_agent(config, train, [0.1])

    Args:
        config: A `LaunchConfig`, from either raylaunch or torch.
        entrypoint: A function, or the name of an executable.
        args: The arguments for the entrypoint.
        health_check_server: An optional server that is started before the run and stopped afterwards.

    Returns:
        A dictionary that maps each global rank, across all nodes, to its return value. For an executable, all values
        are None.

    Raises:
        ConfigError: The configuration is invalid, or another command is using the run id. Nothing was started.
        ChildFailedError: A worker failed, and no restarts remain. The `__cause__` is raylaunch's `RunFailedError`.
        RunStoppedError: The run was stopped with `raylaunch stop`.
        RendezvousTimeoutError: The resources for the run didn't become available in time.
        SignalException: This process received a signal listed in `config.signals_to_handle`. The run is stopped first.
    """
    require_linux()
    plan = plan_from_config(config, entrypoint, args)
    if callable(entrypoint):
        refuse_other_accelerators(plan.size_request.resources)
    import_ray()
    metrics.initialize_metrics(metrics.MetricsConfig(config.metrics_cfg))
    recorder = ElasticEventRecorder(plan)
    run_id = plan.run_id or random_id()
    config.run_id = run_id  # torch also writes a generated id back to the configuration.

    try:
        with plan.spellings.applied(), contextlib.ExitStack() as cleanup:
            if health_check_server is not None:
                health_check_server.start()
                cleanup.callback(health_check_server.stop)
            try:
                result = launch(
                    plan,
                    run_id,
                    function=entrypoint if callable(entrypoint) else None,
                    args=args,
                    connection=_ray_connection(config, plan.options),
                    log=logger.warning,
                    exception_for=_signal_exception,
                )
            except FollowerExit:
                from raylaunch._internal.torchrun.attach import load_result

                result = load_result(run_id)
    except PlacementTimeoutError as error:
        recorder.record_failure(error)
        raise RendezvousTimeoutError(str(error)) from error
    except RunFailedError as error:
        recorder.record_failure(error)
        _put_metrics(plan, outcome="failed", restarts=error.restart_count)
        torch_error = child_failed_error(plan.command.target, error)
        if torch_error is None:
            raise
        raise torch_error from error
    except BaseException as error:
        recorder.record_failure(error)
        raise

    recorder.record_success(result)
    _put_metrics(plan, outcome="success", restarts=result.restart_count)
    return dict(enumerate(result))


def plan_from_config(config: torch_api.LaunchConfig, entrypoint: Entrypoint, args: Sequence[Any]) -> Plan:
    """Convert the arguments of `launch_agent` to a `Plan`.

    Raises:
        ConfigError: The configuration or the entrypoint is invalid.
    """
    with _spellings(config).applied():
        return _plan(config, entrypoint, args)


def _spellings(config: torch_api.LaunchConfig) -> Spellings:
    """Return the fields of a configuration whose names differ from those of the options that they set."""
    nodes = f"min_nodes={config.min_nodes!r}, max_nodes={config.max_nodes!r}"
    per_node = f"nproc_per_node={config.nproc_per_node!r}"
    timeouts = {
        f"timeouts.{name}": f"{name}_timeout={_field_value(config, f'{name}_timeout')!r}"
        for name in ("save", "shutdown", "unreachable")
    }
    return Spellings({"nnodes": nodes, "workers_per_node": per_node, "num_workers": f"{nodes}, {per_node}", **timeouts})


def _plan(config: torch_api.LaunchConfig, entrypoint: Entrypoint, args: Sequence[Any]) -> Plan:
    request = _size_request(config)
    bounds = (config.min_nodes, config.max_nodes)
    logs = _log_settings(config)
    assert config.logs_specs is not None, "LaunchConfig replaces None by a default"

    # For a function, the driver chooses the working directory later.
    cwd = "" if callable(entrypoint) else os.getcwd()
    command = command_from_entrypoint(entrypoint, args)
    command = replace(command, cwd=cwd, role=config.role, master_addr=config.local_addr or "")
    run_id = run_id_for(config.run_id)
    if run_id is not None:
        # A callable without a name, such as a `functools.partial`, may contain arguments of its own.
        has_name = hasattr(entrypoint, "__qualname__")
        command = with_identity(command, function_args=args if has_name else [entrypoint, *args])

    signals = _field_value(config, "signals_to_handle")
    must("be a string, such as 'SIGTERM,SIGINT'", lambda value: isinstance(value, str))("signals_to_handle", signals)
    forwarded_options = {name: _field_value(config, name) for name in _FORWARDED_FIELDS}
    options = provisional_options(
        bounds,
        request,
        timeouts=_timeouts(config),
        numa_binding=None if config.numa_options is None else config.numa_options.affinity_mode.value,
        log_dir=log_dir_of(config.logs_specs),
        **forwarded_options,
    )

    return Plan(
        bounds=bounds,
        size_request=request,
        options=options,
        command=command,
        logs=apply_stream_settings(config.logs_specs, logs),
        run_id=run_id,
        max_restarts=config.max_restarts,
        signals=parse_signals(signals),
        event_log_handler=config.event_log_handler,
        notes=logs_specs_warnings(config.logs_specs, "logs_specs"),
        spellings=_spellings(config),
    )


def _field_value(config: torch_api.LaunchConfig, name: str) -> Any:
    """Return a field of the configuration, or the default if `config` is torch's own class and lacks the field."""
    return getattr(config, name, getattr(LaunchConfig, name))


def _size_request(config: torch_api.LaunchConfig) -> SizeRequest:
    """Validate the numbers of nodes and workers in a configuration, and return the requested size."""
    min_nodes = check_integer("min_nodes", config.min_nodes, minimum=1)
    max_nodes = check_integer("max_nodes", config.max_nodes, minimum=1)
    check_num_workers("nnodes", (min_nodes, max_nodes))
    use_gpu = _field_value(config, "use_gpu")
    or_auto(check_boolean)("use_gpu", use_gpu)
    return size_request(
        per_node=check_integer("nproc_per_node", config.nproc_per_node, minimum=1),
        use_gpu=None if use_gpu == "auto" else use_gpu,
        resources=_field_value(config, "resources_per_worker") or {},
        min_nodes=min_nodes,
    )


def _log_settings(config: torch_api.LaunchConfig) -> Logs:
    logs = Logs(
        duplicate_stdout_filters=tuple(_field_value(config, "duplicate_stdout_filters") or ()),
        duplicate_stderr_filters=tuple(_field_value(config, "duplicate_stderr_filters") or ()),
    )
    if config.log_line_prefix_template is not None:
        logs = replace(logs, prefix=config.log_line_prefix_template)
    return logs


def _timeouts(config: torch_api.LaunchConfig) -> Timeouts:
    if config.rdzv_timeout != -1:  # torch has copied this field into `rdzv_configs`, which the user hasn't written.
        check_seconds(given("rdzv_timeout", config.rdzv_timeout), as_number(str(config.rdzv_timeout)))
    rdzv_configs = dict(item for item in config.rdzv_configs.items() if item != _DEFAULT_RDZV_TIMEOUT)
    return Timeouts(
        save=_field_value(config, "save_timeout"),
        shutdown=shutdown_seconds(_field_value(config, "shutdown_timeout"), os.environ),
        unreachable=_field_value(config, "unreachable_timeout"),
        **parse_timeouts(rdzv_configs, "rdzv_configs"),
    )


def child_failed_error(name: str, error: RunFailedError) -> ChildFailedError | None:
    """Convert the error of a run to torch's `ChildFailedError`, or return None if no worker failed.

    The `get_first_failure` method of the result returns the root cause.
    """
    root_cause = error.root_cause
    if root_cause is None:
        return None
    write_error_file(error, root_cause)
    root_failure = _process_failure(error, root_cause)
    root_rank = _NO_RANK if root_cause.rank is None else root_cause.rank
    failures = {root_rank: root_failure}

    for rank, failure in sorted(error.failures.items()):
        if rank not in failures:
            failures[rank] = _process_failure(error, failure)
            # torch treats the failure with the earliest timestamp (in whole seconds) as the root cause, so no other
            # failure may appear to be earlier.
            failures[rank].timestamp = max(failures[rank].timestamp, root_failure.timestamp)
    return ChildFailedError(name, failures)


def _process_failure(error: RunFailedError, failure: Failure) -> ProcessFailure:
    local_rank = _NO_RANK if failure.local_rank is None else failure.local_rank
    process_failure = ProcessFailure(
        local_rank=local_rank, pid=failure.pid, exitcode=process_exit_code(failure), error_file=""
    )

    # The constructor would read these values from the error file, but that file may be on another host.
    data = error_data(error, failure)
    process_failure.timestamp = int(to_epoch_seconds(failure._monotonic_time))
    process_failure.error_file_data = data
    process_failure.message = data["message"]
    if failure.ending.traceback:
        path = write_error_file(error, failure)
        if path is not None:
            process_failure.error_file = path
    return process_failure


@contextlib.contextmanager
def _ray_connection(config: torch_api.LaunchConfig, options: Options) -> Iterator[None]:
    """Connect to Ray in the same way as `raylaunch.run`. The connection stays open after the block."""
    from raylaunch._internal.core.driver.connection import connect_launcher

    connect_launcher(options, endpoint=config.rdzv_endpoint, max_nodes=config.max_nodes)
    yield


def _signal_exception(number: int) -> SignalException:
    received_signal = signal.Signals(number)
    return SignalException(f"Process {os.getpid()} got signal: {received_signal}", sigval=received_signal)


def _put_metrics(plan: Plan, *, outcome: str, restarts: int) -> None:
    """Publish the metrics that torch publishes for a finished run. `outcome` is "success" or "failed"."""
    prefix = f"workers.{plan.command.role}"
    metrics.put_metric(f"{prefix}.run_total", 1)

    retries = "with_retries" if restarts > 0 else "no_retries"
    actual_case = f"{outcome}_{retries}"
    for case in ("success_with_retries", "success_no_retries", "failed_with_retries", "failed_no_retries"):
        metrics.put_metric(f"{prefix}.run_{case}", 1 if case == actual_case else 0)


set_public_module("raylaunch.torchrun", LaunchConfig, elastic_launch, launch_agent)
