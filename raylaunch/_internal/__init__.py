"""The machinery of the launcher. Programs must not import these modules, which may change in any release.

    core/          the specification: the coordinator, the driver, the node agents and the ranks
    workers/       the two kinds of worker: Ray actors and forked processes
    plugins/       the features beyond the specification
    torchrun/      `raylaunch run` and `raylaunch wrap`
    job_cluster/   forms a Ray cluster from the launchers of one job
    cli/           the other subcommands
    ranks_marker/  `pytest.mark.ranks`, which needs no Ray

`causes.py` has the table that says what each failure means, and `classification.py` finds an exception's row.

ARCHITECTURE.md suggests an order in which to read the files.
"""
