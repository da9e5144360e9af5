"""Large values, and the journal when its disk is full or its name taken."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import pytest

import raylaunch
from raylaunch._internal.core.coordinator import journal
from tests.helpers.harness import leftovers, nothing_is_left

MEGABYTE = 1_000_000
QUICK = {"spares": 0, "backend": None, "preload": None}


def a_lot():
    import numpy as np

    return np.full(100 * MEGABYTE, 7, dtype=np.uint8)


@pytest.fixture(scope="module")
def result(one_node, tmp_path_factory):
    """The result of a run that has returned a large value. Its folder already had a journal."""
    logs = tmp_path_factory.mktemp("runs")
    run_id = f"again-{os.getpid()}"
    (logs / run_id).mkdir()
    (logs / run_id / "journal.jsonl").write_text('{"note":"an earlier run"}\n')
    result = raylaunch.run(a_lot, run_id=run_id, log_dir=str(logs), **QUICK)
    nothing_is_left(logs)
    return result


@pytest.mark.nightly
def test_a_large_value_can_be_read_after_the_run(result):
    (value,) = result
    assert (len(value), value[0], value[-1]) == (100 * MEGABYTE, 7, 7)
    assert Path(result.journal).stat().st_size < MEGABYTE


@pytest.mark.nightly
def test_an_earlier_journal_is_kept(result):
    assert "an earlier run" in Path(result.journal).parent.with_name("journal.jsonl").read_text()
    steps = list(journal.replay(result.journal))
    assert steps
    assert all(step.same for step in steps)


@pytest.fixture
def tiny_disk(tmp_path):
    """A file system with room for a few lines."""
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)
    where = tmp_path / "tiny"
    where.mkdir()
    if libc.mount(b"tmpfs", str(where).encode(), b"tmpfs", 0, b"size=4k") != 0:
        pytest.skip(f"can't mount: {os.strerror(ctypes.get_errno())}")
    yield where
    assert libc.umount2(str(where).encode(), 0) == 0


def test_a_full_disk_does_not_stop_training(one_node, tiny_disk, caplog):
    caplog.set_level(logging.INFO, "raylaunch")
    result = raylaunch.run(lambda: "trained", log_dir=str(tiny_disk))
    assert (list(result), result.generation) == (["trained"], 1)
    warnings = [message for message in caplog.messages if result.journal in message and "No space left" in message]
    assert len(warnings) == 1
    assert list(journal.read(result.journal))  # all lines are whole, except possibly the last
    assert not leftovers(tiny_disk)
