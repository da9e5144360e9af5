"""The ranks of `isolation="process"`: forks without Ray, which recover like actors. All tests share one launcher.

For values, errors and endings, see test_function_endings.py.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import torch.distributed as dist
from harness import LONGEST, actor_pids, eventually, nothing_is_left, run_folders

import raylaunch
from raylaunch import EndKind, RunFailedError


@pytest.fixture(scope="module")
def launcher(one_node, tmp_path_factory):
    """A launcher of two forked ranks."""
    logs = tmp_path_factory.mktemp("runs")
    with raylaunch.Launcher(num_workers=2, log_dir=logs, isolation="process") as launcher:
        yield launcher
    nothing_is_left(logs)


def test_forks_share_one_import_of_torch_and_do_not_import_ray(launcher):
    def parent_and_private_megabytes():
        assert "ray" not in sys.modules
        lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
        kilobytes = sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))
        return os.getppid(), kilobytes // 1024

    (parent, megabytes), (other_parent, _) = launcher.run(parent_and_private_megabytes, max_restarts=0)
    assert parent == other_parent
    assert megabytes < 100


def test_each_run_replaces_the_file_of_the_previous_call(launcher):
    launcher.run(int)
    launcher.run(int)
    (folder,) = run_folders(launcher.name)
    assert len(list(folder.glob("call-*"))) == 1


def test_a_child_process_knows_whether_its_rank_is_current(launcher):
    """Some programs save their checkpoints in a child process."""
    program = "import raylaunch; c = raylaunch.get_context(); print(c.rank, c.world_size, c.is_current())"

    def train():
        def ask(**env):
            return subprocess.check_output([sys.executable, "-c", program], env={**os.environ, **env}, text=True)

        return ask(), ask(RAYLAUNCH_GENERATION="0"), ask(RAYLAUNCH_AGENT="/nowhere")

    for rank, answers in enumerate(launcher.run(train)):
        assert answers == (f"{rank} 2 True\n", f"{rank} 2 False\n", f"{rank} 2 False\n")


def test_an_unpicklable_value_ends_the_run_without_a_restart(launcher):
    with pytest.raises(RunFailedError, match=r"return value.*sent") as failed:
        launcher.run(lambda: threading.Lock() if dist.get_rank() == 1 else None)
    assert failed.value.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert failed.value.root_cause.rank == 1
    assert "_thread.lock" in str(failed.value)


def test_threads_that_delay_the_end_are_named(launcher, gate, caplog):
    end = gate("end")

    def train():
        def upload():
            while not end.exists():
                time.sleep(0.01)

        threading.Thread(target=upload, name="uploader").start()

    run = launcher.submit(train)
    try:
        eventually(lambda: "uploader" in caplog.text, "the thread's name")
    finally:
        end.touch()
    run.result(LONGEST)


def start_waiting_ranks(launcher, folder: Path):
    """Submit a run whose ranks wait until they are restarted. Return its future, and the first ranks' pids."""

    def train():
        context = raylaunch.get_context()
        if context.restart_count == 0:
            (folder / f"up-{context.rank}-{os.getpid()}").touch()
            signal.pause()
        return os.getpid()

    run = launcher.submit(train)
    eventually(lambda: len(list(folder.glob("up-*"))) == 2, "both ranks are up")
    return run, [int(path.name.split("-")[2]) for path in sorted(folder.glob("up-*"))]


def test_a_killed_agent_is_a_failure(one_node, launcher, tmp_path):
    """The forks end with their agent, and the next forks need a new agent."""
    run, pids = start_waiting_ranks(launcher, tmp_path)
    (agent,) = actor_pids(one_node.nodes[0], "NodeAgent")
    os.kill(agent, signal.SIGKILL)
    result = run.result(LONGEST)
    assert set(result).isdisjoint(pids)
    assert result.restarts == 1
    assert "agent" in result.recoveries[0].cause
