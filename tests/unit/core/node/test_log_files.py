"""A rank gets files for its output, and can print, whatever happens to the log directory."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from raylaunch._internal.core.node import log_files
from raylaunch._internal.core.node.worker import WorkerFailedError
from raylaunch._internal.core.system.paths import make_rank_directory
from tests.helpers.harness import LONGEST
from tests.helpers.specs import make_spec


def create(log_dir, agent_directory, *, generation):
    """Return the files of rank 0, and the messages to the user."""
    config = SimpleNamespace(
        spec=make_spec(), host="", log_dir=log_dir, log_folder=f"{log_dir}/job/1", directory=agent_directory
    )
    messages = []
    assignment = SimpleNamespace(generation=generation, rank=0)
    return asyncio.run(log_files.create_log_files(config, assignment, emit=messages.append)), messages


def test_a_wrong_log_directory_is_refused_only_at_the_start(tmp_path):
    log_dir = tmp_path / "file"
    log_dir.touch()
    with pytest.raises(WorkerFailedError) as refusal:
        create(log_dir, tmp_path, generation=1)
    assert str(log_dir) in refusal.value.ending.message

    files, (message,) = create(log_dir, tmp_path, generation=2)
    assert Path(files.stdout).is_file()
    assert str(log_dir) in message.text

    files, _ = create(log_dir, agent_directory=log_dir, generation=2)
    assert files.stdout == files.stderr == files.error == os.devnull

    log_dir.unlink()
    files, messages = create(log_dir, tmp_path, generation=3)
    assert Path(files.stdout).is_relative_to(log_dir)
    assert not messages


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EROFS, None])
def test_a_failing_or_hanging_disk_stops_no_requeued_job(tmp_path, monkeypatch, number):
    released = threading.Event()

    def make(folder, *place):
        if not folder.startswith("/failing"):
            return make_rank_directory(folder, *place)
        if number is None:
            released.wait()
        raise OSError(number, "failed")

    monkeypatch.setattr(log_files, "make_rank_directory", make)
    monkeypatch.setattr(log_files, "CREATION_TIMEOUT", 0.1)
    files, (message,) = create("/failing", tmp_path, generation=1)
    released.set()
    assert Path(files.stderr).is_file()
    assert "/failing" in message.text


def start_printing_rank(directory):
    """The rank's log is a pipe, which blocks until the test reads it."""
    program = (
        "from raylaunch._internal.core.rank.rank_setup import relay_output\n"
        f"relay_output({str(directory)!r})\n"
        "for number in range(500): print(f'{number:2100}')"
    )
    return subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)


@pytest.mark.nightly
def test_a_slow_log_loses_no_output(tmp_path):
    with start_printing_rank(tmp_path) as rank:
        first = rank.stdout.readline()
        time.sleep(5)  # This is the disk's delay.
        assert list(map(int, [first, *rank.stdout])) == list(range(500))


@pytest.mark.nightly
def test_a_hanging_log_blocks_no_print_and_later_gets_the_end_of_the_output(tmp_path):
    with start_printing_rank(tmp_path) as rank:
        assert rank.wait(LONGEST) == 0
        numbers = rank.stdout.read().split()
    assert numbers[:2] == [b"0", b"1"]
    assert numbers[-3:] == [b"497", b"498", b"499"]
