"""Requests without a cluster: what a rank reads in its control page, and what it sends to its agent."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from specs import make_spec

from raylaunch.coordinator.commands import Notify
from raylaunch.coordinator.events import CountersRaised
from raylaunch.elastic import Events
from raylaunch.node.rank_requests import RankRequests
from raylaunch.protocol.control_page import write_notice
from raylaunch.protocol.messages import ProgressUpdate
from raylaunch.protocol.request_client import RequestClient


@pytest.fixture
def page(tmp_path: Path) -> Path:
    return tmp_path / "1-2.steps"


def notify(page: Path, **counters: int) -> None:
    write_notice(page, Notify((), 1, requests=counters))


def test_a_rank_sees_requests_from_before_its_start(page: Path):
    notify(page, pause=1)
    rank = Events(RequestClient(page))
    assert rank.pause.is_set()
    notify(page, pause=2)
    assert rank.resume.is_set()
    assert not rank.pause.is_set()


def test_a_notice_does_not_undo_a_ranks_newer_request(page: Path):
    notify(page, pause=1)
    rank = Events(RequestClient(page))
    rank.resume.set()
    notify(page, pause=1, save=1)
    assert rank.resume.is_set()
    assert rank.trigger_save_checkpoint.is_set()


def test_a_fork_sees_requests(page: Path):
    """A data loader's worker may poll the events."""
    rank = Events(RequestClient(page))
    pid = os.fork()
    if not pid:
        os._exit(0 if rank.stop_all_tasks.wait(10) else 1)
    notify(page, stop=1)
    assert os.waitpid(pid, 0)[1] == 0


def test_a_rank_sends_each_request_once_and_little_progress(page: Path):
    emitted = []

    def train() -> None:
        rank = RequestClient(page)
        for step in range(1000):
            rank.report_progress(step, 1000, 3)
        rank.request(3, stop=1)
        rank.request(3, stop=1)

    async def agent() -> None:
        config = SimpleNamespace(spec=make_spec(), directory=str(page.parent))
        requests = RankRequests(None, config, emitted.append, heartbeat=None)
        await requests.serve()
        await asyncio.to_thread(train)
        requests._listener.close()

    asyncio.run(agent())
    assert emitted[-2:] == [ProgressUpdate(999, 1000, 3), CountersRaised(0.0, {"stop": 1}, 3)]
    assert len(emitted) < 100


def test_a_rank_without_agent_and_disk_goes_on(tmp_path: Path):
    rank = Events(RequestClient(tmp_path / "missing" / "1-2.steps"))
    rank.progress(1, 2)
    rank.stop_all_tasks.set()
    assert rank.stop_all_tasks.is_set()
    assert rank.iteration == 1
