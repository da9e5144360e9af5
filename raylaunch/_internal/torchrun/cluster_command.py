"""The main function of `raylaunch cluster`, which runs a program in a Ray cluster that the job's launchers form."""

from __future__ import annotations

import functools
import os
import shlex
import shutil
from collections.abc import Sequence

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.launcher import take_part
from raylaunch._internal.options.checks import checked_working_directory
from raylaunch._internal.torchrun.failure import exit_code
from raylaunch._internal.torchrun.job_plan import job_for_cluster
from raylaunch._internal.torchrun.parser import parse_cluster_command
from raylaunch._internal.torchrun.plan import flag_spellings
from raylaunch._internal.torchrun.run_command import print_message


def main(arguments: Sequence[str]) -> int:
    """Execute the arguments that follow `raylaunch cluster`, and return the exit code for the process."""
    log = functools.partial(print_message, "raylaunch cluster")
    args = parse_cluster_command(arguments)
    try:
        with flag_spellings(args).applied():
            job = job_for_cluster(args, os.environ, checked_working_directory())
        check_program_exists(job.command[0])
        return take_part(job, log)
    except (ConfigError, ConnectionError) as error:
        log(f"error: {error}")
        return exit_code(error)


def check_program_exists(program: str) -> None:
    if shutil.which(program) is None:
        raise ConfigError(
            f"there is no program {program} that can be executed. For a script, use `python {shlex.quote(program)}`"
        )
