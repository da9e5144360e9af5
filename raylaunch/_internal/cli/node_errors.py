"""Explains why a subcommand's task or actor has failed on a node."""

from __future__ import annotations

_MISSING_PACKAGE = "No module named 'raylaunch'"


def describe_node_error(error: Exception) -> str:
    """Return one line for an error of Ray, whose text may contain a whole traceback."""
    if _MISSING_PACKAGE in str(error):
        return (
            f"the node can't import raylaunch ({_MISSING_PACKAGE}). If the run's job has brought raylaunch along,"
            " submit this command with `ray job submit`, and with that job's working directory and runtime_env"
        )
    last_line = str(error).strip().rpartition("\n")[2]
    return f"{type(error).__name__}: {last_line}"
