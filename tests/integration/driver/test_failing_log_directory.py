"""A log directory that becomes full, read-only or frozen costs logs, but no restart and no checkpoint."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading

import pytest

import raylaunch
from tests.helpers.disks import Disk, mounted_disk
from tests.helpers.harness import LONGEST, eventually

#: The first generation fails after the disk has, and the second trains until it is interrupted.
PROGRAM = """
import os, pathlib, signal, sys, time
import raylaunch

def train():
    import torch

    generation = raylaunch.get_context().generation
    if generation == 1:
        pathlib.Path("started").touch()
        while not os.path.exists("broken"):
            time.sleep(0.01)
        print("more than a pipe holds\\n" * 20_000)
        if os.environ["FAILURE"] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise ValueError("a bad batch")

    print("the second generation trains")
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo")
    with raylaunch.State({"weights": torch.zeros(1)}, path="checkpoints") as state:
        for step in state.steps(1_000_000):
            if step == 3:
                pathlib.Path("training").touch()
            time.sleep(0.05)

if "RANK" in os.environ:
    train()
else:
    raylaunch.run(train, log_dir=sys.argv[1], max_restarts=1, spares=0, isolation=sys.argv[2])
"""


@pytest.fixture
def disk(tmp_path):
    with mounted_disk(tmp_path) as mounted:
        yield mounted


@contextlib.contextmanager
def launched(cluster, folder, disk: Disk, *, kind, failure):
    """Start the program, and yield its driver. The output goes to the file `console.txt`."""
    (folder / "train.py").write_text(PROGRAM)
    arguments = ["train.py", str(disk.path), kind]
    if kind in ("script", "terminal"):
        arguments = ["-m", "raylaunch", "run", f"--log-dir={disk.path}", "--spares=0", "--max-restarts=1", "train.py"]
    reader, writer = os.openpty() if kind == "terminal" else os.pipe()

    def copy_output():
        with open(reader, "rb", 0) as source, open(folder / "console.txt", "wb", 0) as console:
            with contextlib.suppress(OSError):  # A terminal ends with an error.
                while data := source.read(1 << 16):
                    console.write(data)

    threading.Thread(target=copy_output, daemon=True).start()
    env = {**os.environ, "RAY_ADDRESS": cluster.address, "FAILURE": failure}
    streams = {"stdin": subprocess.DEVNULL, "stdout": writer, "stderr": writer}
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, env=env, **streams) as driver:
        os.close(writer)
        try:
            yield driver
        finally:
            disk.thaw()
            driver.kill()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("fault", "kind", "failure"),
    [
        ("use_up_inodes", "actor", "kill"),
        ("use_up_blocks", "script", "raise"),
        ("make_read_only", "script", "kill"),
        ("make_read_only", "process", "raise"),
        ("freeze", "actor", "kill"),
        ("freeze", "script", "raise"),
        ("freeze", "terminal", "raise"),
    ],
)
def test_a_run_restarts_and_saves_without_its_log_directory(one_node, tmp_path, disk, *, fault, kind, failure):
    with launched(one_node, tmp_path, disk, kind=kind, failure=failure) as driver:
        eventually((tmp_path / "started").exists, "the first generation")
        getattr(disk, fault)()
        (tmp_path / "broken").touch()
        eventually((tmp_path / "training").exists, "the second generation")
        console = tmp_path / "console.txt"
        eventually(lambda: "the second generation trains" in console.read_text(), "its output on the console")
        assert console.read_text().count("won't be kept") == 1
        assert failure == "kill" or "a bad batch" in console.read_text()

        driver.send_signal(signal.SIGINT)
        eventually(lambda: raylaunch.State.checkpoints(tmp_path / "checkpoints"), "the checkpoint")
        disk.thaw()  # Linux lets no process exit while one of its threads waits for a frozen disk.
        exit_code = driver.wait(LONGEST)
        if kind in ("script", "terminal"):
            assert exit_code == 130
        else:
            # Python 3.11 turns its death by SIGINT into 1 if an exit handler defines a dataclass, as Ray 2.60's does.
            assert exit_code in (-signal.SIGINT, 1)
            eventually(lambda: "\nKeyboardInterrupt\n" in console.read_text(), "the driver's exception")
        assert "saved step" in console.read_text()


@pytest.mark.nightly
def test_a_requeued_job_trains_although_its_log_directory_hangs(one_node, disk, monkeypatch, caplog):
    monkeypatch.setattr("raylaunch._internal.core.driver.runner.LOG_DIR_TIMEOUT", 1.0)
    disk.freeze()
    result = raylaunch.run(lambda: "trained", log_dir=disk.path, spares=0)
    assert list(result) == ["trained"]
    assert os.path.getsize(result.journal)
    assert any(str(disk.path) in message for message in caplog.messages)


@pytest.mark.nightly
def test_a_log_directory_that_is_a_mistake_is_refused_at_the_start(one_node, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(raylaunch.RunFailedError, match="logs can't be written"):
        raylaunch.run(lambda: "trained", log_dir=tmp_path / "file", spares=0, timeouts=raylaunch.Timeouts(placement=10))
