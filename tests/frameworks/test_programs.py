"""Training programs with well-known libraries form one group, survive a killed worker, and lose no step to growth.

Each program (`programs/`) is run as a function and as a script.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raylaunch import Timeouts
from tests.frameworks.launchers import (
    CHANGED,
    PATIENCE_SECONDS,
    AsFunction,
    AsScript,
    moves_while_evaluating,
    world_size_of_accelerate,
)

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

#: The numbers of programs/training.py, which imports torch: 8 steps, killed in the 5th, last checkpoint after the 4th.
STEPS, SAVED, DEADLY_STEP = 8, 4, 5

FORMS = {"function": AsFunction, "script": AsScript}
#: For each library: what is preloaded for a script, and a checkpoint that was broken off. Lightning 2.6 moves a file to
#: its place when it is whole, so it has none.
LIBRARIES = {
    "accelerate": ("accelerate", None),
    "trainer": ("transformers.trainer", "checkpoint-99"),
    "lightning": ("lightning", None),
    "deepspeed": ("deepspeed", "checkpoints/global_step99"),
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_killed_worker_costs_steps_since_the_checkpoint(program, tmp_path, library, form):
    module, broken_off = LIBRARIES[library]
    if broken_off:
        (tmp_path / broken_off).mkdir(parents=True)
    if form is AsFunction:
        survives(program, tmp_path, f"with_{library}", form, victim=1)
    else:  # with the library imported once, if forks can share it
        survives(program, tmp_path, f"with_{library}", form, victim=0, preload=f"torch,{module}")


@pytest.mark.parametrize("half_written", [False, True])
def test_an_unmodified_trainer_resumes_from_the_latest_checkpoint(program, tmp_path, half_written):
    args = "--output_dir out --save_steps 2 --resume_from_checkpoint {latest:out/checkpoint-*}"
    args += " --num_train_epochs 1 --per_device_train_batch_size 4 --report_to none"
    run = program(AsScript, "unmodified_trainer", victim=1, args=args, **{"max-restarts": 3})
    in_step = [tmp_path / f"in-step-{rank}" for rank in range(2)]
    run.wait_until(lambda: all(file.exists() for file in in_step), f"both ranks in step {DEADLY_STEP}")
    if half_written:
        (tmp_path / "out" / f"checkpoint-{SAVED}" / "optimizer.pt").write_bytes(b"PK")
    run.kill(1, int(in_step[1].read_text()))
    told = run.told()

    assert [(rank["resumed_from"], rank["steps"]) for rank in told] == [(SAVED - 2 * half_written, STEPS)] * 2
    assert told[0]["weights"] == told[1]["weights"]


@pytest.mark.parametrize("library", ["accelerate"])
def test_growth_loses_no_step(program, tmp_path, library):
    """Two ranks leave after a step in which no checkpoint is due. Three continue from there."""
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group

    blocker = placement_group([{"CPU": 2}], name="another-job")
    ray.get(blocker.ready())
    timeouts = Timeouts(min_generation_age=0)
    run = program(AsFunction, f"with_{library}", victim=CHANGED, ranks=(2, 3), timeouts=timeouts)
    run.wait_until(lambda: len(list(tmp_path.glob("waits-*"))) == 2, "two ranks in a step")
    remove_placement_group(blocker)
    told = run.told()

    assert [rank["world_size"] for rank in told] == [3, 3, 3]
    assert (tmp_path / "steps-0").read_text().split() == [str(step + 1) for step in range(STEPS)]
    assert run.run.result().restart_count == 0


@pytest.mark.parametrize("library", ["lightning"])
def test_evaluation_is_no_hang(start, tmp_path, library):
    """Each batch shows that the rank moves."""
    run = start(moves_while_evaluating, args=(f"with_{library}", str(tmp_path)), num_workers=1)
    assert run.result(PATIENCE_SECONDS).values == (STEPS,)


def test_the_library_may_make_the_group_itself(program, tmp_path):
    survives(program, tmp_path, "with_accelerate", AsFunction, victim=0, backend=None, spares="auto")


def test_accelerate_trains_alone_without_raylaunchs_variables(one_node, start):
    """The other tests would notice: they compare the world sizes that the libraries report."""
    run = start(world_size_of_accelerate, num_workers=2, env={"ACCELERATE_USE_CPU": "false"})
    assert run.result(PATIENCE_SECONDS).values == (1, 1)


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("library", ["dcp", "fsdp2"])
def test_a_checkpoint_of_two_ranks_loads_anywhere(program, tmp_path, library, form):
    (tmp_path / "unfinished").mkdir()  # a checkpoint that was broken off
    name = f"with_{library}"
    saved = survives(program, tmp_path, name, form, victim=1 if form is AsFunction else 0)
    for ranks in (1, 4):
        loaded = program(form, name, ranks=ranks).told()
        assert [told["world_size"] for told in loaded] == [ranks] * ranks
        assert [told["resumed_from"] for told in loaded] == [STEPS] * ranks
        assert [told["weights"] for told in loaded] == [saved] * ranks


def test_trackers_show_one_curve_over_all_generations(program, tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"file://{tmp_path}/mlflow")  # the ranks get it, too
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # mlflow-skinny 3.18 has no database
    run = program(AsFunction, "with_trackers", victim=0, ranks=1)
    in_step = tmp_path / "in-step-0"
    run.wait_until(in_step.exists, f"rank 0 in step {DEADLY_STEP}")
    run.kill(0, int(in_step.read_text()))
    (steps,) = run.told()
    assert steps["tensorboard"] == list(range(STEPS))
    assert sorted(set(steps["mlflow"])) == list(range(STEPS))


def survives(program, folder: Path, name: str, form, *, victim: int, **arguments) -> dict:
    """Run a program on two ranks, and kill one in the middle; return the final weights, which both must share."""
    run = program(form, name, victim=victim, **arguments)
    in_step = [folder / f"in-step-{rank}" for rank in range(2)]
    run.wait_until(lambda: all(file.exists() for file in in_step), f"both ranks in step {DEADLY_STEP}")
    run.kill(victim, int(in_step[victim].read_text()))
    told = run.told()

    assert [rank["world_size"] for rank in told] == [2, 2]
    uses_state = name in ("with_accelerate", "with_trainer", "with_lightning")
    if uses_state:  # The step of the last snapshot depends on the machine's speed.
        assert told[0]["resumed_from"] == told[1]["resumed_from"] <= SAVED
    else:
        assert [rank["resumed_from"] for rank in told] == [SAVED, SAVED]
    assert [rank["steps"] for rank in told] == [STEPS, STEPS]
    assert told[0]["weights"] == told[1]["weights"]
    taken = [set(rank["samples"]) for rank in told]
    assert taken[0]
    assert not taken[0] & taken[1], "both ranks trained on the same data"
    return told[0]["weights"]
