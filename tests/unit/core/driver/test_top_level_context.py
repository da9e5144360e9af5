"""A script that reads its rank at the top would give the driver's rank to all ranks of a function."""

import pytest

import raylaunch
from raylaunch._internal.core.driver import runner
from raylaunch._internal.core.pickling import changed_objects
from raylaunch._internal.core.rank import current

DEFINITIONS = """
import os, raylaunch
from raylaunch import get_context, run

def get_rank():
    rank = get_context().rank
    return rank

def load():
    if get_rank() == 0:
        print("loading")
    return [1, 2]
"""
USE = "\nrun(lambda: value, num_workers=1)"


class AcceptedError(Exception):
    """The run has passed the checks, and would connect to Ray."""


@pytest.fixture
def execute(monkeypatch, tmp_path):
    def connect(options):
        raise AcceptedError

    def execute(text):
        path = tmp_path / "train.py"
        path.write_text(DEFINITIONS + text)
        exec(compile(path.read_text(), str(path), "exec"), {"__name__": "__main__"})

    monkeypatch.setattr(raylaunch._context, "_context", None)
    monkeypatch.setattr(current, "driver_calls", set())
    monkeypatch.setattr(changed_objects, "has_driver_trained", False)
    monkeypatch.setattr(runner, "connect", connect)
    monkeypatch.setenv("RAYLAUNCH_ALLOW", "")
    return execute


@pytest.mark.parametrize(
    "text",
    [
        "value = get_context().rank" + USE,
        "context = get_context()\nrank = context.rank\nvalue = rank == 0" + USE,
        "value = (\n    42\n    + get_rank()\n)" + USE,
        "value = {}\nvalue['rank'] = get_rank()" + USE,
        "class value:\n    rank = get_rank()" + USE,
        "class Trainer:\n    def __init__(self):\n        self.rank = get_rank()\nvalue = Trainer()" + USE,
        "def setup():\n    global value\n    value = get_rank()\nsetup()" + USE,
        "def train(rank=get_rank()): pass\nrun(train, num_workers=1)",
        "def main():\n    rank = get_rank()\n    run(print, args=(rank,), num_workers=1)\nmain()",
        "def main():\n    rank = get_rank()\n    def train(): return rank\n    run(train, num_workers=1)\nmain()",
    ],
)
def test_a_value_from_the_drivers_context_is_refused(execute, text):
    with pytest.raises(raylaunch.ConfigError, match=r"get_context.*train\.py:\d+"):
        execute(text)


@pytest.mark.parametrize(
    "text",
    [
        "rank = get_rank()\nvalue = 1" + USE,
        "value = load()" + USE,
        "if get_rank() == 0:\n    value = 1" + USE,
        "value = get_rank()\nvalue = 1" + USE,
        "rank = 5\nrun(lambda: rank + get_rank(), num_workers=1) if not get_rank() else None",
        "rank = get_rank()\ndef train():\n    rank = get_rank()\n    return rank\nrun(train, num_workers=1)",
        "def train(*_): return get_rank()\ntrial = train()\nrun(train, args=(trial,), num_workers=1)",
        "value = get_rank()\nos.environ['RAYLAUNCH_ALLOW'] = 'context'" + USE,
    ],
)
def test_a_context_that_serves_only_the_driver_is_accepted(execute, text):
    with pytest.raises(AcceptedError):
        execute(text)


@pytest.mark.parametrize(
    "text",
    [
        "value = get_context().rank" + USE,
        "context = get_context()\nrank = context.rank\nvalue = 42 + rank" + USE,
        "value = get_rank()" + USE,
        "value = max(1, 64 // get_context().world_size)" + USE,
        "value = int(get_rank())" + USE,
        "value = get_context().device" + USE,
    ],
)
def test_a_later_run_is_refused_for_a_value_of_the_context(execute, text):
    changed_objects.has_driver_trained = True
    with pytest.raises(raylaunch.ConfigError, match=r"get_context.*train\.py:\d+"):
        execute(text)


@pytest.mark.parametrize(
    "text",
    [
        "device = get_context().device\nvalue = torch.ones(1).to(device).item()" + USE,
        "def score():\n    return torch.ones(1, device=get_context().device).item()\nvalue = score() / 2" + USE,
    ],
)
def test_a_later_run_may_use_a_score_that_was_computed_on_the_drivers_device(execute, text, caplog):
    changed_objects.has_driver_trained = True
    with pytest.raises(AcceptedError):
        execute("import torch\n" + text)
    assert "'value'" in caplog.text
