"""`raylaunch status` stays short for any number of ranks."""

from __future__ import annotations

import json
import time
from dataclasses import replace

from raylaunch._internal.cli.logs import LogSelection
from raylaunch._internal.cli.status import format_details, format_table
from raylaunch._internal.core.coordinator.journal import decode, encode
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.plugins.hangs.events import Collective, RankIdle
from raylaunch._internal.plugins.status.coordinator import IdleRanks, RunStatus, StatusMessage, status_of
from tests.helpers.scenario import SIGKILL, Scenario
from tests.helpers.specs import make_status

EPOCH = 1_800_000_000.0


def large_run() -> Scenario:
    """512 ranks on 64 nodes. Rank 25 was killed, and now rank 100 holds up the others."""
    scenario = Scenario(512, spares=1).run(*[f"node-{number:03}" for number in range(64) for _ in range(8)])
    scenario.send(e.StepReached, 40_000, 1, 100_000, 0, 20_000.0, after=20_000)
    scenario.send(e.WorkerLost, scenario.rank(25), SIGKILL)
    scenario.wait(5)
    scenario.start()
    scenario.join()
    scenario.send(e.StepReached, 41_250, scenario.generation, 100_000, 39_900, 600.0, after=600)
    waits = (Collective("0", 7, "all_reduce"),)
    for rank in range(512):
        if rank != 100:
            scenario.send(RankIdle, scenario.rank(rank), scenario.generation, 70.0, "all_reduce (train.py:118)", waits)
    return scenario


def test_a_status_exists_from_the_first_event():
    scenario = Scenario(2)
    seen = [status_of(scenario.coordinator, EPOCH)]
    scenario.place(1, "a", "b")
    scenario.start()
    seen.append(status_of(scenario.coordinator, EPOCH))
    scenario.join()
    seen.append(status_of(scenario.coordinator, EPOCH))
    assert [one.state.value for one in seen] == ["waiting", "starting", "training"]
    assert [len(one.nodes) for one in seen] == [0, 2, 2]
    assert decode(RunStatus, json.loads(encode(seen[-1]))) == seen[-1]


def test_512_ranks_fit_on_a_page(monkeypatch):
    monkeypatch.setattr("tests.helpers.scenario.check", lambda *_: None)  # after each event it looks at all ranks
    scenario = large_run()
    now = EPOCH + scenario.now
    began = time.thread_time()
    status = status_of(scenario.coordinator, EPOCH)
    lines = format_details(status, now).splitlines()
    list_of_runs = format_table([status] * 3, now).splitlines()
    assert time.thread_time() - began < 1
    assert len(lines) <= 24
    text = "\n".join(lines)
    assert "41250/100000 (41 %)" in text
    assert "ranks 0-99, 101-511 waiting in all_reduce (train.py:118)" in text
    assert "rank 100 still active" in text
    assert "64 nodes" in text
    assert len(list_of_runs) == 4
    assert "rank 25" in list_of_runs[1]


def test_many_stacks_and_messages_fit_on_a_page():
    idle = tuple(IdleRanks((rank,), f"step_{rank} (train.py:{rank})", False, 70.0) for rank in range(500))
    messages = tuple(StatusMessage(EPOCH, f"message {number}\nwith details") for number in range(50))
    status = make_status("large", ranks=512, max_ranks=512, idle=idle, messages=messages)
    assert 10 < len(format_details(status, EPOCH).splitlines()) <= 24


def test_logs_are_those_of_the_failed_rank():
    scenario = Scenario(4, spares=1).run("a", "a", "b", "b")
    assert LogSelection().resolve(status_of(scenario.coordinator, 0.0)) == (1, [0])
    scenario.send(e.WorkerLost, scenario.rank(2), SIGKILL)
    assert LogSelection().resolve(status_of(scenario.coordinator, 0.0)) == (1, [2])
    scenario.start()
    scenario.join()
    status = status_of(scenario.coordinator, 0.0)
    assert LogSelection().resolve(status) == (2, [0])
    assert LogSelection(generation=1).resolve(status) == (1, [2])
    assert LogSelection(ranks=[3, 1]).resolve(status) == (2, [1, 3])
    assert LogSelection().resolve(replace(status, failed=None)) == (2, [0])


def test_huge_messages_and_many_places_leave_the_status_small(monkeypatch):
    monkeypatch.setattr("tests.helpers.scenario.check", lambda *_: None)
    scenario = Scenario(200).run(*[f"node-{number // 8}" for number in range(200)])
    for rank in range(200):
        scenario.send(RankIdle, scenario.rank(rank), scenario.generation, 70.0, f"{rank}" + "\u4e2d" * 5000, ())
    for _ in range(20):
        scenario.coordinator.run.messages.append((scenario.now, "rank 3 raised " + "\u4e2d" * 1_000_000))
    status = status_of(scenario.coordinator, EPOCH)
    assert len(encode(status)) < 200_000
    assert sorted(rank for group in status.idle for rank in group.ranks) == list(range(200))
    assert status.messages[-1].text.startswith("rank 3 raised")
