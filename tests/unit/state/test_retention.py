"""Which checkpoints stay, what a save costs when many have stayed, and saves that don't wait for their write."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import shutil
import threading
from pathlib import Path
from unittest import mock

import fsspec
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

import raylaunch
from raylaunch.state._saving.checkpoints.storage import CheckpointStore
from raylaunch.state._saving.contents import StateContents
from raylaunch.state._saving.schedule import Schedule
from tests.helpers.recipes import Training, recipe, run_recipe, values_of
from tests.helpers.trainings import InjectedError
from tests.unit.state.counters import new_state, resumed_step, train
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS

pytestmark = IGNORE_LOOP_WARNINGS


def kinds(path):
    return [(checkpoint.step, checkpoint.kind) for checkpoint in raylaunch.State.checkpoints(path)]


def count_at(path, step):
    count = torch.zeros(4)
    raylaunch.State.load(path, {"count": count}, step=step)
    return count[0].item()


def run(path, total, saves, **options):
    """Train, and call `save` with the given arguments at the end of the given steps."""
    with new_state(path, **options) as state:
        for step in state.steps(total):
            state["count"] += 1
            if step + 1 in saves:
                state.save(**saves[step + 1])


def pause_after_one_step(path, **options):
    with contextlib.suppress(raylaunch.PlannedExit), new_state(path, **options) as state:
        for _ in state.steps(99):
            state["count"] += 1
            state.pause()


@pytest.mark.parametrize("wait", [True, False])
def test_each_kind_displaces_only_its_own_kind_also_in_later_runs(tmp_path, wait):
    saves = {1: {"keep": True, "wait": wait}} | {step: {"wait": wait} for step in (2, 3, 5)}
    run(tmp_path, 8, saves, keep=2, save_interval_seconds=0)
    for _ in range(3):
        pause_after_one_step(tmp_path, keep=2)
    lasting = [(1, "permanent"), (3, "requested"), (5, "requested"), (8, "permanent")]
    assert kinds(tmp_path) == [*lasting, (10, "regular"), (11, "regular")]
    assert all(count_at(tmp_path, step) == step for step, _ in kinds(tmp_path))


def test_a_finished_program_that_runs_again_adds_no_checkpoints(tmp_path):
    for _ in range(3):
        with new_state(tmp_path) as state:
            for _ in state.steps(2):
                state.save()
            state.save()
    assert kinds(tmp_path) == [(1, "requested"), (2, "permanent"), (2, "requested")]


def test_a_checkpoint_of_an_earlier_release_stays(tmp_path):
    shutil.copytree(Path(__file__).parent / "formats/1", tmp_path, dirs_exist_ok=True)
    for step in (5, 6):
        raylaunch.State({}, path=tmp_path, first_step=step, keep=1).save()
    assert kinds(tmp_path) == [(2, "permanent"), (6, "requested")]


@pytest.mark.parametrize("change", ["pin", "link"])
def test_the_user_can_rescue_a_checkpoint_while_the_training_runs(tmp_path, change):
    path = tmp_path / "run"
    with new_state(path, keep=1) as state:
        for step in state.steps(4):
            state["count"] += 1
            state.save()
            if step == 1:
                (folder,) = path.iterdir()
                if change == "pin":
                    (folder / ".requested").unlink()
                else:
                    folder.symlink_to(folder.rename(tmp_path / "archive"))
    assert kinds(path) == [(1, "permanent"), (3, "requested"), (4, "permanent")]
    assert count_at(path, 1) == 1


def test_pruning_that_ends_at_any_file_is_finished_by_the_next_run(tmp_path):
    run(tmp_path / "start", 3, {1: {"keep": True}, 2: {}})
    remove = os.remove
    for survivor in (".committed", ".requested", ".metadata", ".raylaunch"):
        path = shutil.copytree(tmp_path / "start", tmp_path / survivor)

        def fail(file, survivor=survivor):
            if Path(file).name == survivor:
                raise OSError(errno.EIO, "Input/output error")
            remove(file)

        with mock.patch.object(os, "remove", fail):
            run(path, 5, {4: {}}, keep=1)
        train(path, 6, keep=1)
        assert [int(folder.name.split("-")[1]) for folder in sorted(path.iterdir())] == [1, 3, 4, 5, 6]


@pytest.fixture
def lingering_store():
    """The requests to a store that lists a directory for ever, as a versioned bucket of MinIO does."""
    requests = []

    class Store(MemoryFileSystem):
        protocol = "lingering"
        store = {}  # noqa: RUF012
        pseudo_dirs = [""]  # noqa: RUF012
        listed = {}  # noqa: RUF012

        @classmethod
        def _strip_protocol(cls, path):
            return super()._strip_protocol(path.removeprefix("lingering://"))

        def ls(self, path, detail=True, **options):
            requests.append(path)
            entries = super().ls(path, detail=True, **options)
            if path == "/run":
                self.listed.update({entry["name"]: entry for entry in entries if entry["type"] == "directory"})
                entries = list(self.listed.values())
            return entries if detail else [entry["name"] for entry in entries]

        def cat_file(self, path, *args, **options):
            requests.append(path)
            return super().cat_file(path, *args, **options)

    fsspec.register_implementation("lingering", Store, clobber=True)
    return requests


def test_neither_kept_nor_pruned_checkpoints_hinder_a_resume_or_make_a_save_dearer(lingering_store):
    costs = []
    for _ in range(2):
        state = new_state("lingering://run", keep=1)
        for _ in itertools.islice(loop := state.steps(99), 7):
            costs.append(len(lingering_store))
            lingering_store.clear()
            state["count"] += 1
            state.save(keep=state.step % 2 == 0)
        del loop
    assert max(costs[8:]) <= max(costs[1:5]) + 1  # The format of another run's checkpoint is read before its deletion.
    assert resumed_step("lingering://run") == 12


def test_a_missing_path_has_no_checkpoints_and_is_not_created(tmp_path):
    assert raylaunch.State.checkpoints(tmp_path / "missing") == []
    assert not (tmp_path / "missing").exists()


def test_a_number_is_refused_as_keep_of_a_save(tmp_path):
    with pytest.raises(raylaunch.StateError, match="True or False"):
        new_state(tmp_path).save(keep=5)


# -- saves in the background -----------------------------------------------------------------------------------------


@contextlib.contextmanager
def held_writes(*, error=None):
    """Make each write wait for the returned event. With an error, the first write then fails."""
    may_write = threading.Event()
    write = CheckpointStore.write
    errors = [error] if error else []

    def held_write(*arguments):
        assert may_write.wait(60)
        if errors:
            raise errors.pop()
        write(*arguments)

    with mock.patch.object(CheckpointStore, "write", held_write):
        yield may_write


def test_training_continues_during_the_write_which_holds_the_state_of_its_own_step(cluster, tmp_path):
    def program():
        with held_writes() as may_write, new_state(tmp_path / "run", overhead="every_step") as state:
            for step in state.steps(7):
                state["count"] += 1
                if step == 1:
                    state.save(wait=False)
                if step == 5:
                    may_write.set()
        return state.step

    assert cluster.run("ab", program) == [7, 7]
    assert kinds(tmp_path / "run") == [(2, "requested"), (7, "permanent")]
    assert count_at(tmp_path / "run", 2) == 2


@pytest.mark.parametrize("wait", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_a_restart_repeats_a_request_whose_write_was_interrupted(cluster, tmp_path, wait):
    def program(is_interrupted):
        interruption = held_writes(error=InjectedError()) if is_interrupted else contextlib.nullcontext()
        with contextlib.suppress(InjectedError), interruption as may_write:
            with new_state(tmp_path / "run", overhead="every_step") as state:
                first_step = state.step
                for step in state.steps(9):
                    state["count"] += 1
                    if step == 2:
                        state.save(keep=True, wait=wait)
                    if is_interrupted and step == (2 if wait else 6):
                        may_write.set()
                        if not wait:
                            raise InjectedError
        return first_step

    assert cluster.run("ab", program, True) == [0, 0]
    assert cluster.run("ab", program, False) == [2, 2]
    assert kinds(tmp_path / "run") == [(3, "permanent"), (9, "permanent")]


@pytest.mark.parametrize("ending", ["completion", "exception"])
def test_a_failed_write_in_the_background_is_reported(tmp_path, caplog, ending):
    with held_writes(error=raylaunch.CheckpointError("the disk is full")) as may_write:
        with contextlib.suppress(InjectedError), new_state(tmp_path) as state:
            for step in state.steps(2):
                if step == 0:
                    state.save(wait=False)
                    continue
                may_write.set()
                if ending == "exception":
                    raise InjectedError
    assert caplog.text.count("the disk is full") == 1


def test_a_stop_that_repeats_a_failed_checkpoint_keeps_its_kind(tmp_path):
    write = CheckpointStore.write
    errors = [raylaunch.CheckpointError("the store is down")]

    def fail_once(*args):
        if errors:
            raise errors.pop()
        write(*args)

    def stop_at_step_1(_schedule, step, _total, *, save):
        if step == 1:
            save()
        return step != 1

    with mock.patch.object(CheckpointStore, "write", fail_once), pytest.raises(raylaunch.PlannedExit):
        with mock.patch.object(Schedule, "between_steps", stop_at_step_1):
            run(tmp_path, 3, {1: {"keep": True, "wait": False}})
    assert kinds(tmp_path) == [(1, "permanent")]


def test_a_save_captures_the_state_once(tmp_path):
    state = new_state(tmp_path)
    with mock.patch.object(StateContents, "capture", autospec=True, side_effect=StateContents.capture) as capture:
        state.save()
    assert capture.call_count == 1


# -- recipes ---------------------------------------------------------------------------------------------------------


def test_another_job_evaluates_each_kept_checkpoint_while_the_training_runs(tmp_path):
    scores = []
    model = torch.nn.Linear(1, 1)
    with raylaunch.State({"model": model}, path=tmp_path, save_interval_seconds=0) as state:
        steps = iter(state.steps(5))

        def train_one_step(_seconds):
            if next(steps, None) is not None:
                torch.nn.init.constant_(model.weight, state.step + 1)
                if state.step % 2:
                    state.save(keep=True)

        run_recipe(
            recipe("Evaluate checkpoints in another job").replace("s3://bucket/run-7", str(tmp_path)),
            Training(),
            model=torch.nn.Linear(1, 1),
            validate=lambda model: scores.append(model.weight.item()),
            time=mock.Mock(sleep=train_one_step),
        )
    assert scores == [2, 4, 5]


def test_the_evaluation_ends_if_the_training_finishes_at_a_step_that_it_has_evaluated(tmp_path):
    def training():
        with raylaunch.State({"model": torch.nn.Linear(1, 1)}, path=tmp_path) as state:
            for step in state.steps(9):
                if step == 1:
                    yield
                    break
                state.save(keep=True)
        yield

    phases = training()
    run_recipe(
        recipe("Evaluate checkpoints in another job").replace("s3://bucket/run-7", str(tmp_path)),
        Training(),
        model=torch.nn.Linear(1, 1),
        validate=lambda _model: None,
        time=mock.Mock(sleep=lambda _seconds: next(phases)),  # A third wait raises.
    )
    assert kinds(tmp_path) == [(1, "permanent"), (1, "permanent")]


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled", "ignore:TypedStorage is deprecated")
def test_export_a_model_without_its_class(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))
    model[2].weight = model[0].weight
    model(torch.randn(3, 2))
    train(tmp_path / "run", 1, entries={"model": model, "model_count": torch.ones(1)})
    run_recipe(recipe("Export a model without its class").replace("s3://bucket/run-7", "run"), Training())
    assert values_of(torch.load("model.pt")) == values_of(model.state_dict())
