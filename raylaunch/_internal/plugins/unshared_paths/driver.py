"""Looks for the agents' probes, and tells the user where the checkpoints are. See the package's docstring."""

from __future__ import annotations

import logging
import threading
from pathlib import Path

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.system.paths import wait_for_file
from raylaunch._internal.plugins.unshared_paths.messages import ProbeCreated, ProbeResult, UnsharedPath

logger = logging.getLogger("raylaunch")

#: How long a probe may take to appear on the driver's node, in seconds. Rank 0 waits meanwhile.
VISIBLE_SECONDS = 3.0


def hooks(driver: Driver) -> RunHooks:
    unshared_paths: list[UnsharedPath] = []

    def look(request: ProbeCreated) -> None:
        # After the warning, neither further paths nor a new node of rank 0 should delay the training again.
        timeout = 0.0 if unshared_paths else VISIBLE_SECONDS
        result = ProbeResult(probe=request.probe, is_visible=wait_for_file(Path(request.probe), timeout=timeout))
        driver.call_soon(driver.workers.reply, request.node, result)

    def start_looking(request: ProbeCreated) -> None:
        threading.Thread(target=look, args=(request,), name="raylaunch-probe", daemon=True).start()

    def warn(unshared: UnsharedPath) -> None:
        if not unshared_paths:
            logger.warning(
                "%s on %s isn't shared with the driver. If that directory is on the node's own disk, the checkpoints"
                " will be lost with the node or its Pod: use an absolute path on shared storage. This is harmless if"
                " the mount is missing or hangs only on the driver's node",
                unshared.path,
                unshared.host,
            )
        unshared_paths.append(unshared)

    def name_hosts() -> None:
        for unshared in unshared_paths:
            logger.warning(
                "any checkpoints for %s were saved on %s, where the driver can't see them. Unless that directory is on"
                " shared storage, copy the run's results before the node is removed",
                unshared.path,
                unshared.host,
            )

    return RunHooks(messages={ProbeCreated: start_looking, UnsharedPath: warn}, close=name_hosts)
