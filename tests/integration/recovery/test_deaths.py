"""Actors are killed from outside, several at once and one after another, and the run recovers each time.

For the ways in which a single rank can end, see test_function_endings.py. For dead agents, see test_fencing.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from pathlib import Path

import pytest
import ray

import raylaunch
from raylaunch._internal.core.coordinator import journal
from raylaunch._internal.core.driver.nodes import NodeLink, Nodes
from raylaunch._internal.core.protocol.events import Tick
from raylaunch._internal.core.protocol.messages import AgentReply
from raylaunch._internal.core.system.procfs import open_files
from tests.helpers.harness import eventually, pids_of
from tests.integration.programs.steps import step_until


def ignore_sigterm_and_step(enough: Path, gates: Path) -> tuple[int, int, int]:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    context = raylaunch.get_context()
    context.progress(context.generation)  # Spares start sooner after a step.
    (gates / f"deaf-{context.generation}-{context.rank}").touch()
    return step_until(enough)


def test_ranks_and_spares_are_killed_in_turn(one_node, start, gate, tmp_path):
    run = start(ignore_sigterm_and_step, args=(gate("enough"), tmp_path), num_workers=2, max_restarts=5)
    ranks = pids_of(run.running())

    # A dead spare is replaced while the ranks keep training.
    dead_spare = min(run.wait_for_spares(2))
    os.kill(dead_spare, signal.SIGKILL)
    run.wait_for_event("WorkerStarted", count=5)
    spares = run.wait_for_spares(2)
    assert dead_spare not in spares
    assert pids_of(run.running()) == ranks
    for pid in spares:  # A spare is warm, but has not opened a GPU.
        assert "libtorch" in Path(f"/proc/{pid}/maps").read_text()
        assert not [path for path in open_files(pid) if path.startswith("/dev/nvidia")]

    # Neither a peer that is stopped and ignores SIGTERM, nor a stopped spare, holds up the recovery.
    eventually((tmp_path / "deaf-1-0").exists, "rank 0 ignores SIGTERM")
    one_node.pause_worker(run.id, 0)
    os.kill(min(spares), signal.SIGSTOP)
    one_node.kill_worker(run.id, 1)
    assert pids_of(run.running(generation=2)) == spares
    eventually(lambda: not ranks & run.living_workers(), "the first generation's ranks are gone")

    # All workers die together. By now the driver has already forgotten some workers.
    run.wait_for_spares(2)
    victims = run.living_workers()
    for number in (signal.SIGSTOP, signal.SIGKILL):  # Stopped first, so that no worker reacts to another's death.
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):  # The agent has been faster.
                os.kill(pid, number)
    gate("enough").touch()

    result = run.result()
    assert len(result) == 2
    assert re.search("rank 1.*SIGKILL", result.recoveries[0].cause)
    assert "SIGKILL" in result.recoveries[1].cause
    steps = list(journal.replay(result.journal))
    assert all(step.same for step in steps)
    assert steps[-1].decision.after.value == "done"


@pytest.mark.nightly
def test_an_interruption_doesnt_lose_an_agent(one_node):
    """While Ray restarts the agent here, the driver gets the same error as from a broken connection."""

    @ray.remote(num_cpus=0, max_restarts=1)
    class Agent:
        async def next_reply(self, known, first):
            if not ray.get_runtime_context().was_current_actor_reconstructed:
                await asyncio.sleep(1000)
            return AgentReply(0, 1, (Tick(at=1.0),))

    link, lost = NodeLink("a", 1, Agent.remote()), []
    nodes = object.__new__(Nodes)
    nodes._links = {"a": link}
    nodes._on_event = lambda _: nodes._links.clear()  # which ends the test
    nodes._on_agent_lost = lambda *how: lost.append(how)

    async def main() -> None:
        listening = asyncio.create_task(nodes._listen(link))
        await asyncio.sleep(0)  # it calls the agent
        await link.actor.__ray_ready__.remote()
        ray.kill(link.actor, no_restart=False)
        await listening

    asyncio.run(main())
    assert link.last_received_event == 1
    assert not lost
