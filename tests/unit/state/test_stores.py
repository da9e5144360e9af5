"""`State` on storage that lacks an operation, or that fails for a while. tests/s3 has the tests on a real server."""

from __future__ import annotations

import contextlib
import errno
import os

import pytest
import torch.distributed as dist
from fsspec.implementations.local import LocalFileSystem

from raylaunch import CheckpointError, PlannedExit, State, get_context
from raylaunch._internal.core.protocol.commands import Notify
from raylaunch._internal.core.protocol.control_page import write_notice
from raylaunch.state._saving import checkpointer
from raylaunch.state._saving.checkpoints import root
from tests.helpers.forked_ranks import become_a_rank
from tests.unit.state.counters import finish, new_state, resumed_step, train

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(root, "RETRY_SECONDS", (0, 0, 0))
    monkeypatch.setattr(checkpointer, "REPEAT_SECONDS", 0)


def failing(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


def fail_commits(monkeypatch, numbers):
    """Let one commit fail for each of these error numbers, which are removed from the list."""
    replace = os.replace

    def flaky(source, target):
        if numbers and target.endswith(".committed"):
            failing(numbers.pop())()
        replace(source, target)

    monkeypatch.setattr(os, "replace", flaky)


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV])
def test_a_mount_that_cannot_rename_or_overwrite_gets_checkpoints_and_records(tmp_path, monkeypatch, number):
    open_file = LocalFileSystem._open

    def open_new_file(self, path, mode="rb", **options):
        if mode != "rb" and os.path.exists(path):
            failing(errno.EPERM)()
        return open_file(self, path, mode, **options)

    monkeypatch.setattr(os, "replace", failing(number))
    monkeypatch.setattr(LocalFileSystem, "_open", open_new_file)
    train(tmp_path / "run", 1, 2)
    assert resumed_step(tmp_path / "run") == 2
    for text in (b"old", b"new"):  # The integrations replace their records in this way.
        root.StorageRoot(str(tmp_path)).write_atomically("record", text)
    assert (tmp_path / "record").read_bytes() == b"new"
    assert not [*tmp_path.rglob("*.tmp"), *tmp_path.rglob(".raylaunch-*")]


@pytest.mark.parametrize(
    ("owner", "operation"), [(os, "mkdir"), (os, "fsync"), (os, "replace"), (LocalFileSystem, "cat_file")]
)
def test_a_broken_operation_is_an_error_before_the_first_step(tmp_path, monkeypatch, owner, operation):
    monkeypatch.setattr(owner, operation, failing(errno.EIO))
    with pytest.raises(CheckpointError, match="Input/output error"):
        next(new_state(tmp_path).steps(1))
    assert os.listdir(tmp_path) == []


def test_a_rank_that_cannot_write_is_an_error_before_the_first_step(cluster, tmp_path):
    def start():
        if dist.get_rank() == 1:
            root.StorageRoot.write = failing(errno.EROFS)
        with pytest.raises(CheckpointError, match=r"rank 1.*Read-only"):
            next(new_state(tmp_path / "run").steps(1))
        return True

    assert cluster.run("ab", start, agents=False) == [True, True]


def test_the_last_checkpoint_outlasts_an_outage(tmp_path, monkeypatch, caplog):
    fail_commits(monkeypatch, [errno.EIO, errno.ESTALE, errno.ETIMEDOUT])
    train(tmp_path, 2)
    assert (resumed_step(tmp_path), len(os.listdir(tmp_path))) == (2, 1)
    assert [checkpoint.kind for checkpoint in State.checkpoints(tmp_path)] == ["permanent"]
    assert caplog.text.count("State tries again") == 1


@pytest.mark.parametrize(("number", "seconds"), [(errno.ENOSPC, "600"), (errno.EROFS, "600"), (errno.EIO, "0")])
def test_the_last_checkpoint_is_given_up_if_the_error_lasts_or_the_time_is_over(tmp_path, monkeypatch, number, seconds):
    monkeypatch.setenv("RAYLAUNCH_STOP_SECONDS", seconds)
    fail_commits(monkeypatch, [number])
    with pytest.raises(CheckpointError, match=os.strerror(number)):
        train(tmp_path, 2)


def test_the_training_does_not_wait_for_an_outage_at_a_save_in_the_loop(tmp_path, monkeypatch, caplog):
    fail_commits(monkeypatch, [errno.EIO])
    with new_state(tmp_path) as state:
        for step in state.steps(3):
            if step == 0:
                state.save()
    assert "a checkpoint has failed" in caplog.text
    assert "State tries again" not in caplog.text


def test_a_checkpoint_that_should_stay_outlasts_an_outage(tmp_path, monkeypatch):
    fail_commits(monkeypatch, [errno.EIO, errno.EIO])
    with new_state(tmp_path) as state:
        for step in state.steps(3):
            if step == 0:
                state.save(keep=True)
    assert [checkpoint.step for checkpoint in State.checkpoints(tmp_path) if checkpoint.kind == "permanent"] == [1, 3]


@pytest.mark.parametrize(("leaves", "steps"), [(True, 1), (False, 0)])
def test_a_notice_waits_for_an_outage_only_if_the_ranks_exit(cluster, tmp_path, leaves, steps):
    def run():
        become_a_rank()
        checkpointer.REPEAT_SECONDS = 0
        fail_commits(pytest.MonkeyPatch(), [errno.EIO])
        with contextlib.suppress(PlannedExit), new_state(tmp_path / "run") as state:
            for step in state.steps(9):
                if step == 0 and dist.get_rank() == 1:
                    notice = Notify(workers=(), generation=1, number=1, reason="", leaves=leaves, stops_run=False)
                    write_notice(get_context()._control_page, notice)

    assert cluster.run("ab", run) == [None, None]
    assert sum(checkpoint.step < 9 for checkpoint in State.checkpoints(tmp_path / "run")) == steps
    assert any("a checkpoint has failed" in message for message in cluster.messages)


def test_the_attempts_of_an_outage_of_s3_do_not_multiply(cluster, bucket):
    def in_outages():
        os.environ.update(bucket.env | {"AWS_MAX_ATTEMPTS": "5"})
        root.RETRY_SECONDS = (0, 0, 0)
        state = new_state(bucket.path)
        requests = []
        files = root.StorageRoot(bucket.path)
        files._fs.s3.meta.events.register("before-send", lambda **_: requests.append(1))
        bucket.outage.touch()
        counts = []
        for _ in range(2):
            with pytest.raises(OSError, match="Unavailable"):
                files.write("file", b"1")
            counts.append(len(requests))
        bucket.outage.unlink()
        finish(state, 2)
        return counts

    assert cluster.run("a", in_outages, agents=False) == [[4, 5]]
    assert bucket.steps() == [2]
