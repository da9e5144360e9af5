"""Copies the journals of a job's runs to the user's home directory while the job runs.

A journal lies in Ray's session directory on the head's local disk. After a Slurm job, the user can't log in to that
node, and many sites wipe the disk. `raylaunch report` therefore also looks in `discovery.kept_journals_directory`. A
run with a `log_dir` writes its journal to that directory, and needs no copy.

The copy has the name and the layout of Ray's session directory, so that one search covers both.
"""

from __future__ import annotations

import contextlib
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from raylaunch._internal.core.driver.discovery import kept_journals_directory
from raylaunch._internal.core.system.paths import LOG_SUBDIRECTORY
from raylaunch._internal.core.system.run_folders import journals_in

#: The interval between copies, in seconds. If the job is killed, the copy lacks at most this much.
COPY_INTERVAL = 2.0
#: How long the last copy may take, in seconds. The home directory may be on a file system that hangs.
LAST_COPY_TIMEOUT = 5.0


@contextlib.contextmanager
def copying_journals(node_directory: str, log: Callable[[str], None]) -> Iterator[None]:
    """Copy the journals under a node's directory in a background thread, for the duration of the block."""
    ray_session_dir = Path(node_directory, "ray", "session_latest").resolve()
    target = Path(kept_journals_directory(), ray_session_dir.name)
    has_ended = threading.Event()

    def copy_until_end() -> None:
        has_warned = False
        is_last_copy = False
        while not is_last_copy:
            is_last_copy = has_ended.wait(COPY_INTERVAL)
            try:
                _copy_journals(ray_session_dir, target, with_metrics=is_last_copy)
            except OSError as error:
                if not has_warned:
                    log(f"the journal can't be copied to {target}: {error}. XDG_STATE_HOME selects another directory")
                has_warned = True

    thread = threading.Thread(target=copy_until_end, name="raylaunch-journal-copy", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join(LAST_COPY_TIMEOUT)


def _copy_journals(source: Path, target: Path, *, with_metrics: bool) -> None:
    """Append the new part of each journal to its copy. A journal only ever grows."""
    journals = [Path(path) for run in source.glob(f"{LOG_SUBDIRECTORY}/*") for path in journals_in(str(run))]
    for journal in filter(Path.exists, journals):
        copy = target / journal.relative_to(source)
        target.mkdir(mode=0o700, parents=True, exist_ok=True)
        copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with journal.open("rb") as reader, copy.open("ab") as writer:
            reader.seek(writer.tell())
            shutil.copyfileobj(reader, writer)

        metrics = journal.with_suffix(".metrics.json")
        if with_metrics and metrics.exists():
            shutil.copyfile(metrics, target / metrics.relative_to(source))
