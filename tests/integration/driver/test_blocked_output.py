"""A run outlasts a full disk under its logs, and a reader of its output that pauses."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys

import pytest
import ray

from tests.helpers.harness import LONGEST, eventually

#: Runs `train` as a script's rank, or as a function in an actor.
PROGRAM = """
if "RANK" in os.environ:
    train()
else:
    import raylaunch
    raylaunch.run(train, log_dir=os.environ["LOG_DIR"], max_restarts=0, spares=0)
"""

FILLS_THE_DISK = """
import contextlib, ctypes, logging, os, signal, subprocess, sys, tempfile

def train():
    with tempfile.TemporaryFile(dir=os.environ["LOG_DIR"], buffering=0) as download:
        with contextlib.suppress(OSError):
            while download.write(bytes(1 << 16)):
                pass
        text = "x" * 200_000  # This exceeds the capacity of a pipe.
        print(text)
        print(text, file=sys.stderr)
        logging.warning(text)
        assert ctypes.CDLL(None).puts(text.encode()) >= 0
        subprocess.run(["head", "-c", "200000", "/dev/zero"], check=True)
    print("there is room again")
    print("last words", file=sys.stderr)
    os.kill(os.getpid(), signal.SIGKILL)
"""

LINES = 300_000
PRINTS_MUCH = f"""
import os

def train():
    print("a line\\n" * {LINES}, end="")
"""


@pytest.fixture
def launch(one_node, tmp_path):
    """Start a driver whose stdout is a pipe, and whose stderr is the file `stderr.txt`."""
    with contextlib.ExitStack() as stack:

        def start(text, *, kind, log_dir=tmp_path / "runs"):
            (tmp_path / "train.py").write_text(text + PROGRAM)
            launcher = ["-m", "raylaunch", "run", f"--log-dir={log_dir}", "--spares=0"] if kind == "script" else []
            driver = subprocess.Popen(
                [sys.executable, *launcher, "train.py"],
                cwd=tmp_path,
                env={**os.environ, "RAY_ADDRESS": one_node.address, "LOG_DIR": str(log_dir)},
                stdout=subprocess.PIPE,
                stderr=stack.enter_context((tmp_path / "stderr.txt").open("wb")),
            )
            stack.enter_context(driver)
            stack.callback(driver.kill)
            return driver

        yield start


@pytest.fixture
def small_disk(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.call(["mount", "-t", "tmpfs", "-o", "size=2m,mode=700", "tmpfs", disk]):
        pytest.skip("needs the permission to mount a tmpfs")
    yield disk
    subprocess.check_call(["umount", "--lazy", disk])


@pytest.mark.parametrize("kind", ["script", pytest.param("function", marks=pytest.mark.nightly)])
def test_a_full_disk_costs_only_the_output_of_that_time(small_disk, launch, tmp_path, kind):
    stdout, _ = launch(FILLS_THE_DISK, kind=kind, log_dir=small_disk).communicate(timeout=LONGEST)
    stderr = (tmp_path / "stderr.txt").read_text()
    assert b"there is room again" in stdout
    assert "last words" in stderr
    assert stderr.count("output of the ranks has been lost") == 1


def wait_until_only_the_output_remains(tmp_path):
    eventually(lambda: "waits until its output" in (tmp_path / "stderr.txt").read_text(), "the wait for the reader")
    assert ray.available_resources()["CPU"] == ray.cluster_resources()["CPU"]


@pytest.mark.parametrize("kind", [pytest.param("script", marks=pytest.mark.nightly), "function"])
def test_a_run_releases_its_resources_and_waits_for_a_paused_reader(launch, tmp_path, kind):
    driver = launch(PRINTS_MUCH, kind=kind)
    wait_until_only_the_output_remains(tmp_path)
    stdout, _ = driver.communicate(timeout=LONGEST)
    assert stdout.count(b"a line\n") == LINES
    assert driver.returncode == 0


@pytest.mark.nightly
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_wait_for_the_reader(launch, tmp_path, number):
    driver = launch(PRINTS_MUCH, kind="script")
    wait_until_only_the_output_remains(tmp_path)
    driver.send_signal(number)
    assert driver.wait(LONGEST) == 128 + number
    assert "raylaunch logs" in (tmp_path / "stderr.txt").read_text()


@pytest.mark.nightly
def test_a_reader_that_quits_ends_the_wait(launch, tmp_path):
    driver = launch(PRINTS_MUCH, kind="script")
    wait_until_only_the_output_remains(tmp_path)
    driver.stdout.close()
    driver.wait(LONGEST)
