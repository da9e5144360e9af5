"""After a resume within an epoch, the code above the inner loop derives the same values as it did the first time.

Each prologue gets the State and the epoch, and returns what it has derived from the entries.
"""

import contextlib
import copy

import numpy as np
import pytest
import torch

import raylaunch
from tests.helpers.tiers import mostly_nightly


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


def begin_phase_and_decay(state, epoch):
    if state["done"] != epoch // 2:
        state["done"] = epoch // 2
        state["temperature"] = 1.0
    state["temperature"] /= 2
    return state["temperature"]


def double_once_and_cap(state, epoch):
    if state["done"] != epoch:
        state["done"] = epoch
        state["temperature"] *= 2
    state["temperature"] = min(state["temperature"], 5)
    return state["temperature"]


def count_in_a_cycle(state, epoch):
    state["count"] += 1
    if state["count"] == 3:
        state["count"] = 0
        return "evaluate"
    return state["count"]


def store_copy(state, epoch):
    state["average"].stored = torch.ones(1, requires_grad=True) * state.step


@pytest.mark.slow
@pytest.mark.parametrize(
    "prologue",
    mostly_nightly(
        [
            halve,
            lose_patience,
            act_once_per_epoch,
            refill,
            reset,
            reset_and_scale,
            top_up,
            begin_phase_and_decay,
            double_once_and_cap,
            count_in_a_cycle,
            store_copy,
        ],
        first_tier=3,
    ),
)
def test_what_the_prologue_derives_is_the_same_after_two_resumes(tmp_path, prologue):
    for step in (8, 9):
        assert train(tmp_path, prologue, pause_at=step) is None
    assert train(tmp_path, prologue) == train(None, prologue)


def test_after_a_resize_no_rank_gets_the_update_of_another_ranks_own_number(cluster, tmp_path):
    def run(pause_at):
        state = raylaunch.State({}, per_rank={"own": 0}, path=tmp_path / "run", ignore_warnings=["resize"])
        with contextlib.suppress(raylaunch.PlannedExit), state:
            loader = state.loader(range(8), 2)
            for _ in state.epochs(1):
                print("The number was", state["own"])
                state["own"] = 100 + torch.distributed.get_rank()
                own = state["own"]
                for _ in loader:
                    if state.step == pause_at:
                        state.pause()
        return own

    cluster.elastic = True
    assert cluster.run("a", run, 0) == [100]
    for pause_at in (1, None):
        assert cluster.run("aa", run, pause_at) == [100, 101]
