"""The main function of `raylaunch wrap`, which starts the command, forwards signals, and chooses the exit code."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.processes import find_marked, kill_tree, signal_all
from raylaunch._internal.core.system.procfs import has_signal, status_fields
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.waiting import POLL_INTERVAL
from raylaunch._internal.options.checks import checked_working_directory
from raylaunch._internal.torchrun.cluster_command import check_program_exists
from raylaunch._internal.torchrun.entry import refuse_deepspeed
from raylaunch._internal.torchrun.parser import parse, wrap_parser
from raylaunch._internal.torchrun.plan import plan
from raylaunch._internal.torchrun.wrap.environment import (
    DIRECTORY_VARIABLE,
    is_running,
    prepare_environment,
    run_records,
)
from raylaunch._internal.torchrun.wrap.replacement import wait_for_exit_code

#: The user is warned if the command hasn't called torchrun after this many seconds.
WARNING_SECONDS = 30.0
_NO_TORCHRUN_YET = (
    "raylaunch wrap: no call of torchrun so far. A training that the command starts in another way isn't protected. In"
    " that case, start the tool's training script with `raylaunch run`\n"
)
#: Linux's `si_code` for a signal from the kernel, such as a terminal's SIGINT.
_SI_KERNEL = 0x80


def main(arguments: Sequence[str]) -> int:
    """Execute the arguments that follow `raylaunch wrap`, and return the exit code for the process."""
    parser = wrap_parser()
    separator = arguments.index("--") if "--" in arguments else len(arguments)
    _, options = parser.parse_known_args(arguments[:separator])
    command = arguments[separator + 1 :]
    args = parse([*options, "COMMAND"], prog=parser.prog)
    if not command or args.training_script_args:
        parser.error("put -- before the command, as in `raylaunch wrap -- accelerate launch train.py`")

    try:
        stop_signals = plan(args, os.environ, checked_working_directory()).signals
        refuse_deepspeed(command[0])
        check_program_exists(command[0])
        with tempfile.TemporaryDirectory(prefix="raylaunch-wrap-") as directory:
            return _supervise(command, options, Path(directory), signals={*stop_signals, signal.SIGUSR1})
    except (ConfigError, OSError) as error:
        parser.error(str(error))


def _supervise(command: Sequence[str], options: Sequence[str], directory: Path, signals: set[signal.Signals]) -> int:
    """Run the command, and wait for its runs too. Return the last run's exit code, or the command's if that is 0."""
    tool = subprocess.Popen(command, env=prepare_environment(directory, options), close_fds=False)
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    _start_watchdog(directory)

    deadline = Deadline(WARNING_SECONDS)
    has_warned = False
    while tool.returncode is None or any(map(is_running, run_records(directory))):
        # A terminal's SIGINT has already reached the command. Slurm signals all processes too, which can't be
        # recognized, but a run counts the signals of one second as a single request.
        received = signal.sigtimedwait(signals, POLL_INTERVAL)
        if received and (received.si_signo, received.si_code) != (signal.SIGINT, _SI_KERNEL):
            _signal_command(directory, received.si_signo)

        is_overdue = tool.poll() == 0 or deadline.has_passed
        if is_overdue and not has_warned and not run_records(directory):
            sys.stderr.write(_NO_TORCHRUN_YET)
            has_warned = True

    records = run_records(directory)
    run_code = records[-1].read_text() if records else "0"
    if not run_code:  # The run was killed, which a pipe or a later line of a shell script may hide.
        return wait_for_exit_code(tool) or 1
    return int(run_code) or wait_for_exit_code(tool)


def _signal_command(directory: Path, number: int) -> None:
    """Signal the command's processes, including each `raylaunch run`, but neither Ray nor the ranks."""
    for process in find_marked((DIRECTORY_VARIABLE, str(directory))):
        has_handler = has_signal(status_fields(process.pid).get("SigCgt", "0"), number)
        if number != signal.SIGUSR1 or has_handler:
            signal_all([process], number)


def _start_watchdog(directory: Path) -> None:
    """Fork a process that kills the command if this process dies without having removed the directory."""
    read_end, write_end = os.pipe()
    if os.fork() != 0:
        return
    try:
        os.setsid()
        os.close(write_end)
        os.read(read_end, 1)
        if directory.exists():
            _signal_command(directory, signal.SIGSTOP)  # Otherwise, a shell could start its next command.
            kill_tree(lambda: find_marked((DIRECTORY_VARIABLE, str(directory))))
            shutil.rmtree(directory)
    finally:
        os._exit(0)
