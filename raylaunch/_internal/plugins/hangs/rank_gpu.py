"""Finds out whether a rank's GPU is stuck, as in a collective of a CUDA graph. The inspector calls this module.

torch's flight recorder and its watchdog don't see the collectives that a graph replays. A rank that waits for such a
collective spins in CUDA, so its CPU time would count as activity forever. A busy GPU proves nothing, because a healthy
loop keeps its GPU busy too. The GPU is therefore stuck only if the same work is unfinished at two inspections.
"""

from __future__ import annotations

import threading

from raylaunch._internal.core.system import cuda_driver
from raylaunch._internal.core.system.hidden_threads import start_hidden_thread
from raylaunch._internal.plugins.hangs.events import Collective

#: A stuck GPU is reported as this collective, because its real collective is unknown.
GPU_WORK = Collective(group="GPU", sequence=None, operation="its GPU's work")


class GpuWatch:
    """Waits for the GPU's work in a thread, because any call of CUDA may block while the GPU is stuck."""

    def __init__(self) -> None:
        self._last_stack = ""
        self._is_waiting = threading.Event()

    def is_stuck(self, main_stack: str) -> bool:
        """Return whether the work that was queued at an earlier call is still unfinished.

        Only a rank that stays on one line is watched, so CUDA gets no further call from a rank that makes progress.
        """
        has_moved = main_stack != self._last_stack
        self._last_stack = main_stack
        if has_moved:
            return False
        if self._is_waiting.is_set():
            return True
        self._is_waiting.set()
        start_hidden_thread(self._wait)
        return False

    def _wait(self) -> None:
        try:
            cuda_driver.wait_for_default_streams()
        finally:
            self._is_waiting.clear()
