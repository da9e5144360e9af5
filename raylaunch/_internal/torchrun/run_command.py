"""The main function of `raylaunch run` and of `python -m raylaunch.launch`.

It parses torchrun's command line, executes the resulting plan, and turns errors into messages and exit codes.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.driver.console_logging import recent_output, show_messages
from raylaunch._internal.failures.errors import ConfigError, RunFailedError, RunStoppedError
from raylaunch._internal.job_cluster.launcher import take_part
from raylaunch._internal.options.checks import checked_working_directory, require_utf8
from raylaunch._internal.options.run_ids import random_id
from raylaunch._internal.text import printable
from raylaunch._internal.torchrun import event_records
from raylaunch._internal.torchrun.execution import (
    SignalExit,
    check_before_start,
    cli_connection,
    forkserver_config,
    has_cluster,
    launch,
)
from raylaunch._internal.torchrun.failure import (
    FollowerExit,
    exit_code,
    failure_report,
    propagate_error_file,
)
from raylaunch._internal.torchrun.job_plan import choose_cluster, job_for_run, plan_for_head
from raylaunch._internal.torchrun.logs_specs import with_logs_specs
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import Plan, plan
from raylaunch._internal.torchrun.wrap.environment import register_run
from raylaunch._internal.workers.forks.agent_forkserver import early_forkserver

#: How long to wait for the driver's threads at exit, in seconds. After this time, the process exits without them.
THREAD_JOIN_TIMEOUT = 5.0
_POOL_THREADS = ("asyncio_", "raylaunch-console")


def main(
    arguments: Sequence[str], *, prog: str = "raylaunch run", launch_style: bool = False, for_head: bool = False
) -> int:
    """Execute a command line, and return the exit code for the process.

    Args:
        arguments: The arguments that follow `raylaunch run`.
        prog: The name of the launcher, for messages.
        launch_style: Whether to behave like `torch.distributed.launch`, which passes --local-rank=N to the script
            unless --use-env is given.
        for_head: Whether the head of a job's cluster has started this process as the driver.
    """
    callers_threads = set(threading.enumerate())
    wrap_record = register_run()
    code = _run_and_show_errors(arguments, prog, launch_style=launch_style, for_head=for_head)
    if wrap_record is not None:
        os.write(wrap_record, str(code).encode())
    _exit_if_threads_hang(set(threading.enumerate()) - callers_threads, code=code)
    return code


def print_message(prog: str, text: str) -> None:
    try:
        print(recent_output.on_new_line(f"{prog}: {printable(text)}"), file=sys.stderr, flush=True)  # noqa: T201
    except OSError:
        # The signal that stops a job may also have ended the terminal, or the `tee` behind the launcher. Python would
        # exit with 120 if it couldn't flush these streams.
        sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - for the whole process


def _run_and_show_errors(arguments: Sequence[str], prog: str, *, launch_style: bool, for_head: bool) -> int:
    log = functools.partial(print_message, prog)

    # `sys.stderr` is None if the shell has closed it with `2>&-`, but `ray.init` requires it in Ray 2.60.
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - for the whole process
    show_messages()

    run_plan: Plan | None = None
    try:
        require_utf8([*arguments, checked_working_directory()])
        args = parse(arguments, prog=prog, launch_style=launch_style)
        run_plan = plan(args, os.environ, checked_working_directory(), for_head=for_head)
        with run_plan.spellings.applied():
            if not for_head:
                run_plan = choose_cluster(args, run_plan, log)
            config = None
            if for_head or not has_cluster(run_plan):
                config = None if for_head else forkserver_config(run_plan)
                driver = launcher_command(arguments, prog, launch_style=launch_style, for_head=True)
                job = job_for_run(args, run_plan, os.environ, driver)
                if job is not None and not for_head:
                    check_before_start(run_plan)
                    return take_part(replace(job, forkserver_config=config), log)
                if job is not None:
                    run_plan = plan_for_head(run_plan, job)
            run_plan = with_logs_specs(run_plan)
            with early_forkserver(config):
                _launch(run_plan, log)
    except (ConfigError, ConnectionError) as error:
        log(f"error: {error}")
        return exit_code(error)
    except RunFailedError as error:
        propagate_error_file(error)
        program = run_plan.command.target if run_plan else prog
        if report := failure_report(program, error):
            print(recent_output.on_new_line(report), file=sys.stderr, flush=True)  # noqa: T201
        return exit_code(error)
    except (RunStoppedError, KeyboardInterrupt, SignalExit, FollowerExit) as error:  # The run has said why it ends.
        return exit_code(error)
    return 0


def launcher_command(arguments: Sequence[str], prog: str, *, launch_style: bool, for_head: bool) -> list[str]:
    """Return the command that calls `main` with these arguments in a new process."""
    # With -c, Python puts the working directory on sys.path, where the user's files could hide modules.
    code = (
        f"import sys; sys.path[0] = {sys.path[0]!r}; from {__name__} import main;"
        f" sys.exit(main(sys.argv[1:], prog={prog!r}, launch_style={launch_style}, for_head={for_head}))"
    )
    # Without -u, output that is left in the buffer of a broken pipe would change the exit code to 120.
    return [sys.executable, "-u", "-c", code, *arguments]


def _launch(run_plan: Plan, log: Callable[[str], None]) -> None:
    """Execute a plan, and record its outcome as torch's elastic events."""
    recorder = event_records.ElasticEventRecorder(run_plan)
    run_id = run_plan.run_id or random_id()
    try:
        result = launch(run_plan, run_id, connection=cli_connection(run_plan), log=log)
        recorder.record_success(result)
    except FollowerExit:
        # The launcher that executed the run records the events.
        raise
    except BaseException as error:
        recorder.record_failure(error)
        raise


def _exit_if_threads_hang(threads: set[threading.Thread], *, code: int) -> None:
    """Force the process to exit if a thread of the driver is stuck in a call to Ray, or in a write to the console.

    In Ray 2.60, a call to a lost cluster never returns after `ray.shutdown()`, and the interpreter would wait forever
    for the calling thread. The driver makes such calls in asyncio's thread pool, whose threads are named `asyncio_N`.

    The console's thread is stuck if a signal has ended the wait for a paused reader. A flush would then block too.
    """
    deadline = Deadline(THREAD_JOIN_TIMEOUT)
    pool_threads = [thread for thread in threads if thread.name.startswith(_POOL_THREADS)]
    for thread in pool_threads:
        thread.join(deadline.remaining)
        if thread.is_alive():
            os._exit(code)
