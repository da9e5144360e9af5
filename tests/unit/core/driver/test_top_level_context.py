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
EVALUATION = """
def evaluate(model):
    context = get_context()
    total = 0.0
    for batch in torch.ones(4, 1)[context.rank :: context.world_size]:
        total += model(batch.to(context.device)).item()
    if context.rank == 0:
        print(total)
    return total / 4
"""
USE = "\nrun(lambda: value, num_workers=1)"


class AcceptedError(Exception):
    """The run has passed the checks, and would connect to Ray."""


@pytest.fixture
def execute(monkeypatch):
    def connect(options):
        raise AcceptedError

    def execute(text):
        exec(compile(DEFINITIONS + text, "train.py", "exec"), {"__name__": "__main__"})

    monkeypatch.setattr(raylaunch._context, "_context", None)
    monkeypatch.setattr(current, "driver_calls", set())
    monkeypatch.setattr(changed_objects, "has_driver_trained", False)
    monkeypatch.setattr(runner, "connect", connect)
    monkeypatch.setenv("RAYLAUNCH_ALLOW", "")
    return execute


@pytest.mark.slow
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
        "context = get_context()\nrank, value = context.rank, context.world_size" + USE,
        "value = 'logs' if get_rank() == 0 else None" + USE,
        "value = [1, 2][get_rank() :: 2]" + USE,
        "def scale(rate):\n    return rate * get_context().world_size\nvalue = scale(0.1)" + USE,
        "device = get_context().device\nvalue = dict(device=device)" + USE,
        "device = get_context().device\nrun(print, args=(device,), num_workers=1)",
        "value = get_context().device.type" + USE,
        "device = get_context().device\nvalue = str(device)" + USE,
        "context = get_context()\nrun(print, args=(f'{context.device}',), num_workers=1)",
        "value = get_rank()" + USE + "\nvalue = 1",
        "value = 42\nvalue += get_rank()" + USE,
        "value = f'logs/{get_rank()}'" + USE,
        "value = [seed + get_rank() for seed in (1, 2)]" + USE,
        "def main():\n    a, b = 1, get_rank()\n    c = a + b\n    run(print, args=(a, c), num_workers=1)\nmain()",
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
        "value = 1" + USE + " if get_rank() == 0 else None\nvalue = get_rank()",
        "rank = get_rank()\nwith open(os.devnull) as file:\n    print(rank)\nvalue = 1" + USE,
        "rank = get_rank()\ntry:\n    print(1 / rank)\nexcept ZeroDivisionError:\n    value = 1" + USE,
        "rank = get_rank()\nfor step in range(2):\n    if rank == 0:\n        print(step)\nvalue = step" + USE,
        "rank = get_rank()\nif rank == 0:\n    import json\nvalue = json.dumps(1)" + USE,
        "def count():\n    if get_rank() != 0:\n        return 0\n    return len(load())\nvalue = count()" + USE,
        "rank = get_rank()\nprint(rank)\nvalue = 1" + USE,
        "rank = get_rank()\nif rank == 0:\n    run(print, args=(1,), num_workers=1)",
        "rank = get_rank()\nwhile rank > 0:\n    rank -= 1\nvalue = 1" + USE,
        "rank = get_rank()\nassert rank == 0\nvalue = 1" + USE,
        "def main():\n    rank = get_rank()\n    rate = 0.1\n    run(print, args=(rate,), num_workers=1)\nmain()",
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


@pytest.mark.slow
@pytest.mark.parametrize("is_later_run", [False, True])
@pytest.mark.parametrize(
    "text",
    [
        "device = get_context().device\nvalue = torch.ones(1).to(device).item()" + USE,
        "def score():\n    return torch.ones(1, device=get_context().device).item()\nvalue = score() / 2" + USE,
        EVALUATION + "value = 0.1 if evaluate(torch.nn.Identity()) > 0.5 else 0.01" + USE,
        EVALUATION + "def main():\n    rate = evaluate(abs) / 10\n    run(print, args=(rate,), num_workers=1)\nmain()",
        "device = get_context().device\nprint(f'on {device}')\nvalue = torch.ones(1).to(device).item()" + USE,
        "context = get_context()\nprint(context.rank)\nvalue = torch.ones(1).to(context.device).item()" + USE,
    ],
)
def test_a_rate_may_come_from_an_evaluation_in_the_driver(execute, text, is_later_run, caplog):
    changed_objects.has_driver_trained = is_later_run
    with pytest.raises(AcceptedError):
        execute("import torch\n" + text)
    assert "get_context" not in caplog.text


def test_a_later_run_is_only_warned_about_a_mean_over_the_ranks(execute, caplog):
    changed_objects.has_driver_trained = True
    with pytest.raises(AcceptedError):
        execute("def evaluate(loss):\n    return loss / get_context().world_size\nvalue = evaluate(2.0)" + USE)
    assert "'value'" in caplog.text
