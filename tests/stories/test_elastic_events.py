"""Driver and ranks of a launch communicate between the steps: pauses, checkpoints, stops; across nodes and failures.

examples/elastic_launcher.py does so, too; tests/elastic/test_eager.py has the same in one process.
"""

from __future__ import annotations

import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from facts import facts
from harness import LONGEST, actor_pids, eventually, nothing_is_left
from steps import any_rank

import raylaunch
from raylaunch import ElasticLauncher
from raylaunch.driver.signals import ONE_REQUEST_SECONDS

pytestmark = pytest.mark.slow

WAIT = 60.0


def trains(launcher, folder: Path):
    """Step until a stop is requested; each rank writes its steps, rank 0 the checkpoints."""
    generation = raylaunch.get_context().generation
    step = 0

    def save() -> None:
        if launcher.rank == 0:
            (folder / f"saved-{generation}-{step}").touch()

    with (folder / f"{generation}-{launcher.rank}").open("a", buffering=1) as log:
        while launcher.between_steps(step, 1_000_000, save=save):
            any_rank(False)
            step += 1
            log.write(f"{step}\n")
            time.sleep(0.002)
    return launcher.rank, generation, step


def steps_of(folder: Path, generation: int, rank: int) -> int:
    path = folder / f"{generation}-{rank}"
    return len(path.read_text().splitlines()) if path.exists() else 0


@pytest.fixture
def training(two_nodes, launch, gate):
    """Two ranks that step on two nodes, and the folder that they write to."""
    gate("steps").mkdir()
    run = launch(trains, ElasticLauncher("cpu", nnodes=2, max_restarts=3), gate("steps"))
    run.wait_until(lambda: steps_of(gate("steps"), 1, 1) > 3, "steps of rank 1")
    return run, gate("steps")


def has_promoted(launcher, generation: int) -> bool:
    """Return whether the driver knows of this generation."""
    decision = launcher._client.decision
    return decision.generation >= generation and decision.world_size > 0


def test_a_pause_outlives_the_coordinator_and_a_rank(two_nodes, training):
    run, folder = training
    events = run.launcher.events
    events.pause.set()
    assert events.paused.wait(WAIT)
    assert steps_of(folder, 1, 0) == steps_of(folder, 1, 1)  # at the same step
    (pid,) = actor_pids(two_nodes.nodes[0], "CoordinatorActor")
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: not psutil.pid_exists(pid), "the coordinator is gone")
    run.running()  # the coordinator is back
    two_nodes.kill_worker(run.id, 1)
    run.wait_until(lambda: has_promoted(run.launcher, 2), "the second generation")
    assert events.paused.wait(WAIT)
    assert (steps_of(folder, 2, 0), steps_of(folder, 2, 1)) == (0, 0)
    assert not events.resume.is_set()
    events.resume.set()
    run.wait_until(lambda: steps_of(folder, 2, 1) > 3, "steps of the second generation")
    events.stop_all_tasks.set()
    (first, second) = run.result()
    assert (first[:2], second[:2]) == ((0, 2), (1, 2))
    assert first[2] == second[2] > 3
    lines = map(json.loads, run.journal.read_text().splitlines())
    assert [(line["counters"], line["generation"]) for line in lines if "counters" in line] == [
        ({"pause": 1}, 0),
        ({"paused": 1}, 1),
        ({"paused": 1}, 2),
        ({"pause": 2}, 0),
        ({"stop": 1}, 0),
    ]


def test_a_drained_node_costs_no_step(two_nodes, launch, gate):
    folder, node = gate("steps"), two_nodes.nodes[1]
    folder.mkdir()
    run = launch(trains, ElasticLauncher("cpu", nnodes="1:2", max_restarts=0), folder)
    run.wait_until(lambda: steps_of(folder, 1, 1) > 3, "steps of rank 1")
    two_nodes.drain_node(node)
    run.wait_until(lambda: steps_of(folder, 2, 0) > 3, "steps without that node")
    run.launcher.events.stop_all_tasks.set()
    assert len(run.result()) == 1
    last = steps_of(folder, 1, 0)
    assert last == steps_of(folder, 1, 1)
    assert (folder / f"saved-1-{last}").exists()
    two_nodes.kill_node(node)
    two_nodes.add_node()


def test_checkpoints_are_saved_on_request(training):
    run, folder = training
    events = run.launcher.events
    assert not events.finished_save_checkpoint.is_set()
    events.trigger_save_checkpoint.set()
    assert events.finished_save_checkpoint.wait(WAIT)
    assert len(list(folder.glob("saved-1-*"))) == 1
    events.pause.set()
    assert events.paused.wait(WAIT)
    before = steps_of(folder, 1, 0)
    events.trigger_save_checkpoint.set()
    assert not events.finished_save_checkpoint.is_set() or len(list(folder.glob("saved-1-*"))) == 2
    assert events.finished_save_checkpoint.wait(WAIT)
    assert (folder / f"saved-1-{before}").exists()
    assert steps_of(folder, 1, 0) == before  # still paused
    assert events.iteration == before
    assert events.total == 1_000_000
    events.stop_all_tasks.set()  # ends a pause too
    assert [step for _, _, step in run.result()] == [before, before]
    assert not events.stop_all_tasks.is_set()  # the next launch begins without it


def saves(launcher):
    """Step with all others; return at which steps a checkpoint was saved, and how many there were."""
    saved: list[int] = []
    steps: list[int] = []
    while launcher.between_steps(len(steps), save=lambda: saved.append(len(steps))):
        any_rank(False)
        steps.append(1)
    return saved, len(steps)


def test_quick_requests_reach_all_ranks_alike(one_node, launch):
    chance = random.Random(7)
    run = launch(saves, ElasticLauncher("cpu:0-2"))
    events = run.launcher.events
    run.wait_until(lambda: events.iteration > 10, "steps")
    for _ in range(200):
        chance.choice([events.pause, events.resume, events.trigger_save_checkpoint]).set()
        time.sleep(chance.choice([0, 0, 0.001, 0.01, 0.03]))
    events.resume.set()
    events.trigger_save_checkpoint.set()
    assert events.finished_save_checkpoint.wait(WAIT)
    before = events.iteration
    run.wait_until(lambda: events.iteration > before + 10, "further steps")
    events.stop_all_tasks.set()
    first, *others = run.result()
    assert others == [first, first]
    assert len(first[0]) > 5


def test_settings_before_a_launch_hold_at_its_begin(two_nodes, launch, gate):
    gate("steps").mkdir()
    launcher = ElasticLauncher("cpu")
    launcher.events.stop_all_tasks.set()
    run = launch(trains, launcher, gate("steps"))
    assert run.result() == [(0, 1, 0)]


INTERRUPTED = """
import sys, time
from pathlib import Path
import ray, raylaunch

def trains(launcher, folder):
    step = 0
    def save():
        with open(Path(folder, "saved"), "a") as file:
            file.write("once ")
    while launcher.between_steps(step, save=save):
        step += 1
        Path(folder, "steps").touch()
        time.sleep(0.01)

def never_asks(launcher, folder):
    Path(folder, "steps").touch()
    time.sleep(1000)

ray.init(address={address!r}, log_to_driver=False)
launcher = raylaunch.ElasticLauncher("cpu", on_interrupt={policy!r}, save_timeout=10)
launcher.update_params(log_dir={folder!r} + "/runs", run_options={{"spares": 0}})
launcher(globals()[{function!r}], launcher, {folder!r})
"""


@pytest.mark.parametrize(
    ("function", "policy", "said"),
    [
        ("trains", "save_then_stop", "saving ... checkpoint"),
        ("trains", "stop", ""),
        ("never_asks", "save_then_stop", "no checkpoint ... 10 s"),
    ],
)
def test_ctrl_c_follows_the_policy(one_node, tmp_path, function, policy, said):
    script = INTERRUPTED.format(address=one_node.address, policy=policy, folder=str(tmp_path), function=function)
    with subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE, text=True) as driver:
        eventually((tmp_path / "steps").exists, "it trains")
        driver.send_signal(signal.SIGINT)
        _, said_there = driver.communicate(timeout=LONGEST)
    assert driver.returncode != 0
    assert "KeyboardInterrupt" in said_there
    assert re.search(facts(said), said_there)
    assert (tmp_path / "saved").exists() == (function == "trains")
    if function == "trains" and policy == "save_then_stop":
        assert (tmp_path / "saved").read_text() == "once "  # a second save could be cut off
    nothing_is_left(tmp_path / "runs")


def test_ctrl_c_once_more_stops_without_the_checkpoint(one_node, tmp_path):
    script = INTERRUPTED.format(
        address=one_node.address, policy="save_then_stop", folder=str(tmp_path), function="never_asks"
    ).replace("save_timeout=10", "save_timeout=1000")
    with subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE, text=True) as driver:
        eventually((tmp_path / "steps").exists, "it trains")
        driver.send_signal(signal.SIGINT)
        assert driver.stderr is not None
        while "interrupt again" not in driver.stderr.readline():
            assert driver.poll() is None
        time.sleep(ONE_REQUEST_SECONDS)
        driver.send_signal(signal.SIGINT)
        _, said = driver.communicate(timeout=LONGEST)
    assert re.search("without.*checkpoint", said)
    nothing_is_left(tmp_path / "runs")
