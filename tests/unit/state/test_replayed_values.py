"""After a resume within an epoch, the code above the inner loop sees the plain values that it saw the first time.

Each prologue gets the State and the epoch, and returns what it has derived from the entries.
"""

import collections
import contextlib
import copy
import dataclasses
import queue

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR

import raylaunch

EPOCHS = 3


@dataclasses.dataclass
class Progress:
    epochs: int = 0


class Average:
    """Keeps a copy with a graph, and passes it to `deepcopy` when it is loaded, as torch_ema does."""

    def __init__(self):
        self.stored = None
        self.messages = queue.Queue()

    def state_dict(self):
        return {"stored": self.stored}

    def load_state_dict(self, state):
        self.stored = copy.deepcopy(state["stored"])


def build():
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    return {
        "optimizer": optimizer,
        "scheduler": OneCycleLR(optimizer, 0.1, total_steps=EPOCHS, pct_start=0.6),
        "temperature": np.float64(1),
        "progress": Progress(),
        "rates": [(0.3, "a"), (0.2, "b"), (0.1, "c")],
        "recent": collections.deque([7, 8], maxlen=2),
        "history": [],
        "seen": {},
        "sum": 0,
        "average": Average(),
        "log": [],
    }


def train(path, prologue, pause_at=None, leaves=False):
    with (
        contextlib.suppress(raylaunch.PlannedExit),
        raylaunch.State(build(), path=path, per_rank={"own": 1}) as state,
    ):
        loader = state.loader(range(4), 1)
        state["optimizer"].step()
        for epoch in state.epochs(EPOCHS):
            if leaves:
                break
            derived = prologue(state, epoch)
            for _ in loader:
                state["sum"] += 1
                if isinstance(derived, list):
                    derived.append(state.step)
                if state.step == pause_at:
                    state.pause()
            state["log"].append(repr(derived))
        return {name: repr(state[name]) for name in ("log", "history", "temperature", "seen", "progress", "own")}


def halve(state, epoch):
    state["temperature"] /= 2
    state["own"] *= 3
    return state["temperature"], state["own"]


def halve_once_per_epoch(state, epoch):
    if epoch not in state["seen"]:
        state["seen"][epoch] = True
        state["temperature"] /= 2
    return state["temperature"]


def count(state, epoch):
    state["progress"].epochs += 1
    return state["progress"].epochs


def step_scheduler(state, epoch):
    state["scheduler"].step()
    return state["optimizer"].param_groups[0]["lr"]


def shift(state, epoch):
    state["recent"].append(epoch)
    return state["rates"].pop(0), tuple(state["recent"])


def append_list(state, epoch):
    state["history"].append([])
    return state["history"][epoch]


def read_and_reset(state, epoch):
    previous_sum, state["sum"] = state["sum"], 0
    return previous_sum


def store_copy(state, epoch):
    state["average"].stored = torch.ones(1, requires_grad=True) * state.step
    return epoch


def send_message(state, epoch):
    state["average"].messages.put(epoch)
    return state["average"].messages.unfinished_tasks == state["average"].messages.qsize()


PROLOGUES = [halve, halve_once_per_epoch, count, step_scheduler, shift, append_list, read_and_reset, store_copy]


@pytest.mark.parametrize("prologue", PROLOGUES)
def test_what_the_prologue_derives_is_the_same_after_two_resumes(tmp_path, prologue):
    for step in (8, 9):
        assert train(tmp_path, prologue, pause_at=step) is None
    assert train(tmp_path, prologue) == train(None, prologue)


def test_the_unsaved_objects_that_an_entry_refers_to_are_left_alone(tmp_path):
    train(tmp_path, send_message, pause_at=9)
    assert train(tmp_path, send_message)["log"] == "['True', 'True', 'True']"


def test_a_break_in_the_replay_leaves_the_saved_values(tmp_path):
    def prologue(state, epoch):
        return [change(state, epoch) for change in (halve, halve_once_per_epoch, count, append_list)]

    train(tmp_path, prologue, pause_at=5)
    result = train(tmp_path, prologue, leaves=True)
    del result["log"]
    assert result == {
        "history": "[[], []]",
        "temperature": repr(np.float64(1 / 16)),
        "seen": "{0: True, 1: True}",
        "progress": "Progress(epochs=2)",
        "own": "9",
    }
