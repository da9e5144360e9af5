"""The machinery of the launcher. Programs must not import these modules, which may change in any release.

    core/          the specification: the coordinator, the driver, the node agents and the ranks
    workers/       the two kinds of worker, which are Ray actors and forked processes, and their early imports
    plugins/       the features beyond the specification
    torchrun/      `raylaunch run`, `raylaunch wrap` and `raylaunch cluster`
    job_cluster/   forms a Ray cluster from the launchers of one job
    cli/           the other subcommands
    ranks_marker/  `pytest.mark.ranks`, which needs no Ray

These packages build on the following modules:

    options/       defines and validates the options of a run
    failures/      says what a worker's failure means
    private_apis/  wraps the private calls of Ray, torch and pytest
    own_code.py    tells the user's own code from libraries
    ports.py       reserves a free port
    text.py        formats counts, durations and ids for messages

ARCHITECTURE.md follows a run through these directories.
"""
