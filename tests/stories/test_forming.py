"""Workers die while the group forms: before, in and just after joining the process group, and while they start.

tests/coordinator has the decisions, and the simulator such deaths in any order.
"""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
from harness import eventually
from steps import step_until

import raylaunch
from raylaunch import EndKind, Timeouts
from raylaunch.cli.stacks import stacks_here
from raylaunch.coordinator.commands import Process

pytestmark = pytest.mark.slow


class Trap:
    """An argument that calls `spring(where)` when a promoted worker loads it, before it joins."""

    def __init__(self, spring, where: Path) -> None:
        self.spring, self.where = spring, where

    def __reduce__(self):
        return _load_trap, (self.spring, self.where)


def _load_trap(spring, where):
    context = raylaunch.get_context()
    if context.rank == 1 and context.generation == 1:
        spring(where)
    return "loaded"


def die(_where: Path) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def wait_to_be_killed(where: Path) -> None:
    where.touch()
    while True:
        signal.pause()  # returns when `raylaunch stacks` asks


def returns_generation(_trap, *, die_at_once: bool = False) -> int:
    context = raylaunch.get_context()
    if die_at_once and context.rank == 1 and context.generation == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    import torch.distributed as dist

    dist.barrier()
    return context.generation


def test_a_death_before_joining_is_one_recovery(one_node, start, gate):
    result = start(returns_generation, args=(Trap(die, gate("x")),), num_workers=2).result()
    assert list(result) == [2, 2]
    assert "rank 1" in result.recoveries[0].cause
    assert re.search("killed by SIGKILL.* while forming", result.recoveries[0].cause)


def test_a_death_while_peers_join_is_one_recovery(one_node, start, gate):
    run = start(returns_generation, args=(Trap(wait_to_be_killed, gate("waits")),), num_workers=2)
    eventually(gate("waits").exists, "rank 1 is about to join")
    workers = {one["worker"]: Process(one["pid"], one["pid_started"]) for one in run.events("WorkerStarted")}
    assert "in wait_to_be_killed" in str(stacks_here(workers))  # `raylaunch stacks` can explain what holds the group up
    one_node.kill_worker(run.id, 1)
    result = run.result()
    assert list(result) == [2, 2]
    assert "rank 1" in result.recoveries[0].cause


def test_a_death_after_joining_is_one_recovery(one_node, start):
    result = start(returns_generation, args=(None,), kwargs={"die_at_once": True}, num_workers=2).result()
    assert list(result) == [2, 2]
    assert "rank 1" in result.recoveries[0].cause
    assert "killed by SIGKILL" in result.recoveries[0].cause


def test_a_rank_that_never_joins_is_named(one_node, start, gate):
    trap = Trap(wait_to_be_killed, gate("waits"))
    run = start(returns_generation, args=(trap,), num_workers=2, max_restarts=0, timeouts=Timeouts(process_group=2))
    error = run.error()
    assert error.root_cause.phase == "forming"
    assert "rank 1 had not joined" in str(error)


def test_a_worker_that_dies_while_starting_is_replaced(one_node, start, gate, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "dies_once.py").write_text(
        "import os, pathlib\n"
        f"flag = pathlib.Path({str(gate('died'))!r})\n"
        "try:\n"
        "    flag.touch(exist_ok=False)\n"
        "except FileExistsError:\n"
        "    pass\n"
        "else:\n"
        "    os.kill(os.getpid(), 9)\n"
    )
    result = start(returns_generation, args=(None,), num_workers=2, preload=("dies_once", "torch")).result()
    assert list(result) == [1, 1]
    assert result.restarts == 0  # nothing has run yet that a restart could repeat


def test_endless_early_deaths_end_the_run(one_node, start, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "dies_always.py").write_text("import os\nos.kill(os.getpid(), 9)\n")
    error = start(returns_generation, args=(None,), num_workers=1, preload=("dies_always",)).error()
    assert error.root_cause.ending.kind in (EndKind.SIGNALED, EndKind.KILLED)
    assert error.root_cause.phase == "starting"


def test_a_stopped_peer_delays_no_recovery(one_node, start, gate):
    run = start(step_until, args=(gate("enough"),), num_workers=2)
    run.running()
    one_node.pause_worker(run.id, 0)
    one_node.kill_worker(run.id, 1)
    run.running(generation=2)
    gate("enough").touch()
    result = run.result()
    assert "rank 1" in result.recoveries[0].cause  # the `start` fixture sees that the stopped process is gone


def ignores_sigterm_and_hangs(started: Path) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if raylaunch.get_context().generation == 1:
        started.touch()
        while True:
            signal.pause()


def test_a_worker_that_ignores_sigterm_ends(one_node, start, gate):
    run = start(ignores_sigterm_and_hangs, args=(gate("started"),), num_workers=2)
    eventually(gate("started").exists, "the ranks hang")
    run.running()
    one_node.kill_worker(run.id, 0)
    assert len(run.result()) == 2


def returns_early(rank: int) -> None:
    import torch.distributed as dist

    if raylaunch.get_context().rank != rank:
        dist.barrier()


@pytest.mark.parametrize("early", [0, 1])
def test_an_early_return_is_named_as_the_cause(one_node, start, early):
    run = start(returns_early, args=(early,), num_workers=2, max_restarts=0)
    error = run.error()
    assert re.search(f"rank {early}.*returned", str(error))
    assert error.root_cause.rank == 1 - early
    (returned,), (failed,) = run.events("WorkerReturned"), run.events("WorkerFailed")
    assert failed["at"] - returned["at"] < 5
