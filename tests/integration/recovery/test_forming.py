"""Workers die or hang while they start, and before, in and just after joining the process group.

tests/unit/core/coordinator has the decisions, and the simulator such deaths in any order.
"""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

import raylaunch
from raylaunch import Timeouts
from raylaunch._internal.cli.stacks import stacks_here
from tests.helpers.harness import eventually


class Trap:
    """An argument that calls `spring(*args)` when a promoted worker loads it, before the worker joins the group."""

    def __init__(self, spring, *args) -> None:
        self.spring = spring
        self.args = args

    def __reduce__(self):
        return self.spring, self.args


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def hang(started: Path) -> None:
    started.touch()
    while True:
        signal.pause()  # returns when `raylaunch stacks` asks


def disturb_joining(folder: Path) -> None:
    """Let rank 1 die in generation 1 while rank 0 joins, and hang in generation 2."""
    context = raylaunch.get_context()
    if context.rank == 0:
        (folder / "rank 0 joins").touch()
    elif context.generation == 1:
        eventually((folder / "rank 0 joins").exists, "rank 0 joins")
        die()
    elif context.generation == 2:
        hang(folder / "rank 1 hangs")


def die_after_joining(_trap) -> int:
    """Let rank 1 die in generation 3. Return the generation."""
    import torch.distributed as dist

    context = raylaunch.get_context()
    if (context.generation, context.rank) == (3, 1):
        die()
    dist.barrier()
    return context.generation


def test_each_failure_while_forming_is_named_and_costs_one_restart(one_node, start, tmp_path):
    options = {"num_workers": 2, "timeouts": Timeouts(start=30)}
    run = start(die_after_joining, args=(Trap(disturb_joining, tmp_path),), **options)
    run.wait_until((tmp_path / "rank 1 hangs").exists, "a hanging rank")
    stacks = stacks_here({1: one_node._member(run, 1).process})

    result = run.result()
    assert "in hang" in str(stacks), "the stacks show why the rank doesn't join"
    assert list(result) == [4, 4]
    assert result.restart_count == 3
    while_peers_join, never_joined, after_joining = result.recoveries
    assert re.search("rank 1.*SIGKILL.* while forming", while_peers_join.cause)
    assert "rank 1 had not joined" in never_joined.cause
    assert re.search("rank 1.*SIGKILL", after_joining.cause)


#: A module that kills the first process that imports it, and blocks the second process.
STARTS_BADLY = """
import os, pathlib, time
died, hung = (pathlib.Path(__file__).with_name(name) for name in ("died", "hung"))
if not died.exists():
    died.touch()
    os.kill(os.getpid(), 9)
if not hung.exists():
    hung.touch()
    time.sleep(1000)
"""


@pytest.mark.nightly
def test_actors_that_die_or_hang_while_they_start_are_replaced(one_node, start, tmp_path, monkeypatch, caplog):
    """The first actor dies while it starts, and the second exceeds `timeouts.start`."""
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "starts_badly.py").write_text(STARTS_BADLY)
    options = {"preload": ("starts_badly",), "backend": None, "timeouts": Timeouts(start=30)}

    result = start(print, **options).result()

    assert (tmp_path / "hung").exists()
    assert result.generation == 1
    timeouts = caplog.text.count("starting new workers")  # On a busy machine, a healthy actor may time out too.
    assert timeouts >= 1
    assert result.restart_count == timeouts, "the death before the promotion is free"
