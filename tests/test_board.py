"""The board without a cluster: what the driver and a rank of an ElasticLauncher learn from each other."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from specs import make_spec

from raylaunch.elastic import Events
from raylaunch.node.rank_requests import RankRequests
from raylaunch.protocol.board import DEBUGGER, SAVE, SAVED, STOP, Board
from raylaunch.protocol.control_page import write_requests


@pytest.fixture
def rank_file(tmp_path: Path) -> Path:
    return tmp_path / "1-2.steps"


def test_the_first_step_hears_the_driver(rank_file: Path):
    driver = Board()
    Events(driver).pause.set()
    write_requests(rank_file, driver.requests())  # before the rank has opened the file
    rank = Events(Board(rank_file))
    assert rank.pause.is_set()
    Events(driver).resume.set()
    write_requests(rank_file, driver.requests())
    assert rank.resume.is_set()
    assert not rank.pause.is_set()


def test_a_fork_hears_the_driver(rank_file: Path):
    """A data loader's worker may look at the events."""
    rank = Events(Board(rank_file))
    pid = os.fork()
    if not pid:
        os._exit(0 if rank.stop_all_tasks.wait(10) else 1)
    write_requests(rank_file, (0, 0, 0, 1, 0))
    assert os.waitpid(pid, 0)[1] == 0


def test_the_driver_hears_its_ranks(rank_file: Path):
    driver = Board()

    async def agent() -> None:
        config = SimpleNamespace(spec=make_spec(), directory=str(rank_file.parent))
        requests = RankRequests(None, config, lambda news: driver.take(news.values), heartbeat=None, create_actor=None)
        await requests.serve()
        rank = Board(rank_file)
        await asyncio.to_thread(Events(rank).progress, 3, 10)
        await asyncio.to_thread(rank.put, DEBUGGER, "stopped in\nline 3")
        requests._listener.close()

    asyncio.run(agent())
    events = Events(driver)
    assert (events.iteration, events.total) == (3, 10)
    assert driver.get(DEBUGGER, None) == "stopped in\nline 3"


def test_the_highest_number_is_the_newest():
    driver = Board()
    driver.put(SAVE, 3)
    driver.take({SAVE: 2, SAVED: 2, STOP: 1})
    driver.take({SAVED: 1})  # a rank that has heard less
    assert driver.requests() == (0, 3, 2, 1, 0)


def test_a_rank_without_agent_and_disk_goes_on(tmp_path: Path):
    rank = Events(Board(tmp_path / "missing" / "1-2.steps"))
    rank.progress(1, 2)
    rank.stop_all_tasks.set()
    assert rank.stop_all_tasks.is_set()
    assert rank.iteration == 1
