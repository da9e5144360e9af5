"""The ranks of `isolation="process"`: forks without Ray, which recover like actors.

For values, errors and endings, see test_function_endings.py.
"""

from __future__ import annotations

import functools
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from harness import LONGEST, actor_pids, eventually

import raylaunch
from raylaunch import EndKind, RunFailedError


@pytest.fixture
def start_forks(one_node, start):
    """Start a run of two forked ranks without a process group."""
    return functools.partial(start, num_workers=2, isolation="process", backend=None, preload=("json",))


def test_forks_share_one_import_of_torch_and_do_not_import_ray(start_forks):
    def parent_and_private_megabytes():
        assert "ray" not in sys.modules
        lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
        kilobytes = sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))
        return os.getppid(), kilobytes // 1024

    (parent, megabytes), (other_parent, _) = start_forks(
        parent_and_private_megabytes, backend="gloo", preload=("torch",)
    ).result()
    assert parent == other_parent
    assert megabytes < 100


def test_a_child_process_knows_whether_its_rank_is_current(start_forks):
    """Some programs save their checkpoints in a child process."""
    program = "import raylaunch; c = raylaunch.get_context(); print(c.rank, c.world_size, c.is_current())"

    def train():
        def ask(**env):
            return subprocess.check_output([sys.executable, "-c", program], env={**os.environ, **env}, text=True)

        return ask(), ask(RAYLAUNCH_GENERATION="0"), ask(RAYLAUNCH_AGENT="/nowhere")

    for rank, answers in enumerate(start_forks(train).result()):
        assert answers == (f"{rank} 2 True\n", f"{rank} 2 False\n", f"{rank} 2 False\n")


def test_an_unpicklable_value_ends_the_run_without_a_restart(start_forks):
    with pytest.raises(RunFailedError, match=r"return value.*sent") as failed:
        start_forks(lambda: threading.Lock() if raylaunch.get_context().rank == 1 else None).result()
    assert failed.value.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert failed.value.root_cause.rank == 1
    assert "_thread.lock" in str(failed.value)


def test_threads_that_delay_the_end_are_named(start_forks, gate, caplog):
    end = gate("end")

    def train():
        def upload():
            while not end.exists():
                time.sleep(0.01)

        threading.Thread(target=upload, name="uploader").start()

    run = start_forks(train)
    try:
        eventually(lambda: "uploader" in caplog.text, "the thread's name")
    finally:
        end.touch()
    run.result(LONGEST)


def start_waiting_ranks(start_forks, folder: Path):
    """Start a run whose ranks wait until they are restarted. Return the run, and the first ranks' pids."""

    def train():
        context = raylaunch.get_context()
        if context.restart_count == 0:
            (folder / f"up-{context.rank}-{os.getpid()}").touch()
            signal.pause()
        return os.getpid()

    run = start_forks(train)
    eventually(lambda: len(list(folder.glob("up-*"))) == 2, "both ranks are up")
    return run, [int(path.name.split("-")[2]) for path in sorted(folder.glob("up-*"))]


def test_a_killed_agent_is_a_failure(one_node, start_forks, tmp_path):
    """The forks end with their agent, and the next forks need a new agent."""
    run, pids = start_waiting_ranks(start_forks, tmp_path)
    (agent,) = actor_pids(one_node.nodes[0], "NodeAgent")
    os.kill(agent, signal.SIGKILL)
    result = run.result(LONGEST)
    assert set(result).isdisjoint(pids)
    assert result.restarts == 1
    assert "agent" in result.recoveries[0].cause


def test_restarted_ranks_have_the_drivers_settings_or_a_warning(start_forks, tmp_path, monkeypatch, caplog):
    """The working directory disappears during the first generation. The second run begins in a deleted directory."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "argv", ["train.py", "--lr=1"])
    monkeypatch.setattr(logging.getLogger("training"), "level", logging.ERROR)

    def train():
        context = raylaunch.get_context()
        if context.restart_count == 0:
            if context.rank == 0:
                assert Path.cwd() == folder
                folder.rmdir()
                os.kill(os.getpid(), signal.SIGKILL)
            signal.pause()
        return sys.argv, logging.getLogger("training").level, os.getcwd()

    argv, level, directory = start_forks(train).result()[0]
    assert (argv, level) == (sys.argv, logging.ERROR)
    (warning,) = [message for message in caplog.messages if str(folder) in message]
    assert directory in warning
    assert start_forks(os.getcwd).result()[0] == directory
    assert "deleted" in caplog.text
