"""Runs a plan, for the command and the API: connects to Ray, determines the run's size, and launches it.

Meanwhile, each signal that ends a launcher raises an exception, which stops the run before the process ends.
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
from typing import Any

from raylaunch.core.driver.console_logging import announce
from raylaunch.core.driver.signals import forwarded, one_request
from raylaunch.errors import ConfigError, RunFailedError, RunInUseError, signal_name
from raylaunch.options import Options, RunOptions, random_id
from raylaunch.plugins import PLUGINS
from raylaunch.result import RunResult
from raylaunch.torchrun.failure import exit_code
from raylaunch.torchrun.plan import Plan, settled, size_for

#: When this launcher was started, on this machine's monotonic clock.
_STARTED = time.monotonic()


class Stopped(SystemExit):
    """Raised when a signal ends the launcher. The exit code is 128 + the signal's number."""

    def __init__(self, number: int) -> None:
        super().__init__(128 + number)
        self.name = signal_name(number)


def interrupt(number: int) -> BaseException:
    """Return the command's exception for a signal: KeyboardInterrupt for Ctrl-C, `Stopped` for any other."""
    return KeyboardInterrupt() if number == signal.SIGINT else Stopped(number)


@contextlib.contextmanager
def raise_on_signals(
    numbers: Sequence[signal.Signals], exception_for: Callable[[int], BaseException] = interrupt
) -> Iterator[Callable[[], None]]:
    """Within the block, make these signals raise what `exception_for` returns. Only works on the main thread.

    The ranks of a run that this stops get the same signal, as under torchrun.
    A SIGHUP that is ignored, as under `nohup`, stays ignored, so that the run survives the end of its terminal.

    Yields a function that installs the handlers again. It is needed after ray.init (2.60), which installs its own
    SIGTERM handler; that one aborts the process three seconds after the signal.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: None
        return

    @one_request
    def handle(number: int, _frame: FrameType | None) -> None:
        raise forwarded(exception_for(number), number)

    def install() -> None:
        for number in before:
            signal.signal(number, handle)

    before = {number: signal.getsignal(number) for number in numbers}
    if before.get(signal.SIGHUP) is signal.SIG_IGN:
        del before[signal.SIGHUP]
    install()
    try:
        yield install
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


class Followed(SystemExit):
    """Raised when a run that this launcher followed has ended. It has the exit code of the launcher that ran it."""

    def __init__(self, run_id: str, code: int) -> None:
        super().__init__(code)
        self._run_id = run_id

    def result(self) -> RunResult:
        """Return the run's result, or raise the run's error."""
        from raylaunch.torchrun.attach import outcome_of

        outcome = outcome_of(self._run_id)
        if isinstance(outcome, RunResult):
            return outcome
        if isinstance(outcome, RunFailedError):
            raise outcome
        raise RunFailedError(
            f"run {self._run_id} has ended without a result; its launcher raised {outcome}", run_id=self._run_id
        )


def launch(
    asked: Plan,
    work: Callable[[Options, str], RunResult],
    *,
    connection: AbstractContextManager[None],
    log: Callable[[str], None],
    exception_for: Callable[[int], BaseException] = interrupt,
) -> RunResult:
    """Run a plan, and wait for its end.

    Args:
        asked: the plan.
        work: launches the run, given its options and its id; called while connected to Ray.
        connection: the context manager that connects to Ray.
        log: shows a message for the user.
        exception_for: returns the exception to raise for a signal.

    Raises:
        ConfigError: the plan can't work.
        ConnectionError: there is no Ray cluster.
        RunFailedError: the run failed.
    """
    from raylaunch import ray_private

    run_id = asked.run_id or random_id()
    announce("run", run_id)
    for note in asked.notes:
        log(note)
    with (
        raise_on_signals(asked.signals, exception_for) as install_again,
        ray_private.sigterm_handler_kept(),
        connection,
    ):
        install_again()
        size = settled(asked.size_request)
        if size is None:
            from raylaunch.core.driver.placement import total_resources

            size = size_for(asked.size_request, list(total_resources().values()))
        if size.note:
            log(size.note)
        return work(asked.options_for(size), run_id)


def cli_connection(asked: Plan, log: Callable[[str], None]) -> AbstractContextManager[None]:
    """Return the command's connection to Ray. Raises `ConfigError` for what Ray would refuse."""
    from raylaunch.core.driver.connection import connected
    from raylaunch.core.driver.session import check_with_ray

    def check_here() -> None:
        try:
            asked.command.check_target(asked.command.cwd, os.environ)
        except FileNotFoundError as error:
            if "working_dir" not in (asked.options.runtime_env or {}):
                raise ConfigError(str(error)) from None

    check_with_ray(asked.options, plugins=PLUGINS)
    per_node = asked.size_request.per_node
    if per_node is None:
        nodes, workers = 1, asked.bounds[1]
    else:
        nodes, workers = asked.bounds[0], per_node if isinstance(per_node, int) else 1
    return connected(
        asked.address,
        standalone=asked.standalone,
        cpus=math.ceil(workers * asked.size_request.resources.get("CPU", 1.0)),
        min_nodes=nodes,
        runtime_env=asked.options.runtime_env,
        before_start=check_here,
        log=log,
    )


def launch_or_follow(
    asked: Plan, work: Callable[[Options, str], RunResult], log: Callable[[str], None], options: Options, run_id: str
) -> RunResult:
    """Launch the run, or follow it if a launcher on another node has already started it.

    Raises `Followed` when the other launcher's run has ended.
    """
    if asked.run_id is None or asked.standalone:  # no other launcher can have the same run
        return work(options, run_id)
    from raylaunch.torchrun.attach import follow, last_end, record_end

    last = last_end(run_id)
    if last is not None and last.is_foreign() and last.age() < time.monotonic() - _STARTED:  # ended after our start
        log(f"run {run_id} has already been run by another launcher, which ended with exit code {last.code}")
        raise Followed(run_id, last.code)
    try:
        result = work(options, run_id)
    except RunInUseError as error:
        log(f"run {run_id} was started by another launcher; following it")
        code = follow(run_id, last)
        if code is None:
            raise ConnectionError(
                f"the launcher of run {run_id} has ended without an exit code; it was probably killed"
            ) from error
        log(f"run {run_id} has ended; its launcher's exit code is {code}")
        raise Followed(run_id, code) from None
    except BaseException as error:
        record_end(run_id, exit_code(error), error)
        raise
    record_end(run_id, 0, result)
    return result


def run_command(asked: Plan, options: Options, run_id: str) -> RunResult:
    """Run the plan's command on every rank."""
    from raylaunch.core.driver.connection import shipped
    from raylaunch.plugins.scripts.driver import launch_command

    options = replace(options, runtime_env=shipped(options.runtime_env))
    return launch_command(options, run_id, asked.max_restarts, asked.command, asked.logs, plugins=PLUGINS)


def run_function(
    asked: Plan, function: Callable[..., Any], args: Sequence[Any], options: Options, run_id: str
) -> RunResult:
    """Run a function on every rank."""
    from raylaunch.core.driver.session import launch as launch_function

    call = RunOptions(function, args=tuple(args), max_restarts=asked.max_restarts)
    return launch_function(options, run_id, call, plugins=PLUGINS, command=asked.command, logs=asked.logs)
