"""`State` when the driver, the head or the storage fails, and under torchrun. ADR 32 has the numbers."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import torch
from command_lines import PRELUDE, CommandLine, said
from harness import LONGEST, eventually

import raylaunch

pytestmark = pytest.mark.slow

#: Counts to its argument. Its loader's forked workers read from S3 while the rank writes checkpoints there.
WITH_S3 = """
import fsspec, s3fs, torch, torch.distributed as dist, raylaunch
from torch.utils.data import DataLoader

path, total = sys.argv[1], int(sys.argv[2])
fsspec.filesystem("s3").pipe_file(f"{path}-data", b"1")

def read(_):
    return int(fsspec.filesystem("s3").cat_file(f"{path}-data"))

dist.init_process_group("gloo")
state = raylaunch.State({"count": torch.zeros(1)}, path=path, save_every=0, overhead=1.0)
say(f"loaded-{RANK}", [state.step, state["count"].item()])
loader = DataLoader(range(4), num_workers=1, collate_fn=read, multiprocessing_context="fork")
for step, one in zip(state.steps(total), (one for _ in range(total) for one in loader)):
    state["count"] += one
say(f"end-{RANK}", state["count"].item())
dist.destroy_process_group()
"""


def test_new_runs_continue_after_the_loss_of_the_head_and_under_torchrun(one_node, command, bucket, tmp_path):
    first = command(f"LOGS --standalone --nproc-per-node=2 train.py {bucket.path} 1000000", WITH_S3, **bucket.env)
    first.wait_for("loaded-0")
    eventually(lambda: max(bucket.steps(), default=0) > 8, "there is a checkpoint")
    processes = psutil.Process(first.process.pid).children(recursive=True)
    next(process for process in processes if process.name() == "gcs_server").kill()
    first.end()
    assert not psutil.wait_procs(processes, LONGEST)[1]
    saved = bucket.steps()[-1]

    second = command(f"LOGS --nproc-per-node=1 train.py {bucket.path} {saved + 5}", WITH_S3, **bucket.env)
    assert second.exit_code() == 0, second.stderr
    assert (said(second, "loaded-0"), said(second, "end-0")) == ([saved, saved], saved + 5)
    assert "Unclosed" not in second.stderr

    line = f"--standalone --nproc-per-node=2 train.py {bucket.path} {saved + 9}".split()
    third = CommandLine(None, tmp_path, line, module=["torch.distributed.run"], **bucket.env)
    assert third.exit_code() == 0, third.stderr
    assert (said(third, "loaded-1"), said(third, "end-1")) == ([saved + 5, saved + 5], saved + 9)
    assert bucket.steps()[-1] == saved + 9


def count_to(total: int, path: str) -> int:
    return len(list(raylaunch.State({"count": torch.zeros(1)}, path=path).steps(total)))


@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_a_function_gets_the_drivers_credentials_by_copy_env(one_node, start, bucket, monkeypatch, isolation):
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    run = start(count_to, args=(3, bucket.path), num_workers=1, copy_env=["AWS_*"], isolation=isolation)
    assert list(run.result()) == [3]
    assert bucket.steps() == [3]


def test_16_slow_storage_does_not_look_like_a_hang(one_node, start, bucket):
    """Rank 1 waits for its upload, and rank 0 for rank 1, for three times the limit. s3fs gives up after 15 s."""
    bucket.delay.write_text("12")
    options = {"timeouts": raylaunch.Timeouts(hang=4), "max_restarts": 0, "isolation": "process"}
    run = start(count_to, args=(3, bucket.path), num_workers=2, env=bucket.env, **options)
    assert list(run.result()) == [3, 3]
    assert not run.events("RankIdle")
    assert bucket.steps() == [3]


DIVERGES = """
import torch, raylaunch
weight = torch.nn.Parameter(torch.zeros(1))
state = raylaunch.State({"weight": weight}, overhead=1.0)
say(f"loaded-{os.environ['TORCHELASTIC_RESTART_COUNT']}", [state.step, weight.item()])
for step in state.steps(99):
    weight.data += float("nan") if step == 20 else 1
    time.sleep(0.02)
    assert step < 30
"""


def test_11_a_nan_that_returns_ends_the_run_with_its_last_restart(one_node, command):
    run = command("LOGS --nproc-per-node=1 --max-restarts=1 train.py", DIVERGES)
    assert run.exit_code() == 1, run.stderr
    step, weight = said(run, "loaded-1")
    assert 0 < step == weight <= 20


LARGE = """
import shutil, torch, raylaunch
state = raylaunch.State({"large": torch.zeros(25_000_000)}, overhead=1.0)
say("loaded", [shutil.disk_usage("/dev/shm").total, state.step, state["large"].min().item()])
for step in state.steps(3):
    state["large"] += 1
sys.exit(os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""


def test_12_snapshots_may_be_larger_than_dev_shm(tmp_path):
    small_shm = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64m shm /dev/shm && exec "$@"', "sh"]
    if subprocess.run(["env", *small_shm, "true"], check=False).returncode:
        pytest.skip("needs the permission to mount")
    (tmp_path / "train.py").write_text(PRELUDE + LARGE)
    line = [sys.executable, "-m", "raylaunch", "run", "--standalone", "--spares=0", "--max-restarts=1", "train.py"]
    env = {**os.environ, "OUT": str(tmp_path)}
    subprocess.run([*small_shm, *line], cwd=tmp_path, env=env, check=True, timeout=2 * LONGEST)
    assert (tmp_path / "loaded").read_text() == str([64 << 20, 3, 3.0])


WITH_LOADER = """
import torch, raylaunch
from torch.utils.data import DataLoader

state = raylaunch.State({"count": torch.zeros(1)})
list(state.steps(3))
loader = iter(DataLoader(range(9), num_workers=1, multiprocessing_context="fork", collate_fn=lambda _: time.sleep(999)))
say("ready", [os.getpid(), loader._workers[0].pid])
wait_for("never")
"""


def snapshots_of(pid: int) -> set[int]:
    """Return the inodes of the snapshots that a process has open or mapped."""
    inodes = set()
    with contextlib.suppress(OSError):  # it has ended
        lines = Path(f"/proc/{pid}/maps").read_text(errors="replace").splitlines()
        inodes |= {int(line.split()[4]) for line in lines if "raylaunch-snapshot" in line}
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                inodes |= {link.stat().st_ino} if "raylaunch-snapshot" in os.readlink(link) else set()
    return inodes


def test_13_no_snapshot_is_left_when_the_driver_is_killed(one_node, command):
    run = command("LOGS --nproc-per-node=1 train.py", WITH_LOADER)
    run.wait_for("ready")
    rank, worker = said(run, "ready")
    inodes = snapshots_of(rank)

    def holders() -> set[int]:
        return {pid for pid in psutil.pids() if snapshots_of(pid) & inodes}

    assert holders() > {rank, worker}, "the agent has them too"
    run.signal(signal.SIGKILL)
    eventually(lambda: not holders(), "the memory is free")
