"""A node runs out of memory: Ray's memory monitor kills the rank and not its agent, and the error says so."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from raylaunch import EndKind
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand

#: The limit applies to the whole machine, so it must leave room for the tests that run at the same time.
ROOM = 4 << 30
#: How far the rank exceeds the limit. Ray measures the memory in use a little differently.
EXCESS = 1 << 30


def memory_in_use() -> int:
    memory = psutil.virtual_memory()
    return memory.total - memory.available


@pytest.fixture(scope="module")
def limit() -> int:
    """The number of bytes in use at which the node's memory counts as full."""
    return memory_in_use() + min(ROOM, psutil.virtual_memory().available // 2)


@pytest.fixture(scope="module")
def one_node(limit) -> Iterator[Any]:
    """A node with that limit."""
    from raylaunch.testing._cluster import LocalCluster

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_memory_usage_threshold", f"{limit / psutil.virtual_memory().total:.4f}")
        patch.setenv("RAY_memory_monitor_refresh_ms", "50")
        with LocalCluster(nodes=1, cpus=4) as cluster:
            yield cluster


def exceed(limit: int) -> None:
    """Keep the machine's memory above the limit until Ray kills this rank. Give up after two minutes."""
    hoard = []
    until = time.monotonic() + 120
    while time.monotonic() < until:
        if memory_in_use() < limit + EXCESS:
            hoard.append(b"x" * (64 << 20))
        time.sleep(0.01)


def test_an_out_of_memory_kill_is_named(one_node, start, limit):
    run = start(exceed, args=(limit,), max_restarts=0)
    error = run.error()
    assert not [event for event in run.events("WorkerLost") if "agent" in event["ending"]["message"]]
    assert error.root_cause.ending.kind is EndKind.NODE_OUT_OF_MEMORY
    assert error.root_cause.rank == 0
    assert "out of memory" in str(error)


@pytest.mark.nightly
def test_the_error_says_why_ray_has_killed_the_agent_instead_of_a_scripts_rank(
    one_node, start_command, limit, tmp_path
):
    script = tmp_path / "train.py"
    script.write_text(f"from {__name__} import exceed\nexceed({limit})")
    variables = {"PYTHONPATH": str(Path(__file__).parents[3])}
    error = start_command(RankCommand(Entry.SCRIPT, str(script)), max_restarts=0, env=variables).error()
    assert error.root_cause.ending.kind is EndKind.NODE_OUT_OF_MEMORY
    assert "RAY_memory_monitor_refresh_ms=0" in str(error)
