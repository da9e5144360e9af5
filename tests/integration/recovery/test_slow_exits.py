"""A rank whose process ends long after it has closed its sockets, as one with much GPU memory does."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
from collections.abc import Iterator

import pytest

from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from tests.helpers.harness import eventually

pytestmark = pytest.mark.nightly

PTRACE_SEIZE, WALL = 0x4206, 0x40000000

#: All-reduces until it fails. Rank 1 writes its pid and the id of one of its threads.
PROGRAM = """
import os, pathlib, signal, threading, time
import torch, torch.distributed as dist

if not dist.is_initialized():
    dist.init_process_group("gloo")
dist.barrier()
if dist.get_rank() == 1:
    signal.signal(signal.SIGHUP, lambda *_: os._exit(7))
    thread = threading.Thread(target=time.sleep, args=(1000,), daemon=True)
    thread.start()
    pathlib.Path(IDS).write_text(f"{os.getpid()} {thread.native_id}")
while True:
    dist.all_reduce(torch.ones(1))
    time.sleep(0.01)
"""


@contextlib.contextmanager
def exit_held(thread: int) -> Iterator[None]:
    """Keep a thread's process from ending: a traced thread stays a zombie until its tracer reaps it."""
    if ctypes.CDLL(None, use_errno=True).ptrace(PTRACE_SEIZE, thread, None, None):
        pytest.skip(f"ptrace: {os.strerror(ctypes.get_errno())}")
    try:
        yield
    finally:
        os.kill(thread, signal.SIGKILL)
        while os.WIFSTOPPED(os.waitpid(thread, WALL)[1]):
            pass


@pytest.mark.parametrize(
    ("kind", "number", "cause"),
    [
        ("actor", signal.SIGKILL, "killed by SIGKILL"),
        ("script", signal.SIGHUP, "exited with code 7"),
    ],
)
def test_a_rank_that_is_still_exiting_is_the_cause(one_node, start, start_command, tmp_path, *, kind, number, cause):
    ids, script = tmp_path / "ids", tmp_path / "train.py"
    program = f"IDS = {str(ids)!r}{PROGRAM}"
    if kind == "script":
        script.write_text(program)
        run = start_command(RankCommand(Entry.SCRIPT, str(script)), num_workers=2, max_restarts=0)
    else:
        run = start(lambda: exec(program, {}), num_workers=2, max_restarts=0)
    pid, thread = map(int, eventually(lambda: ids.exists() and ids.read_text(), "rank 1 runs").split())
    with exit_held(thread):
        os.kill(pid, number)
        eventually(lambda: '"Finish"' in run.journal.read_text(), "the run has failed")
    root_cause = run.error().root_cause
    assert (root_cause.rank, root_cause.pid, root_cause.ending.describe().split(" (")[0]) == (1, pid, cause)
