"""The steps that the agent reports, without Ray."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from raylaunch._internal.core.node.steps import POLL_INTERVAL, StepMonitor
from raylaunch._internal.core.protocol.control_page import read_steps
from raylaunch._internal.core.protocol.events import Event, FirstStep, StepReached
from raylaunch._internal.core.protocol.rank_link import control_page_path
from raylaunch._internal.core.rank.current import step_loop


def only_steps(emit: Callable[[StepReached], None]) -> Callable[[Event], None]:
    return lambda event: emit(event) if isinstance(event, StepReached) else None


def test_a_node_reports_the_first_finished_step_once(tmp_path: Path):
    async def train() -> None:
        events: asyncio.Queue[Event] = asyncio.Queue()
        watch = StepMonitor("auto", events.put_nowait)
        loops = [step_loop(control_page_path(tmp_path / f"{worker}.txt")) for worker in range(3)]
        for worker, loop in enumerate(loops):
            watch.watch(worker, tmp_path / f"{worker}.txt", generation=1)
            loop.reached(100, before_step=True)
        watch.forget(0)
        assert isinstance(events.get_nowait(), StepReached)
        for loop in loops[1:]:
            loop.reached(101, before_step=True)
        assert isinstance(await events.get(), FirstStep)
        watch.forget(1)
        assert isinstance(events.get_nowait(), StepReached)
        assert events.empty()

    asyncio.run(train())


def test_a_notice_makes_the_first_node_report_each_save_promptly(tmp_path: Path):
    async def train() -> None:
        reports: asyncio.Queue[StepReached] = asyncio.Queue()
        watch = StepMonitor("auto", only_steps(reports.put_nowait))
        watch.watch(0, tmp_path / "0.txt", generation=1)
        loop = step_loop(control_page_path(tmp_path / "0.txt"))
        loop.page.saves = 1
        watch.watch_save(until_exit=True)
        for step, checkpoint in ((50, 50), (52, 50), (52, 52)):
            loop.reached(step)
            loop.page.checkpoint = checkpoint
            report = await asyncio.wait_for(reports.get(), POLL_INTERVAL / 2)
            assert (report.step, report.saved.checkpoint) == (step, checkpoint)

    asyncio.run(train())


def test_each_generation_reports_its_steps(tmp_path: Path):
    """A generation may begin with low numbers again. The first step says what is repeated after a restart."""
    said: list[StepReached] = []

    async def train() -> None:
        watch = StepMonitor("auto", only_steps(said.append))
        for generation, step in ((1, 1000), (2, 10)):
            exit_record = tmp_path / f"{generation}.txt"
            watch.watch(generation, exit_record, generation=generation)
            loop = step_loop(control_page_path(exit_record))
            loop.reached(step)
            loop.reached(step + 5)
            watch.forget(generation)

    asyncio.run(train())
    assert [(one.generation, one.first, one.step) for one in said] == [(1, 1000, 1005), (2, 10, 15)]
    assert all(0 < one.seconds < 60 for one in said)


@pytest.mark.parametrize("optimizer", [False, True])
@pytest.mark.parametrize("before_step", [False, True])
def test_the_loaded_step_is_the_same_for_reports_before_and_after_a_step(tmp_path: Path, optimizer, before_step):
    loop = step_loop(path := tmp_path / "1.steps")
    for step in range(80, 83):
        if before_step:
            loop.reached(step, before_step=True)
        loop.page.optimizer_steps += optimizer
        if not before_step:
            loop.reached(step + 1)
    assert (read_steps(path).loaded, read_steps(path).first) == (80, 81)


def test_the_loaded_step_of_a_program_that_reports_rarely(tmp_path: Path):
    loop = step_loop(path := tmp_path / "1.steps")
    for step in (100, 200):
        loop.page.optimizer_steps = step - 80
        loop.reached(step)
    assert read_steps(path).loaded == 80


def test_an_evaluation_keeps_the_total(tmp_path: Path):
    """It reports the same step again, without a total."""
    said: list[StepReached] = []

    async def train() -> None:
        watch = StepMonitor("auto", only_steps(said.append))
        watch.watch(1, tmp_path / "1.txt", generation=1)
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
        watches = [StepMonitor(0.08, only_steps(reports.put_nowait)), StepMonitor(0.08, only_steps(other.append))]
        for node_rank, watch in enumerate(watches):
            exit_record = tmp_path / f"{node_rank}.txt"
            watch.watch(1, exit_record, generation=1, node_rank=node_rank)
        for step in range(1, 4):
            for node_rank in (1, 0):
                step_loop(control_page_path(tmp_path / f"{node_rank}.txt")).reached(step)
            assert (await reports.get()).step == step
        assert other == []
        watches[1].forget(1)

    asyncio.run(train())
    assert [one.step for one in other] == [3]
