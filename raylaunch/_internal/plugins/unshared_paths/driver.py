"""Looks for the agents' probes, and tells the user where the checkpoints are. See the package's docstring."""

from __future__ import annotations

import logging
import os
import threading
import time
from pathlib import Path

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.commands import Finish
from raylaunch._internal.plugins.unshared_paths.messages import ProbeCreated, ProbeResult, UnsharedPath

logger = logging.getLogger("raylaunch")

#: How long a probe may take to appear on the driver's node, in seconds. Rank 0 waits meanwhile.
VISIBLE_SECONDS = 3.0
POLL_INTERVAL = 0.1


def is_missing(probe: Path, *, timeout: float) -> bool:
    """Return whether a file stays absent for `timeout` seconds. Errors such as a lack of permission prove nothing."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            # NFS remembers for up to a minute that a name was absent. Opening the parent revalidates that cache.
            for directory in reversed(probe.parents):
                if os.access(directory, os.R_OK):
                    os.scandir(directory).close()
            probe.stat()
        except (FileNotFoundError, NotADirectoryError):
            if time.monotonic() >= deadline:
                return True
            time.sleep(POLL_INTERVAL)
        except OSError:
            return False
        else:
            return False


def hooks(driver: Driver) -> RunHooks:
    unshared_paths: list[UnsharedPath] = []
    cleaned_directories: set[str] = set()

    def look(request: ProbeCreated) -> None:
        # After the warning, neither further paths nor a new node of rank 0 should delay the training again.
        timeout = 0.0 if unshared_paths else VISIBLE_SECONDS
        result = ProbeResult(probe=request.probe, is_missing=is_missing(Path(request.probe), timeout=timeout))
        driver.call_soon(driver.workers.reply, request.node, result)

    def start_looking(request: ProbeCreated) -> None:
        threading.Thread(target=look, args=(request,), name="raylaunch-probe", daemon=True).start()

    def warn(unshared: UnsharedPath) -> None:
        if not unshared_paths:
            logger.warning(
                "%s on %s isn't shared with the driver. If that directory is on the node's own disk, the checkpoints"
                " will be lost with the node or its Pod: use an absolute path on shared storage. This is harmless if"
                " only the driver's node lacks the mount",
                unshared.path,
                unshared.host,
            )
        unshared_paths.append(unshared)

    def record_cleaning(finish: Finish) -> None:
        cleaned_directories.update(directory.path for directory in finish.directories_to_clean)

    def name_hosts() -> None:
        for unshared in unshared_paths:
            # After a success, `--resume-trainer` deletes its subdirectory, and only the program's own files remain.
            parent = os.path.dirname(unshared.path)
            logger.warning(
                "any checkpoints in %s are on %s, where the driver can't see them. Unless that directory is on shared"
                " storage, copy them before the node is removed",
                parent if parent in cleaned_directories else unshared.path,
                unshared.host,
            )

    return RunHooks(
        messages={ProbeCreated: start_looking, UnsharedPath: warn}, commands={Finish: record_cleaning}, close=name_hosts
    )
