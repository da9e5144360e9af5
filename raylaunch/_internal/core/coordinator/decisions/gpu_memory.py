"""Restarts a run with half the micro-batch, if a program that has asked for that runs out of GPU memory in a step.

The rank announces the size that has failed, and waits. No rank fails, so no restart is counted, and no node is blamed.
The limit only falls, which bounds the number of these restarts.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator.decisions import failures, formation
from raylaunch._internal.core.coordinator.state import CoordinatorState
from raylaunch._internal.core.protocol.commands import Level
from raylaunch._internal.core.protocol.events import StateUsed, halved


def halve_micro_batch(state: CoordinatorState, event: StateUsed) -> None:
    size = event.micro_batch_size
    is_smaller = halved(size) < min(size, state.run.micro_batch_limit or size)
    if not (is_smaller and state.is_current(event.generation)):
        state.output.ignore("the generation has ended, or the limit wouldn't fall")
        return

    state.run.micro_batch_limit = halved(size)
    state.log(f"generation {event.generation} ended: {describe_halving(size)}", Level.WARNING)
    failures.end_generation(state)
    formation.begin_rendezvous(state)


def describe_halving(size: int) -> str:
    return (
        f"a step ran out of GPU memory with micro-batches of {size} samples; re-forming with at most {halved(size)},"
        " and the same global batch"
    )
