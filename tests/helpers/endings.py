"""Explains a script's exit from the files in a folder, as the agent does."""

from raylaunch._internal.core.protocol.exit_record import Recorded, record_ending
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.workers.forks.failure_details import explain_ending


def record_uncaught(error, folder):
    (folder / "1-2.txt").touch()
    record_ending(folder / "1-2.txt", ending_of(error))


def explain(ending, folder, *, is_script=False):
    files = str(folder / "error.json"), str(folder / "stderr.log")
    return explain_ending(ending, *files, recorded=Recorded(folder / "1-2.txt"), is_script=is_script)
