"""Executes a `Plan` in the launcher process, for both `raylaunch run` and `elastic_launch`.

`launch` connects to Ray, resolves the options that depend on the cluster, and hands the run over to the driver.

During a launch, the signals listed in --signals-to-handle raise an exception in the main thread. The exception unwinds
the driver, which stops the workers before the process exits.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from types import FrameType
from typing import Any

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.driver.console_logging import announce
from raylaunch._internal.core.driver.signals import debounce, replace_handlers, with_forwarded_signal
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.env import CUDA, JOB_DIRECTORY, NO_GPU_MASKS, THREADS
from raylaunch._internal.core.system.inheritance import Inheritance
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.job_cluster import slurm
from raylaunch._internal.options.checks import OTHER_ACCELERATORS
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.plugins import PLUGINS
from raylaunch._internal.torchrun.plan import Plan, Size, most_gpus, size_for
from raylaunch._internal.workers import FORKS
from raylaunch._result import RunResult

#: The time at which this launcher started, in seconds on the host's monotonic clock.
_LAUNCHER_STARTED_AT = time.monotonic()


class SignalExit(SystemExit):
    """Raised when the launcher receives a terminating signal. The exit code is 128 plus the signal number."""

    def __init__(self, signal_number: int) -> None:
        super().__init__(128 + signal_number)
        self.name = signal_name(signal_number)


def exception_for_signal(signal_number: int) -> BaseException:
    return KeyboardInterrupt() if signal_number == signal.SIGINT else SignalExit(signal_number)


def raise_on_signals(
    signals: Sequence[signal.Signals], exception_for: Callable[[int], BaseException] = exception_for_signal
) -> contextlib.AbstractContextManager[None]:
    """Install signal handlers that raise `exception_for(signal_number)` for the duration of the block.

    If the exception stops a run, the driver forwards the same signal to the ranks, as torchrun does. If SIGHUP is
    ignored, as under `nohup`, it stays ignored, so that the run survives when the terminal closes. Outside the main
    thread, no handlers are installed.
    """

    @debounce
    def handle(signal_number: int, _frame: FrameType | None) -> None:
        raise with_forwarded_signal(exception_for(signal_number), signal_number)

    return replace_handlers(dict.fromkeys(signals, handle))


def launch(
    plan: Plan,
    run_id: str,
    *,
    function: Callable[..., Any] | None = None,
    args: Sequence[Any] = (),
    connection: AbstractContextManager[None],
    log: Callable[[str], None],
    exception_for: Callable[[int], BaseException] = exception_for_signal,
) -> RunResult:
    """Connect to Ray, execute a plan, and return the result of the run.

    Args:
        plan: The run to execute.
        run_id: The plan's run id, or a random id if the plan has none.
        function: The function that each rank calls, or None if the ranks run the plan's command line.
        args: The arguments of `function`.
        connection: A context manager that connects to Ray.
        log: A function that shows a message to the user.
        exception_for: A function that returns the exception to raise for a signal number.

    Raises:
        ConfigError: The plan is invalid for this cluster.
        ConnectionError: No Ray cluster could be reached.
        RunFailedError: The run failed.
        FollowerExit: Another launcher with the same run id has executed the run.
    """
    from raylaunch._internal.core.driver.placement import total_resources
    from raylaunch._internal.private_apis import ray_private

    announce(run_id)
    for note in plan.notes:
        log(note)

    with raise_on_signals(plan.signals, exception_for), connection:
        nodes = list(total_resources().values())
        size = size_for(plan.size_request, nodes)
        owns_cluster = JOB_DIRECTORY in os.environ or ray_private.has_private_ray()
        plan = with_unreserved_gpus(plan, size, node_gpus=most_gpus(nodes), owns_cluster=owns_cluster, log=log)
        options = plan.options_for(size)

        def run() -> RunResult:
            if function is None:
                result = run_command(plan, options, run_id)
            else:
                result = run_function(plan, function, args, options, run_id)
            if plan.command.refuses_gpu_nodes:
                _warn_of_late_gpus(log)
            return result

        # With a random run id or --standalone, no other launcher can share the run.
        if plan.run_id is None or plan.standalone:
            return run()
        from raylaunch._internal.torchrun.attach import run_or_follow

        identity = plan.command.launch_identity
        return run_or_follow(run, run_id, identity=identity, started_at=_LAUNCHER_STARTED_AT, log=log)


def with_unreserved_gpus(
    plan: Plan, size: Size, *, node_gpus: int, owns_cluster: bool, log: Callable[[str], None]
) -> Plan:
    """Decide about the GPUs that no worker reserves.

    Under torchrun, a rank sees all GPUs of its node, and may use several, as with `device_map="auto"`. The same holds
    in a cluster that exists only for this job. In a shared cluster, those GPUs belong to other runs.
    """
    if size.accelerator and not size.use_gpu:
        log(
            f"the workers reserve the resource {size.accelerator}, on which raylaunch is untested. As under torchrun,"
            " each worker sees all such devices of its node, so don't let runs share a node"
        )
        return plan

    has_one_gpu_per_worker = size.use_gpu and plan.size_request.resources.get("GPU", 1) == 1
    if has_one_gpu_per_worker and owns_cluster:
        return replace(plan, command=replace(plan.command, visible_gpus=node_gpus))
    if plan.size_request.use_gpu is not None:  # The user has decided, and needs no message.
        return plan

    present_gpus = max(node_gpus, slurm.count_gpus(os.environ))
    reserved_gpus = size.per_node if size.use_gpu else 0
    if reserved_gpus is not None and reserved_gpus < present_gpus:
        log(
            f"the workers see only {reserved_gpus} of a node's {present_gpus} GPUs, of which Ray manages {node_gpus}."
            f" {'--use-gpu' if size.use_gpu else '--no-use-gpu'} confirms this. For N GPUs per worker, use"
            " --resources-per-worker=GPU=N --virtual-local-rank"
        )
    declines_accelerator = not plan.size_request.resources.keys().isdisjoint(OTHER_ACCELERATORS)  # The amount is 0.
    wants_cpus = plan.size_request.per_node == "cpu" or os.environ.get(CUDA) in NO_GPU_MASKS or declines_accelerator
    return replace(plan, command=replace(plan.command, refuses_gpu_nodes=not size.use_gpu and not wants_cpus))


def _warn_of_late_gpus(log: Callable[[str], None]) -> None:
    """Tell the user if a run has used CPUs only because the cluster's GPU nodes joined after the launch."""
    from raylaunch._internal.core.driver.placement import total_resources

    with contextlib.suppress(ConnectionError):  # The run's result matters more than this note.
        if most_gpus(list(total_resources().values())):
            log(
                "the workers had no GPUs, because the cluster's GPU nodes joined after the launch. --use-gpu waits for"
                " such nodes, and --no-use-gpu confirms the CPUs (use_gpu in a LaunchConfig)"
            )


def has_cluster(plan: Plan) -> bool:
    """Return whether the user has named a Ray cluster for a plan, or has a suitable cluster on this host."""
    _, address = discovery.requested_address(plan.address)
    if address == "local":
        return False
    if address not in ("", "auto"):
        return True
    found_address = discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR"))
    # Outside Slurm, the alternative to an unusable cluster is a private instance, which `connect` chooses itself.
    if found_address and not address and slurm.is_compute_node(os.environ):
        from raylaunch._internal.core.driver.joining import is_usable

        return is_usable(found_address)
    return bool(found_address)


def forkserver_config(plan: Plan) -> WorkerConfig | None:
    """Predict the settings with which this node's agent will import the script's libraries, before Ray has started.

    The result is None if the ranks aren't forks, or if a runtime_env may change their Python or their variables.
    """
    use_gpu = plan.size_request.use_gpu
    if use_gpu is None:
        use_gpu = slurm.count_gpus(os.environ) > 0 and plan.size_request.per_node != "cpu"
    options = plan.options
    spec = replace(
        options.spec(plan.run_id or "early"),
        plugins=PLUGINS,
        resources_per_worker={"GPU": float(use_gpu)},
    )
    config = WorkerConfig(
        spec=spec,
        command=plan.command,
        preload=spec.preload or (),
        inherited=Inheritance(defaults={THREADS: str(options.threads_per_worker())}, is_local=True),
        node_threads=os.environ.get(THREADS),
        env=dict(options.env or {}),
        driver_user=os.getuid(),
    )
    return config if config.forks_scripts and not options.runtime_env else None


def check_before_start(plan: Plan) -> None:
    """Raise `ConfigError` if the plan's program doesn't exist on this host, on which Ray is about to start."""
    try:
        plan.command.check_target(plan.command.cwd, os.environ)
    except FileNotFoundError as error:
        # The program wasn't found locally, but the `working_dir` of the runtime environment may provide it.
        if "working_dir" not in (plan.options.runtime_env or {}):
            raise ConfigError(str(error)) from None


@contextlib.contextmanager
def cli_connection(plan: Plan) -> Iterator[None]:
    """Connect `raylaunch run` to Ray for the duration of the block. An earlier connection stays open afterwards.

    Raises:
        ConfigError: Ray would reject the plan's options.
    """
    from raylaunch._internal.core.driver.connection import connect, disconnecting
    from raylaunch._internal.core.driver.runner import check_with_ray

    check_with_ray(plan.options, plugins=PLUGINS)
    options = plan.options_for_connecting()
    with disconnecting():
        connect(options, address=plan.address, before_start=lambda: check_before_start(plan), log_to_driver=False)
        yield


def run_command(plan: Plan, options: Options, run_id: str) -> RunResult:
    """Run the plan's script, module or executable on every rank, and wait for the result."""
    from raylaunch._internal.core.driver.runner import execute_run

    command = plan.command
    if "working_dir" in (options.runtime_env or {}):  # The ranks run in Ray's copy of that directory.
        command = replace(command, cwd="")
    return execute_run(
        options,
        run_id,
        command=command,
        logs=plan.logs,
        workers=FORKS,
        plugins=PLUGINS,
    )


def run_function(
    plan: Plan, function: Callable[..., Any], args: Sequence[Any], options: Options, run_id: str
) -> RunResult:
    from raylaunch._internal.core.driver.runner import execute_run
    from raylaunch._internal.core.pickling.serialization import pack

    options = replace(options, train_fn=function, args=tuple(args))
    return execute_run(
        options,
        run_id,
        pickled_call=pack(options),
        workers=FORKS,
        plugins=PLUGINS,
        command=plan.command,
        logs=plan.logs,
    )
