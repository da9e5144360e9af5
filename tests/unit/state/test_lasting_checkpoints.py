"""A full disk, an outage or a signal costs neither the training's result nor a checkpoint that should stay."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import threading
import time

import pytest
import torch.distributed as dist

from raylaunch import CheckpointError, PlannedExit, State, StateError, get_context
from raylaunch._internal.core.protocol.commands import Notify
from raylaunch._internal.core.protocol.control_page import write_notice
from raylaunch.state._saving import checkpointer
from raylaunch.state._saving.checkpoints import root
from raylaunch.state._saving.checkpoints.files import CheckpointFiles
from tests.helpers.forked_ranks import become_a_rank
from tests.unit.state.counters import new_state, resumed_step, train


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(checkpointer, "REPEAT_SECONDS", 0)


def kinds(path):
    return [(checkpoint.step, checkpoint.kind) for checkpoint in State.checkpoints(path)]


def before_each_write(monkeypatch, action):
    write_items = CheckpointFiles.write_items

    def write(*arguments, **options):
        action()
        return write_items(*arguments, **options)

    monkeypatch.setattr(CheckpointFiles, "write_items", write)


def fail_writes(monkeypatch, *errors):
    remaining = list(errors)

    def fail():
        if remaining:
            raise remaining.pop()

    before_each_write(monkeypatch, fail)


def train_with_milestone(path, *, wait=True, pause_at=None):
    with contextlib.suppress(PlannedExit), new_state(path) as state:
        for step in state.steps(6):
            state["count"] += 1
            if step + 1 == 2:
                state.save(keep=True, wait=wait)
            if step + 1 == pause_at:
                state.pause()


def test_a_quota_on_any_rank_costs_superseded_checkpoints_instead_of_the_result(cluster, tmp_path):
    path = tmp_path / "run"

    def program():
        def enforce_quota():
            if dist.get_rank() == 1 and len(list(path.glob("*/.committed"))) >= 4:
                raise OSError(errno.EDQUOT, "Plattenplatz erschöpft")

        before_each_write(pytest.MonkeyPatch(), enforce_quota)
        with new_state(path, save_interval_seconds=0) as state:
            for step in state.steps(8):
                state["count"] += 1
                if step in (0, 2, 3, 5):
                    state.save(keep=step == 0)

    assert cluster.run("ab", program, agents=False) == [None, None]
    assert {(1, "permanent"), (6, "requested"), (8, "permanent")} <= set(kinds(path))


@pytest.mark.parametrize("save_interval_seconds", [0, None])
def test_a_disk_with_room_for_two_checkpoints_gets_each_later_one(tmp_path, monkeypatch, caplog, save_interval_seconds):
    def enforce_size():
        if len(list(tmp_path.glob("*/.committed"))) >= 2:
            raise OSError(errno.ENOSPC, "No space left on device")

    before_each_write(monkeypatch, enforce_size)
    for pause_at in (3, None):
        with (
            contextlib.suppress(PlannedExit),
            new_state(tmp_path, save_interval_seconds=save_interval_seconds) as state,
        ):
            for step in state.steps(6):
                state["count"] += 1
                if step == 0:
                    state.save()
                if step + 1 == pause_at:
                    state.pause()
    assert [kind for _, kind in kinds(tmp_path)] == ["regular", "permanent"]
    assert resumed_step(tmp_path) == 6
    assert "a checkpoint has failed" not in caplog.text


def test_an_error_that_only_mentions_a_full_disk_deletes_nothing(tmp_path, monkeypatch):
    with new_state(tmp_path) as state:
        for step in state.steps(4):
            if step == 3:
                fail_writes(monkeypatch, PermissionError(errno.EACCES, os.strerror(errno.ENOSPC)))
                with pytest.raises(CheckpointError):
                    state.close()
                break
            state.save()
    assert kinds(tmp_path) == [(1, "requested"), (2, "requested"), (3, "requested")]


def test_a_permanent_checkpoint_in_the_background_outlasts_an_outage(tmp_path, monkeypatch):
    fail_writes(monkeypatch, *[OSError(errno.EIO, "Input/output error")] * 2)
    train_with_milestone(tmp_path, wait=False)
    entries = {"count": None}
    State.load(tmp_path, entries, step=2)
    assert entries["count"][0] == 2


@pytest.mark.parametrize("wait", [True, False])
@pytest.mark.parametrize("is_requeued", [False, True])
def test_a_lost_permanent_checkpoint_fails_the_job_once_after_the_final_one(tmp_path, monkeypatch, wait, is_requeued):
    fail_writes(monkeypatch, PermissionError(errno.EACCES, "Permission denied"))
    if is_requeued:
        train_with_milestone(tmp_path, wait=wait, pause_at=4)
    with pytest.raises(StateError, match=r"save\(keep=True\).*\[2\]"):
        train_with_milestone(tmp_path, wait=wait)
    train_with_milestone(tmp_path, wait=wait)
    assert resumed_step(tmp_path) == 6


def test_a_restart_repeats_a_permanent_checkpoint_that_a_signal_and_a_kill_have_interrupted(cluster, tmp_path):
    def program(is_killed):
        def hang_until_killed():
            threading.Timer(1, os._exit, [1]).start()  # A snapshot for the signal would be sealed by then.
            time.sleep(60)

        become_a_rank()
        if is_killed:
            before_each_write(pytest.MonkeyPatch(), hang_until_killed)
        with new_state(tmp_path / "run", overhead="every_step") as state:
            for step in state.steps(9):
                if step + 1 == 2:
                    state.save(keep=True, wait=False)
                if step == 3 and is_killed:
                    notice = Notify(workers=(), generation=1, number=1, reason="", leaves=False, stops_run=False)
                    write_notice(get_context()._control_page, notice)

    cluster.run("a", program, True)
    cluster.run("a", program, False)
    assert kinds(tmp_path / "run") == [(2, "permanent"), (9, "permanent")]


def test_reruns_of_a_finished_program_neither_fill_the_disk_nor_displace_its_best_checkpoint(tmp_path):
    for _ in range(4):
        with new_state(tmp_path, keep=1) as state:
            for step in state.steps(3):
                if step == 0:
                    state.save()
            state.save(keep=True)
    assert kinds(tmp_path) == [(1, "requested"), (3, "permanent"), (3, "permanent"), (3, "regular")]


def test_a_permanent_checkpoint_that_a_killed_job_never_reached_is_permanent_in_the_next_job(tmp_path):
    for saves in (1, 2, 2):
        with new_state(tmp_path) as state:
            list(state.steps(3))
            for _ in range(saves):
                state.save(keep=True)
    assert kinds(tmp_path).count((3, "permanent")) == 3


def test_an_archived_milestone_whose_write_a_pause_has_awaited_is_not_taken_for_lost(tmp_path, monkeypatch):
    path = tmp_path / "run"
    before_each_write(monkeypatch, lambda: time.sleep(0.2))  # The pause must come during the write.
    train_with_milestone(path, wait=False, pause_at=3)
    shutil.move(State.checkpoints(path)[0].path, tmp_path)
    train_with_milestone(path)
    assert kinds(path) == [(3, "regular"), (6, "permanent")]


class StatusError(Exception):
    def __init__(self, **attributes):
        super().__init__()
        vars(self).update(attributes)


def wrapped(cause):
    error = RuntimeError("the upload has failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "is_repeated"),
    [
        (wrapped(ConnectionResetError()), True),
        (wrapped(StatusError(status_code=503)), True),
        (StatusError(code=429), True),
        (wrapped(StatusError(status_code=403)), False),
        (wrapped(TypeError()), False),
        (StatusError(code=401), False),
        (OSError("Forbidden: bucket/run\nThe caller has no access"), False),
    ],
)
def test_the_cause_of_an_error_decides_whether_the_last_checkpoint_is_repeated(
    tmp_path, monkeypatch, error, is_repeated
):
    monkeypatch.setattr(root, "RETRY_SECONDS", (0,))
    fail_writes(monkeypatch, error)
    with contextlib.nullcontext() if is_repeated else pytest.raises(CheckpointError):
        train(tmp_path, 2)
    assert kinds(tmp_path) == [(2, "permanent")] * is_repeated
