"""`train` of the integration for Transformers, against plain `trainer.train()`.

The ranks are real processes with real snapshots, but there is no Ray. They are forks of one process that has imported
Transformers, so a generation costs a fraction of a second.
"""

from __future__ import annotations

import collections
import gc
import importlib
import importlib.util
import os
import shutil
from pathlib import Path

import pytest
import torch

from raylaunch._internal.core.coordinator.run import Run
from raylaunch._internal.core.node.cleanup_directories import clean_directory
from raylaunch._internal.core.protocol.events import StateAction
from raylaunch._internal.failures.errors import StateError
from tests.helpers import trainings

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]
matrix = pytest.mark.matrix

BY_STEPS = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "logging_strategy": "epoch"}
BEST = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "save_total_limit": 1}
#: The ranks would start their workers by a forkserver, and these workers wouldn't notice the end of their rank.
WORKERS = {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "fork"}
FSDP2 = {"fsdp": True, "fsdp_config": {"cpu_ram_efficient_loading": True}}
#: The event at which a step fails in its middle. Its number is that of the finished steps.
IN_STEP = "on_optimizer_step"
#: Accelerate imports DeepSpeed if it is installed.
FORKSERVER_IMPORTS = ("transformers.models.gpt2.modeling_gpt2", "raylaunch.integrations.transformers", "deepspeed")


def scenario(*args, **kwargs):
    """Run a training run in a rank. The test's own process doesn't import Transformers."""
    gc.freeze()  # Trainer collects garbage, which would copy all pages of the fork.
    return importlib.import_module("tests.frameworks.programs.trainer_scenarios").run(*args, **kwargs)


def run(cluster, ranks: str, name: str, **arguments):
    """Run one generation in the folder `name`, and return rank 0's result."""
    results = cluster.run(ranks, scenario, cluster.folder / name, **arguments)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results[0]


def run_through(cluster, ranks: str, failures: list, **arguments):
    """Run one generation for each failure, and return the result of the next generation."""
    for _ in failures:
        assert run(cluster, ranks, "line", failures=failures, **arguments) is None
    return run(cluster, ranks, "line", failures=failures, **arguments)


def begin_another_run(cluster) -> None:
    cluster.lose("".join(cluster.nodes))
    cluster.generation = 0
    for file in cluster.folder.glob("store-*"):
        file.unlink()


def assert_same(result: dict, expected: dict) -> None:
    assert result["train_loss"] == pytest.approx(expected["train_loss"])
    assert len(result["log"]) == len(expected["log"])
    for entry, expected_entry in zip(result["log"], expected["log"], strict=True):
        assert entry == pytest.approx(expected_entry)
    for key in expected.keys() - {"steps", "train_loss", "log"}:
        assert result[key] == expected[key], key


def samples_by_step(folder: Path) -> dict[int, set[int]]:
    steps = collections.defaultdict(set)
    for line in (folder / "samples").read_text().splitlines():
        step, sample = map(int, line.split())
        steps[step].add(sample)
    return steps


@matrix
def test_failures_everywhere_change_nothing(cluster):
    """An epoch has three steps, of which the last is short."""
    arguments = {"gradient_accumulation_steps": 2, "num_train_epochs": 3, "eval_on_start": True, **BY_STEPS, **BEST}
    arguments |= {"patience": 9, "include_num_input_tokens_seen": "all", "logging_steps": 4}
    failures = [(IN_STEP, 0), (IN_STEP, 2), (IN_STEP, 3), ("on_prediction_step", 6), ("on_save", 8), (IN_STEP, 8)]
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    result = run_through(cluster, "ab", failures, **arguments)

    assert result["steps"] == [8]
    assert_same(result, expected)
    assert [message for message in cluster.messages if "continuing from" not in message] == []
    rerun = run(cluster, "ab", "line", agents=False, **arguments)
    assert rerun["steps"] == []
    assert_same(rerun, expected)


@matrix
def test_resume_trainer_enters_a_subclass_once(cluster):
    expected = run(cluster, "a", "plain", plain=True, kind="own_train")
    arguments = {"kind": "own_train", "resume_trainer": True}
    result = run_through(cluster, "a", [(IN_STEP, 4)], plain=True, **arguments)

    assert result["steps"][0] > 0
    assert_same(result, expected)
    assert_same(run(cluster, "a", "calls-our-train", **arguments), expected)
    assert [path.name for path in cluster.folder.glob("calls-our-train/out/*")] == ["_raylaunch"]
    assert StateAction.REQUESTED_CLEANUP not in [event.action for event in cluster.events]


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_resume_trainer_continues_a_failed_run_but_not_a_successful_run(cluster, kind):
    arguments = {"kind": kind, "plain": True, "resume_trainer": True, "max_steps": 5, **BY_STEPS}
    assert run(cluster, "a", "line", failures=[("on_train_end", 5)], **arguments) is None
    begin_another_run(cluster)
    assert run(cluster, "a", "line", **arguments)["steps"] == []
    assert any("already complete" in message for message in cluster.messages)

    (event,) = (event for event in cluster.events if event.action is StateAction.REQUESTED_CLEANUP)
    clean_directory(event.cleanup_directory())
    assert {path.name for path in cluster.folder.glob("line/out/*")} == {f"checkpoint-{step}" for step in (2, 4, 5)}
    begin_another_run(cluster)
    # The restart must ignore the first training's checkpoint-5, too.
    arguments |= {"resume": False, "failures": [(IN_STEP, 2)]}
    assert run(cluster, "a", "line", **arguments) is None
    assert run(cluster, "a", "line", **arguments)["steps"] == [2, 3, 4]


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_a_new_run_goes_back_to_a_checkpoint_and_then_keeps_its_progress(cluster, kind):
    arguments = {"kind": kind, "max_steps": 8, "options": {"save_interval_seconds": 0}, **BY_STEPS}
    output_dir = cluster.folder / "line" / "out"
    run(cluster, "a", "line", **arguments)
    arguments["resume"] = str(output_dir / "checkpoint-2")
    begin_another_run(cluster)
    assert run(cluster, "a", "line", failures=[(IN_STEP, 3)], **arguments) is None
    assert run(cluster, "a", "line", leave_at=5, **arguments)["steps"] == [3, 4]
    assert saved_steps(output_dir) == [2, 4, 5, 6, 8]
    begin_another_run(cluster)
    assert run(cluster, "a", "line", **arguments)["steps"] == [5, 6, 7]


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_the_latest_checkpoint_wins_once_even_if_each_run_copies_it(cluster, kind):
    arguments = {"kind": kind, "max_steps": 4, **BY_STEPS}
    checkpoint = cluster.folder / "line/out/checkpoint-2"
    assert run(cluster, "a", "line", notice_at=2, **arguments) == {"left_at": 3}
    begin_another_run(cluster)
    first_copy = shutil.copytree(checkpoint, cluster.folder / "first copy")
    assert run(cluster, "a", "line", resume=str(first_copy), notice_at=2, **arguments) == {"left_at": 3}
    assert any("will now be deleted" in message for message in cluster.messages)
    begin_another_run(cluster)
    copy = shutil.copytree(checkpoint, cluster.folder / "staged")
    assert run(cluster, "a", "line", resume=str(copy), **arguments)["steps"] == [3]


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_the_path_of_the_last_checkpoint_keeps_the_progress_of_two_ranks(cluster, kind):
    arguments = {"kind": kind, "max_steps": 4, **BY_STEPS}
    left_at = run(cluster, "ab", "line", notice_at=1, **arguments)["left_at"]
    begin_another_run(cluster)
    result = run(cluster, "ab", "line", resume=str(cluster.folder / "line/out/checkpoint-2"), **arguments)
    assert result["steps"] == list(range(left_at, 4))


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_resume_trainer_takes_over_the_copy_of_a_skipped_fold(cluster, kind):
    def folds(folder, *names):
        for name in names:
            scenario(folder / name, kind=kind, plain=True, resume_trainer=True, max_steps=1)

    assert cluster.run("a", folds, cluster.folder, "first", "second") == [None]
    begin_another_run(cluster)
    cluster.events.clear()
    assert cluster.run("a", folds, cluster.folder, "second") == [None]
    for event in cluster.events:
        if event.action is StateAction.REQUESTED_CLEANUP:
            clean_directory(event.cleanup_directory())
    assert list(cluster.folder.glob("*/out/_raylaunch*")) == []


@pytest.mark.parametrize(("kind", "name"), [("", "_raylaunch"), ("own_loading", "_raylaunch-fallback")])
def test_resume_trainer_refuses_a_finished_copy_with_other_data(cluster, kind, name):
    arguments = {"kind": kind, "plain": True, "resume_trainer": True, "max_steps": 1, "save_strategy": "epoch"}
    run(cluster, "a", "line", **arguments)
    arguments["corrects_label"] = True
    with pytest.raises(StateError, match="after the restart"):
        run(cluster, "a", "line", **arguments)
    begin_another_run(cluster)
    with pytest.raises(StateError, match=f"out/{name},"):
        run(cluster, "a", "line", **arguments)

    shutil.rmtree(cluster.folder / "line" / "out" / name)
    begin_another_run(cluster)
    assert run(cluster, "a", "line", **arguments)["steps"] == [0]


@pytest.mark.parametrize(
    "kind",
    ["shrinking", "own_loader", "own_loader_and_model_init"],
)
def test_a_program_that_changes_its_data_trains_as_without_raylaunch(cluster, kind):
    expected = run(cluster, "a", "plain", plain=True, kind=kind, length=8)
    assert run(cluster, "a", "line", kind=kind, length=8)["weights"] == expected["weights"]


def test_ignore_data_skip_applies_to_the_users_checkpoint_but_not_to_restarts(cluster):
    run(cluster, "a", "first", plain=True, length=8, leave_at=2)
    arguments = {"length": 8, "ignore_data_skip": True, "resume": str(cluster.folder / "first/out/checkpoint-2")}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    result = run_through(cluster, "a", [(IN_STEP, 2), (IN_STEP, 4), (IN_STEP, 7)], **arguments)
    assert result["steps"] == [7]
    assert result["weights"] == expected["weights"]


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({"train_sampling_strategy": "group_by_length", "ignore_data_skip": True}, id="by-length"),
        pytest.param({"kind": "own_generator_loading"}, id="own-generator-loading"),
        pytest.param({"kind": "scaler", "max_steps": 8}, id="scaler"),
        pytest.param({"kind": "model_init", "bf16": True, "neftune_noise_alpha": 1.0}, id="model_init-bf16"),
        pytest.param(
            {
                "lr_scheduler_type": "reduce_lr_on_plateau",
                "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.5},
                **BY_EPOCH,
                **BEST,
            },
            id="plateau",
        ),
        pytest.param(WORKERS, id="workers"),
        pytest.param(
            {
                **WORKERS,
                "dataloader_persistent_workers": True,
                "train_sampling_strategy": "group_by_length",
                **BY_STEPS,
            },
            id="persistent-workers",
        ),
        pytest.param({"torch_compile": True, "torch_compile_backend": "eager"}, id="compile"),
        pytest.param({"restore_callback_states_from_checkpoint": True, "resume": True, **BY_STEPS}, id="own-resume"),
        pytest.param({"kind": "sft"}, id="sft-lora", marks=matrix),
    ],
)
def test_options_resume_exactly(cluster, arguments):
    arguments = {"gradient_accumulation_steps": 2, **arguments}
    expected = run(cluster, "a", "plain", plain=True, **{**arguments, "resume": None})
    result = run_through(cluster, "a", [(IN_STEP, 2), ("on_epoch_end", 5), (IN_STEP, 7)], **arguments)
    assert result["steps"][0] == 7
    assert_same(result, expected)
    assert [message for message in cluster.messages if "continuing from" not in message] == []


def test_early_stopping_holds_in_later_runs_of_the_fallback(cluster):
    arguments = {"kind": "own_loading", "patience": 1, **BY_STEPS, "save_steps": 9, "metric_for_best_model": "loss"}
    expected = run(cluster, "a", "line", **arguments)
    begin_another_run(cluster)
    result = run(cluster, "a", "line", **arguments)
    assert result["steps"] == []
    assert result["weights"] == expected["weights"]


def test_early_stopping_holds_in_later_runs(cluster):
    arguments = {"patience": 2, **BY_STEPS, **BEST}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    assert expected["counts"][0] == 6
    assert_same(run_through(cluster, "a", [(IN_STEP, 5), ("on_train_end", 6)], **arguments), expected)
    begin_another_run(cluster)
    assert_same(run(cluster, "a", "line", agents=False, **arguments), expected)


@pytest.mark.parametrize(
    ("kind", "event", "step"),
    [
        ("", "on_evaluate", 2),
        ("own_loading", "on_save", 2),
        ("own_loading", "on_step_end", 1),
    ],
)
def test_another_stop_holds_after_a_failure_but_not_in_a_later_run(cluster, kind, event, step):
    arguments = {"kind": kind, "max_steps": 4, "patience": 9, **BY_STEPS, **BEST}
    assert run_through(cluster, "a", [("on_train_end", step)], stop_event=event, **arguments)["steps"] == []
    begin_another_run(cluster)
    assert run(cluster, "a", "line", **arguments)["steps"] == list(range(step, 4))


@pytest.mark.parametrize("kind", ["", "own_loading"])
def test_a_stop_between_the_batches_of_a_step_keeps_the_earlier_steps(cluster, kind):
    arguments = {"kind": kind, "max_steps": 3, "gradient_accumulation_steps": 2, "dropout": 0.0}
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    run(cluster, "ab", "line", stop_event="on_step_begin", **arguments)
    begin_another_run(cluster)
    result = run(cluster, "ab", "line", agents=False, **arguments)
    assert result["steps"] == [1, 2]
    assert result["weights"] == expected["weights"]


@pytest.mark.parametrize(("kind", "name"), [("", "first"), ("", "second"), ("own_loading", "second")])
def test_a_requested_checkpoint_continues_with_a_larger_batch(cluster, kind, name):
    run(cluster, "a", "first", kind=kind, max_steps=6, leave_at=2)
    checkpoint = str(cluster.folder / "first" / "out" / "checkpoint-2")
    arguments = {"kind": kind, "max_steps": 6, "resume": checkpoint, "per_device_train_batch_size": 4}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    begin_another_run(cluster)
    assert run(cluster, "a", name, failures=[(IN_STEP, 4)], **arguments) is None
    assert run(cluster, "a", name, **arguments)["weights"] == expected["weights"]


@pytest.mark.skipif(importlib.util.find_spec("bitsandbytes") is None, reason="needs bitsandbytes")
def test_qlora_resumes_exactly_under_ddp(cluster):
    arguments = {"kind": "qlora", "max_steps": 4, "optim": "paged_adamw_8bit", **BY_STEPS}
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    result = run_through(cluster, "ab", [(IN_STEP, 3)], **arguments)
    assert result["steps"] == [3]
    assert_same(result, expected)
    assert [message for message in cluster.messages if "continuing from" not in message] == []
    begin_another_run(cluster)
    assert run(cluster, "ab", "line", **arguments)["weights"] == expected["weights"]


def test_a_failure_after_the_last_step_repeats_nothing(cluster):
    expected = run(cluster, "a", "plain", plain=True, max_steps=4)
    result = run_through(cluster, "a", [("on_train_end", 4)], max_steps=4)
    assert result["steps"] == []
    assert_same(result, expected)
    (advice,) = (message for message in cluster.messages if "already complete" in message)
    assert "max_steps" in advice


@pytest.mark.parametrize("first_steps", [5, 7])
def test_a_later_run_trains_longer(cluster, first_steps):
    arguments = {"gradient_accumulation_steps": 2, "lr_scheduler_type": "constant"}
    expected = run(cluster, "a", "plain", plain=True, max_steps=12, **arguments)
    run(cluster, "a", "line", max_steps=first_steps, **arguments)
    result = run(cluster, "a", "line", max_steps=12, agents=False, **arguments)
    assert result["steps"] == list(range(first_steps, 12))
    assert samples_by_step(cluster.folder / "line") == samples_by_step(cluster.folder / "plain")
    assert result["weights"] == expected["weights"]


def test_a_second_call_is_a_training_of_its_own(cluster):
    expected = run(cluster, "a", "plain", plain=True, calls=2, num_train_epochs=1)
    assert_same(run(cluster, "a", "line", calls=2, num_train_epochs=1), expected)
    shutil.rmtree(cluster.folder / "line" / "out" / "_raylaunch-2")
    result = run(cluster, "a", "line", calls=2, num_train_epochs=1, agents=False)
    assert len(result["steps"]) == 9
    assert_same(result, expected)


@pytest.mark.parametrize(
    ("first", "second", "arguments"),
    [
        pytest.param("ab", "a", {"length": 21}, id="padded", marks=matrix),
        pytest.param("ab", "a", {"length": 19, "dataloader_drop_last": True}, id="drop_last"),
        pytest.param(
            "a",
            "ab",
            {"length": 24, "train_sampling_strategy": "group_by_length", "num_train_epochs": 1},
            id="by-length",
        ),
    ],
)
def test_another_world_size_has_the_same_steps(cluster, first, second, arguments):
    arguments = {"gradient_accumulation_steps": 2, "dropout": 0.0, "optim": "sgd", **arguments}
    expected = run(cluster, first, "plain", plain=True, **arguments)
    assert run(cluster, first, "line", failures=[(IN_STEP, 1)], **arguments) is None
    result = run(cluster, second, "line", **arguments)

    assert result["steps"][0] == 1
    assert result["counts"] == expected["counts"]
    assert samples_by_step(cluster.folder / "line") == samples_by_step(cluster.folder / "plain")
    assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)


@matrix
def test_auto_find_batch_size_keeps_the_global_batch(cluster):
    arguments = {"per_device_train_batch_size": 6, "length": 36, "dropout": 0.0, "optim": "sgd"}
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    arguments["auto_find_batch_size"] = True
    assert run(cluster, "ab", "line", failures=[(IN_STEP, 2)], **arguments) is None
    for size in (6, 3):
        with pytest.raises(torch.OutOfMemoryError):
            run(cluster, "ab", "line", fitting_samples=2, **arguments)
        assert {event.micro_batch_size for event in cluster.events} == {0, size}
    result = run(cluster, "ab", "line", fitting_samples=2, **arguments)

    assert (result["steps"][0], result["counts"]) == (2, expected["counts"])
    assert samples_by_step(cluster.folder / "line") == samples_by_step(cluster.folder / "plain")
    assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)
    assert result["train_loss"] == pytest.approx(expected["train_loss"])
    assert [message for message in cluster.messages if "continuing from" not in message] == []


def test_without_the_launcher_trainer_finds_the_batch_size_itself(cluster):
    result = run(cluster, "a", "line", auto_find_batch_size=True, fitting_samples=1, agents=False)
    assert result["counts"][0] == 36


@pytest.mark.parametrize("kind", [{}, {"kind": "own_loading"}], ids=["state", "fallback"])
def test_counts_that_follow_the_world_size_keep_their_first_values(cluster, kind):
    def arguments(size):
        counts = {"max_steps": 8 // size, "warmup_steps": 4 // size, "logging_steps": 2 // size}
        return {"gradient_accumulation_steps": 2, "save_strategy": "steps", "save_steps": 1, **counts, **kind}

    def rates(result):
        return [(entry["step"], entry["learning_rate"]) for entry in result["log"][:-1]]

    expected = run(cluster, "a", "plain", plain=True, **arguments(1))
    assert run(cluster, "a", "line", failures=[(IN_STEP, 2)], **arguments(1)) is None
    assert run(cluster, "ab", "line", failures=[(IN_STEP, 5)], **arguments(2)) is None
    begin_another_run(cluster)
    result = run(cluster, "ab", "line", resume=True, **arguments(2))
    assert result["steps"][-1] == 7
    assert rates(result) == rates(expected)


def test_growth_keeps_the_steps_of_an_epoch_that_drops_its_last_batch(cluster):
    arguments = {"gradient_accumulation_steps": 2, "length": 19, "dataloader_drop_last": True}
    assert run(cluster, "a", "line", failures=[(IN_STEP, 1)], **arguments) is None
    assert run(cluster, "ab", "line", **arguments)["counts"][:2] == (10, 10)
    assert any("last step" in message for message in cluster.messages)


@pytest.mark.parametrize("plain", [False, True])
def test_half_an_epoch_on_two_ranks_and_half_on_one(cluster, plain):
    """Plain Trainer takes 50 samples for this epoch of 40, and a schedule of 20 steps."""
    arguments = {"length": 40, "num_train_epochs": 1, "agents": False}
    run(cluster, "ab", "line", leave_at=5, plain=plain, **arguments)
    begin_another_run(cluster)
    result = run(cluster, "a", "line", resume=True, **arguments)

    assert result["counts"][:2] == (10, 10)
    lines = (cluster.folder / "line" / "samples").read_text().splitlines()
    assert sorted(int(line.split()[1]) for line in lines) == list(range(40))


def test_other_sizes_and_batches_are_refused_or_reported(cluster):
    cluster.elastic = True
    with pytest.raises(StateError, match=r"shrank to 2 ranks.*world_sizes=\(1, 3\) or --world-sizes 1,3"):
        run(cluster, "a", "line", gradient_accumulation_steps=3)
    assert not (cluster.folder / "line" / "samples").exists()

    cluster.elastic = False
    begin_another_run(cluster)
    assert run(cluster, "a", "line", failures=[(IN_STEP, 2)], gradient_accumulation_steps=3) is None
    with pytest.raises(StateError, match="2 ranks"):
        run(cluster, "ab", "line", gradient_accumulation_steps=3)
    with pytest.raises(StateError, match="per_device_train_batch_size=2"):
        run(cluster, "a", "line", per_device_train_batch_size=4)
    assert run(cluster, "a", "line", per_device_train_batch_size=3)["counts"][:2] == (6, 6)
    assert any("keeps its 6 samples" in message for message in cluster.messages)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_a_new_run_refuses_another_global_batch(cluster, kind):
    arguments = {"kind": kind, "max_steps": 2, "gradient_accumulation_steps": 2, **BY_STEPS}
    expected = run(cluster, "a", "line", **arguments)
    arguments["gradient_accumulation_steps"] = 4
    begin_another_run(cluster)
    with pytest.raises(StateError, match="4 samples in a step, but the program asks for 8"):
        run(cluster, "a", "line", **arguments)
    begin_another_run(cluster)
    result = run(cluster, "a", "line", options={"hyperparameter_policy": "saved"}, **arguments)
    assert result["weights"] == expected["weights"]


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_a_named_checkpoint_at_max_steps_continues_as_without_raylaunch(cluster, kind):
    arguments = {"kind": kind, "max_steps": 2, "lr_scheduler_type": "constant", **BY_STEPS}
    run(cluster, "a", "first", plain=True, **arguments)
    arguments["resume"] = str(cluster.folder / "first/out/checkpoint-2")
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    begin_another_run(cluster)
    result = run(cluster, "a", "line", **arguments)
    assert (result["steps"], result["weights"]) == (expected["steps"], expected["weights"])
    assert run(cluster, "a", "line", **arguments)["weights"] == expected["weights"]


@pytest.mark.parametrize("step", [4, 9])
def test_the_users_checkpoint_is_the_starting_point(cluster, step):
    expected = run(cluster, "a", "plain", plain=True, save_strategy="steps", save_steps=step)
    checkpoint = cluster.folder / "plain" / "out" / f"checkpoint-{step}"
    with pytest.raises(StateError, match="resume_from_checkpoint"):
        run(cluster, "a", "line", resume=f"{checkpoint}0")
    result = run_through(cluster, "a", [(IN_STEP, step)], resume=str(checkpoint))
    assert result["steps"][0] == step
    assert result["weights"] == expected["weights"]


def test_with_a_damaged_checkpoint_the_advice_works(cluster):
    arguments = {"kind": "large", "agents": False}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    assert run(cluster, "a", "line", leave_at=4, **arguments)
    begin_another_run(cluster)
    assert run(cluster, "a", "line", **arguments)
    newest = max(
        (cluster.folder / "line" / "out" / "_raylaunch").glob("*/*.distcp"), key=lambda file: file.stat().st_mtime
    )
    data = bytearray(newest.read_bytes())
    data[len(data) // 2] ^= 1
    newest.write_bytes(data)

    with pytest.raises(StateError, match="after step 4"):
        run(cluster, "a", "line", **arguments)
    shutil.rmtree(newest.parent)
    result = run(cluster, "a", "line", **arguments)
    assert result["steps"][0] == 4
    assert result["weights"] == expected["weights"]


@pytest.mark.parametrize(
    "kind",
    [
        "late_seed",
        "late_model_init",
        "random_loader",
        "random_stream",
    ],
)
def test_the_loader_gets_the_random_numbers_that_trainer_would_give_it(cluster, kind):
    expected = run(cluster, "a", "plain", plain=True, kind=kind, max_steps=4)
    failures = [] if kind == "random_stream" else [(IN_STEP, 2)]
    result = run_through(cluster, "a", failures, kind=kind, max_steps=4)
    assert result["weights"] == expected["weights"]


def test_an_unusable_output_dir_costs_only_the_checkpoints(cluster):
    (cluster.folder / "line" / "out").mkdir(parents=True)
    (cluster.folder / "line" / "out" / "_raylaunch").touch()
    result = run_through(cluster, "a", [(IN_STEP, 4)])
    assert result["steps"][0] == 4
    assert any("a checkpoint has failed" in message for message in cluster.messages)


def test_the_fallback_trains_on_if_one_rank_cannot_save(cluster):
    result = run(
        cluster, "ab", "line", kind="unwritable_optimizer", max_steps=3, options={"save_interval_seconds": 1e-9}
    )
    assert result["steps"] == [0, 1, 2]
    assert list((cluster.folder / "line" / "out").glob("_raylaunch-fallback/checkpoint-*")) == []
    assert any("the disk is full" in message for message in cluster.messages)


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({"kind": "stream", "length": 60}, id="iterable", marks=matrix),
        pytest.param({"kind": "missing_name"}, id="missing-name"),
        pytest.param({"kind": "own_loading"}, id="own-loading"),
    ],
)
def test_the_fallback_resumes_from_the_newest_complete_checkpoint(cluster, arguments):
    arguments = {"max_steps": 7, "patience": 9, **BY_STEPS, **BEST, "save_total_limit": None, **arguments}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    result = run_through(cluster, "a", [("on_save", 6)], **arguments)
    assert result["steps"] == [4, 5, 6]
    assert sum("samples may be repeated" in message for message in cluster.messages) == 1
    rerun = run(cluster, "a", "line", **arguments)
    assert rerun["steps"] == []
    for key in ("weights", "best", "patience"):
        assert result[key] == expected[key]
        assert rerun[key] == expected[key]


@pytest.mark.parametrize(
    ("first", "second", "arguments"),
    [
        pytest.param("ab", "a", {}, id="state"),
        pytest.param(
            "ab",
            "a",
            {"kind": "own_loading", **BY_STEPS, **BEST, "eval_steps": 1, "save_steps": 1, "save_strategy": "best"},
            id="fallback-best",
        ),
        pytest.param("ab", "a", {"kind": "own_loading"}, id="fallback"),
        pytest.param("ab", "a", {"accelerator_config": {"split_batches": True}, "length": 16}, id="split_batches"),
    ],
)
def test_a_planned_change_costs_no_step(cluster, first, second, arguments):
    falls_back = bool(arguments)
    arguments = {"length": 32, "num_train_epochs": 1, **arguments}
    left_at = run(cluster, first, "line", notice_at=1, **arguments)["left_at"]
    assert any("no snapshots" in message for message in cluster.messages) == falls_back
    assert run(cluster, second, "line", **arguments)["steps"] == list(range(left_at, 8))
    lines = (cluster.folder / "line" / "samples").read_text().splitlines()
    assert sorted(int(line.split()[1]) for line in lines) == list(range(arguments["length"]))


def test_a_diverged_training_finishes_and_keeps_its_last_finite_state(cluster):
    expected = run(cluster, "ab", "plain", plain=True)
    results = cluster.run(
        "ab", trainings.diverging, scenario, cluster.folder / "line", options={"save_interval_seconds": 0}
    )
    assert [result["steps"] for result in results] == [expected["steps"]] * 2
    assert any("NaN" in message for message in cluster.messages)
    assert StateAction.DIVERGED not in [event.action for event in cluster.events]
    assert len(cluster.nodes["a"].parts()) <= 3, "one snapshot has a replica part, a rank part and a mirror"

    result = run(cluster, "ab", "line")
    assert result["steps"][0] == 2
    assert_same(result, expected)


def test_a_value_that_one_rank_cannot_pickle_costs_only_the_saves(cluster):
    expected = run(cluster, "ab", "plain", plain=True, kind="unpicklable")
    assert_same(run(cluster, "ab", "line", kind="unpicklable", options={"save_interval_seconds": 0}), expected)
    (warning,) = cluster.messages
    assert "on rank 1" in warning


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({**BY_STEPS, **BEST}, id="evaluation"),
        pytest.param({"kind": "sft", "bf16": True}, id="sft-lora-bf16"),
        pytest.param({"fsdp_config": {"activation_checkpointing": True}}, id="activation_checkpointing"),
        pytest.param({"parallelism_config": {"dp_shard_size": 2}}, id="parallelism_config"),
        pytest.param({"torch_compile": True, "torch_compile_backend": "eager"}, id="compile"),
    ],
)
def test_fsdp2_resumes_exactly_from_a_snapshot(cluster, arguments):
    arguments = {**FSDP2, "gradient_accumulation_steps": 2, **arguments}
    expected = run(cluster, "aa", "plain", plain=True, **arguments)
    result = run_through(cluster, "aa", [(IN_STEP, 4)], **arguments)
    assert result["steps"] == [4, 5]
    assert_same(result, expected)
    assert [message for message in cluster.messages if "continuing from" not in message] == []


def test_fsdp2_logs_the_same_values_at_another_world_size(cluster):
    """The size changes between two logs, when each rank has summed only the losses of its own batches."""
    arguments = {
        **FSDP2,
        "gradient_accumulation_steps": 2,
        "length": 36,
        "max_steps": 3,
        "dropout": 0.0,
        "optim": "sgd",
    }
    expected = run(cluster, "aab", "plain", plain=True, **arguments)
    assert run(cluster, "aab", "line", failures=[(IN_STEP, 2)], **arguments) is None
    result = run(cluster, "ab", "line", **arguments)

    assert result["steps"] == [2]
    assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)
    assert result["log"] == [pytest.approx(entry, rel=1e-5) for entry in expected["log"]]


def test_fsdp2_trains_a_model_that_is_sharded_already(cluster):
    arguments = {**FSDP2, "calls": 2, "max_steps": 2}
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    assert_same(run(cluster, "ab", "line", **arguments), expected)
    begin_another_run(cluster)
    assert run(cluster, "ab", "line", **arguments)["weights"] == expected["weights"]


def zero(stage: int) -> dict:
    """Return the arguments for a stage of ZeRO. The default buckets would take gigabytes."""
    optimization = {"stage": stage, "reduce_bucket_size": 1000}
    return {"deepspeed": {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": optimization}}


def saved_steps(directory: Path) -> list[int]:
    return sorted(int(path.name.removeprefix("checkpoint-")) for path in directory.glob("checkpoint-*"))


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(zero(2), id="zero2", marks=matrix),
        pytest.param(zero(3), id="zero3"),
        pytest.param({"fsdp": True, "fsdp_config": {"cpu_offload": True}}, id="fsdp2-offload"),
        pytest.param({**zero(3), "kind": "sft"}, id="zero3-sft-lora"),
        pytest.param({**zero(2), "kind": "own_loading"}, id="zero2-subclass"),
    ],
)
def test_the_fallback_saves_although_the_strategy_is_no(cluster, arguments):
    arguments = {"length": 12, "options": {"save_interval_seconds": 0, "keep": 2}, **arguments}
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    result = run_through(cluster, "ab", [(IN_STEP, 4)], **arguments)

    assert result["steps"] == [4, 5]
    assert result["weights"] == expected["weights"]
    assert saved_steps(cluster.folder / "line" / "out" / "_raylaunch-fallback") == [4, 5]
    exports = list(cluster.folder.glob("line/out/_raylaunch-fallback/*/*.safetensors"))
    assert bool(exports) == (arguments.get("kind") == "own_loading"), "only a subclass may read the exported model"


def test_the_fallback_counts_save_interval_from_the_last_checkpoint_of_either_kind(cluster):
    arguments = {"save_strategy": "steps", "save_steps": 5, "options": {"save_interval_seconds": 600}}
    run(cluster, "a", "line", kind="own_loading", step_seconds=200, max_steps=10, **arguments)
    assert saved_steps(cluster.folder / "line" / "out" / "_raylaunch-fallback") == [3, 8]


def test_the_fallback_paces_its_checkpoints_by_the_fastest_clock(cluster):
    run(cluster, "ab", "line", kind="own_loading", step_seconds=600, max_steps=15)
    assert saved_steps(cluster.folder / "line" / "out" / "_raylaunch-fallback") == [2, 7, 14]


@pytest.mark.parametrize("strategy", [{**BY_EPOCH, **BEST}, {**BY_STEPS, "save_only_model": True}])
def test_the_fallback_leaves_the_users_checkpoints_alone(cluster, strategy):
    arguments = {"kind": "own_loading", "length": 6, "options": {"save_interval_seconds": 0, "keep": 1}}
    arguments |= {**strategy, "save_total_limit": 2}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    result = run_through(cluster, "a", [("on_epoch_end", 3), (IN_STEP, 3)], **arguments)

    def files(name: str) -> set[tuple[str, ...]]:
        return {path.parts[-2:] for path in (cluster.folder / name / "out").glob("checkpoint-*/*")}

    assert files("line") == files("plain")
    assert result["best"] == expected["best"]
    assert result["weights"] == expected["weights"]


@pytest.mark.parametrize("stage", [2, 3])
def test_in_the_fallback_newer_weights_lose_to_a_checkpoint_with_an_optimizer(cluster, stage):
    arguments = {**zero(stage), **BY_STEPS, "save_only_model": True, "max_steps": 4}
    expected = run(cluster, "ab", "plain", plain=True, **arguments)
    result = run_through(cluster, "ab", [(IN_STEP, 3)], resume=True, **arguments)
    assert result["steps"] == [1, 2, 3]
    assert result["weights"] == expected["weights"]

    with pytest.raises(StateError, match="save_only_model"):
        run(cluster, "ab", "plain", resume=True, **arguments)


def test_newer_weights_lose_to_a_checkpoint_of_state(cluster):
    arguments = {"save_only_model": True, "max_steps": 6, "agents": False}
    run(cluster, "a", "line", leave_at=2, **arguments)
    run(cluster, "a", "line", leave_at=4, plain=True, **arguments)
    begin_another_run(cluster)
    assert run(cluster, "a", "line", resume=True, **arguments)["steps"][0] == 2


def test_zero_continues_after_a_planned_change_but_refuses_other_sizes(cluster):
    cluster.elastic = True
    with pytest.raises(StateError, match="num_workers=2"):
        run(cluster, "ab", "line", **zero(2))
    assert not (cluster.folder / "line" / "samples").exists()

    cluster.elastic = False
    left_at = run(cluster, "ab", "line", notice_at=1, **zero(2))["left_at"]
    with pytest.raises(StateError, match="world size of 2"):
        run(cluster, "a", "line", **zero(2))
    assert run(cluster, "ab", "line", **zero(2))["steps"][0] == left_at


def test_deepspeed_without_zero_refuses_a_size_that_changes_the_global_batch(cluster):
    run(cluster, "a", "line", leave_at=1, **zero(0))
    with pytest.raises(StateError, match="world size of 1"):
        run(cluster, "ab", "line", **zero(0))


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_a_call_after_an_error_begins_at_step_0(cluster, kind):
    arguments = {"kind": kind, "max_steps": 4, "failures": [(IN_STEP, 3)], "retry_options": {}, **BY_STEPS}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    assert run(cluster, "a", "line", options={"path": cluster.folder / "state"}, **arguments) == expected


def test_after_a_restart_the_fallback_ignores_the_checkpoints_of_a_later_call(cluster):
    arguments = {"kind": "own_loading", "max_steps": 2, "calls": 2, **BY_STEPS}
    expected = run(cluster, "a", "line", **arguments)
    assert run(cluster, "a", "line", **arguments)["weights"] == expected["weights"]


@pytest.mark.parametrize("kind", ["", "own_loading"], ids=["state", "fallback"])
def test_a_request_not_to_resume_is_refused_in_a_used_directory(cluster, kind):
    arguments = {"kind": kind, "resume": False, "max_steps": 3, **BY_STEPS}
    assert run_through(cluster, "a", [(IN_STEP, 2)], **arguments)["steps"] == [2]
    begin_another_run(cluster)
    with pytest.raises(StateError, match="resume_from_checkpoint=False"):
        run(cluster, "a", "line", **arguments)


def test_the_fallback_refuses_another_directory_unless_the_training_was_complete(cluster):
    cluster.coordinated_run = Run()
    run(cluster, "a", "complete", kind="stream", max_steps=1)
    assert run(cluster, "a", "interrupted", kind="stream", max_steps=2, failures=[(IN_STEP, 1)]) is None
    # ms-swift numbers its output_dir at each start, and its users have only a command line.
    with pytest.raises(StateError, match=r"path has changed.* --output_dir.* --add_version false"):
        run(cluster, "a", "other", kind="stream", max_steps=2)


def test_a_sweep_with_a_relative_path_keeps_the_seed_of_each_experiment(cluster):
    def experiment(folder, **arguments):
        folder.mkdir(exist_ok=True)
        os.chdir(folder)
        result = scenario(folder, options={"path": "state"}, max_steps=3, **arguments)
        return result and result["weights"]

    assert cluster.run("a", experiment, cluster.folder / "one", seed=1, failures=[(IN_STEP, 1)]) == [None]
    other = cluster.run("a", experiment, cluster.folder / "two", seed=2)
    resumed = cluster.run("a", experiment, cluster.folder / "one", seed=3)
    assert other != resumed == cluster.run("a", experiment, cluster.folder / "plain", seed=1, plain=True)
    assert not cluster.nodes["a"].parts()


def test_a_new_run_loads_resized_embeddings_and_reports_other_data(cluster):
    expected = run(cluster, "a", "line", kind="new_token", max_steps=2)
    assert cluster.messages == []
    # A restart that has skipped the finished fold would receive that fold's weights.
    with pytest.raises(StateError, match="output_dir"):
        run(cluster, "a", "line", kind="new_token", max_steps=2, length=17)
    begin_another_run(cluster)
    options = {"ignore_warnings": ["data"]}
    result = run(cluster, "a", "line", kind="new_token", max_steps=2, length=17, options=options)
    assert result["weights"] == expected["weights"]
    assert any("data has changed" in message for message in cluster.messages)


@pytest.mark.parametrize("kind", ["dpo", "metric"])
def test_a_moving_reference_model_and_a_metric_are_restored(cluster, kind):
    expected = run(cluster, "a", "plain", plain=True, kind=kind, max_steps=4)
    result = run_through(cluster, "a", [(IN_STEP, 2)], kind=kind, max_steps=4)
    assert result["steps"] == [2, 3]
    assert result["weights"] == expected["weights"]


def test_a_finished_schedule_is_extended_only_on_request(cluster):
    run(cluster, "a", "line", max_steps=2)
    arguments = {"max_steps": 4, "learning_rate": 0.1, "logging_steps": 1}
    begin_another_run(cluster)
    with pytest.raises(StateError, match=r'initial_lr.*hyperparameter_policy="program"'):
        run(cluster, "a", "line", **arguments)
    begin_another_run(cluster)
    result = run(cluster, "a", "line", retry_options={"hyperparameter_policy": "program"}, **arguments)
    assert [entry["learning_rate"] for entry in result["log"][:-1]] == pytest.approx([0.05, 0.025])


def test_more_steps_extend_the_schedule_and_another_warm_up_is_refused(cluster):
    run(cluster, "a", "line", max_steps=2)
    begin_another_run(cluster)
    with pytest.raises(StateError, match="warmup_steps is 3"):
        run(cluster, "a", "line", max_steps=4, warmup_steps=3)
    begin_another_run(cluster)
    result = run(cluster, "a", "line", max_steps=4, logging_steps=1, options={"hyperparameter_policy": "program"})
    assert [entry["learning_rate"] for entry in result["log"][:-1]] == pytest.approx([0.025, 0.0125])


@pytest.mark.parametrize("kind", ["no_state_dict", "empty_schedule", "empty_schedule_in_fallback"])
def test_a_scheduler_without_a_state(cluster, kind):
    expected = run(cluster, "a", "plain", plain=True, kind=kind, max_steps=4)
    saving = {"save_strategy": "steps", "save_steps": 2} if kind.endswith("_in_fallback") else {}
    if kind == "no_state_dict":
        begin_another_run(cluster)
        with pytest.raises(StateError, match=r'Halving lacks state_dict.*ignore_warnings=\["scheduler"\]'):
            run(cluster, "a", "refused", kind=kind, max_steps=4)
        begin_another_run(cluster)
        saving["options"] = {"ignore_warnings": ["scheduler"]}
    result = run_through(cluster, "a", [(IN_STEP, 2)], kind=kind, max_steps=4, **saving)
    assert 0 not in result["steps"]
    assert result["weights"] == expected["weights"]


def test_the_fallback_trains_with_a_scheduler_that_trainer_cannot_save(cluster):
    result = run(
        cluster, "a", "line", kind="no_state_dict_in_fallback", max_steps=2, options={"save_interval_seconds": 1e-9}
    )
    assert result["steps"] == [0, 1]
    assert any("state_dict" in message for message in cluster.messages)


def test_values_from_the_users_checkpoint_are_no_changed_hyperparameters(cluster):
    arguments = {"lr_scheduler_type": "reduce_lr_on_plateau", **BY_STEPS}
    run(cluster, "a", "line", plain=True, max_steps=2, **arguments)
    for step in (2, 3):
        begin_another_run(cluster)
        assert run(cluster, "a", "line", resume=True, max_steps=step + 1, **arguments)["steps"] == [step]


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({"kind": "stream"}, id="iterable"),
        pytest.param({"kind": "own_optimizer"}, id="own-optimizer"),
        pytest.param(zero(2), id="zero2"),
    ],
)
def test_the_fallback_refuses_another_rate_and_the_advice_works(cluster, arguments):
    arguments = {"max_steps": 6, "save_strategy": "steps", "save_steps": 2, **arguments}
    expected = run(cluster, "a", "plain", plain=True, **arguments)
    run(cluster, "a", "line", leave_at=2, **arguments)
    arguments["learning_rate"] = 0.1

    begin_another_run(cluster)
    with pytest.raises(StateError, match=r'is 0.1 in the program, but was 0.05.*hyperparameter_policy="saved"'):
        run(cluster, "a", "line", **arguments)
    begin_another_run(cluster)
    result = run_through(cluster, "a", [(IN_STEP, 5)], options={"hyperparameter_policy": "saved"}, **arguments)
    assert result["weights"] == expected["weights"]

    # The finished training has never used the new rate, so its model isn't the result of this program.
    begin_another_run(cluster)
    with pytest.raises(StateError, match=r"but was 0\.05"):
        run(cluster, "a", "line", options={"hyperparameter_policy": "program"}, **arguments)


def test_the_fallback_accepts_another_schedule_only_with_an_explicit_checkpoint(cluster):
    arguments = {"kind": "stream", "max_steps": 6, "save_strategy": "steps", "save_steps": 2}
    run(cluster, "a", "line", leave_at=2, **arguments)
    shutil.copytree(cluster.folder / "line", cluster.folder / "plain")
    arguments["lr_scheduler_type"] = "cosine"
    expected = run(cluster, "a", "plain", plain=True, resume=True, **arguments)

    begin_another_run(cluster)
    with pytest.raises(StateError, match=r"lr_scheduler_type is 'cosine'.*undo the change"):
        run(cluster, "a", "line", options={"hyperparameter_policy": "saved"}, **arguments)
    begin_another_run(cluster)
    assert run_through(cluster, "a", [(IN_STEP, 5)], resume=True, **arguments)["weights"] == expected["weights"]


def test_the_fallback_continues_for_more_steps_in_a_restart_and_at_another_size(cluster):
    arguments = {"kind": "own_loading", "gradient_accumulation_steps": 2, "save_strategy": "steps", "save_steps": 1}
    run(cluster, "a", "line", max_steps=1, **arguments)
    begin_another_run(cluster)
    assert run(cluster, "a", "line", max_steps=2, **arguments)["steps"] == [1]
    assert run(cluster, "a", "line", max_steps=3, learning_rate=0.2, **arguments)["steps"] == [2]
    assert any("learning_rate is 0.2" in message for message in cluster.messages)
    begin_another_run(cluster)
    assert run(cluster, "ab", "line", max_steps=4, **arguments)["steps"] == [3]
