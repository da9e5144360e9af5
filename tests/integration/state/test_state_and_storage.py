"""`State` when the driver or the storage fails, and under torchrun."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from pathlib import Path

import psutil
import pytest

import raylaunch
from tests.helpers.command_lines import CommandLine, said
from tests.helpers.harness import LONGEST, cli, eventually, light_forks
from tests.integration.programs import counting

pytestmark = pytest.mark.nightly

#: Counts to its argument. Its loader's forked workers read from S3 while the rank writes checkpoints there.
#: If the file "hang" exists, the rank and a forked worker wait forever.
WITH_S3 = """
import counting, fsspec, itertools, s3fs, torch.distributed as dist
from torch.utils.data import DataLoader

path, total = sys.argv[1], int(sys.argv[2])
fsspec.filesystem("s3").pipe_file(f"{path}-data", b"1")

def read(_):
    return int(fsspec.filesystem("s3").cat_file(f"{path}-data"))

dist.init_process_group("gloo")
counter = counting.Counter(path=path, save_interval_seconds=0, overhead="every_step")
say("loaded", counter.state.step)
loader = DataLoader(range(4), num_workers=1, collate_fn=read, multiprocessing_context="fork")
batches = itertools.chain.from_iterable(itertools.repeat(loader))

def wait_for_ever(_):
    wait_for("never")

def before_step(step):
    assert next(batches) == 1
    say("last-step", step)
    if (OUT / "hang").exists():
        stuck = iter(DataLoader(range(9), num_workers=1, collate_fn=wait_for_ever, multiprocessing_context="fork"))
        say("hanging", [os.getpid(), stuck._workers[0].pid])
        wait_for("never")

counter.count_to(total, before_step)
say("end", counter.state.step)
dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def _scripts_import_counting(tmp_path):
    counting.copy_to(tmp_path)


#: How /proc names a snapshot. A snapshot is a memfd, so that the size of /dev/shm doesn't limit it.
SNAPSHOT = "/memfd:raylaunch-snapshot"


def snapshots_of(pid: int) -> set[int]:
    """Return the inodes of the snapshots that a process has open or mapped."""
    inodes = set()
    with contextlib.suppress(OSError):  # it has ended
        lines = Path(f"/proc/{pid}/maps").read_text(errors="replace").splitlines()
        inodes |= {int(line.split()[4]) for line in lines if SNAPSHOT in line}
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                inodes |= {link.stat().st_ino} if SNAPSHOT in os.readlink(link) else set()
    return inodes


def kill_driver_and_wait_for_free_memory(run: CommandLine) -> None:
    """Kill the driver while a loader's forked worker is stuck."""
    (run.out / "hang").touch()
    rank, worker = json.loads(run.wait_for("hanging"))
    (run.out / "hang").unlink()
    inodes = snapshots_of(rank)

    def holders() -> set[int]:
        return {pid for pid in psutil.pids() if snapshots_of(pid) & inodes}

    assert holders() > {rank}, "the agent has them too"
    assert worker not in holders()
    run.signal(signal.SIGKILL)
    eventually(lambda: not holders(), "the memory is free")


def test_a_script_continues_after_a_killed_driver_and_after_a_stop(one_node, command, bucket, tmp_path):
    """The first run loses its driver, `raylaunch stop` ends the second run, and torchrun completes the training."""
    endless = f"--shutdown-timeout=600 train.py {bucket.path} {counting.FOREVER}"
    first = command(f"LOGS {endless}", WITH_S3, **bucket.env)
    first.wait_for("loaded")
    eventually(lambda: max(bucket.steps(), default=0) > 2, "there is a checkpoint")
    kill_driver_and_wait_for_free_memory(first)
    saved = bucket.steps()[-1]

    (first.out / "last-step").unlink()
    second = command(f"LOGS --rdzv-id=continued {endless}", WITH_S3, **bucket.env)
    second.wait_for("last-step")
    assert said(second, "loaded") == saved
    cli(one_node, "stop", "continued").communicate(timeout=LONGEST)
    assert second.exit_code() != 0, "a pipeline must not continue as if training were complete"
    assert not (second.out / "end").exists()
    assert "Unclosed" not in second.stderr
    stopped_at = said(second, "last-step") + 1

    line = ["--standalone", "train.py", bucket.path, str(stopped_at + 4)]
    third = CommandLine(None, tmp_path, line, module=["torch.distributed.run"], **bucket.env)
    assert third.exit_code() == 0, third.stderr
    assert (said(third, "loaded"), said(third, "end")) == (stopped_at, stopped_at + 4)
    assert bucket.steps()[-1] == stopped_at + 4
    assert "Unclosed" not in third.stderr


def test_slow_storage_does_not_look_like_a_hang(one_node, start, bucket, monkeypatch):
    """Rank 1 waits for its upload, and rank 0 for rank 1, for twice the limit. s3fs gives up after 15 s.

    The ranks get the driver's credentials.
    """
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    bucket.delay.write_text("9")
    run = start(
        counting.count_to,
        args=(3,),
        kwargs={"path": bucket.path},
        num_workers=2,
        timeouts=raylaunch.Timeouts(hang=4),
        max_restarts=0,
        **light_forks("tests.integration.programs.counting", "raylaunch.state._saving.loading", "s3fs"),
    )
    assert list(run.result()) == [3, 3]
    assert not run.events("RankIdle")
    assert bucket.steps() == [3]


#: The job has 1 GB left. Its first phase reads a large mapped file, and its second phase builds a large tensor.
WITH_PEAKS = """
import time, torch, raylaunch
from raylaunch._client import Client
from raylaunch.state._saving.snapshots import memory

memory.free_memory = lambda: (10**9, 7 * 10**9)
node_memory = Client().memory
with open(OUT / "weights", "wb") as file:
    file.truncate(5 * 10**8)

def takes_snapshots(load):
    weights = load()
    weights.max()
    time.sleep(0.5)  # This stands for the copy to the GPU.
    del weights
    earlier_parts = set(node_memory.find("*"))
    list(raylaunch.State({"weight": torch.ones(10**6)}).steps(2))
    return set(node_memory.find("*")) > earlier_parts

say("mapped", takes_snapshots(lambda: torch.from_file(str(OUT / "weights"), size=5 * 10**8, dtype=torch.uint8)))
say("built", takes_snapshots(lambda: torch.ones(5 * 10**8, dtype=torch.uint8)))
"""


def test_snapshots_leave_room_for_the_peak_of_the_set_up(one_node, command):
    run = command("LOGS train.py", WITH_PEAKS)
    assert run.exit_code() == 0, run.stderr
    assert said(run, "mapped")
    assert not said(run, "built")
    assert "set-up" in run.stderr
