"""Parts of the node agent, without Ray."""

from __future__ import annotations

import asyncio
import os
import re
from types import SimpleNamespace

import pytest

from raylaunch._internal.core.node import agent as module
from raylaunch._internal.core.node import deaths
from raylaunch._internal.core.node.agent import NodeAgent
from raylaunch._internal.core.node.hooks import AgentHooks
from raylaunch._internal.core.node.processes import kill_and_wait
from raylaunch._internal.core.node.rank_requests import HeartbeatResult
from raylaunch._internal.core.node.worker import WorkerFailedError, WorkerGoneError
from raylaunch._internal.core.protocol.commands import Assignment, KillWorkers, Process, Promote, StopWorkers
from raylaunch._internal.core.protocol.events import WorkerReturned
from raylaunch._internal.core.protocol.messages import CommandBatch
from raylaunch._internal.core.system.background import Background
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.failures.endings import EndKind
from raylaunch._internal.workers.actors.agent import Actors


class NoDeaths(dict):
    """Watches no process."""

    exit_record = dict.get


@pytest.fixture
def agent(tmp_path):
    """An agent that has nothing but what these tests need. Its messages are in `emitted`."""
    agent = object.__new__(NodeAgent)
    agent._config = SimpleNamespace(
        use_gpu=True, slot_seconds=60, log_dir=str(tmp_path), spec=SimpleNamespace(run_id="run")
    )
    agent._plugins = []
    agent._oom_kills = module.count_oom_kills()
    agent._worker_kind = Actors(agent._config)
    agent.emitted = []
    agent._emit = agent.emitted.append
    return agent


def test_a_spare_may_die_before_its_promotion(agent, caplog, tmp_path):
    """Worker 6 has died before the order arrives, worker 7 dies right after that."""

    async def join(*_, **__):
        raise WorkerGoneError

    async def main() -> None:
        agent._background, agent._function, agent._failed_ranks = Background(), None, {}
        agent._deaths = NoDeaths()
        agent._config.command = SimpleNamespace(visible_gpus=0)
        agent._config.log_folder = str(tmp_path / "run" / "submission")
        agent._initial_env = {}
        agent._workers = {7: SimpleNamespace(join=join)}
        promote = Promote(
            workers=(6, 7), first=Assignment(1, 0, 0, 0, 2, 2, 1, "", 0, 0), own_devices=((), ()), predecessors=((), ())
        )
        agent._promote(promote, CommandBatch(1, (promote,), {}))
        del agent._workers[7]  # which was reported
        await agent._background.finish(60)

    asyncio.run(main())
    assert not caplog.records
    assert not agent.emitted


def test_a_failed_command_does_not_skip_the_others(agent):
    def stop(*_):
        raise OSError("Too many open files")

    killed, kill = [], KillWorkers(workers=(1,), collect_errors=False)
    agent._function, agent._handlers = None, {StopWorkers: stop, KillWorkers: lambda command, _: killed.append(command)}
    agent._execute_batch(CommandBatch(1, (StopWorkers(workers=(1,), seconds=10.0), kill), {}))
    assert killed == [kill]
    assert "Too many open files" in agent.emitted[0].text


def test_the_messages_of_plugins_come_before_the_end_of_a_rank(agent):
    """The end of a rank may end the run, and the driver would then miss the rank's last reports."""
    agent._driver = SimpleNamespace(emit=agent.emitted.append)
    agent._plugins = [AgentHooks(worker_ended=lambda _: agent.emitted.append("reports"))]
    returned = WorkerReturned(at=0.0, worker=1, generation=2)
    NodeAgent._emit(agent, returned)
    assert agent.emitted == ["reports", returned]


def test_a_hung_earlier_process_is_named(agent, monkeypatch):
    """It may hold GPU memory, so the new rank can't start."""

    async def hangs(*_):
        return False

    monkeypatch.setattr(module, "exits_within", hangs)
    with pytest.raises(WorkerFailedError) as raised:
        asyncio.run(agent._wait_for_gpu_release([Process(4321, 1)], "rank 3 on host"))
    ending = raised.value.ending
    (message,) = agent.emitted
    assert all(fact in text for fact in ("rank 3 on host", "4321") for text in (message.text, ending.message))
    assert ending.kind is EndKind.CANNOT_WORK


def test_an_orphan_that_outlasts_the_cleanup_is_awaited(agent, python, tmp_path, monkeypatch):
    """The rank has already exited, so the coordinator names no predecessor."""
    child = python("input()")
    orphan = Process(child.pid, start_time(child.pid))
    dead_rank = Process(child.pid, started=0)
    monkeypatch.setattr(deaths, "find_descendants", lambda *_: [(orphan, dead_rank)])
    monkeypatch.setattr(deaths, "kill_tree", lambda find: find())

    async def main() -> None:
        agent._deaths = deaths.DeathMonitor("token", str(tmp_path), Actors(None), on_lost=print, on_exiting=print)
        agent._deaths.watch(1, dead_rank)
        await agent._wait_for_gpu_release(predecessors=[], waiter="rank 3 on host")

    asyncio.run(main())
    assert child.poll() is not None


def test_a_replaced_worker_can_be_inspected_before_its_heartbeat_ends_it(agent, python, tmp_path, monkeypatch):
    """The coordinator's reply may come before `KillWorkers`, or while that finds out whether the rank was absent."""
    monkeypatch.setattr(module, "LONGEST_WINDOW", 0.01)
    process = python("while True: print(input(), flush=True)")

    async def main() -> None:
        lost: asyncio.Queue[int] = asyncio.Queue()
        agent._heartbeats = SimpleNamespace(
            send_heartbeat=lambda _: asyncio.sleep(0, HeartbeatResult(is_replaced=True))
        )
        agent._deaths = deaths.DeathMonitor(
            "token", str(tmp_path), Actors(None), lambda worker, *_: lost.put_nowait(worker), on_exiting=print
        )
        agent._deaths.watch(1, Process(process.pid, start_time(process.pid)))
        await agent._handle_heartbeat(1)
        print("alive", file=process.stdin, flush=True)
        assert process.stdout.readline() == "alive\n"
        assert await lost.get() == 1
        await agent._deaths._background.finish(60)

    asyncio.run(main())


def test_deaths_at_once_need_one_search(tmp_path, monkeypatch):
    """It reads all of /proc."""
    searches, lost = [], []
    monkeypatch.setattr(deaths, "find_descendants", lambda *where: searches.append(where) or [])

    async def main() -> None:
        watched = deaths.DeathMonitor(
            "token",
            str(tmp_path),
            Actors(None),
            lambda worker, *_: lost.append(worker),
            on_exiting=print,
        )
        for worker in range(5):
            watched.watch(worker, Process(2**22 + 1 + worker, 1))  # no pid is that high: it has ended
        await watched._background.finish(60)

    asyncio.run(main())
    assert set(lost) == set(range(5))
    assert len(searches) == 1


def test_a_failed_call_hides_no_exact_cause(agent, python, tmp_path):
    """The call fails after the end of the process was noticed, and before it is reported."""
    process = python("input()")
    known = Process(process.pid, start_time(process.pid))

    async def main() -> None:
        agent._workers, agent._steps = {1: SimpleNamespace(close=list)}, SimpleNamespace(forget=str)
        agent._deaths = deaths.DeathMonitor(
            "token", str(tmp_path), Actors(None), agent._emit_lost, on_exiting=agent._emit_exiting
        )
        agent._deaths.watch(1, known)
        assert kill_and_wait(known, 60)
        agent._deaths._on_exit(1)
        agent._handle_call_error(1, WorkerGoneError())
        await agent._deaths._background.finish(60)

    asyncio.run(main())
    assert [event.ending.signal for event in agent.emitted] == [9]


@pytest.mark.parametrize("kernel_keeps_status", [True, False])
def test_the_death_of_a_reaped_process_has_a_cause(agent, python, tmp_path, monkeypatch, kernel_keeps_status):
    """The raylet reaps an actor before the agent looks. Linux keeps the exit status since 6.15."""
    if not kernel_keeps_status:
        monkeypatch.setattr("raylaunch._internal.core.system.pidfds._PIDFD_GET_INFO", 0xC040FFFF)
    process, endings = python("input()"), []

    async def main() -> None:
        watched = deaths.DeathMonitor(
            "token", str(tmp_path), Actors(None), lambda _, ending, __: endings.append(ending), on_exiting=print
        )
        watched.watch(1, Process(process.pid, start_time(process.pid)))
        process.kill()
        process.wait()
        watched._on_exit(1)
        await watched._background.finish(60)

    asyncio.run(main())
    assert [(ending.kind, ending.signal) for ending in endings] == [(EndKind.SIGNALED, 9)]
    is_new = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 15)
    assert (endings[0] is deaths.NO_STATUS) == (not (kernel_keeps_status and is_new))
