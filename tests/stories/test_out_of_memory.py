"""A node runs out of memory: Ray's memory monitor kills the rank and not its agent, and the error says so."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import psutil
import pytest

import raylaunch
from raylaunch import EndKind

ROOM = 2 << 30


@pytest.fixture(scope="module")
def one_node() -> Iterator[Any]:
    """A node whose memory counts as full at 2 GB more than is in use now."""
    from raylaunch.testing.cluster import LocalCluster

    memory = psutil.virtual_memory()
    threshold = (memory.total - memory.available + ROOM) / memory.total
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_memory_usage_threshold", f"{threshold:.4f}")
        patch.setenv("RAY_memory_monitor_refresh_ms", "50")
        with LocalCluster(nodes=1, cpus=4) as cluster:
            yield cluster


def grows_on_rank_1() -> None:
    hoard = []
    until = time.monotonic() + 30
    while time.monotonic() < until:
        if raylaunch.get_context().rank == 1:
            hoard.append(b"x" * (64 << 20))
            assert len(hoard) * (64 << 20) < 2 * ROOM, "Ray's memory monitor has killed nothing"
        time.sleep(0.01)


@pytest.mark.slow
def test_an_out_of_memory_kill_is_named(one_node, start):
    run = start(grows_on_rank_1, num_workers=2, max_restarts=0)
    error = run.error()
    assert not [event for event in run.events("WorkerLost") if "agent" in event["ending"]["message"]]
    assert error.root_cause.ending.kind is EndKind.OUT_OF_MEMORY
    assert error.root_cause.rank in (0, 1)  # Ray 2.60 chooses by age, not by size
    assert "out of memory" in str(error)
