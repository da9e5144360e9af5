"""Only one generation is live: a rank that was stopped, cut off or replaced can't report or commit."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

import raylaunch
from raylaunch import Timeouts
from raylaunch._internal.core.driver import coordinator_link
from tests.helpers.harness import NO_GROUP, actor_pids, coordinator_pid, eventually, runs
from tests.integration.programs.steps import step_until, wait_for_file

#: A timeout that a test waits out, in seconds. On a busy machine, healthy processes are silent for a second or two.
SILENCE = 5


def agent_pid(cluster, node_id: str) -> int:
    """Return the pid of the only agent on a node."""
    (node,) = [node for node in cluster.nodes if node.node_id == node_id]
    (pid,) = eventually(lambda: len(found := actor_pids(node, "NodeAgent")) == 1 and found, "earlier agents are gone")
    return pid


def raylet_of(node) -> psutil.Process:
    return psutil.Process(node.all_processes["raylet"][0].process.pid)


def signal_all(processes: list[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def answer_and_wait(question: Path, answer: Path, enough: Path) -> None:
    wait_for_file(question)
    if raylaunch.get_context().is_current():
        answer.touch()
    wait_for_file(enough)


def test_a_stopped_rank_is_replaced_only_if_it_stays_silent(two_nodes, start, gate, caplog):
    timeouts = Timeouts(unresponsive=2 * SILENCE)
    run = start(answer_and_wait, args=(gate("question"), gate("answer"), gate("enough")), timeouts=timeouts)
    run.running()

    # The rank is silent for a while, but its generation is still the live one.
    stopped = two_nodes.pause_worker(run, 0)
    try:
        run.wait_until(lambda: re.search("rank 0.*no heartbeat", caplog.text), "a warning about the rank")
    finally:
        os.kill(stopped, signal.SIGCONT)
    gate("question").touch()
    run.wait_until(gate("answer").exists, "the answer that the rank is current")

    os.kill(stopped, signal.SIGSTOP)
    eventually(lambda: not runs(stopped), "the stopped rank is killed")
    gate("enough").touch()
    (recovery,) = run.result().recoveries
    assert re.search("rank 0.*unresponsive", recovery.cause)


@pytest.mark.nightly
def test_a_rank_ends_if_its_agent_or_its_coordinator_is_stopped(two_nodes, start, gate, monkeypatch):
    monkeypatch.setattr(coordinator_link, "REPLY_TIMEOUT", 600)  # The driver must not replace the coordinator first.
    run = start(wait_for_file, args=(gate("enough"),), timeouts=Timeouts(unreachable=SILENCE), **NO_GROUP)
    rank = run.running().members[0]
    agent = agent_pid(two_nodes, rank.node)
    os.kill(agent, signal.SIGSTOP)
    eventually(lambda: not runs(agent) and not runs(rank.process.pid), "the agent and its rank are gone")

    next_rank = run.running(generation=2).members[0]
    coordinator = coordinator_pid(two_nodes)
    os.kill(coordinator, signal.SIGSTOP)
    try:
        eventually(lambda: not runs(next_rank.process.pid), "the rank without a coordinator ends itself")
    finally:
        os.kill(coordinator, signal.SIGCONT)
        gate("enough").touch()
    after_agent, after_coordinator, *_ = run.result().recoveries
    assert "agent" in after_agent.cause
    assert "lease" in after_coordinator.cause


def start_a_daemon_and_wait(enough: Path, pids: Path) -> None:
    """Ray kills only an actor's direct children, and a daemon isn't one of them."""
    context = raylaunch.get_context()
    pid = subprocess.check_output(["sh", "-c", "setsid sleep 1000 >/dev/null 2>&1 & echo $!"], text=True)
    (pids / f"daemon-{context.generation}-{int(pid)}").touch()
    context.progress(1)  # Spares start sooner after a step.
    wait_for_file(enough)


def kill_agent_and_reaper(cluster, run, node_id: str) -> None:
    for process in psutil.process_iter(["cmdline"]):
        title = " ".join(process.info["cmdline"] or ())
        if run.id in title and "reaper" in title:
            process.kill()
    os.kill(agent_pid(cluster, node_id), signal.SIGKILL)


def test_an_agent_that_dies_with_its_reaper_is_one_recovery_and_leaves_nothing(two_nodes, start, gate, tmp_path):
    """The dead agent's spare is gone too, and no generation must be wasted on it."""

    def daemon_of(generation: int) -> int:
        (file,) = eventually(lambda: list(tmp_path.glob(f"daemon-{generation}-*")), "the rank's daemon")
        return int(file.name.rpartition("-")[2])

    options = {"max_restarts": 1, "timeouts": Timeouts(shutdown=600)}
    run = start(start_a_daemon_and_wait, args=(gate("enough"), tmp_path), **options)
    rank = run.running(spares=1).members[0]
    kill_agent_and_reaper(two_nodes, run, rank.node)
    status = run.running(generation=2)
    assert (status.generation, status.restart_count) == (2, 1)
    assert not runs(rank.process.pid)
    assert not runs(daemon_of(1))

    # This failure ends the run, so no worker needs another agent.
    daemon = daemon_of(2)
    kill_agent_and_reaper(two_nodes, run, status.members[0].node)
    assert "agent" in str(run.error())
    eventually(lambda: not runs(daemon), "the last rank's daemon is gone")


def commit_while_current(enough: Path, commits: Path) -> int:
    """Commit without a collective in between, so that a thawed rank goes straight to its next commit."""
    context = raylaunch.get_context()
    while not enough.exists():
        asked = time.monotonic()
        if context.is_current():
            with (commits / str(context.generation)).open("a") as file:
                file.write(f"{asked}\n")
        time.sleep(0.02)
    return context.generation


@pytest.mark.nightly
def test_a_frozen_rank_0_commits_nothing(two_nodes, start, gate, tmp_path):
    head, frozen = two_nodes.nodes
    run = start(commit_while_current, args=(gate("enough"), tmp_path), exclude_nodes=[head.node_id], **NO_GROUP)
    pid = run.running().members[0].process.pid
    eventually((tmp_path / "1").exists, "rank 0 has committed")
    two_nodes.add_node()

    processes = [raylet_of(frozen), *raylet_of(frozen).children(recursive=True)]
    signal_all(processes, signal.SIGSTOP)
    run.running(generation=2)
    replaced = time.monotonic()
    signal_all(processes[::-1], signal.SIGCONT)
    eventually(lambda: not runs(pid), "the thawed rank is gone")
    eventually((tmp_path / "2").exists, "the new rank 0 has committed")
    gate("enough").touch()
    assert list(run.result()) == [2]
    # The rank may have been frozen in a commit that was allowed before, so the time of its question counts.
    assert max(map(float, (tmp_path / "1").read_text().split())) < replaced
    two_nodes._forget_node(frozen)


def step_with_children(enough: Path, pids: Path) -> tuple[int, int, int]:
    """Step, with a program and a fork per rank in sessions of their own."""
    program = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    fork = os.fork()
    if not fork:
        os.setsid()
        time.sleep(1000)
    context = raylaunch.get_context()
    for pid in (os.getpid(), program.pid, fork):
        (pids / f"{context.generation}-{context.rank}-{pid}").touch()
    return step_until(enough)


@pytest.mark.nightly
def test_under_uv_a_killed_raylet_leaves_nothing(two_nodes, start, gate):
    """For a driver under `uv run`, Ray sets `py_executable`, so that uv is between the raylet and each actor."""
    node = two_nodes.add_node(resources={"doomed": 1})
    uv_run = f"{Path(sys.executable).with_name('uv')} run --offline --no-project {sys.executable}"
    run = start(
        step_until,
        args=(gate("never"),),
        resources_per_worker={"doomed": 1},
        runtime_env={"py_executable": uv_run},
        max_restarts=0,
    )
    rank = run.running().members[0].process.pid
    agent = agent_pid(two_nodes, node.node_id)
    assert psutil.Process(agent).parent().name() == "uv"

    two_nodes.pause_worker(run.id, 0)
    raylet_of(node).kill()
    eventually(lambda: not runs(agent) and not runs(rank), "nothing is left on the node")
    two_nodes._forget_node(node)
    with pytest.raises(raylaunch.RunFailedError):
        run.result()


@pytest.mark.nightly
def test_two_killed_raylets_are_one_recovery_and_leave_nothing(changing_nodes, start, gate):
    """One of their ranks is stopped, so it can't notice the end of its raylet."""
    changing_nodes.add_node()
    lost = changing_nodes.nodes[1:]
    pids = gate("pids")
    pids.mkdir()
    run = start(
        step_with_children,
        args=(gate("enough"), pids),
        num_workers=(1, 3),
        resources_per_worker={"CPU": 2},
        timeouts=Timeouts(min_generation_age=0),  # On a busy machine, the run may have to grow to all nodes.
    )
    status = run.wait_until(lambda: len((now := run.running()).members) == 3 and now, "a rank on each node")
    rank_on = {member.node: rank for rank, member in status.members.items()}
    eventually(lambda: len(list(pids.glob(f"{status.generation}-*"))) == 9, "three ranks have their children")
    doomed = [agent_pid(changing_nodes, node.node_id) for node in lost]
    for node in lost:
        files = pids.glob(f"{status.generation}-{rank_on[node.node_id]}-*")
        doomed += [int(file.name.rpartition("-")[2]) for file in files]

    changing_nodes.pause_worker(run.id, rank_on[lost[0].node_id])
    signal_all([raylet_of(node) for node in lost], signal.SIGKILL)
    eventually(lambda: not any(runs(pid) for pid in doomed), "nothing is left on the nodes")
    for node in lost:
        changing_nodes._forget_node(node)
    gate("enough").touch()
    result = run.result()
    assert (result.world_size, result.restart_count) == (1, 1)
