"""What the agent reports about the progress of its ranks, without Ray."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raylaunch.context import step_loop
from raylaunch.coordinator.events import Event, RankIdle, StepReached
from raylaunch.node.hang_watch import HangWatch, Watched, hang_timeout
from raylaunch.node.stack_reader import place_of, read_stacks
from raylaunch.protocol.control_page import control_page_path


def test_each_generation_reports_its_steps(tmp_path: Path):
    """A launcher's next run begins with low numbers again. The first step says what is repeated after a restart."""
    said: list[StepReached] = []

    async def train() -> None:
        watch = HangWatch("auto", said.append)
        for generation, step in ((1, 1000), (2, 10)):
            exit_record = tmp_path / f"{generation}.txt"
            watch.watch(generation, Watched(generation, lambda: 0, exit_record, tmp_path / "stacks"))
            loop = step_loop(control_page_path(exit_record))
            loop.reached(step)
            loop.reached(step + 5)
            watch.forget(generation)

    asyncio.run(train())
    assert [(one.generation, one.first, one.step) for one in said] == [(1, 1000, 1005), (2, 10, 15)]
    assert all(0 < one.seconds < 60 for one in said)


def test_an_evaluation_keeps_the_total(tmp_path: Path):
    """It reports the same step again, without a total."""
    said: list[StepReached] = []

    async def train() -> None:
        watch = HangWatch("auto", said.append)
        watch.watch(1, Watched(1, lambda: 0, tmp_path / "1.txt", tmp_path / "stacks"))
        loop = step_loop(control_page_path(tmp_path / "1.txt"))
        loop.reached(10, 100)
        loop.reached(10)
        watch.forget(1)

    asyncio.run(train())
    assert [(one.step, one.total) for one in said] == [(10, 100)]


def test_only_the_first_node_reports_each_step(tmp_path: Path):
    other: list[StepReached] = []

    async def train() -> None:
        reports: asyncio.Queue[StepReached] = asyncio.Queue()
        watches = [HangWatch(0.08, reports.put_nowait), HangWatch(0.08, other.append)]  # they look every 10 ms
        for node_rank, watch in enumerate(watches):
            exit_record = tmp_path / f"{node_rank}.txt"
            watch.watch(1, Watched(1, lambda: 0, exit_record, tmp_path / "stacks", node_rank))
        for step in range(1, 4):
            for node_rank in (1, 0):
                step_loop(control_page_path(tmp_path / f"{node_rank}.txt")).reached(step)
            assert (await reports.get()).step == step
        assert other == []
        watches[1].forget(1)

    asyncio.run(train())
    assert [one.step for one in other] == [3]


@pytest.mark.parametrize(
    ("steps", "pause", "limit"),
    [(0, 0, 600), (19, 2, 600), (20, 2, 60), (5000, 300, 1500)],
    ids=["a first step with compilation", "the first steps", "short steps", "minutes of saving"],
)
def test_the_limit_follows_the_steps(steps, pause, limit):
    assert hang_timeout("auto", steps, pause) == limit
    assert hang_timeout(7.0, steps, pause) == 7


def test_a_launchers_next_run_has_new_limits(tmp_path: Path):
    async def train() -> list[float]:
        watch, limits = HangWatch("auto", lambda _: None), []
        for generation, run_id in enumerate(("first", "first", "second"), 1):
            rank = Watched(generation, lambda: 0, tmp_path / f"{generation}.txt", tmp_path / "stacks", run_id=run_id)
            watch.watch(generation, rank)
            limits.append(watch.limit(rank))
            step_loop(control_page_path(rank.exit_record)).page.longest_pause = 300
            watch.forget(generation)
        return limits

    assert asyncio.run(train()) == [600, 1500, 600]


#: What ranks do: sleep, wait in one C function that uses a core, or compute.
PROGRAMS = (
    "time.sleep(1000)",
    "hashlib.pbkdf2_hmac('sha256', b'', b'', 2**31 - 1)",
    "while True: hashlib.pbkdf2_hmac('sha256', b'', b'', 1000)",
)


def test_a_rank_that_computes_is_active(tmp_path: Path):
    """Its stack stays the same, as that of a rank that waits for its GPU. But it also runs Python code."""

    async def watch_them() -> list[RankIdle]:
        said: asyncio.Queue[Event] = asyncio.Queue()
        watch = HangWatch(2.0, said.put_nowait)
        for number, process in enumerate(processes):
            watch.watch(number, Watched(1, lambda pid=process.pid: pid, tmp_path / f"{number}.txt", tmp_path / "log"))
        reports: list[RankIdle] = []
        while {report.worker for report in reports} < {0, 1}:
            event = await said.get()
            reports += [event] if isinstance(event, RankIdle) else []
        return reports

    start = "import hashlib, pathlib, sys, time; from raylaunch.rank.progress import publish_progress"
    lines = [f"{start}\npublish_progress(pathlib.Path(sys.argv[1]))\n{program}" for program in PROGRAMS]
    processes = [
        subprocess.Popen([sys.executable, "-c", line, str(tmp_path / f"{number}.txt")])
        for number, line in enumerate(lines)
    ]
    try:
        reports = asyncio.run(watch_them())
    finally:
        for process in processes:
            process.kill()
            process.wait()
    assert {(report.worker, report.busy) for report in reports} == {(0, False), (1, True)}


def test_a_place_is_in_the_users_code():
    waits = """Thread 0x1 (most recent call first):
  File "/x/lib/python3.11/threading.py", line 1 in wait

Current thread 0x2 (most recent call first):
  File "/x/site-packages/torch/distributed/distributed_c10d.py", line 7 in all_reduce
  File "/home/me/raylaunch/train.py", line 40 in train
"""
    assert place_of(waits) == ("all_reduce (train.py:40)", True)
    saves = """Current thread 0x2 (most recent call first):
  File "/home/me/train.py", line 12 in save
  File "/x/site-packages/raylaunch/rank/step_loop.py", line 140 in between
  File "/x/site-packages/raylaunch/context.py", line 107 in between_steps
  File "/home/me/train.py", line 40 in train
"""
    assert place_of(saves) == ("save (train.py:12)", False)
    agrees = saves.replace("/home/me/train.py", "/x/lib/python3.11/os.py", 1)
    assert place_of(agrees) == ("between_steps (train.py:40)", True)
    assert place_of("a stopped process (SIGSTOP)") == ("a stopped process (SIGSTOP)", False)


def test_a_stopped_process_needs_no_handler(python, tmp_path):
    """A command's spare has none yet, and may be promoted while it is stopped."""
    process = python("input()")
    os.kill(process.pid, signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    assert "SIGSTOP" in read_stacks(process.pid, tmp_path / "stacks")
