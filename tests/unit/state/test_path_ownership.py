"""Several runs on one path: a retry beside its dying predecessor, another experiment, and moved checkpoints."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
import zipfile
from pathlib import Path

import pytest

import raylaunch
from raylaunch import PlannedExit, State, StateError
from raylaunch.state._saving.checkpoints import storage
from raylaunch.state._saving.checkpoints.directories import DirectoryManager
from tests.unit.state.counters import finish, new_state, resumed_step, save_at, train
from tests.unit.state.path_model import find_violations


@pytest.fixture(autouse=True)
def separate_processes(monkeypatch):
    """Let each State behave as if it were in a process of its own."""

    class Forgetful(set):
        def add(self, _run):
            pass

    monkeypatch.setattr(storage, "_own_runs", Forgetful())


def job(path, total, *, increment=1, **options):
    """Yield the State in each step, so that another job can act meanwhile."""
    with contextlib.suppress(PlannedExit), new_state(path, **options) as state:
        for _ in state.steps(total):
            state["count"] += increment
            yield state


def kinds(path):
    return [(checkpoint.step, checkpoint.kind) for checkpoint in State.checkpoints(path)]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(150), pytest.param(range(150, 2000), marks=pytest.mark.nightly)])
def test_no_schedule_of_retries_intruders_kills_and_copies_harms_the_owner(seeds):
    assert find_violations("core", seeds) == {}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("family", "limit"),
    [
        ("blind", "the owner's save has ended"),
        ("handover", "the owner resumes from an intruder's weights"),
        ("crowd", "the checkpoint that the owner needs is deleted"),
        ("same_id", "the owner resumes from an intruder's weights"),
    ],
)
def test_the_model_finds_each_limit_that_the_reference_states(family, limit):
    assert limit in find_violations(family, range(400)).values()


@pytest.mark.parametrize("has_retry_saved", [False, True])
def test_a_retry_outlasts_the_last_save_of_its_predecessor(tmp_path, has_retry_saved):
    old = job(tmp_path, 20)
    next(old).save()
    for _ in range(9):
        old_state = next(old)
    retry = job(tmp_path, 20)
    retry_state = next(retry)
    if has_retry_saved:
        retry_state.save()
    next(retry)
    old_state.pause()
    list(old)
    list(retry)
    assert resumed_step(tmp_path) == 20
    assert not list(tmp_path.glob("*/.set-aside"))


def test_an_experiment_that_began_before_the_result_was_saved_cannot_replace_it(tmp_path):
    train(tmp_path, 1)
    owner, intruder = job(tmp_path, 3), job(tmp_path, 9, increment=100)
    next(owner)
    next(intruder)
    list(owner)
    with pytest.raises(StateError, match="own path"):
        list(intruder)
    assert resumed_step(tmp_path) == 3


def test_the_run_whose_loop_begins_first_owns_the_path(tmp_path):
    slow_state = new_state(tmp_path)
    owner = job(tmp_path, 3)
    next(owner)
    slow_loop = slow_state.steps(9)
    next(slow_loop)
    list(owner)
    with pytest.raises(StateError, match="own path"):
        list(slow_loop)
    assert resumed_step(tmp_path) == 3


def test_a_later_run_leaves_the_checkpoint_that_a_live_run_needs_for_a_restart(tmp_path):
    owner = job(tmp_path, 9, keep=1)
    next(owner).save()
    next(owner)
    save_at(tmp_path, 4, keep=1)
    assert kinds(tmp_path) == [(1, "requested"), (4, "requested")]


def test_a_path_lists_only_checkpoints_while_runs_are_alive_or_after_their_deaths(tmp_path):
    save_at(tmp_path, 1)
    jobs = [job(tmp_path, 9) for _ in range(3)]
    for waiting_job in jobs:
        next(waiting_job)
    assert [str(entry) for entry in tmp_path.iterdir()] == [State.checkpoints(tmp_path)[0].path]


@pytest.mark.parametrize("origin", ["archive", "other path"])
def test_a_checkpoint_that_is_moved_into_a_live_path_ends_no_run_and_stays_loadable(tmp_path, origin):
    path = tmp_path / "run"
    source = path if origin == "archive" else tmp_path / "other"
    for _ in range(3):  # The last run on the source has a higher number than the live run.
        new_state(source)
    train(source, 2)
    archived = shutil.move(State.checkpoints(source)[0].path, tmp_path)
    if origin == "archive":
        save_at(path, 1)
        shutil.move(archived, path)
        train(path, 3)
        archived = shutil.move(State.checkpoints(path)[1].path, tmp_path)

    live = job(path, 9, save_interval_seconds=0)
    for _ in range(3):
        next(live).save(keep=True)
    shutil.move(archived, path)
    list(live)
    assert {(2, "permanent"), (9, "permanent")} <= set(kinds(path))
    assert not list(path.glob("*/.set-aside"))


def test_a_restart_on_a_node_whose_clock_is_behind_continues_the_earlier_job(tmp_path, monkeypatch):
    train(tmp_path, 2)
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now - 600)
    for restart_count in (0, 1):
        monkeypatch.setattr("raylaunch._context._context", raylaunch.Context(run_id="2", restart_count=restart_count))
        assert resumed_step(tmp_path) == 2
    train(tmp_path, 3)
    assert kinds(tmp_path) == [(2, "permanent"), (3, "permanent")]


def test_a_restart_while_the_path_is_unmounted_still_owns_its_checkpoints(cluster, tmp_path):
    path = tmp_path / "run"
    save_at(path, 1)

    def program(restart_count):
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(restart_count)
        with new_state(path, overhead="every_step") as state:
            if restart_count:
                (tmp_path / "away").rename(path)
            for step in state.steps(12):
                if step in (2, 9):
                    state.save(keep=True)
                if step == 7 and not restart_count:
                    os._exit(1)

    cluster.run("a", program, 0)
    path.rename(tmp_path / "away")
    assert cluster.run("a", program, 1) == [None]
    assert [step for step, _ in kinds(path)] == [1, 3, 10, 12]


def test_jobs_that_die_in_their_last_write_leave_a_bounded_number_of_folders(tmp_path, monkeypatch):
    def die(*_):
        raise SystemExit

    save_at(tmp_path, 1)
    monkeypatch.setattr(DirectoryManager, "commit", die)
    for _ in range(7):
        with pytest.raises(SystemExit):
            train(tmp_path, 5)
    assert len(os.listdir(tmp_path)) == 4
    assert resumed_step(tmp_path) == 1


def test_two_live_jobs_with_torchruns_default_id_are_not_confused(tmp_path, monkeypatch):
    def start(name, *, restart_count):
        error_file = f"/tmp/torchelastic_{name}/none_{name}/attempt_{restart_count}/0/error.json"
        monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", error_file)
        context = raylaunch.Context(run_id="none", restart_count=restart_count)
        monkeypatch.setattr("raylaunch._context._context", context)
        return new_state(tmp_path)

    first = start("first", restart_count=0)
    first["count"] += 1
    first.save()
    second = start("second", restart_count=0)
    second["count"] += 100
    second.save()
    assert start("first", restart_count=1)["count"][0] == 1


def test_a_checkpoint_that_an_earlier_release_has_set_aside_stays_so(tmp_path):
    with zipfile.ZipFile(Path(__file__).parents[2] / "stored/45fab7c2/two-runs.zip") as archive:
        archive.extractall(tmp_path)
    (marker,) = tmp_path.glob("*/.set-aside")
    assert resumed_step(tmp_path) == 3
    finish(new_state(tmp_path, keep=1), 9)
    assert kinds(tmp_path) == [(3, "permanent"), (9, "permanent")]
    assert (marker.parent / ".committed").exists()
