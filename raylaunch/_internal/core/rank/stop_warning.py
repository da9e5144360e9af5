"""Warns during training if a stop would kill the ranks before they have saved.

`StepLoop` owns the `StopWarning` of a rank, and calls it between the steps. `State` adds the duration of checkpoints.
"""

from __future__ import annotations

import math
import os
import statistics
from collections import deque

from raylaunch._internal.core.protocol.agent_socket import show_message
from raylaunch._internal.text import duration, plural

#: The duration of a step is the median of this many steps, so that an occasional evaluation doesn't count.
RECENT_STEPS = 5
#: The advised limit is twice the measured time plus this margin, in seconds.
MARGIN_SECONDS = 10


class StopWarning:
    """Compares the time that the ranks need to save with the time that a stop allows."""

    def __init__(self) -> None:
        #: The duration of the latest checkpoint, or 0 if no checkpoint has been measured.
        self.checkpoint_seconds = 0.0
        self._agent = os.environ.get("RAYLAUNCH_AGENT", "")
        job_limit = os.environ.get("RAYLAUNCH_JOB_STOP_SECONDS")
        self._is_in_job = job_limit is not None
        self._limit = float(job_limit or os.environ.get("RAYLAUNCH_STOP_SECONDS", "0"))
        self._has_warned = False
        self._recent_steps: deque[float] = deque(maxlen=RECENT_STEPS)
        self._step_count = 0
        self._step_started_at = 0.0

    def before_step(self, now: float, world_size: int) -> None:
        """Measure the previous step, and warn if a stop is too short."""
        if self._step_count > 1:  # The first step includes compilation and warm-up.
            self._recent_steps.append(now - self._step_started_at)
        self._step_count += 1
        self._step_started_at = now
        expects_checkpoint = self._limit > 0
        has_several_steps = len(self._recent_steps) > 1
        if self._has_warned or not expects_checkpoint or not has_several_steps:
            return

        # Several ranks finish their step, and then agree on the stop during another step (see `step_loop.py`).
        steps = 1 if world_size == 1 else 2
        step_seconds = statistics.median_low(self._recent_steps)
        needed_seconds = steps * step_seconds + self.checkpoint_seconds
        if needed_seconds > self._limit:
            self._has_warned = True
            show_message(self._agent, self._describe(steps, step_seconds, needed_seconds), topic="stop", seconds=1.0)

    def _describe(self, steps: int, step_seconds: float, needed_seconds: float) -> str:
        advised_seconds = math.ceil(2 * needed_seconds) + MARGIN_SECONDS
        checkpoint_time = duration(self.checkpoint_seconds) if self.checkpoint_seconds else "not measured yet"
        if self._is_in_job:
            stop = "`ray job stop`"
            remedy = f"Set RAY_JOB_STOP_WAIT_TIME_S={advised_seconds} or more in the env_vars of the job's runtime_env"
        else:
            stop = "a stop"
            remedy = f"Set timeouts.save={advised_seconds} or more (in `raylaunch run`: --save-timeout)"
        return (
            f"{stop} may lose the steps since the last checkpoint: it allows {self._limit:g} s, but the ranks need up"
            f" to {plural(steps, 'step')} of {duration(step_seconds)} and a checkpoint ({checkpoint_time}). {remedy}"
        )
