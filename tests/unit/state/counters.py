"""A State that only counts its steps, with which the tests of storage write and resume checkpoints."""

from __future__ import annotations

import torch

import raylaunch


def new_state(path, *, size=4, entries=None, **options):
    return raylaunch.State({"count": torch.zeros(size), **(entries or {})}, path=path, **options)


def finish(state, total):
    """Run the one loop of a State, which ends with a checkpoint."""
    with state:
        for _ in state.steps(total):
            state["count"] += 1


def train(path, *totals, **options):
    """Write a checkpoint at each of these steps, each in a run of its own."""
    for total in totals:
        finish(new_state(path, **options), total)


def resumed_step(path, **options):
    state = new_state(path, **options)
    assert (state["count"] == state.step).all()
    return state.step
