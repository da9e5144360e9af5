"""Workers die in every possible way; the group re-forms, and the reported cause is the injected one."""

from __future__ import annotations

import asyncio
import ctypes
import os
import pickle
import signal
import sys
import time
from pathlib import Path

import pytest
import ray
from harness import actor_pids, eventually, runs
from steps import any_rank

import raylaunch
from raylaunch import EndKind, RunFailedError
from raylaunch.coordinator import journal
from raylaunch.coordinator.events import Tick
from raylaunch.driver.nodes import NodeLink, Nodes
from raylaunch.protocol.messages import AgentReport


def train_until(gate: Path, harm: str = "") -> tuple[int, int, int]:
    """Step until the gate file exists; rank 1 of the first generation harms itself at step 3."""
    context = raylaunch.get_context()
    step = 0
    while True:
        step += 1
        if step == 3 and context.rank == 1 and context.generation == 1 and harm:
            HARM[harm]()
        if any_rank(gate.exists() or bool(harm and context.generation > 1)):  # all ranks leave at the same step
            return context.rank, context.world_size, context.generation
        time.sleep(0.01)


class NeedsArguments(Exception):
    def __init__(self, code, *, reason):
        super().__init__(f"{code}: {reason}")
        self.code, self.reason = code, reason


class HoldsALock(Exception):
    def __init__(self):
        import threading

        super().__init__("holds a lock")
        self.lock = threading.Lock()


def raise_value_error():
    raise ValueError("no such column")


def raise_with_required_arguments():
    raise NeedsArguments(5, reason="because")


def raise_unpicklable():
    raise HoldsALock


def raise_keyboard_interrupt():
    raise KeyboardInterrupt


def end_like_torchs_watchdog():
    """End as under NCCL, when a kernel of this rank has failed."""
    os.write(2, b"[rank1]:[E1218 x.cpp:9] Process group watchdog thread terminated with exception: CUDA error: none\n")
    os.abort()


HARM = {
    "raise": raise_value_error,
    "required arguments": raise_with_required_arguments,
    "unpicklable": raise_unpicklable,
    "KeyboardInterrupt": raise_keyboard_interrupt,
    "sys.exit(3)": lambda: sys.exit(3),
    "os._exit(7)": lambda: os._exit(7),
    "SIGKILL": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "SIGTERM": lambda: os.kill(os.getpid(), signal.SIGTERM),
    "SIGSEGV": lambda: ctypes.string_at(0),
    "watchdog": end_like_torchs_watchdog,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "told"),
    [
        ("raise", "raised ValueError: no such column"),
        ("required arguments", "NeedsArguments: 5: because"),
        ("unpicklable", "HoldsALock: holds a lock"),
        ("KeyboardInterrupt", "raised KeyboardInterrupt"),
        ("sys.exit(3)", "exited with code 3"),
        ("os._exit(7)", "exited with code 7"),
        ("SIGKILL", "killed by SIGKILL"),
        ("SIGTERM", "killed by SIGTERM"),
        ("SIGSEGV", "killed by SIGSEGV"),
        ("watchdog", "killed by SIGABRT (torch's watchdog: CUDA error: none)"),
    ],
)
def test_every_kind_of_death_is_recovered_and_named(one_node, start, gate, harm, told):
    run = start(train_until, args=(gate("open"), harm), num_workers=2)
    result = run.result()
    assert list(result) == [(0, 2, 2), (1, 2, 2)]
    assert result.restarts == 1
    (recovery,) = result.recoveries
    assert told in recovery.cause
    assert "rank 1" in recovery.cause
    (pid,) = {event["pid"] for event in run.events("WorkerStarted") if f"pid {event['pid']})" in recovery.cause}
    assert pid


def test_a_failed_runs_error_is_the_users_own(one_node, start, gate):
    """`no_retry` ends the run at once."""
    run = start(train_until, args=(gate("open"), "raise"), num_workers=2, max_restarts=5, no_retry=(ValueError,))
    error = run.error()
    assert isinstance(error, ValueError)
    assert isinstance(error, RunFailedError)
    assert isinstance(error.__cause__, ValueError)
    assert str(error.__cause__) == "no such column"
    assert (error.root_cause.rank, error.root_cause.generation) == (1, 1)
    assert error.root_cause.ending.kind is EndKind.RAISED
    assert error.root_cause.node == one_node.nodes[0].node_id
    assert "in raise_value_error" in str(error)  # the remote traceback
    assert "raylaunch/rank" not in str(error)  # ... without the launcher's own frames
    assert "no_retry" in str(error)
    assert str(run.journal) in str(error)
    again = pickle.loads(pickle.dumps(error))
    assert isinstance(again, ValueError)
    assert str(again) == str(error)


@pytest.mark.slow
def test_an_exception_with_required_arguments_is_readable(one_node, start, gate):
    error = start(train_until, args=(gate("open"), "required arguments"), num_workers=2, max_restarts=0).error()
    assert isinstance(error, RunFailedError)
    assert "5: because" in str(error)
    assert pickle.loads(pickle.dumps(error)).root_cause == error.root_cause


@pytest.mark.slow
def test_a_killed_rank_without_restarts_fails_the_run(one_node, start, gate):
    run = start(train_until, args=(gate("open"), "SIGKILL"), num_workers=2, max_restarts=0)
    error = run.error()
    assert error.root_cause.ending.kind is EndKind.SIGNALED
    assert error.root_cause.ending.signal == signal.SIGKILL
    assert error.root_cause.rank == 1


def exits_with_success():
    sys.exit(0)


@pytest.mark.slow
def test_sys_exit_0_returns_none(one_node, start):
    assert list(start(exits_with_success, num_workers=2).result()) == [None, None]


def raises_everywhere():
    raise LookupError("the data is not there")


@pytest.mark.slow
def test_the_same_exception_everywhere_is_one_failure(one_node, start):
    error = start(raises_everywhere, num_workers=3, max_restarts=1).error()
    assert isinstance(error, LookupError)
    assert error.root_cause.generation == 2  # one was charged for the first generation, not three


@pytest.mark.slow
def test_a_peers_consequence_is_never_fatal(one_node, start, gate):
    run = start(train_until, args=(gate("open"), "SIGKILL"), num_workers=2, no_retry=(RuntimeError,))
    result = run.result()
    assert result.restarts == 1
    assert "killed by SIGKILL" in result.recoveries[0].cause


@pytest.mark.matrix
def test_a_warm_spare_replaces_a_killed_rank(one_node, start, gate):
    """The result reports it, and the journal replays to the same decisions."""
    run = start(train_until, args=(gate("open"),), num_workers=2, spares="auto")
    before = run.running(spares=2)
    ranks = {member.process.pid for member in before.members.values()}
    run.wait_for_event("WorkerStarted", 4)
    spares = {event["pid"] for event in run.events("WorkerStarted")} - ranks
    for pid in spares:  # warm, without having opened a GPU
        assert "libtorch" in Path(f"/proc/{pid}/maps").read_text()
        assert not [fd for fd in Path(f"/proc/{pid}/fd").iterdir() if os.readlink(fd).startswith("/dev/nvidia")]
    one_node.kill_worker(run.id, 1)
    after = run.running(generation=2)
    gate("open").touch()
    result = run.result()
    assert (len(result), result[0], result[-1], result[0:1]) == (2, (0, 2, 2), (1, 2, 2), ((0, 2, 2),))
    assert (result.run_id, result.world_size, result.generation, result.restarts) == (run.id, 2, 2, 1)
    (recovery,) = result.recoveries
    assert (recovery.generation, recovery.world_size) == (2, 2)
    assert "rank 1" in recovery.cause
    assert "killed by SIGKILL" in recovery.cause
    assert 0 < recovery.seconds < 60
    # Every rank runs in a new process, which existed before the kill.
    assert not {m.process for m in before.members.values()} & {m.process for m in after.members.values()}
    kill = run.events("WorkerLost")[0]
    started = {event["pid"]: event["at"] for event in run.events("WorkerStarted")}
    assert all(started[m.process.pid] < kill["at"] for m in after.members.values())
    assert result.journal == str(run.journal)
    steps = list(journal.replay(result.journal))
    assert all(step.same for step in steps)
    assert steps[-1].decision.after.value == "done"


@pytest.mark.slow
def test_a_second_kill_is_a_second_recovery(one_node, start, gate):
    run = start(train_until, args=(gate("open"),), num_workers=2)
    run.running()
    one_node.kill_worker(run.id, 0)
    run.running(generation=2)
    one_node.kill_worker(run.id, 1)
    run.running(generation=3)
    gate("open").touch()
    result = run.result()
    assert result.restarts == 2
    assert ["rank 0" in result.recoveries[0].cause, "rank 1" in result.recoveries[1].cause] == [True, True]


@pytest.mark.slow
def test_two_ranks_killed_at_once_are_one_failure(one_node, start, gate):
    run = start(train_until, args=(gate("open"),), num_workers=3, max_restarts=1)
    members = run.running().members
    for rank in (1, 2):
        os.kill(members[rank].process.pid, signal.SIGKILL)
    run.running(generation=2)
    gate("open").touch()
    result = run.result()
    assert result.restarts == 1
    assert "killed by SIGKILL" in result.recoveries[0].cause


@pytest.mark.slow
def test_a_dead_agent_ends_its_workers(one_node, start, gate):
    run = start(train_until, args=(gate("open"),), num_workers=2)
    run.running()
    (node,) = one_node.nodes
    eventually(lambda: len(actor_pids(node, "NodeAgent")) == 1, "an earlier run's agent is gone")
    (dead,) = actor_pids(node, "NodeAgent")
    os.kill(dead, signal.SIGKILL)
    run.running(generation=2)
    assert set(actor_pids(node, "NodeAgent")) - {dead}
    gate("open").touch()
    (recovery,) = run.result().recoveries
    assert "agent" in recovery.cause


def test_an_interruption_doesnt_lose_an_agent(one_node):
    """While Ray restarts the agent here, the driver gets the same error as from a broken connection."""

    @ray.remote(num_cpus=0, max_restarts=1)
    class Agent:
        async def next_report(self, known, first):
            if not ray.get_runtime_context().was_current_actor_reconstructed:
                await asyncio.sleep(1000)
            return AgentReport(0, 1, (Tick(1.0),))

    link, lost = NodeLink("a", 1, Agent.remote()), []
    nodes = object.__new__(Nodes)
    nodes._links = {"a": link}
    nodes._on_event = lambda _: nodes._links.clear()  # which ends the story
    nodes._lost = lambda *how: lost.append(how)

    async def story() -> None:
        listening = asyncio.create_task(nodes._listen(link))
        await asyncio.sleep(0)  # it calls the agent
        await link.actor.__ray_ready__.remote()
        ray.kill(link.actor, no_restart=False)
        await listening

    asyncio.run(story())
    assert link.received == 1
    assert not lost


@pytest.mark.slow
def test_ranks_and_spares_die_together(one_node, start, gate):
    """From the second generation on, the driver has already forgotten workers."""
    run = start(train_until, args=(gate("open"),), num_workers=2, spares="auto", max_restarts=5)
    run.running(spares=2)
    one_node.kill_worker(run.id, 0)
    run.running(generation=2, spares=2)
    living = {event["pid"] for event in run.events("WorkerStarted") if runs(event["pid"])}
    assert len(living) == 4
    for pid in living:
        os.kill(pid, signal.SIGKILL)
    run.running(generation=3)
    gate("open").touch()
    assert len(run.result()) == 2


def leaves_slowly(raises: bool) -> int:
    """Destroy the group on rank 1 as scripts do at their end, and then take some time, as for an upload of logs."""
    import torch.distributed as dist

    context = raylaunch.get_context()
    if context.generation == 1 and context.rank == 1:
        try:
            if raises:
                raise ValueError("no such column")
        finally:
            dist.destroy_process_group()
            time.sleep(600)
    while context.generation == 1:
        any_rank(mine=False)
    return context.generation


@pytest.mark.slow
@pytest.mark.parametrize(
    ("raises", "told"),
    [(True, "raised ValueError: no such column"), (False, "destroyed")],
)
def test_a_rank_that_left_is_the_cause(one_node, start, raises, told):
    run = start(leaves_slowly, args=(raises,), num_workers=2)
    (recovery,) = run.result().recoveries
    assert "rank 1" in recovery.cause
    assert told in recovery.cause
