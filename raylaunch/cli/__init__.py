"""The `raylaunch` command line, with the subcommands that inspect or stop a run from outside.

A subcommand runs in its own process, often after the run has ended. It therefore relies on two records that the driver
leaves behind. The *status* (`plugins/status`) describes the run's latest state, and gives the path of the journal.
The *journal* lists every event. Replaying the journal through the coordinator reconstructs the run's whole history.

    commands.py                         parses the arguments, and calls the subcommand
    clusters.py, runs.py, journals.py   find clusters, runs and journals; implement `stop` and `replay`
    status.py, logs.py, stacks.py       implement the subcommands of the same names
    report/                             turns a run's journal into the HTML report
    doctor.py, node_probe.py            check whether a cluster is ready for runs

`raylaunch run` is implemented in `raylaunch/torchrun/`.
"""

from raylaunch.cli.commands import main

__all__ = ["main"]
