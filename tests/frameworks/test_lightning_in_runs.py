"""`Snapshots` under real launchers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest

import raylaunch
from raylaunch import Timeouts
from tests.frameworks.launchers import PATIENCE_SECONDS, PROGRAMS, AsScript

pytestmark = pytest.mark.frameworks


def trained_samples(folder):
    return sorted(int(word) for file in folder.glob("samples-*") for word in file.read_text().split())


@pytest.mark.nightly
def test_a_restart_in_the_middle_of_an_epoch_trains_each_sample_once(program, tmp_path):
    run = program(AsScript, "lightning_samples", args=f"{tmp_path} ddp")
    assert run.line.process.wait(PATIENCE_SECONDS) == 0, run.line.stderr
    assert (tmp_path / "killed").exists()
    assert trained_samples(tmp_path) == list(range(40))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("launcher", "strategy"),
    [(["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"], "ddp"), ([], "ddp_spawn")],
    ids=["torchrun", "spawn"],
)
def test_a_second_launch_without_raylaunch_trains_each_sample_once(tmp_path, launcher, strategy):
    command = [sys.executable, *launcher, PROGRAMS / "lightning_samples.py", tmp_path, strategy]
    first, second = (
        subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False) for _ in range(2)
    )
    assert first.returncode != 0
    assert second.returncode == 0, second.stderr
    assert trained_samples(tmp_path) == list(range(40))


def train_with_disturbances(folder):
    """Train without `Snapshots` first. Then lose a rank in a step and in a validation, and wait for a drain."""
    from tests.frameworks.programs import lightning_trainings

    context = raylaunch.get_context()
    points = {1: ("training", 2), 2: ("validation", 6), 3: ("training", 8)}

    def disturb(kind, step):
        if kind == "training" and context.rank == 0:
            with (folder / f"steps-{context.generation}").open("a") as file:
                print(step, file=file)
        if (kind, step) != points.get(context.generation):
            return
        if context.generation == 3:
            (folder / "waiting").touch()
            while not context._loop.page.leaves:  # The first notice of a drain only asks for a checkpoint.
                time.sleep(0.01)
        elif context.rank == context.generation - 1:
            os.kill(os.getpid(), signal.SIGKILL)

    if context.generation == 1:
        expected = lightning_trainings.train("Resizable", folder / "plain", options=None)
        (folder / f"expected-{context.rank}").write_text(" ".join(map(str, expected["weights"])))
    outcome = lightning_trainings.train(
        "Resizable", folder, disturb, options={"overhead": "every_step"}, strategy="ddp"
    )
    (folder / f"exported-{context.generation}").touch()
    return outcome["weights"]


def test_kills_and_a_drain_to_one_rank_leave_the_weights_unchanged(changing_nodes, start, tmp_path):
    run = start(
        train_with_disturbances,
        args=(tmp_path,),
        num_workers=(1, 2),
        resources_per_worker={"CPU": 2},
        timeouts=Timeouts(min_generation_age=0, last_call=60),
    )
    run.wait_until((tmp_path / "waiting").exists, "the third generation", timeout=PATIENCE_SECONDS)
    changing_nodes.drain_node(changing_nodes.nodes[1], deadline_seconds=600)
    result = run.result(PATIENCE_SECONDS)

    (weights,) = result.values
    assert weights == pytest.approx([float(word) for word in (tmp_path / "expected-0").read_text().split()], abs=1e-5)
    assert result.restart_count == 2
    assert [file.name for file in tmp_path.glob("exported-*")] == ["exported-4"]
    steps = [[int(word) for word in (tmp_path / f"steps-{number}").read_text().split()] for number in (1, 2, 3, 4)]
    # A kill may interrupt the commit of the last snapshot, while rank 0 has already begun the next step.
    assert steps[1][0] >= steps[0][-1] - 2
    assert steps[2][0] >= steps[1][-1] - 2
    assert steps[3][0] == steps[2][-1] + 1
