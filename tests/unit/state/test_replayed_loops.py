"""Each loop of replayed_loops.txt is paused within its epochs, and ends with the values of its undisturbed run.

In that table, `S` is the State, `E` its entries before the State exists, `L` the step's loss, `i` its index, and `k` a
factor of the loss. A loop gets those of `ENTRIES` that it names.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import random
import re
import textwrap
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau

import raylaunch

# Some of the loops step their scheduler in a way of which torch warns.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


class Meter:
    def __init__(self):
        self.reset()

    def reset(self):
        self.total, self.n = 0.0, 0

    def add(self, value):
        self.total += value
        self.n += 1

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, saved):
        vars(self).update(saved)


class Report(Meter):
    def reset(self):
        self.epoch, self.rows = 0, {}


class Epochs(Meter):
    """Counts its own epochs, and continues an unfinished one."""

    def reset(self):
        self.epoch, self.taken = 0, 0

    def begin(self):
        if self.taken in (0, 3):
            self.epoch, self.taken = self.epoch + 1, 0
        return iter(range(self.taken, 3))


class Shuffler:
    """Saves its generator from before the shuffle, and skips what it had handed out."""

    def __init__(self):
        self.source = random.Random(0)
        self.origin, self.used, self.is_loaded = self.source.getstate(), 0, False

    def state_dict(self):
        return {"origin": self.origin, "used": self.used}

    def load_state_dict(self, saved):
        self.source.setstate(saved["origin"])
        self.origin, self.used, self.is_loaded = saved["origin"], saved["used"], True

    def begin(self):
        self.origin = self.source.getstate()
        order = self.source.sample(range(3), 3)
        self.used, self.is_loaded = self.used * self.is_loaded, False
        return iter(order[self.used :])


class Tempered(nn.Module):
    heat = 31

    def cool(self):
        self.heat -= 3 * (self.heat > 1)

    def forward(self, inputs):
        return (inputs * 30 / self.heat).tanh()

    def get_extra_state(self):
        return self.heat

    def set_extra_state(self, heat):
        self.heat = heat


@dataclasses.dataclass
class Stats:
    total: float = 0.0
    seen: list = dataclasses.field(default_factory=list)


def network():
    return nn.Sequential(nn.Linear(8, 130), nn.Tanh(), nn.Linear(130, 1))


#: Each function receives the earlier entries.
ENTRIES = {
    "model": lambda _: network(),
    "opt": lambda entries: torch.optim.SGD(entries["model"].parameters(), 1e-3, momentum=0.5),
    "other": lambda _: network(),
    "sched": lambda entries: ExponentialLR(entries["opt"], 0.7),
    "plateau": lambda entries: ReduceLROnPlateau(entries["opt"], patience=0),
    "sum": lambda _: 0.0,
    "n": lambda _: 0,
    "best": lambda _: 1e9,
    "hist": lambda _: [],
    "losses": lambda _: [],
    "meter": lambda _: Meter(),
    "acc": lambda _: torch.zeros(2),
    "big": lambda _: torch.zeros(500_000),
    "arr": lambda _: np.zeros(2),
    "cfg": lambda _: {"n": 0},
    "todo": lambda _: [1.0, 0.5, 0.3, 0.2],
    "stats": lambda _: Stats(),
    "rng": lambda _: np.random.default_rng(0),
    "gen": lambda _: torch.Generator().manual_seed(1),
}
LOOP = """
for epoch in S.epochs(3):
{above}
    for i, (x, y) in loader:
        loss = (model(x) - y).square().mean()
        L = loss.item()
        {step}
        opt.zero_grad()
        (loss * k / 100).backward()
        opt.step()
        if S.step + 1 in pauses:
            S.pause()
    {below}
"""
ROWS = [
    [part.strip() for part in line.split("|")]
    for line in Path(__file__).with_name("replayed_loops.txt").read_text().splitlines()
    if not line.startswith("#")
]
QUICK = ("equal constant, replaced, later changed", "handed to another entry, alias", "teacher in an entry")


def comparable(value):
    if hasattr(value, "state_dict"):
        trained = [parameter.requires_grad for parameter in getattr(value, "parameters", list)()]
        return comparable(value.state_dict()), trained
    if isinstance(value, np.random.Generator):
        return value.bit_generator.state
    if isinstance(value, torch.Generator):
        value = value.get_state()
    if isinstance(value, torch.Tensor):
        value = value.detach().numpy()
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, hash(value.tobytes())
    if dataclasses.is_dataclass(value):
        value = vars(value)
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items()}
    return [comparable(item) for item in value] if isinstance(value, list | tuple | collections.deque) else value


def train(above, step, below, set_up="", *, path=None, pauses=()):
    """Return the final entries and constants, or None after a pause."""
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002 - a loop draws from the global generator
    inputs = torch.randn(6, 8)
    targets = inputs.sum(1, keepdim=True)
    code = f"model opt {above} {step} {below} {set_up}"
    entries = {}
    for name, create in ENTRIES.items():
        if f'S["{name}"]' in code or (len(name) > 1 and re.search(rf'(?<![\w".]){name}\b(?!\()', code)):
            entries[name] = create(entries)

    constants = {"EMPTY": [], "ZERO": torch.zeros(2), "PHASES": [{"n": 1}, {"n": 2}]}
    names = {**globals(), **constants, **entries, "sum": sum, "deepcopy": copy.deepcopy, "E": entries, "X": inputs}
    names |= {"k": 1, "pauses": pauses, "evaluate": lambda: (entries["model"](inputs) - targets).square().mean().item()}
    exec(set_up, names)
    above = textwrap.indent(re.sub(r"; STOP if (.*?)(; |$)", r"\nif \1: break\n", above), "    ")
    with contextlib.suppress(raylaunch.PlannedExit):
        with raylaunch.State(entries, path=path) as state:
            names |= {"S": state, "loader": state.loader(torch.utils.data.TensorDataset(inputs, targets), 2)}
            exec(LOOP.format(above=above, step=step, below=below), names)
        return comparable({name: state[name] for name in entries} | constants)
    return None


@pytest.mark.slow
@pytest.mark.parametrize(
    "parts", [pytest.param(parts, id=name, marks=() if name in QUICK else pytest.mark.nightly) for name, *parts in ROWS]
)
def test_a_resumed_loop_ends_with_the_values_of_its_undisturbed_run(tmp_path, parts):
    expected = train(*parts)
    for pauses in ([1], [4, 5, 7]):
        jobs = (train(*parts, path=tmp_path / str(pauses[0]), pauses=pauses) for _ in range(len(pauses) + 1))
        assert next(filter(None, jobs), None) == expected
