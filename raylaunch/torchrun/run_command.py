"""`raylaunch run`, and `python -m raylaunch.launch`: torchrun's command line, on Ray."""

from __future__ import annotations

import functools
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence

from raylaunch.core.driver.console_logging import show_messages
from raylaunch.errors import ConfigError, RunFailedError, printable
from raylaunch.torchrun import event_records
from raylaunch.torchrun.execution import Followed, Stopped, cli_connection, launch, launch_or_follow, run_command
from raylaunch.torchrun.failure import exit_code, failure_table, needs_table, propagate_error_file
from raylaunch.torchrun.logs_specs import with_logs_specs
from raylaunch.torchrun.parser import parse
from raylaunch.torchrun.plan import Plan, plan

#: Timeout for the remaining threads at exit, after which the process exits without them.
THREAD_JOIN_TIMEOUT = 5.0


def main(arguments: Sequence[str], *, prog: str = "raylaunch run", launch_style: bool = False) -> int:
    """Run a command line. Returns the exit code.

    Args:
        arguments: the command line, without the command.
        prog: the command's name in messages.
        launch_style: behave like torch.distributed.launch: without --use-env, the script gets --local-rank=N.
    """
    code = _main(arguments, prog, launch_style)
    _exit_if_ray_hangs(code)
    return code


def _main(arguments: Sequence[str], prog: str, launch_style: bool) -> int:
    def log(text: str) -> None:
        print(f"{prog}: {printable(text)}", file=sys.stderr, flush=True)  # noqa: T201 - a message for the user

    if sys.stderr is None:  # closed, as by `2>&-`: ray.init needs one (2.60)
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - for the whole process
    show_messages()
    asked: Plan | None = None
    try:
        chosen = parse(_encodable(arguments), prog=prog, launch_style=launch_style)
        asked = with_logs_specs(plan(chosen, os.environ, _working_directory()))
        _launch(asked, log)
    except ConfigError as error:
        log(f"error: {error}")
        return exit_code(error)
    except RunFailedError as error:
        propagate_error_file(error)
        if needs_table(error):
            table = failure_table(asked.command.target if asked else prog, error)
            print(table, file=sys.stderr, flush=True)  # noqa: T201
        return exit_code(error)
    except ConnectionError as error:
        log(f"error: {error}")
        return exit_code(error)
    except KeyboardInterrupt as error:
        log("interrupted; the run was stopped")
        return exit_code(error)
    except Stopped as error:
        log(f"{error.name}; the run was stopped")
        return exit_code(error)
    except Followed as error:
        return exit_code(error)
    return 0


def _launch(asked: Plan, log: Callable[[str], None]) -> None:
    report = event_records.Reporter(asked)
    work = functools.partial(launch_or_follow, asked, functools.partial(run_command, asked), log)
    try:
        report.succeeded(launch(asked, work, connection=cli_connection(asked, log), log=log))
    except Followed:
        raise
    except BaseException as error:
        report.failed(error)
        raise


def _exit_if_ray_hangs(code: int) -> None:
    """Exit at once if a thread waits for a call to Ray that never returns.

    With Ray 2.60, a call to a lost cluster hangs after `ray.shutdown()`, and the interpreter would wait for its thread.
    Such threads belong to the driver loop's thread pool, which names them `asyncio_...`.
    """
    deadline = time.monotonic() + THREAD_JOIN_TIMEOUT
    for thread in [thread for thread in threading.enumerate() if thread.name.startswith("asyncio_")]:
        thread.join(max(0.0, deadline - time.monotonic()))
        if thread.is_alive():
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)


def _encodable(arguments: Sequence[str]) -> Sequence[str]:
    """Return the arguments. Raises `ConfigError` if one isn't UTF-8: ray.init (2.60) records the command line."""
    for argument in arguments:
        try:
            argument.encode()
        except UnicodeEncodeError:
            raise ConfigError(f"{argument!a}: must be UTF-8, because Ray records the command line") from None
    return arguments


def _working_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError as error:
        raise ConfigError("the working directory no longer exists: start the command in another one") from error
