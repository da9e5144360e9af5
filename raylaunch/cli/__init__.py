"""The `raylaunch` command, and the commands that inspect a run from outside: status, logs, stacks, report, doctor."""

from raylaunch.cli.commands import main

__all__ = ["main"]
