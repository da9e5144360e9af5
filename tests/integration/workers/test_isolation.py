"""The ranks of `isolation="process"`: forks without Ray, which recover like actors.

For errors and endings, see test_function_endings.py.
"""

from __future__ import annotations

import functools
import logging
import os
import signal
import sys
import threading
import time
from pathlib import Path

import pytest

import raylaunch
from raylaunch import EndKind, RunFailedError
from tests.helpers.harness import LONGEST, actor_pids, eventually, light_forks, nothing_is_left
from tests.integration.programs.surroundings import look_around

pytestmark = pytest.mark.nightly


@pytest.fixture
def start_forks(one_node, start):
    """Start a run of two forked ranks without a process group."""
    return functools.partial(start, num_workers=2, backend=None, **light_forks())


@pytest.fixture(scope="module")
def ranks(one_node, tmp_path_factory):
    """The result of a run of two forks with a process group. Each rank's value describes what the rank has found."""
    logs = tmp_path_factory.mktemp("runs")
    options = {"num_workers": 2, "spares": 0, "log_dir": logs, **light_forks()}
    result = raylaunch.run(look_around, args=("hello ",), kwargs={"name": "you"}, **options)
    nothing_is_left(logs)
    return result


def test_values_and_context_belong_to_each_rank(ranks):
    for number, rank in enumerate(ranks):
        context = rank.context
        assert (rank.text, rank.total.tolist()) == ("hello you", [2.0] * 3)
        assert (context.rank, context.world_size) == (number, 2)
        assert (context.run_id, context.generation) == (ranks.run_id, ranks.generation)
        assert (context.device.type, context._max_restarts) == ("cpu", 3)
        assert rank.is_current
        assert rank.pid != os.getpid()


def test_forks_share_one_import_of_torch_and_do_not_import_ray(ranks):
    assert ranks[0].parent == ranks[1].parent
    for rank in ranks:
        assert rank.megabytes < 100
        assert not rank.has_ray


def test_a_child_process_knows_whether_its_rank_is_current(ranks):
    """Some programs save their checkpoints in a child process."""
    for number, rank in enumerate(ranks):
        assert rank.children == [f"{number} 2 True\n", f"{number} 2 False\n", f"{number} 2 False\n"]


@pytest.mark.skipif(os.getuid() != 0, reason="becomes another user")
def test_other_users_cannot_interfere(ranks):
    assert [rank.interference for rank in ranks] == [b"tried"] * 2


def test_an_unpicklable_value_ends_the_run_without_a_restart(start_forks):
    with pytest.raises(RunFailedError, match=r"return value.*sent") as failed:
        start_forks(lambda: threading.Lock() if raylaunch.get_context().rank == 1 else None).result()
    assert failed.value.root_cause.ending.kind is EndKind.CANNOT_WORK
    assert failed.value.root_cause.rank == 1
    assert "_thread.lock" in str(failed.value)


def test_a_killed_agent_is_a_failure_and_threads_that_delay_the_end_are_named(one_node, start_forks, tmp_path, caplog):
    """The forks end with their agent, and the next forks need a new agent. Each of these forks leaves a thread."""

    def upload():
        while not (tmp_path / "end").exists():
            time.sleep(0.01)

    def train():
        if raylaunch.get_context().restart_count == 0:
            (tmp_path / f"up-{os.getpid()}").touch()
            signal.pause()
        threading.Thread(target=upload, name="uploader").start()
        return os.getpid()

    run = start_forks(train)
    eventually(lambda: len(list(tmp_path.glob("up-*"))) == 2, "both ranks are up")
    first_pids = [int(path.name.removeprefix("up-")) for path in tmp_path.glob("up-*")]
    (agent,) = actor_pids(one_node.nodes[0], "NodeAgent")
    os.kill(agent, signal.SIGKILL)
    try:
        eventually(lambda: "uploader" in caplog.text, "the thread's name")
    finally:
        (tmp_path / "end").touch()

    result = run.result(LONGEST)
    assert set(result).isdisjoint(first_pids)
    assert result.restart_count == 1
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
