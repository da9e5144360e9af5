"""Checks the GPUs in each `WorkerStarted` event against the driver's GPU mask. See the package's docstring."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.events import WorkerStarted
from raylaunch._internal.core.system.cuda_driver import gpu_uuids
from raylaunch._internal.core.system.env import CUDA, HIP, ROCR, device_order, violated_mask

logger = logging.getLogger("raylaunch")

#: Ray 2.55 to 2.61 sets this variable in its workers, and their children (such as the driver of a Ray job) inherit it.
#: In such a process the GPU mask comes from Ray rather than from the user, so there is nothing to warn about.
_RAY_WORKER_VARIABLE = "RAY_RAYLET_PID"


class MaskChecker:
    """Compares the GPUs of new workers with the mask in the driver's environment, and warns at most once."""

    def __init__(self, environ: Mapping[str, str], driver_node: str) -> None:
        self._environ = dict(environ)
        self._driver_node = driver_node
        self._is_disabled = _RAY_WORKER_VARIABLE in environ

    def check(self, worker: WorkerStarted) -> None:
        # Under Slurm, for example, every node has its own mask, and the driver's mask isn't meant for other nodes.
        is_remote_node_with_mask = bool(worker.device_order) and worker.node != self._driver_node
        if self._is_disabled or is_remote_node_with_mask:
            return

        # Slurm sets ROCm's masks for NVIDIA's GPUs too, with indices even if CUDA's mask has UUIDs.
        names = (CUDA,) if CUDA in self._environ else (HIP, ROCR)
        mask = violated_mask(self._environ, worker.devices, names=names)
        if mask and not self._mask_has_other_names_for(worker):
            self._is_disabled = True
            logger.warning(
                "%s has no effect on this run: Ray chooses the GPUs, and has chosen GPU %s on node %s. To use only some"
                " GPUs of a node, set the variable for `ray start` there, or let the run start its own Ray"
                " (--standalone, RAY_ADDRESS=local)",
                mask,
                ",".join(worker.devices),
                worker.hostname,
            )

    def _mask_has_other_names_for(self, worker: WorkerStarted) -> bool:
        """Return whether the mask lists the worker's GPUs after all. A GPU's name is an index or a UUID's prefix."""
        uuids = gpu_uuids() if worker.node == self._driver_node else {}
        allowed_prefixes = tuple(uuids.get(device, device) for device in device_order(self._environ) if device)
        return bool(uuids) and all(uuids.get(device, device).startswith(allowed_prefixes) for device in worker.devices)


def hooks(driver: Driver) -> RunHooks:
    checker = MaskChecker(os.environ, driver.config.driver_node)
    return RunHooks(messages={WorkerStarted: checker.check})
