"""Executes a `Plan` in the launcher process, for both `raylaunch run` and `elastic_launch`.

`launch` connects to Ray, resolves the options that depend on the cluster, and calls its `execute_run` argument.
`execute_run` uses `launch_or_follow` to find out whether another launcher has already started the same run. If not,
`run_command` or `run_function` hands the run over to the driver.

During a launch, the signals listed in --signals-to-handle raise an exception in the main thread. The exception unwinds
the driver, which stops the workers before the process exits.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from types import FrameType
from typing import TYPE_CHECKING, Any

from raylaunch.core.driver import discovery
from raylaunch.core.driver.console_logging import announce
from raylaunch.core.driver.signals import debounce, with_forwarded_signal
from raylaunch.errors import ConfigError, RunFailedError, RunInUseError, signal_name
from raylaunch.job_cluster.identity import LaunchIdentity
from raylaunch.options import Options, RunOptions, random_id
from raylaunch.plugins import PLUGINS
from raylaunch.result import RunResult
from raylaunch.torchrun.failure import exit_code
from raylaunch.torchrun.plan import Plan, explicit_size, size_for

if TYPE_CHECKING:
    from raylaunch.torchrun.attach import RunCompletion

#: The time at which this launcher started, in seconds on the host's monotonic clock.
_LAUNCHER_STARTED_AT = time.monotonic()


class SignalExit(SystemExit):
    """Raised when the launcher receives a terminating signal. The exit code is 128 plus the signal number."""

    def __init__(self, signal_number: int) -> None:
        super().__init__(128 + signal_number)
        self.name = signal_name(signal_number)


def exception_for_signal(signal_number: int) -> BaseException:
    """Return the exception that `raylaunch run` raises when it receives a signal."""
    return KeyboardInterrupt() if signal_number == signal.SIGINT else SignalExit(signal_number)


@contextlib.contextmanager
def raise_on_signals(
    signals: Sequence[signal.Signals], exception_for: Callable[[int], BaseException] = exception_for_signal
) -> Iterator[Callable[[], None]]:
    """Install signal handlers that raise `exception_for(signal_number)` for the duration of the block.

    If the exception stops a run, the driver forwards the same signal to the ranks, as torchrun does. If SIGHUP is
    ignored, as under `nohup`, it stays ignored, so that the run survives when the terminal closes. Outside the main
    thread, no handlers are installed.

    Yields:
        A function that reinstalls the handlers. Call it after `ray.init`, because Ray 2.60 installs its own SIGTERM
        handler, which aborts the process three seconds after the signal.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: None
        return

    @debounce
    def handle(signal_number: int, _frame: FrameType | None) -> None:
        raise with_forwarded_signal(exception_for(signal_number), signal_number)

    def install() -> None:
        for signal_number in previous_handlers:
            signal.signal(signal_number, handle)

    previous_handlers = {signal_number: signal.getsignal(signal_number) for signal_number in signals}
    if previous_handlers.get(signal.SIGHUP) is signal.SIG_IGN:
        del previous_handlers[signal.SIGHUP]
    install()
    try:
        yield install
    finally:
        for signal_number, handler in previous_handlers.items():
            signal.signal(signal_number, signal.SIG_DFL if handler is None else handler)


class FollowerExit(SystemExit):
    """Raised in a launcher that has followed another launcher's run, when that run has finished.

    The exit code is copied from the other launcher. See `attach.py`.
    """

    def __init__(self, run_id: str, code: int) -> None:
        super().__init__(code)
        self._run_id = run_id

    def result(self) -> RunResult:
        """Return the run's result, or raise the run's error."""
        from raylaunch.torchrun.attach import load_outcome

        outcome = load_outcome(self._run_id)
        if isinstance(outcome, RunResult):
            return outcome
        if isinstance(outcome, RunFailedError):
            raise outcome
        raise RunFailedError(
            f"run {self._run_id} has ended without a result; its launcher raised {outcome}", run_id=self._run_id
        )


def launch(
    plan: Plan,
    execute_run: Callable[[Options, str], RunResult],
    *,
    connection: AbstractContextManager[None],
    log: Callable[[str], None],
    exception_for: Callable[[int], BaseException] = exception_for_signal,
) -> RunResult:
    """Connect to Ray, execute a plan, and return the result of the run.

    Args:
        plan: The run to execute.
        execute_run: A function that receives the final options and the run id, and blocks until the run has finished.
            It is called while the process is connected to Ray.
        connection: A context manager that connects to Ray.
        log: A function that shows a message to the user.
        exception_for: A function that returns the exception to raise for a signal number.

    Raises:
        ConfigError: The plan is invalid for this cluster.
        ConnectionError: No Ray cluster could be reached.
        RunFailedError: The run failed.
    """
    from raylaunch import ray_private

    run_id = plan.run_id or random_id()
    announce("run", run_id)
    for note in plan.notes:
        log(note)

    with (
        raise_on_signals(plan.signals, exception_for) as reinstall_handlers,
        ray_private.preserve_sigterm_handler(),
        connection,
    ):
        reinstall_handlers()

        size = explicit_size(plan.size_request)
        if size is None:
            from raylaunch.core.driver.placement import total_resources

            size = size_for(plan.size_request, list(total_resources().values()))
        if size.note:
            log(size.note)
        return execute_run(plan.options_for(size), run_id)


def has_cluster(plan: Plan) -> bool:
    """Return whether the user has named a Ray cluster for a plan, or has a suitable cluster on this host."""
    address = plan.address or "auto"
    if address == "auto":
        address = os.environ.get("RAY_ADDRESS") or "auto"
    if plan.standalone or address == "local":
        return False
    return address != "auto" or bool(discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR")))


def check_before_start(plan: Plan) -> None:
    """Raise `ConfigError` if the plan's program doesn't exist on this host, on which Ray is about to start."""
    try:
        plan.command.check_target(plan.command.cwd, os.environ)
    except FileNotFoundError as error:
        # The program wasn't found locally, but the `working_dir` of the runtime environment may provide it.
        if "working_dir" not in (plan.options.runtime_env or {}):
            raise ConfigError(str(error)) from None


def cli_connection(plan: Plan, log: Callable[[str], None]) -> AbstractContextManager[None]:
    """Return the context manager with which `raylaunch run` connects to Ray, or starts a local Ray instance.

    Raises:
        ConfigError: Ray would reject the plan's options.
    """
    from raylaunch.core.driver.connection import connected
    from raylaunch.core.driver.runner import check_with_ray

    check_with_ray(plan.options, plugins=PLUGINS)

    # If a local Ray instance has to be started, it needs enough CPUs for the workers of one node.
    minimum, maximum = plan.bounds
    per_node = plan.size_request.per_node
    if per_node is None:
        min_nodes = 1
        local_workers = maximum
    else:
        min_nodes = minimum
        local_workers = per_node if isinstance(per_node, int) else 1
    cpus_per_worker = plan.size_request.resources.get("CPU", 1.0)

    return connected(
        plan.address,
        standalone=plan.standalone,
        cpus=math.ceil(local_workers * cpus_per_worker),
        min_nodes=min_nodes,
        runtime_env=plan.options.runtime_env,
        before_start=lambda: check_before_start(plan),
        log=log,
    )


def launch_or_follow(
    plan: Plan,
    execute_run: Callable[[Options, str], RunResult],
    log: Callable[[str], None],
    options: Options,
    run_id: str,
) -> RunResult:
    """Execute the run, or wait for it if another launcher has already started a run with this id.

    Raises:
        ConfigError: The active run with this id has another command.
        FollowerExit: Another launcher executed the run, and the run has finished.
        ConnectionError: The other launcher terminated without storing its exit code.
    """
    # With a random run id or a private cluster, no other launcher can share the run.
    if plan.run_id is None or plan.standalone:
        return execute_run(options, run_id)
    from raylaunch.torchrun.attach import active_identity, follow, last_completion, record_completion

    identity = plan.command.launch_identity

    def check_may_follow(driver_identity: bytes) -> None:
        warning = LaunchIdentity.from_json(identity).check_may_follow(LaunchIdentity.from_json(driver_identity))
        if warning:
            log(warning)

    previous_completion = last_completion(run_id)
    if previous_completion is not None and _finished_during_startup(previous_completion):
        with contextlib.suppress(ConfigError):  # Another command is a new job, and the id is free again.
            check_may_follow(previous_completion.identity.encode())
            previous_code = previous_completion.code
            log(f"run {run_id} has already been run by another launcher, which ended with exit code {previous_code}")
            raise FollowerExit(run_id, previous_code)

    try:
        result = execute_run(options, run_id)
    except RunInUseError as error:
        driver_identity = active_identity(run_id)
        if driver_identity == b"":  # The id belongs to `raylaunch.run` or a `Launcher`, which store no exit code.
            raise
        if driver_identity is not None:
            check_may_follow(driver_identity)

        log(f"run {run_id} was started by another launcher; following it")
        completion = follow(run_id, previous_completion)
        if completion is None:
            raise ConnectionError(
                f"the launcher of run {run_id} has ended without an exit code; it was probably killed"
            ) from error
        # The coordinator may have exited without an answer, or another run may have taken over the id.
        if completion.identity.encode() != driver_identity:
            check_may_follow(completion.identity.encode())
        log(f"run {run_id} has ended; its launcher's exit code is {completion.code}")
        raise FollowerExit(run_id, completion.code) from None
    except BaseException as error:
        record_completion(run_id, exit_code(error), error, identity)
        raise
    record_completion(run_id, 0, result, identity)
    return result


def _finished_during_startup(completion: RunCompletion) -> bool:
    """Return whether another launcher finished the run while this launcher was still starting.

    A short run can finish before the slowest launcher has connected, and that launcher must not repeat the run. If this
    process took part in the finished run, however, the program is deliberately reusing the id for a new run.
    """
    if completion.involved_this_process():
        return False
    seconds_since_completion = completion.age()
    seconds_since_start = time.monotonic() - _LAUNCHER_STARTED_AT
    return seconds_since_completion < seconds_since_start


def run_command(plan: Plan, options: Options, run_id: str) -> RunResult:
    """Run the plan's script, module or executable on every rank, and wait for the result."""
    from raylaunch.core.driver.connection import with_uploaded_uris
    from raylaunch.plugins.scripts.driver import launch_command

    options = replace(options, runtime_env=with_uploaded_uris(options.runtime_env))
    return launch_command(options, run_id, plan.max_restarts, plan.command, plan.logs, plugins=PLUGINS)


def run_function(
    plan: Plan, function: Callable[..., Any], args: Sequence[Any], options: Options, run_id: str
) -> RunResult:
    """Call a function on every rank, and wait for the result."""
    from raylaunch.core.driver.runner import launch as launch_function

    run_options = RunOptions(function, args=tuple(args), max_restarts=plan.max_restarts)
    return launch_function(options, run_id, run_options, plugins=PLUGINS, command=plan.command, logs=plan.logs)
