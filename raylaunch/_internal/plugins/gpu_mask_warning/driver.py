"""Checks the GPUs in each `WorkerStarted` event against the driver's GPU mask. See the package's docstring."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping, Sequence

from raylaunch._internal.core.driver.discovery import raylets
from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.events import WorkerStarted
from raylaunch._internal.core.system.cuda_driver import gpu_uuids
from raylaunch._internal.core.system.env import CUDA, FAKE_GPUS, HIP, NO_GPU_MASKS, ROCR, device_order, violated_mask
from raylaunch._internal.core.system.procfs import environ_of
from raylaunch._internal.failures.errors import ConfigError

logger = logging.getLogger("raylaunch")

#: Ray 2.55 to 2.61 sets this variable in its workers, and their children (such as the driver of a Ray job) inherit it.
#: In such a process the GPU mask comes from Ray rather than from the user, so there is nothing to check.
_RAY_WORKER_VARIABLE = "RAY_RAYLET_PID"


class MaskChecker:
    """Compares the GPUs of new workers on the driver's machine with the mask in the driver's environment."""

    def __init__(self, environ: Mapping[str, str], driver_node: str) -> None:
        self._environ = {name: environ[name].replace(" ", "") for name in (CUDA, HIP, ROCR) if name in environ}
        self._driver_node = driver_node
        # A mask that hides all GPUs keeps only the driver away from them.
        self._is_disabled = _RAY_WORKER_VARIABLE in environ or environ.get(CUDA) in NO_GPU_MASKS
        self._has_begun = False
        self._conflict = ""

    def check(self, worker: WorkerStarted) -> None:
        # A mask describes one machine. Under Slurm, even two nodes on one machine may number their GPUs differently.
        has_other_gpus = bool(worker.device_order) or worker.hostname != socket.gethostname()
        if self._is_disabled or (worker.node != self._driver_node and has_other_gpus):
            return

        # Slurm sets ROCm's masks for NVIDIA's GPUs too, with indices even if CUDA's mask has UUIDs.
        names = (CUDA,) if CUDA in self._environ else (HIP, ROCR)
        mask = violated_mask(self._environ, worker.devices, names=names)
        if mask and not self._mask_has_other_names_for(worker) and not _has_fake_gpus(worker.node):
            self._is_disabled = True
            self._conflict = (
                f"{mask} excludes a GPU that Ray has chosen for this run ({','.join(worker.devices)} on node"
                f" {worker.hostname}). To use only some GPUs of a node, set the variable for `ray start` there, or let"
                " the run start its own Ray (--standalone, RAY_ADDRESS=local). To accept Ray's choice, unset the"
                " variable"
            )
            if self._has_begun:  # Ending a run that is training would cost more than it saves.
                logger.warning("%s", self._conflict)

    def before_generation(self, _workers: Sequence[int], _nodes: list[str]) -> None:
        if self._conflict and not self._has_begun:
            raise ConfigError(self._conflict)
        self._has_begun = True

    def _mask_has_other_names_for(self, worker: WorkerStarted) -> bool:
        """Return whether the mask lists the worker's GPUs after all. A GPU's name is an index or a UUID's prefix."""
        uuids = gpu_uuids()
        allowed_prefixes = tuple(uuids.get(device, device) for device in device_order(self._environ) if device)
        return bool(uuids) and all(uuids.get(device, device).startswith(allowed_prefixes) for device in worker.devices)


def _has_fake_gpus(node: str) -> bool:
    """Return whether a node of this machine belongs to a `LocalCluster` that has invented its GPUs."""
    return any(raylet.node_id == node and FAKE_GPUS in environ_of(raylet.process.pid) for raylet in raylets())


def hooks(driver: Driver) -> RunHooks:
    checker = MaskChecker(os.environ, driver.config.driver_node)
    return RunHooks(messages={WorkerStarted: checker.check}, before_generation=checker.before_generation)
