"""`State` when the driver, the head or the storage fails, and under torchrun."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import counting
import psutil
import pytest
from command_lines import PRELUDE, CommandLine, said
from harness import LONGEST, eventually

import raylaunch

#: Counts to its argument. Its loader's forked workers read from S3 while the rank writes checkpoints there.
WITH_S3 = """
import counting, fsspec, itertools, s3fs, torch.distributed as dist
from torch.utils.data import DataLoader

path, total = sys.argv[1], int(sys.argv[2])
fsspec.filesystem("s3").pipe_file(f"{path}-data", b"1")

def read(_):
    return int(fsspec.filesystem("s3").cat_file(f"{path}-data"))

dist.init_process_group("gloo")
counter = counting.Counter(path=path, save_every=0, overhead=1.0)
say(f"loaded-{RANK}", counter.state.step)
loader = DataLoader(range(4), num_workers=1, collate_fn=read, multiprocessing_context="fork")
batches = itertools.chain.from_iterable(itertools.repeat(loader))

def before_step(_):
    assert next(batches) == 1

counter.count_to(total, before_step)
say(f"end-{RANK}", counter.state.step)
dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def _scripts_import_counting(tmp_path):
    counting.copy_to(tmp_path)


#: Parts of the command lines of Ray's own agents. Without their head, these agents need a minute to exit.
RAYS_AGENTS = re.compile(r"ray::(Dashboard|RuntimeEnv)Agent|dashboard/agent\.py|runtime_env/agent/main\.py")


def kill_rays_agents(processes: list[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            # The raylet's later arguments contain the commands of the agents.
            if RAYS_AGENTS.search(" ".join(process.cmdline()[:3])):
                process.kill()


def test_new_runs_continue_after_the_loss_of_the_head_and_under_torchrun(one_node, command, bucket, tmp_path):
    first = command(f"LOGS --standalone --nproc-per-node=1 train.py {bucket.path} 1000000", WITH_S3, **bucket.env)
    first.wait_for("loaded-0")
    eventually(lambda: max(bucket.steps(), default=0) > 2, "there is a checkpoint")
    processes = psutil.Process(first.process.pid).children(recursive=True)
    next(process for process in processes if process.name() == "gcs_server").kill()
    first.end()
    kill_rays_agents(processes)
    assert not psutil.wait_procs(processes, LONGEST)[1]
    saved = bucket.steps()[-1]

    second = command(f"LOGS --nproc-per-node=1 train.py {bucket.path} {saved + 5}", WITH_S3, **bucket.env)
    assert second.exit_code() == 0, second.stderr
    assert (said(second, "loaded-0"), said(second, "end-0")) == (saved, saved + 5)
    assert "Unclosed" not in second.stderr

    line = f"--standalone --nproc-per-node=2 train.py {bucket.path} {saved + 9}".split()
    third = CommandLine(None, tmp_path, line, module=["torch.distributed.run"], **bucket.env)
    assert third.exit_code() == 0, third.stderr
    assert (said(third, "loaded-1"), said(third, "end-1")) == (saved + 5, saved + 9)
    assert bucket.steps()[-1] == saved + 9


def test_slow_storage_does_not_look_like_a_hang(one_node, start, bucket, monkeypatch):
    """Rank 1 waits for its upload, and rank 0 for rank 1, for twice the limit. s3fs gives up after 15 s.

    The ranks get the driver's credentials by `copy_env`.
    """
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    bucket.delay.write_text("9")
    run = start(
        counting.count_to,
        args=(3,),
        kwargs={"path": bucket.path},
        num_workers=2,
        isolation="process",
        timeouts=raylaunch.Timeouts(hang=4),
        max_restarts=0,
        copy_env=["AWS_*"],
    )
    assert list(run.result()) == [3, 3]
    assert not run.events("RankIdle")
    assert bucket.steps() == [3]


LARGE = """
import counting, shutil
counter = counting.Counter(size=25_000_000, overhead=1.0)
say("loaded", [shutil.disk_usage("/dev/shm").total, counter.state.step])
counter.count_to(3)
sys.exit(os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""


def test_snapshots_may_be_larger_than_dev_shm(tmp_path):
    small_shm = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64m shm /dev/shm && exec "$@"', "sh"]
    if subprocess.run(["env", *small_shm, "true"], check=False).returncode:
        pytest.skip("needs the permission to mount")
    (tmp_path / "train.py").write_text(PRELUDE + LARGE)
    options = ["--spares=0", "--max-restarts=1", "--preload=counting"]
    line = [sys.executable, "-m", "raylaunch", "run", "--standalone", *options, "train.py"]
    env = {**os.environ, "OUT": str(tmp_path)}
    subprocess.run([*small_shm, *line], cwd=tmp_path, env=env, check=True, timeout=2 * LONGEST)
    assert (tmp_path / "loaded").read_text() == str([64 << 20, 3])


WITH_LOADER = """
import counting
from torch.utils.data import DataLoader

def wait_for_ever(_):
    wait_for("never")

def before_step(step):
    if step == 3:
        loader = DataLoader(range(9), num_workers=1, multiprocessing_context="fork", collate_fn=wait_for_ever)
        batches = iter(loader)
        say("ready", [os.getpid(), batches._workers[0].pid])
        wait_for("never")

counting.Counter(overhead=1.0).count_to(9, before_step)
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


def test_no_snapshot_is_left_when_the_driver_is_killed(one_node, command):
    run = command("LOGS --nproc-per-node=1 train.py", WITH_LOADER)
    run.wait_for("ready")
    rank, worker = said(run, "ready")
    inodes = snapshots_of(rank)

    def holders() -> set[int]:
        return {pid for pid in psutil.pids() if snapshots_of(pid) & inodes}

    assert holders() > {rank, worker}, "the agent has them too"
    run.signal(signal.SIGKILL)
    eventually(lambda: not holders(), "the memory is free")
