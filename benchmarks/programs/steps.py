"""Records the steps of a framework's program, and paces the framework's own checkpoints by State's `overhead`."""

from __future__ import annotations

import json
import math
import statistics
import time
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.peers import OVERHEAD, Order
from benchmarks.work import note

#: The first group saves after each of these steps, in order to measure how long a save takes.
CALIBRATION_STEPS = range(20, 80, 10)


def record_step(folder: str, finished_steps: int) -> float:
    """Record that this rank has finished a step now, and return the time."""
    now = time.monotonic()
    with Path(folder, f"steps-{dist.get_rank()}.txt").open("a", encoding="ascii") as file:
        print(finished_steps, now, file=file)
    return now


class StepRecorder:
    """Writes the files from which `benchmarks.scenarios.lose_work` reads the step counts.

    A framework's callback calls `begin_step` and `end_step`. The framework must save between these two calls, and only
    if `end_step` has returned True.

    Attributes:
        uses_state: Whether the program is to use raylaunch's integration. Otherwise, it saves its own checkpoints.
    """

    def __init__(self, folder: str) -> None:
        self._order = Order.load(folder)
        self.uses_state: bool = self._order.options["state"]
        interval_file = Path(folder, "interval.json")
        self._interval: int | None = json.loads(interval_file.read_text())["steps"] if interval_file.exists() else None
        self._ended_at: float | None = None
        self._has_saved = False
        self._plain_seconds: list[float] = []
        self._saving_seconds: list[float] = []

    def begin_step(self, finished_steps: int) -> None:
        """Record the step count that this process has loaded."""
        if self._ended_at is None:
            note(self._order.folder, finished_steps)

    def end_step(self, finished_steps: int) -> bool:
        """Record the end of a step, and return whether the framework is to save a checkpoint now."""
        now = record_step(self._order.folder, finished_steps)
        if self._ended_at is not None:
            durations = self._saving_seconds if self._has_saved else self._plain_seconds
            durations.append(now - self._ended_at)
        self._ended_at = now
        self._has_saved = not self.uses_state and self._is_save_due(finished_steps)
        return self._has_saved

    def _is_save_due(self, finished_steps: int) -> bool:
        if self._interval is None and finished_steps < CALIBRATION_STEPS.stop:
            return finished_steps in CALIBRATION_STEPS
        if self._interval is None:
            self._interval = self._choose_interval()
        is_due = finished_steps % self._interval == 0
        if is_due and dist.get_rank() == 0:
            self._order.tell("saving", time.monotonic())
        return is_due

    def _choose_interval(self) -> int:
        """Return the number of steps between two checkpoints with which saving takes `OVERHEAD` of the time."""
        medians = torch.tensor([statistics.median(self._plain_seconds), statistics.median(self._saving_seconds)])
        dist.all_reduce(medians, op=dist.ReduceOp.MAX)
        step_seconds, seconds_with_save = medians.tolist()
        save_seconds = seconds_with_save - step_seconds
        steps = max(1, math.ceil(save_seconds / OVERHEAD / step_seconds))
        self._order.tell("interval", {"steps": steps, "seconds": steps * step_seconds, "blocking": save_seconds})
        return int(steps)
