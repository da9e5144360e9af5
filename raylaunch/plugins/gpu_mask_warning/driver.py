"""Warns if the driver has a GPU mask, and Ray gives the run other GPUs. Under torchrun the mask would select them."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping

from raylaunch.core.driver.hooks import Driver, DriverHooks, SessionHooks
from raylaunch.core.protocol.events import WorkerStarted
from raylaunch.core.system.env import violated_mask
from raylaunch.errors import short_id

logger = logging.getLogger("raylaunch")

#: Ray 2.55 to 2.61 sets it in its workers. Their children, such as a job's driver, inherit it, with Ray's own mask.
_IN_RAY_WORKER = "RAY_RAYLET_PID"


class MaskWarning:
    """Compares the GPUs of new workers with the mask in the driver's environment. `node`: the driver's node."""

    def __init__(self, environ: Mapping[str, str], node: str) -> None:
        self._environ = dict(environ)
        self._node = node
        self._silent = _IN_RAY_WORKER in environ

    def check(self, worker: WorkerStarted) -> None:
        """Log the warning, at most once. Other nodes with masks of their own, as under Slurm, don't count."""
        if self._silent or (worker.device_order and worker.node != self._node):
            return
        if mask := violated_mask(self._environ, worker.devices):
            self._silent = True
            logger.warning(
                "%s has no effect on this run: Ray chooses the GPUs, and has chosen GPU %s on node %s. To use only some"
                " GPUs of a node, set the variable for `ray start` there, or let the run start its own Ray"
                " (--standalone, RAY_ADDRESS=local)",
                mask,
                ",".join(worker.devices),
                short_id(worker.node),
            )


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(open_session=_open_session)


def _open_session(driver: Driver) -> SessionHooks:
    warning = MaskWarning(os.environ, driver.config.home[0])
    return SessionHooks(messages={WorkerStarted: warning.check})
