"""A program for Ray Train gives the same results under Ray's `TorchTrainer` and under raylaunch's."""

from __future__ import annotations

import importlib
import json
import logging
import os
import re
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raylaunch
from tests.helpers.harness import eventually, nothing_is_left

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

RAYS = "ray.train.torch"
OURS = "raylaunch.train"


@pytest.fixture
def programs(two_nodes):
    """The module with the training functions. It is pickled by value, because Ray Train's workers can't import it."""
    import ray.cloudpickle

    from tests.frameworks.programs import for_ray_train

    ray.cloudpickle.register_pickle_by_value(for_ray_train)
    yield for_ray_train
    ray.cloudpickle.unregister_pickle_by_value(for_ray_train)


@pytest.fixture
def fit(two_nodes, tmp_path):
    """Run a function on two nodes. Each trainer has its own folder, which is the default `storage_path`."""
    from ray.train import FailureConfig, RunConfig, ScalingConfig

    def fit(module, function, config=None, *, max_failures=0, run_config=None, num_workers=2, **arguments):
        folder = tmp_path / module
        folder.mkdir(exist_ok=True)
        run_config = {"name": "run", "storage_path": str(folder), **(run_config or {})}
        trainer = importlib.import_module(module).TorchTrainer(
            function,
            train_loop_config={"folder": str(folder), **(config or {})},
            scaling_config=ScalingConfig(num_workers=num_workers, placement_strategy="SPREAD"),
            run_config=RunConfig(failure_config=FailureConfig(max_failures=max_failures), **run_config),
            **arguments,
        )
        return trainer.fit(log_dir=tmp_path / "runs") if module == OURS else trainer.fit()

    handler = signal.getsignal(signal.SIGINT)  # Ray Train replaces this handler.
    yield fit
    signal.signal(signal.SIGINT, handler)
    nothing_is_left(tmp_path / "runs")


def best_two():
    from ray.train import CheckpointConfig

    return {"checkpoint_config": CheckpointConfig(2, checkpoint_score_attribute="score", checkpoint_score_order="min")}


def summary(result):
    """Return everything that a result says, without the names of its checkpoints, which contain the time."""
    from ray.train import Result

    stored = Result.from_path(result.path, result.filesystem)
    return {
        "metrics": result.metrics,
        "best": [metrics for _, metrics in result.best_checkpoints],
        "table": result.metrics_dataframe.to_dict(),
        "stored": [metrics for _, metrics in stored.best_checkpoints],
        "is_latest_stored": stored.checkpoint.path == result.checkpoint.path,
    }


@pytest.mark.matrix
@pytest.mark.nightly
def test_both_trainers_keep_the_same_best_checkpoints_after_a_kill(fit, programs, tmp_path):
    results = {
        module: fit(module, programs.train, {"kill_at": 3}, max_failures=1, run_config=best_two())
        for module in (RAYS, OURS)
    }
    assert summary(results[OURS]) == summary(results[RAYS])
    assert [metrics["epoch"] for _, metrics in results[OURS].best_checkpoints] == [3, 1]
    assert results[OURS].return_value == 3  # The function returns the epoch at which it has resumed.
    assert len(list(Path(results[OURS].path).glob("checkpoint_2*"))) == 3

    (journal,) = tmp_path.glob("runs/run-*/latest/journal.jsonl")
    page = tmp_path / "report.html"
    subprocess.run([sys.executable, "-m", "raylaunch", "report", journal, "--output", page], check=True)
    assert "score" in page.read_text()


@pytest.mark.nightly
@pytest.mark.matrix
def test_each_trainer_continues_the_run_of_the_other(fit, programs, tmp_path):
    shared = {"storage_path": str(tmp_path / "shared"), **best_two()}
    fit(OURS, programs.train, {"epochs": 2}, run_config=shared)
    fit(RAYS, programs.train, {"epochs": 4}, run_config=shared)
    continued = fit(OURS, programs.train, run_config=shared)
    assert continued.return_value == 4
    assert summary(continued) == summary(fit(OURS, programs.train, run_config=best_two()))


@pytest.mark.nightly
@pytest.mark.matrix
def test_the_functions_in_a_worker_and_the_callbacks_see_the_same(fit, programs, tmp_path):
    seen = {}
    for module in (RAYS, OURS):
        calls = tmp_path / f"calls of {module}"
        run_config = {
            "callbacks": [programs.Recorder(calls)],
            "worker_runtime_env": {"env_vars": {"FROM_RUNTIME_ENV": "yes"}},
        }
        result = fit(module, programs.use_every_function, run_config=run_config)
        files = {file.name: json.loads(file.read_text()) for file in Path(result.checkpoint.path).iterdir()}
        # The test's nodes have one address, by which Ray Train counts nodes.
        for values in files.values():
            del values["node"], values["ranks"][1:]
        seen[module] = (files, calls.read_text(), summary(result))
    assert seen[OURS] == seen[RAYS]
    assert len(seen[OURS][0]) == 2


@pytest.mark.nightly
@pytest.mark.matrix
def test_max_failures_counts_each_failure_and_the_error_has_the_workers_exceptions(fit, programs, tmp_path):
    from ray.train import WorkerGroupError

    for module in (RAYS, OURS):
        calls = tmp_path / f"calls of {module}"
        with pytest.raises(WorkerGroupError, match="a bug in rank") as caught:
            fit(module, programs.always_fail, max_failures=2, run_config={"callbacks": [programs.Recorder(calls)]})
        assert (tmp_path / module / "attempts-0").read_text() == "xxx"
        assert calls.read_text().splitlines() == [f"{number} ['KeyError']" for number in (1, 2, 3)]
        failures = caught.value.worker_failures
        assert all(error.args == (f"a bug in rank {rank}",) for rank, error in failures.items())
    assert sorted(failures) == [0, 1]


@pytest.mark.nightly
def test_the_error_after_a_kill_names_the_dead_rank(fit, programs):
    from ray.train import WorkerGroupError

    with pytest.raises(WorkerGroupError) as caught:
        fit(OURS, programs.train, {"kill_at": 0})
    assert "SIGKILL" in str(caught.value.worker_failures[1])


@pytest.mark.nightly
def test_an_exception_that_pickle_cannot_copy_still_arrives(fit):
    from ray.train import WorkerGroupError

    class ShapeError(Exception):
        def __init__(self, expected, found):
            super().__init__(f"expected {expected}, found {found}")

    def train():
        raise ShapeError(1, 2)

    with pytest.raises(WorkerGroupError) as caught:
        fit(OURS, train, num_workers=1)
    assert "expected 1, found 2" in str(caught.value.worker_failures[0])
    assert str(caught.value).count("expected 1, found 2") == 1
    assert "raise ShapeError(1, 2)" in "".join(str(caught.value).splitlines()[-3:])


@pytest.mark.nightly
def test_an_unsupported_call_is_refused_without_a_restart(fit):
    import ray.train

    with pytest.raises(ray.train.WorkerGroupError, match="validation") as caught:
        fit(
            OURS,
            lambda: ray.train.report({}, ray.train.Checkpoint.from_directory("."), validation=True),
            max_failures=-1,
            num_workers=1,
        )
    assert isinstance(caught.value.worker_failures[0], raylaunch.ConfigError)


@pytest.mark.nightly
@pytest.mark.matrix
@pytest.mark.parametrize("locality", [True, False])
def test_datasets_are_split_or_whole_as_under_ray_train(fit, programs, monkeypatch, locality):
    import ray.data
    from ray.train import DataConfig

    datasets = {"train": ray.data.range(41), "validation": lambda: ray.data.range(20)}
    # Ray Train applies this setting even to the datasets that exist already.
    monkeypatch.setattr(ray.data.DataContext.get_current().execution_options, "preserve_order", True)
    config = DataConfig(datasets_to_split=["train"], enable_shard_locality=locality)
    rays, ours = (
        fit(module, programs.read_datasets, datasets=datasets, dataset_config=config).metrics for module in (RAYS, OURS)
    )
    assert len(set(ours.pop("train"))) == len(set(rays.pop("train"))) == 40
    assert ours == rays == {"shard": 20, "validation": list(range(20)), "preserves_order": True}


@pytest.mark.nightly
@pytest.mark.matrix
def test_a_subclass_of_the_data_config_splits_the_datasets(fit):
    import ray.data
    import ray.train

    class Uneven(ray.train.DataConfig):
        def __init__(self, index):
            super().__init__()
            self.index = index

        def configure(self, datasets, world_size, worker_handles, worker_node_ids, **_):
            return [{"train": part.iterator()} for part in datasets["train"].split_at_indices([self.index])]

    def count():
        return len(list(ray.train.get_dataset_shard("train").iter_rows()))

    assert fit(OURS, count, datasets={"train": ray.data.range(10)}, dataset_config=Uneven(3)).return_value == 3


@pytest.mark.nightly
@pytest.mark.parametrize("is_pair", [False, True])
def test_a_shard_resumes_at_the_right_row_inside_the_function(fit, is_pair):
    import ray.data
    import ray.train

    def train():
        with raylaunch.State({"rows": []}, overhead="every_step") as state:
            loader = state.loader(ray.train.get_dataset_shard("train"), global_batch_size=4, id_column="id")
            for _ in state.epochs(1):
                for index, batch in loader:
                    state["rows"] += batch["id"].tolist()
                    if (raylaunch.get_context().generation, index) == (1, 5):
                        os.kill(os.getpid(), signal.SIGKILL)
        return sorted(state["rows"])

    source = (ray.data.range(41), lambda rows: rows.map(lambda row: row)) if is_pair else ray.data.range(41)
    result = fit(OURS, train, datasets={"train": source}, num_workers=1, max_failures=1)
    assert result.return_value == list(range(41))


@pytest.mark.nightly
@pytest.mark.parametrize("num_workers", [0, 1])
def test_the_function_of_a_pair_applies_to_every_kind_of_dataset(fit, tmp_path, num_workers):
    import ray.data
    import ray.train

    def negate(rows):
        return rows.map(lambda row: {"id": -row["id"]})

    datasets = {
        "split": (ray.data.range(4), negate),
        "whole": (lambda: ray.data.range(4), negate),
        "returned": lambda: (ray.data.range(4), negate),
    }
    names = list(datasets)

    def read():
        for name in names:
            ids = sorted(int(row["id"]) for row in ray.train.get_dataset_shard(name).iter_rows())
            (tmp_path / name).write_text(str(ids))

    config = ray.train.DataConfig(datasets_to_split=["split"])
    fit(OURS, read, datasets=datasets, dataset_config=config, num_workers=num_workers)
    assert [(tmp_path / name).read_text() for name in names] == ["[-3, -2, -1, 0]"] * 3


@pytest.mark.nightly
@pytest.mark.parametrize("level", ["INFO", "WARNING"])
def test_the_console_shows_the_programs_log_and_some_of_its_metrics(fit, capfd, level):
    import ray.train

    def train():
        logging.getLogger("project").info("the training begins")
        for step in range(50):
            ray.train.report({"step": f"step {step}."})

    fit(OURS, train, num_workers=1, run_config={"logging_config": ray.train.LoggingConfig(log_level=level)})
    output = "".join(capfd.readouterr())
    assert output.count("the training begins") == 1
    shown = [step for step in range(50) if f"step {step}." in output]
    assert shown[:1] + shown[-1:] == ([0, 49] if level == "INFO" else [])
    assert len(shown) < 25


@pytest.mark.nightly
def test_a_long_wait_in_a_report_names_the_missing_rank(fit, caplog, tmp_path):
    import ray.train

    def train():
        if ray.train.get_context().get_world_rank() == 1:
            eventually((tmp_path / "named").exists, "the message")
        ray.train.report({})

    with ThreadPoolExecutor() as executor:
        result = executor.submit(fit, OURS, train)
        eventually(lambda: re.search(r"report.*ranks: 1\..*checkpoint=None", caplog.text), "the message")
        (tmp_path / "named").touch()
        result.result()


@pytest.mark.nightly
def test_a_second_process_group_gets_advice_for_a_trainer(fit):
    import ray.train
    import torch.distributed as dist

    with pytest.raises(ray.train.WorkerGroupError, match="TorchConfig") as caught:
        fit(OURS, lambda: dist.init_process_group("gloo"), num_workers=1)
    assert "backend=None" not in str(caught.value)


@pytest.mark.nightly
def test_rays_helpers_for_lightning_resume_with_the_same_results(fit, programs):
    rays, ours = (summary(fit(module, programs.train_with_lightning, max_failures=1)) for module in (RAYS, OURS))
    assert ours == rays
    assert [metrics["epoch"] for metrics in ours["best"]] == [0, 1, 2]


@pytest.mark.nightly
def test_rays_helpers_for_transformers_give_the_same_results(fit, programs):
    rays, ours = (fit(module, programs.train_with_transformers, run_config={"name": module}) for module in (RAYS, OURS))
    assert summary(ours) == summary(rays)
    assert Path(ours.checkpoint.path, "checkpoint", "model.safetensors").exists()


@pytest.mark.nightly
def test_a_sweep_of_tune_gets_the_metrics_and_the_checkpoints(programs, tmp_path):
    from ray import tune
    from ray.train import RunConfig, ScalingConfig
    from ray.tune.integration.ray_train import TuneReportCallback

    def trial(config):
        run_config = RunConfig(name=config["module"], storage_path=str(tmp_path), callbacks=[TuneReportCallback()])
        trainer_class = importlib.import_module(config["module"]).TorchTrainer
        scaling = ScalingConfig(num_workers=2)
        trainer_class(train, train_loop_config={"epochs": 3}, scaling_config=scaling, run_config=run_config).fit()

    train = programs.train
    handler = signal.getsignal(signal.SIGINT)
    rays, ours = tune.Tuner(
        trial,
        param_space={"module": tune.grid_search([RAYS, OURS])},
        tune_config=tune.TuneConfig(max_concurrent_trials=1),
        run_config=tune.RunConfig(storage_path=str(tmp_path / "sweep"), verbose=0),
    ).fit()
    signal.signal(signal.SIGINT, handler)
    assert list(ours.metrics_dataframe["loss"]) == list(rays.metrics_dataframe["loss"])
    assert ours.metrics["epoch"] == 2
    assert Path(ours.metrics["checkpoint_path"], "state.pt").exists()


@pytest.mark.nightly
def test_checkpoints_on_s3_are_the_same_after_a_kill(fit, programs, bucket):
    import pyarrow.fs

    filesystem = pyarrow.fs.S3FileSystem(
        access_key=bucket.env["AWS_ACCESS_KEY_ID"],
        secret_key=bucket.env["AWS_SECRET_ACCESS_KEY"],
        endpoint_override=bucket.endpoint,
        region="us-east-1",
    )
    storage = {"storage_path": bucket.name, "storage_filesystem": filesystem, **best_two()}
    rays, ours = (
        fit(module, programs.train, {"kill_at": 3}, max_failures=1, run_config={"name": module, **storage})
        for module in (RAYS, OURS)
    )
    assert summary(ours) == summary(rays)
    assert ours.return_value == 3


@pytest.mark.nightly
def test_neither_a_kill_nor_an_error_during_an_upload_costs_the_last_checkpoint(fit, programs):
    import ray.train

    def train(config):
        def upload_a_part(_checkpoint, name):
            Path(ray.train.get_context().get_storage().build_checkpoint_path_from_name(name)).mkdir(exist_ok=True)
            if is_first_time(config, "killed"):
                os.kill(os.getpid(), signal.SIGKILL)
            raise OSError("the storage has failed")

        if resumed := ray.train.get_checkpoint():
            assert sorted(os.listdir(resumed.path)) == ["0", "1"]
        if raylaunch.get_context().restart_count == 2:
            return "resumed" if resumed else "lost"
        rank = ray.train.get_context().get_world_rank()
        checkpoint = ray.train.Checkpoint.from_directory(tempfile.mkdtemp(dir=config["folder"]))
        Path(checkpoint.path, str(rank)).touch()
        if not resumed:
            ray.train.report({}, checkpoint=checkpoint)
        ray.train.report({}, checkpoint=checkpoint, checkpoint_upload_fn=upload_a_part if rank == 1 else None)

    is_first_time = programs.is_first_time
    retention = {"checkpoint_config": ray.train.CheckpointConfig(num_to_keep=1)}
    assert fit(OURS, train, max_failures=2, run_config=retention).return_value == "resumed"


@pytest.mark.nightly
def test_a_storage_path_that_a_node_cannot_see_is_refused_before_the_function_runs(fit, tmp_path):
    from ray.train import WorkerGroupError

    # Each process has its own /proc/self, so only the driver finds the directory that this path leads to.
    descriptor = os.open(tmp_path, os.O_RDONLY)
    private_descriptor = os.dup2(descriptor, 987)
    try:
        with pytest.raises(WorkerGroupError, match=r"storage_path.*can't see"):
            fit(OURS, (tmp_path / "ran").touch, max_failures=-1, run_config={"storage_path": "/proc/self/fd/987"})
    finally:
        os.close(descriptor)
        os.close(private_descriptor)
    assert not (tmp_path / "ran").exists()


@pytest.mark.nightly
def test_state_resumes_from_memory_inside_the_function(fit):
    import ray.train.torch
    import torch

    def train():
        context = raylaunch.get_context()
        model = ray.train.torch.prepare_model(torch.nn.Linear(1, 1))
        with raylaunch.State({"model": model}, overhead="every_step") as state:
            first_step = state.step
            for step in state.steps(20):
                if (context.generation, context.rank, step) == (1, 1, 10):
                    os.kill(os.getpid(), signal.SIGKILL)
                torch.distributed.barrier()
        return first_step

    assert fit(OURS, train, max_failures=1).return_value > 0


@pytest.mark.nightly
def test_an_elastic_run_continues_on_the_remaining_node(changing_nodes, tmp_path):
    import ray.train

    from raylaunch.train import TorchTrainer

    def train():
        context = ray.train.get_context()
        if checkpoint := ray.train.get_checkpoint():
            return context.get_world_size(), os.listdir(checkpoint.path)
        Path("weights").touch()
        ray.train.report({}, checkpoint=ray.train.Checkpoint.from_directory("."))
        (tmp_path / "reported").touch()
        signal.pause()

    trainer = TorchTrainer(
        train,
        scaling_config=ray.train.ScalingConfig(num_workers=(1, 2), resources_per_worker={"CPU": 2}),
        run_config=ray.train.RunConfig(storage_path=str(tmp_path), failure_config=ray.train.FailureConfig(1)),
    )
    with ThreadPoolExecutor() as executor:
        result = executor.submit(trainer.fit, spares=0, timeouts=raylaunch.Timeouts(last_call=60))
        eventually(lambda: result.done() or (tmp_path / "reported").exists(), "the first checkpoint")
        changing_nodes.kill_node(changing_nodes.nodes[1])
        assert result.result().return_value == (1, ["weights"])
