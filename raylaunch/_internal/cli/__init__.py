"""The `raylaunch` command line, with the subcommands that inspect or stop a run from outside.

A subcommand runs in its own process, often after the run has ended. It therefore relies on two records that the driver
leaves behind. The *status* (`plugins/status`) describes the run's latest state, and gives the path of the journal.
The *journal* lists every event. Replaying the journal through the coordinator reconstructs the run's whole history.

    commands.py                         parses the arguments, and calls the subcommand
    clusters.py, runs.py, journals.py   find clusters, runs and journals; implement `stop` and `replay`
    stored_runs.py                      reads the runs in a log directory, without a cluster
    status.py, logs.py, stacks.py       implement the subcommands of the same names
    profile.py                          traces a few steps of a live run, with `plugins/profile`
    node_errors.py                      explains why a subcommand's task has failed on a node
    report/                             turns a run's journal into the HTML report
    doctor.py, node_probe.py            check whether a cluster is ready for runs
    doctor_training.py                  trains and kills a rank, as one of these checks
    doctor_speed.py                     measures the devices and the network, as the last check

`raylaunch run`, `raylaunch wrap` and `raylaunch cluster` are implemented in `raylaunch/_internal/torchrun/`.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from raylaunch._internal.core.system.own_ray import translate_rocr_mask
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import require_linux


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line, and return its exit code."""
    arguments = sys.argv[1:] if arguments is None else arguments
    try:
        require_linux()
    except ConfigError as error:
        _answer_help(arguments)
        sys.exit(str(error))

    # These subcommands have their own parsers, because their command lines contain the user's command line.
    if arguments and arguments[0] == "wrap":
        from raylaunch._internal.torchrun.wrap.command import main as wrap

        return wrap(arguments[1:])

    translate_rocr_mask()
    if arguments and arguments[0] == "run":
        from raylaunch._internal.torchrun.run_command import main as run

        return run(arguments[1:])
    if arguments and arguments[0] == "cluster":
        from raylaunch._internal.torchrun.cluster_command import main as cluster

        return cluster(arguments[1:])

    from raylaunch._internal.cli.commands import run_subcommand

    return run_subcommand(arguments)


def _answer_help(arguments: Sequence[str]) -> None:
    """Show the help or the version and exit, if the command line asks for that. Only the parsers work without Linux."""
    from raylaunch._internal.cli.commands import parse_subcommand
    from raylaunch._internal.torchrun.parser import parse, parse_cluster_command, wrap_parser

    if not {"-h", "--help", "--help-all", "--version"}.intersection(arguments):
        return
    if arguments[0] == "run":
        parse(arguments[1:])
    elif arguments[0] == "cluster":
        parse_cluster_command(arguments[1:])
    elif arguments[0] == "wrap":
        wrap_parser().parse_known_args(arguments[1:])
    else:
        parse_subcommand(arguments)
