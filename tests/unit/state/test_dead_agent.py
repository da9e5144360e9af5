"""An agent goes away while its ranks live on for a moment. The other nodes must keep their snapshots."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch._internal.core.protocol.agent_socket import AGENT_SOCKET, SNAPSHOTS
from raylaunch.state._saving.snapshots import memory

#: In this step, a tensor outgrows the part that holds it.
GROWS_IN_STEP = 4


def train(total):
    """Return the step at which training continues, after checking the values that were loaded."""
    entries = {"weights": torch.zeros(4), "grows": torch.zeros(1)}
    own = torch.zeros(1)
    with raylaunch.State(entries, per_rank={"own": own}, overhead="every_step") as state:
        first_step = state.step
        assert state["weights"].tolist() == [first_step] * 4
        assert own.item() == first_step * (dist.get_rank() + 1)
        for step in state.steps(total):
            state["weights"].add_(1)
            own.add_(dist.get_rank() + 1)
            if step == GROWS_IN_STEP:
                state["grows"] = torch.zeros(memory.SLACK_BYTES)
    return first_step


def train_and_lose_agent(total, *, method, call=1):
    """Train, and let the last rank lose its agent before this call of a method of `SnapshotStore`."""
    original = getattr(memory.SnapshotStore, method)
    calls = 0

    def with_fault(*args, **kwargs):
        nonlocal calls
        calls += 1
        if calls == call and dist.get_rank() == dist.get_world_size() - 1:
            lose_agent()
        return original(*args, **kwargs)

    setattr(memory.SnapshotStore, method, with_fault)
    return train(total)


def lose_agent():
    """Make the agent and its memory unreachable, as its death does."""
    folder = Path(os.environ["RAYLAUNCH_AGENT"])
    (folder / AGENT_SOCKET).unlink()
    shutil.rmtree(folder / SNAPSHOTS)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("method", "call", "last_committed"),
    [
        pytest.param("_open_earlier_parts", 1, 2, id="before loading"),
        pytest.param("free_obsolete_parts", 1, 2, id="after loading"),
        pytest.param("mirror", 1, 2, id="first mirror"),
        pytest.param("commit", 1, 2, id="before the second buffer is reused"),
        pytest.param("copy", 3, GROWS_IN_STEP, id="before a part grows"),
    ],
)
def test_the_last_committed_snapshot_survives(cluster, method, call, last_committed):
    assert cluster.run("abc", train, 2) == [0, 0, 0]
    assert cluster.run("abc", train_and_lose_agent, 7, method=method, call=call) == [2, 2, 2]
    cluster.lose("c")
    assert cluster.run("abd", train, 0) == [last_committed] * 3


def test_a_nodes_ranks_load_although_only_some_have_opened_its_parts(cluster):
    def train_while_the_agent_dies():
        original = memory.SnapshotStore._open_earlier_parts

        def open_earlier(self):
            if dist.get_rank() == 2:
                dist.barrier()
                lose_agent()
                return original(self)
            parts = list(original(self))
            dist.barrier()
            return parts

        memory.SnapshotStore._open_earlier_parts = open_earlier
        return train(3)

    cluster.run("abb", train, 2)
    assert cluster.run("abb", train_while_the_agent_dies) == [2, 2, 2]


def test_a_snapshot_without_mirrors_does_not_replace_the_committed_snapshot(cluster):
    def train_until_step_3_is_sealed():
        original = memory.SnapshotStore.seal

        def seal(self, step):
            original(self, step)
            if step == 3:
                dist.barrier()
                os.kill(os.getpid(), signal.SIGKILL)

        memory.SnapshotStore.seal = seal
        train(3)

    assert cluster.run("ab", train_until_step_3_is_sealed) == [None, None]
    assert cluster.run("ab", train_and_lose_agent, 4, method="free_obsolete_parts") == [3, 3]
    cluster.lose("b")
    assert cluster.run("ac", train, 0) == [2, 2]
