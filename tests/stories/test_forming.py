"""Workers die or hang while they start, and before, in and just after joining the process group.

tests/core/coordinator has the decisions, and the simulator such deaths in any order.
"""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
from harness import Run, eventually, nothing_is_left

import raylaunch
from raylaunch import EndKind, Timeouts
from raylaunch.cli.stacks import stacks_here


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


@pytest.fixture(scope="module")
def disturbed(one_node, tmp_path_factory):
    """A run of forks in which three generations fail. Returns its result, and the stacks while rank 1 was hanging."""
    folder = tmp_path_factory.mktemp("forming")
    options = {
        "args": (Trap(disturb_joining, folder),),
        "num_workers": 2,
        "isolation": "process",
        "timeouts": Timeouts(process_group=8),
        "log_dir": folder / "runs",
    }
    run = Run(one_node, die_after_joining, options)
    run.wait_until((folder / "rank 1 hangs").exists, "a hanging rank")
    stacks = stacks_here({1: one_node.member(run, 1).process})
    result = run.result()
    nothing_is_left(folder / "runs")
    return SimpleNamespace(result=result, stacks=stacks)


def test_each_failure_while_forming_costs_one_restart(disturbed):
    assert list(disturbed.result) == [4, 4]
    assert disturbed.result.restarts == 3


def test_a_death_while_peers_join_is_named(disturbed):
    assert re.search("rank 1.*SIGKILL.* while forming", disturbed.result.recoveries[0].cause)


def test_a_rank_that_never_joins_is_named(disturbed):
    assert "rank 1 had not joined" in disturbed.result.recoveries[1].cause


def test_the_stacks_show_why_a_rank_does_not_join(disturbed):
    assert "in hang" in str(disturbed.stacks)


def test_a_death_just_after_joining_is_named(disturbed):
    assert re.search("rank 1.*SIGKILL", disturbed.result.recoveries[2].cause)


def die_in_generation_1() -> None:
    if raylaunch.get_context().generation == 1:
        die()


def test_an_actors_death_costs_a_restart_only_after_its_promotion(one_node, start, gate, tmp_path, monkeypatch):
    """The first actor dies while it starts, and the second before it joins."""
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "dies_once.py").write_text(
        "import os, pathlib\n"
        f"flag = pathlib.Path({str(gate('died'))!r})\n"
        "if not flag.exists():\n"
        "    flag.touch()\n"
        "    os.kill(os.getpid(), 9)\n"
    )
    result = start(print, args=(Trap(die_in_generation_1),), preload=("dies_once", "torch")).result()
    assert gate("died").exists()
    assert (result.generation, result.restarts) == (2, 1)
    assert re.search("rank 0.*SIGKILL.* while forming", result.recoveries[0].cause)


def test_endless_early_deaths_end_the_run(one_node, start, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "dies_always.py").write_text("import os\nos.kill(os.getpid(), 9)\n")
    error = start(print, preload=("dies_always",)).error()
    assert error.root_cause.ending.kind in (EndKind.SIGNALED, EndKind.KILLED)
    assert error.root_cause.phase == "starting"
