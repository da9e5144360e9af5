"""`Context.between_steps` without a cluster: what a rank does with notices, and with calls that can't work."""

from __future__ import annotations

import copy
import multiprocessing
import pickle
import sys
import time
from collections import OrderedDict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raylaunch._client import Client, Notice
from raylaunch._context import Context, get_context
from raylaunch._internal.core.protocol.commands import Notify
from raylaunch._internal.core.protocol.control_page import read_steps, write_notice
from raylaunch._internal.core.rank.progress import count_steps
from raylaunch._internal.failures.errors import ConfigError


@pytest.fixture
def rank(tmp_path: Path) -> Context:
    return Context(_control_page=tmp_path / "rank.steps")


def test_ranks_save_and_leave_when_told(rank: Context):
    steps: list[int] = []
    saved: list[int] = []
    while rank.between_steps(len(steps), 100, save=lambda: saved.append(len(steps))):
        steps.append(1)
        if len(steps) in (2, 5):
            asks = write_notice(
                rank._control_page,
                Notify(workers=(), generation=1, number=len(steps), reason="SIGUSR1", leaves=len(steps) == 5),
            )
            assert asks
    assert len(saved) == 2
    assert saved[-1] == len(steps)
    seen = read_steps(rank._control_page)
    assert (seen.reached, seen.total, seen.left) == (len(steps), 100, True)


@pytest.mark.parametrize("saves_after_loop", [False, True])
def test_the_agent_sees_when_a_save_has_begun(rank: Context, saves_after_loop: bool):
    def save():
        assert read_steps(rank._control_page).is_saving

    assert rank.between_steps(0)
    write_notice(rank._control_page, Notify(workers=(), generation=1, number=1, reason="stop", leaves=True))
    assert not read_steps(rank._control_page).is_saving
    assert not rank.between_steps(1, save=None if saves_after_loop else save)
    assert read_steps(rank._control_page).is_saving == saves_after_loop


def test_a_notice_may_come_before_the_first_call(rank: Context):
    write_notice(rank._control_page, Notify(workers=(), generation=1, number=1, reason="growth", leaves=True))
    assert not rank.between_steps(0)


def test_a_rank_that_cannot_create_its_control_page_trains_on(tmp_path: Path):
    assert Context(_control_page=tmp_path / "missing" / "rank.steps").between_steps(1)


def test_a_notice_has_a_deadline_and_only_an_exit_is_acknowledged(rank: Context, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("raylaunch._context._context", rank)
    assert Client().peek_notice() is None
    write_notice(rank._control_page, Notify(workers=(), generation=1, number=1, reason="SIGUSR1", leaves=False))
    assert Client().peek_notice() == Notice(1, None, should_exit=False)
    Client().acknowledge_exit()
    assert not read_steps(rank._control_page).left
    deadline = pytest.approx(time.time() + 60, abs=5)
    write_notice(
        rank._control_page,
        Notify(workers=(), generation=1, number=2, reason="node a is being drained", leaves=True, seconds=60),
    )
    assert Client().peek_notice() == Notice(2, deadline, should_exit=True)
    assert not read_steps(rank._control_page).left
    Client().acknowledge_exit()
    assert read_steps(rank._control_page).left


def start_under_torchrun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylaunch._context._context", None)
    places = {"RANK": 5, "LOCAL_RANK": 1, "WORLD_SIZE": 8, "LOCAL_WORLD_SIZE": 2, "GROUP_RANK": 2, "MASTER_PORT": 29400}
    elastic = {"TORCHELASTIC_RUN_ID": "job", "TORCHELASTIC_RESTART_COUNT": 1, "TORCHELASTIC_MAX_RESTARTS": 3}
    for name, value in {**places, **elastic, "MASTER_ADDR": "10.0.0.7"}.items():
        monkeypatch.setenv(name, str(value))


@pytest.mark.parametrize(
    ("mask", "gpus", "device"), [(None, 2, "cuda:1"), ("5", 1, "cuda:0"), ("-1", 0, "cpu"), ("0,1", 0, "cpu")]
)
def test_a_torchrun_rank_has_a_gpu_if_cuda_is_available(monkeypatch: pytest.MonkeyPatch, mask, gpus, device):
    """The program may select its GPUs after it has read its rank."""
    start_under_torchrun(monkeypatch)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    context = get_context()
    if mask is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", mask)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    assert copy.deepcopy(context).device == context.device == torch.device(device)


def test_torchrun_ranks_know_their_place(monkeypatch: pytest.MonkeyPatch):
    """A script can be the same under torchrun, where there are no notices."""
    assert get_context() == Context()
    start_under_torchrun(monkeypatch)
    context = get_context()
    assert (context.rank, context.world_size, context.node_rank, context.restart_count) == (5, 8, 2, 1)
    assert context.between_steps(3, 10)
    assert Client().peek_notice() is None


def test_steps_of_an_optimizer_are_counted(rank: Context, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys.modules["torch.optim.optimizer"], "_global_optimizer_post_hooks", OrderedDict())
    count_steps(rank._control_page)
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    for _ in range(3):
        optimizer.step()
    assert read_steps(rank._control_page).count == 3


def test_a_copied_context_reports_to_the_same_file(rank: Context):
    """Programs may copy and pickle it, also after its first step."""
    assert rank.between_steps(1)
    copy.deepcopy(rank).progress(7)
    pickle.loads(pickle.dumps(rank)).progress(8)
    assert read_steps(rank._control_page).reached == 8


def test_a_lower_step_begins_the_next_loop(rank: Context):
    for step in range(10):
        rank.between_steps(step, 10)
        rank.progress(step + 1)
    assert read_steps(rank._control_page).loop == 0
    for step in (3, 4, 5):
        rank.between_steps(step)
    seen = read_steps(rank._control_page)
    assert (seen.loop, seen.loaded, seen.reached, seen.total) == (1, 3, 5, 0)


def test_an_evaluation_makes_no_steps(rank: Context):
    """It may come before the checkpoint is loaded, when the program doesn't know the step."""
    rank.progress()
    rank.progress(500)
    rank.progress()
    seen = read_steps(rank._control_page)
    assert (seen.first, seen.reached, seen.count, seen.since) == (500, 500, 3, 0)


@pytest.mark.parametrize("step", [-1, 2**64, 1.0, "3", True, torch.tensor([1, 2])])
def test_only_numbers_of_steps_are_accepted(rank: Context, step: Any):
    for call in (rank.between_steps, Context().between_steps, rank.progress):
        with pytest.raises(ConfigError, match="step="):
            call(step)
    with pytest.raises(ConfigError, match="total=-5"):
        rank.between_steps(1, -5)
    with pytest.raises(ConfigError, match="save=5"):
        rank.between_steps(1, 10, 5)


@pytest.mark.parametrize("step", [7, np.int64(7), torch.tensor(7)])
def test_integers_of_other_libraries_are_accepted(rank: Context, step: Any):
    assert rank.between_steps(step, step)
    assert read_steps(rank._control_page).reached == 7


def test_child_processes_do_not_leave(rank: Context):
    """A data loader's worker may call what the program calls."""
    write_notice(rank._control_page, Notify(workers=(), generation=1, number=1, reason="growth", leaves=True))
    context = multiprocessing.get_context("fork")
    answers = context.SimpleQueue()
    child = context.Process(target=lambda: answers.put(rank.between_steps(9)))
    child.start()
    assert answers.get()
    child.join()
    assert not read_steps(rank._control_page).left


@pytest.mark.slow
def test_ranks_that_call_differently_are_named(play):
    results = play("steps")
    assert [result["alike"] for result in results] == [[True] * 3] * 3
    assert [result["child"] for result in results] == [0] * 3
    assert not any(result["collateral"] for result in results)
    for result in results:
        assert "rank 1 between_steps(3)" in result["text"]
        assert "between_steps(4)" in result["text"]
