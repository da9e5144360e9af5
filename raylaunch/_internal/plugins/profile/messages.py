"""The messages between a rank and `node.py`."""

from __future__ import annotations

from typing import NamedTuple

#: Fewer steps can't tell a trend from chance.
MIN_STEPS = 4
#: The name of the event that marks the boundary between two steps in a trace.
STEP_MARKER = "raylaunch: step boundary"


class TraceRequest(NamedTuple):
    """Asks a rank to start the profiler at `first_step`, and to trace one step of warm-up and then `steps` steps."""

    first_step: int
    steps: int


class Reply(NamedTuple):
    """How far a rank has come."""

    traced_steps: int = 0
    #: Whether the rank has stopped recording. It stops before the requested step if the trace takes too much memory.
    is_writing: bool = False
    has_written_trace: bool = False
    #: Why the rank has given up, as a clause whose subject may be "the program".
    error: str = ""


def step_number(*, optimizer_steps: int, optimizer_steps_at_loop_end: int, reported_step: int) -> int:
    """Return the number by which the ranks agree on a step.

    Optimizer steps take precedence, because programs may report epochs. Reported steps count if no optimizer has taken
    a step at all, or since State's loop has ended, as in an inference after the training.
    """
    return optimizer_steps if optimizer_steps > optimizer_steps_at_loop_end else max(0, reported_step)
