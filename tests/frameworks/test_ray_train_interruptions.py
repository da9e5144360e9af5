"""Under `raylaunch.train`, uploads run in the background, and the program saves before a preemption."""

from __future__ import annotations

import os
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raylaunch
from tests.helpers.harness import cli, eventually

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.fixture
def start_fit(tmp_path):
    """Return a function that starts a trainer with one rank on each of two nodes, and returns a future."""
    from ray.train import FailureConfig, RunConfig, ScalingConfig

    from raylaunch.train import TorchTrainer

    def start_fit(function, **limits):
        trainer = TorchTrainer(
            function,
            scaling_config=ScalingConfig(num_workers=(1, 2), resources_per_worker={"CPU": 2}),
            run_config=RunConfig(name="run", storage_path=str(tmp_path), failure_config=FailureConfig(**limits)),
        )
        return executor.submit(trainer.fit, spares=0, run_id="fit", timeouts=raylaunch.Timeouts(last_call=60))

    with ThreadPoolExecutor() as executor:
        yield start_fit


def report(folder, step, *, during_upload=lambda: None):
    """Report a checkpoint of the last rank asynchronously. The other rank makes an ordinary report without files."""
    import ray.train

    context = ray.train.get_context()

    def upload(checkpoint, name):
        stored = context.get_storage().persist_current_checkpoint(checkpoint, name)
        during_upload()
        return stored

    if context.get_world_rank() < context.get_world_size() - 1:
        ray.train.report({"step": step})
        return
    directory = tempfile.mkdtemp(dir=folder)
    Path(directory, "step").write_text(str(step))
    ray.train.report(
        {"step": step},
        checkpoint=ray.train.Checkpoint.from_directory(directory),
        checkpoint_upload_mode=ray.train.CheckpointUploadMode.ASYNC,
        checkpoint_upload_fn=upload,
    )


def resumed_step():
    import ray.train

    checkpoint = ray.train.get_checkpoint()
    return checkpoint and int(Path(checkpoint.path, "step").read_text())


def listed_steps(result):
    return [metrics["step"] for _, metrics in result.best_checkpoints]


def wait_for(path):
    eventually(path.exists, path.name)


@pytest.mark.nightly
@pytest.mark.matrix
def test_training_continues_during_the_uploads_and_fit_waits_for_them(two_nodes, start_fit, tmp_path):
    import ray.train.collective

    def train():
        report(tmp_path, 1, during_upload=lambda: wait_for(tmp_path / "trained"))
        ray.train.report({"loss": 0.5})
        report(tmp_path, 2)
        assert resumed_step() is None
        ray.train.collective.barrier()
        (tmp_path / "trained").touch()

    assert listed_steps(start_fit(train).result()) == [1, 2]


@pytest.mark.nightly
def test_the_error_of_the_last_upload_fails_the_run(two_nodes, start_fit, tmp_path):
    import ray.train

    with pytest.raises(ray.train.WorkerGroupError, match="ZeroDivisionError"):
        start_fit(lambda: report(tmp_path, 1, during_upload=lambda: 1 / 0)).result()


@pytest.mark.nightly
def test_a_kill_and_a_lost_node_during_an_upload_leave_the_previous_checkpoint(changing_nodes, start_fit, tmp_path):
    def stall():
        (tmp_path / "uploading").touch()
        wait_for(tmp_path / "never")

    def train():
        generation = raylaunch.get_context().generation
        assert resumed_step() == (generation - 1 or None)
        report(tmp_path, generation)
        if generation == 1:
            report(tmp_path, -1, during_upload=lambda: os.kill(os.getpid(), signal.SIGKILL))
        elif generation == 2:
            report(tmp_path, -2, during_upload=stall)

    future = start_fit(train, max_failures=2)
    wait_for(tmp_path / "uploading")
    changing_nodes.kill_node(changing_nodes.nodes[1])
    assert listed_steps(future.result()) == [1, 2, 3]


def train_until_preempted(folder):
    """Follow Ray's recipe. The function writes no periodic checkpoints, and can save only after an accumulation."""
    import ray.train

    if resumed_step() is not None:
        return ray.train.get_context().get_world_size()
    has_saved = False
    for step in range(10**9):
        info = ray.train.get_preemption_info()
        (folder / "training").touch()
        if info is not None and not has_saved and step % 8 == 0:
            (folder / "nodes").write_text(" ".join(info.preempted_node_ids))
            report(folder, step)
            has_saved = True


@pytest.mark.parametrize("limit", [1, pytest.param(0, marks=pytest.mark.nightly)])
def test_rays_recipe_saves_before_a_preemption_which_has_its_own_limit(changing_nodes, start_fit, tmp_path, limit):
    import ray.train

    future = start_fit(lambda: train_until_preempted(tmp_path), max_preemption_failures=limit)
    wait_for(tmp_path / "training")
    node = changing_nodes.nodes[1]
    changing_nodes.drain_node(node, deadline_seconds=600)
    if limit:
        assert future.result().return_value == 1
    else:
        assert isinstance(future.exception(), ray.train.PreemptionError)
    assert (tmp_path / "nodes").read_text() == node.node_id


@pytest.mark.nightly
def test_a_stop_is_no_preemption(two_nodes, start_fit, tmp_path):
    future = start_fit(lambda: train_until_preempted(tmp_path))
    wait_for(tmp_path / "training")
    cli(two_nodes, "stop", "fit").communicate()
    assert isinstance(future.exception(), raylaunch.RunStoppedError)
    assert not (tmp_path / "nodes").exists()


@pytest.mark.nightly
def test_a_program_that_stops_asking_after_its_save_shrinks_and_grows(changing_nodes, start_fit, tmp_path):
    import ray.train

    def train():
        generation = raylaunch.get_context().generation
        has_saved = False
        while generation < 3:
            (tmp_path / f"training-{generation}").touch()
            if not has_saved and ray.train.get_preemption_info() is not None:
                report(tmp_path, generation)
                has_saved = True
            else:
                ray.train.report({"loss": 1})
        return ray.train.get_context().get_world_size()

    future = start_fit(train, max_preemption_failures=1)
    wait_for(tmp_path / "training-1")
    changing_nodes.drain_node(changing_nodes.nodes[1], deadline_seconds=600)
    wait_for(tmp_path / "training-2")
    changing_nodes.add_node()
    assert future.result().return_value == 2
    assert listed_steps(future.result()) == [1]


@pytest.mark.nightly
def test_growth_lets_a_program_save_the_epoch_after_which_it_asks(two_nodes):
    from raylaunch.train._preemption import Preemptions, RankNotice

    notices = [RankNotice(notice=raylaunch._client.Notice(number=1, deadline=None, should_exit=True))]
    preemptions = Preemptions(limit=-1)
    preemptions.begin_generation([two_nodes.nodes[0].node_id], restart_count=0)
    assert preemptions.answer(notices) == (None, False)
    assert preemptions.record_report(notices, has_checkpoint=True)


def test_a_sigterm_preempts_all_nodes_and_the_ranks_exit_after_their_checkpoint():
    from raylaunch.train._preemption import Preemptions, RankNotice

    notice = raylaunch._client.Notice(number=1, deadline=None, should_exit=True)
    notices = [RankNotice(notice=notice, is_terminating=True)] * 2
    preemptions = Preemptions(limit=-1)
    preemptions.begin_generation(["a", "b"], restart_count=0)
    info, should_exit = preemptions.answer(notices)
    assert (info.preempted_ranks, should_exit) == ([0, 1], False)
    assert not preemptions.record_report(notices, has_checkpoint=False)
    assert preemptions.record_report(notices, has_checkpoint=True)


@pytest.mark.nightly
def test_a_function_that_returns_during_a_preemption_has_finished(changing_nodes, start_fit, tmp_path):
    import ray.train

    def is_asked_to_exit():
        notice = raylaunch._client.Client().peek_notice()
        return notice is not None and notice.should_exit

    def train():
        if raylaunch.get_context().generation == 1:
            ray.train.get_preemption_info()
            (tmp_path / "training").touch()
            eventually(is_asked_to_exit, "the request to exit")
        return ray.train.get_preemption_info() is not None

    future = start_fit(train)
    wait_for(tmp_path / "training")
    changing_nodes.drain_node(changing_nodes.nodes[1], deadline_seconds=600)
    assert future.result().return_value is True
