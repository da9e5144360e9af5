"""The main function of `raylaunch wrap`, which starts the command, forwards signals, and chooses the exit code."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from raylaunch.errors import ConfigError
from raylaunch.job_cluster.waiting import POLL_INTERVAL
from raylaunch.torchrun.cluster_command import check_program_exists
from raylaunch.torchrun.parser import parse
from raylaunch.torchrun.plan import plan
from raylaunch.torchrun.run_command import checked_working_directory
from raylaunch.torchrun.wrap.environment import DIRECTORY_VARIABLE, is_running, prepare_environment, run_records
from raylaunch.torchrun.wrap.replacement import wait_for_exit_code

#: The user is warned if the command hasn't called torchrun after this many seconds.
WARNING_SECONDS = 30.0
_UNPROTECTED = """\
raylaunch wrap: the command hasn't called torchrun so far. A training that starts in another way is unprotected.
  Accelerate with one process: instead of wrap, use `accelerate launch --no_python raylaunch run OPTIONS train.py`
  Accelerate with pdsh: add --deepspeed_multinode_launcher=standard, and start the command on each node
  TRL with one GPU: add --nproc_per_node 1
  LLaMA-Factory with one GPU: set FORCE_TORCHRUN=1
  A script that sets PYTHONPATH: append :$PYTHONPATH. For other commands, see docs/how-to/migrate.md
"""
#: Linux's `si_code` for a signal from the kernel, such as a terminal's SIGINT.
_SI_KERNEL = 0x80


def main(arguments: Sequence[str]) -> int:
    """Execute the arguments that follow `raylaunch wrap`, and return the exit code for the process."""
    parser = argparse.ArgumentParser(
        prog="raylaunch wrap",
        usage="%(prog)s [options] -- COMMAND [arguments ...]",
        description="Run a tool or a shell script, with `raylaunch run` in torchrun's place. The options are those of"
        " `raylaunch run`, and override the options that the command gives to torchrun.",
        epilog="Example: raylaunch wrap --max-restarts=3 -- accelerate launch --config_file fsdp2.yaml train.py",
        allow_abbrev=False,
    )
    separator = arguments.index("--") if "--" in arguments else len(arguments)
    _, options = parser.parse_known_args(arguments[:separator])
    command = arguments[separator + 1 :]
    args = parse([*options, "COMMAND"], prog=parser.prog)
    if not command or args.training_script_args:
        parser.error("put -- before the command, as in `raylaunch wrap -- accelerate launch train.py`")

    try:
        stop_signals = plan(args, os.environ, checked_working_directory()).signals
        check_program_exists(command[0])
        with tempfile.TemporaryDirectory(prefix="raylaunch-wrap-") as directory:
            return _supervise(command, options, Path(directory), signals={*stop_signals, signal.SIGUSR1})
    except (ConfigError, OSError) as error:
        parser.error(str(error))


def _supervise(command: Sequence[str], options: Sequence[str], directory: Path, signals: set[signal.Signals]) -> int:
    """Run the command, and wait for its runs too. Return the last run's exit code, or the command's if that is 0."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # The command inherits this, and so survives a preemption notice.
    tool = subprocess.Popen(command, env=prepare_environment(directory, options), close_fds=False)
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    _start_watchdog(directory)

    warning_time = time.monotonic() + WARNING_SECONDS
    has_warned = False
    while tool.returncode is None or any(map(is_running, run_records(directory))):
        # A terminal's SIGINT has already reached the command. Slurm signals all processes too, which can't be
        # recognised, but a run counts the signals of one second as a single request.
        received = signal.sigtimedwait(signals, POLL_INTERVAL)
        if received and (received.si_signo, received.si_code) != (signal.SIGINT, _SI_KERNEL):
            _signal_command(directory, received.si_signo)

        is_overdue = tool.poll() == 0 or time.monotonic() > warning_time
        if is_overdue and not has_warned and not run_records(directory):
            sys.stderr.write(_UNPROTECTED)
            has_warned = True

    records = run_records(directory)
    run_code = records[-1].read_text() if records else "0"
    if not run_code:  # The run was killed, which a pipe or a later line of a shell script may hide.
        return wait_for_exit_code(tool) or 1
    return int(run_code) or wait_for_exit_code(tool)


def _signal_command(directory: Path, number: int) -> None:
    """Signal the command's processes, including each `raylaunch run`, but neither Ray nor the ranks."""
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get(DIRECTORY_VARIABLE) == str(directory):
                process.send_signal(number)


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
            _signal_command(directory, signal.SIGKILL)
            shutil.rmtree(directory)
    finally:
        os._exit(0)
