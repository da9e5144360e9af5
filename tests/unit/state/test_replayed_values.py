"""After a resume within an epoch, the code above the inner loop derives the same values as it did the first time.

Each prologue gets the State and the epoch, and returns what it has derived from the entries.
"""

import contextlib
import copy

import numpy as np
import pytest
import torch

import raylaunch


class Average:
    """Keeps a copy with a graph, and passes it to `deepcopy` when it is loaded, as torch_ema does."""

    stored = None

    def state_dict(self):
        return {"stored": self.stored}

    def load_state_dict(self, state):
        self.stored = copy.deepcopy(state["stored"])


def train(path, prologue, pause_at=None):
    entries = {"temperature": np.float64(1), "count": 0, "done": -1, "budget": 0, "average": Average(), "log": []}
    with contextlib.suppress(raylaunch.PlannedExit), raylaunch.State(entries, path=path, per_rank={"own": 1}) as state:
        loader = state.loader(range(4), 1)
        for epoch in state.epochs(4):
            derived = prologue(state, epoch)
            if derived == "stop":
                break
            for _ in loader:
                state["budget"] -= 1
                if state.step == pause_at:
                    state.pause()
            state["log"].append(derived)
        return state.step, state["log"], state["count"], state["budget"]


def halve(state, epoch):
    state["temperature"] /= 2
    state["own"] *= 3
    return state["temperature"], state["own"]


def lose_patience(state, epoch):
    state["count"] += 1
    return "stop" if state["count"] > 3 else None


def act_once_per_epoch(state, epoch):
    if state["done"] != epoch:
        state["done"] = epoch
        state["count"] = state.step
    return state["count"]


def refill(state, epoch):
    while state["budget"] < 4:
        state["budget"] += 1
    return state["budget"]


def reset(state, epoch):
    state["budget"] = 10
    return state["budget"]


def reset_and_scale(state, epoch):
    print("The budget was", state["budget"])
    state["budget"] = 10
    state["budget"] *= epoch
    return state["budget"]


def top_up(state, epoch):
    state["budget"] += 10
    return state["budget"]


def store_copy(state, epoch):
    state["average"].stored = torch.ones(1, requires_grad=True) * state.step


@pytest.mark.parametrize(
    "prologue", [halve, lose_patience, act_once_per_epoch, refill, reset, reset_and_scale, top_up, store_copy]
)
def test_what_the_prologue_derives_is_the_same_after_two_resumes(tmp_path, prologue):
    for step in (8, 9):
        assert train(tmp_path, prologue, pause_at=step) is None
    assert train(tmp_path, prologue) == train(None, prologue)
