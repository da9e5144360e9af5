"""Writes the folder of a submission without Ray, with the functions that the driver and the nodes use."""

from __future__ import annotations

import os
import time
from pathlib import Path

from raylaunch._internal.core.coordinator.journal import Journal
from raylaunch._internal.core.driver.runner import prepare_log_directory
from raylaunch._internal.core.system.paths import make_rank_directory
from raylaunch._internal.core.system.run_folders import STATUS_FILE, new_submission
from raylaunch._internal.plugins.status.driver_files import write_beside_journal
from tests.helpers.specs import make_status


def submit(log_dir, run, output, state, *, generation=1, age=0.0, team_group=None) -> Path:
    """Return the folder of a new submission, whose status is `age` seconds old."""
    folder = str(log_dir / run / new_submission())
    prepare_log_directory("/", folder, team_group)
    journal = Journal(folder, run)
    journal.close()
    for number in range(1, generation + 1):
        Path(make_rank_directory(folder, number, 0).stdout).write_text(f"{output}\n")
    at = time.time() - age
    write_beside_journal(make_status(run, state, generation=generation, journal=journal.path, started=at, written=at))
    os.utime(Path(folder, STATUS_FILE), (at, at))
    return Path(folder)
