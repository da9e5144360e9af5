"""Calls the training function in a fork (`isolation="process"`), on behalf of `agent_function_worker.py`."""

from __future__ import annotations

import os

import cloudpickle

from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.worker_calls import RankSettings
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.descriptors import open_memory_file
from raylaunch._internal.core.system.env import rank_title
from raylaunch._internal.core.system.process_control import set_title
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.text import function_name
from raylaunch._internal.workers.function_rank import FunctionRank


class ForkedRank(FunctionRank):
    """A `FunctionRank` that receives its function and returns its value through files, since it can't use Ray."""

    def __init__(self, number: int, config: WorkerConfig) -> None:
        super().__init__(number, config, cloudpickle)

    def join(self, rank: RankSettings, path: str) -> Ending | None:
        """Become a rank, and load the pickled function from `path`. Return an `Ending` on failure."""
        with open(path, "rb", opener=shared_folders.opener) as file:
            failed = self._join(rank, file)
        if failed is None:
            set_title(rank_title(function_name(self._call), os.environ))
        return failed

    def collect(self) -> str | Ending:
        """Pickle train_fn's return value into a memfd, and return the memfd's path, or an `Ending` on failure.

        The memfd stays open until this process exits.
        """
        memfd = open_memory_file("raylaunch-value")
        with open(memfd, "wb", closefd=False) as file:
            return self._dump_value(file) or f"/proc/{os.getpid()}/fd/{memfd}"
