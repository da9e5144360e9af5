"""`State` on a real S3 server, which is killed, frozen and versioned."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys

import pytest

from tests.helpers.harness import LONGEST, eventually
from tests.unit.state.counters import new_state, resumed_step, train

pytestmark = [pytest.mark.nightly, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

#: The number of elements for which a checkpoint has three parts.
LARGE = 30_000_000
UPLOADING = f"""
import sys, torch, raylaunch
with raylaunch.State({{"count": torch.zeros({LARGE})}}, path=sys.argv[1]) as state:
    for _ in state.steps(2):
        state["count"] += 1
"""
#: Creates a file for each generation that trains, and dies once if the file "die" exists.
ENDLESS = """
import os, pathlib, signal, sys, time, torch, raylaunch
restart = os.environ["TORCHELASTIC_RESTART_COUNT"]
options = {"path": sys.argv[1], "overhead": "every_step", "save_interval_seconds": float(sys.argv[2])}
with raylaunch.State({"count": torch.zeros(4)}, **options) as state:
    first_step = state.step
    for step in state.steps(100_000):
        state["count"] += 1
        time.sleep(0.05)
        if step == first_step + 5:
            pathlib.Path(f"training-{restart}").write_text(str(first_step))
        if restart == "0" and os.path.exists("die"):
            os.kill(os.getpid(), signal.SIGKILL)
"""


@contextlib.contextmanager
def endless_run(minio, folder, *, save_interval_seconds):
    (folder / "train.py").write_text(ENDLESS)
    line = [sys.executable, "-m", "raylaunch", "run", "--standalone", "--no-use-gpu", "--max-restarts=1", "train.py"]
    with (folder / "log").open("w") as log:
        launcher = subprocess.Popen([*line, minio.path, str(save_interval_seconds)], cwd=folder, stderr=log)
    try:
        eventually((folder / "training-0").exists, "the first steps")
        yield launcher
    finally:
        launcher.terminate()
        launcher.wait(LONGEST)
        print((folder / "log").read_text())


def test_a_killed_upload_is_aborted_but_a_neighbors_upload_is_not(minio):
    train(minio.path, 1, size=LARGE)
    with subprocess.Popen([sys.executable, "-c", UPLOADING, minio.path]) as rank:
        eventually(minio.uploads, "the upload")
        rank.kill()
    assert (len(minio.uploads()), minio.steps()) == (1, [1])
    minio.client.create_multipart_upload(Bucket="bucket", Key="run/the-users-file")

    # The next job can't tell a killed job from one that still writes, so only the job after it aborts the upload.
    train(minio.path, 3, size=LARGE, keep=1)
    assert len(minio.uploads()) == 2
    train(minio.path, 4, size=LARGE, keep=1)
    assert minio.uploads() == ["run/the-users-file"]
    assert 2 not in minio.steps("/")
    assert resumed_step(minio.path, size=LARGE) == 4


def test_a_versioned_bucket_resumes_after_pruning(minio):
    minio.client.put_bucket_versioning(Bucket="bucket", VersioningConfiguration={"Status": "Enabled"})
    for total in (3, 6):
        with new_state(minio.path, keep=1) as state:
            assert state.step == total - 3
            for _ in state.steps(total):
                state["count"] += 1
                state.save()
    assert 1 not in minio.steps("/")
    assert resumed_step(minio.path) == 6


def test_a_stop_in_an_outage_saves_when_the_server_is_back(minio, tmp_path):
    with endless_run(minio, tmp_path, save_interval_seconds=3600) as launcher:
        minio.kill()
        launcher.terminate()
        eventually(lambda: "State tries again" in (tmp_path / "log").read_text(), "the failed checkpoint")
        minio.start()
        launcher.wait(LONGEST)
    assert resumed_step(minio.path) > 5


def test_a_restart_beside_a_silent_server_trains_and_later_writes_checkpoints(minio, tmp_path):
    with endless_run(minio, tmp_path, save_interval_seconds=2):
        minio.process.send_signal(signal.SIGSTOP)
        try:
            (tmp_path / "die").touch()
            eventually((tmp_path / "training-1").exists, "the steps after the restart")
        finally:
            minio.process.send_signal(signal.SIGCONT)
        first_step = int(eventually((tmp_path / "training-1").read_text, "the resumed step"))
        assert first_step >= 4
        eventually(lambda: max(minio.steps(), default=0) > first_step, "a new checkpoint")
