"""A State that only counts its steps, with which the tests of storage write and resume checkpoints."""

from __future__ import annotations

import contextlib

import torch

import raylaunch
from tests.helpers.trainings import InjectedError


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


def save_at(path, *steps, **options):
    """Like `train`, but the checkpoints are requested ones, which expire, and the training stays incomplete."""
    for step in steps:
        with contextlib.suppress(InjectedError), new_state(path, **options) as state:
            for _ in state.steps(step + 1):
                if state.step == step:
                    raise InjectedError
                state["count"] += 1
                if state.step + 1 == step:
                    state.save()


def resumed_step(path, **options):
    state = new_state(path, **options)
    assert (state["count"] == state.step).all()
    return state.step
