"""A user runs a program with State again, with the same path, or needs a path in order to do so."""

import subprocess
import sys

import pytest
import torch

import raylaunch
from raylaunch._internal.core.coordinator.run import Run
from raylaunch.state._loop import checks
from raylaunch.state._run import run_link
from tests.unit.state.observations import error_of


def train(path, *, total=3, lr=0.1, **options):
    """Return the length that a progress bar would see, and the number of steps."""
    model = torch.nn.Linear(1, 1)
    entries = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=lr)}
    with raylaunch.State(entries, path=path, **options) as state:
        steps = state.steps(total)
        return len(steps), sum(1 for _ in steps)


def test_the_loop_has_the_length_of_its_remaining_steps(tmp_path):
    assert [train(tmp_path, total=total) for total in (3, 3, 5)] == [(3, 3), (0, 0), (2, 2)]


@pytest.mark.parametrize("first_total", [1, 2])
def test_a_shorter_training_does_not_get_the_weights_of_a_longer_one(tmp_path, first_total):
    train(tmp_path, total=first_total)
    train(tmp_path, total=3)
    with pytest.raises(raylaunch.StateError, match=r'3 steps.*steps\(2\).*another path.*\["total"\]'):
        train(tmp_path, total=2)
    assert train(tmp_path, total=2, ignore_warnings=["total"]) == train(tmp_path, total=0) == (0, 0)


def test_a_new_run_may_repeat_the_stages_of_one_program_but_not_an_earlier_job(tmp_path, monkeypatch):
    def job(*totals):
        monkeypatch.setattr(run_link, "_totals_by_path", {})  # Each job is a new process.
        return [train(tmp_path, total=total)[1] for total in totals]

    assert job(2, 3) == [2, 1]
    assert job(2, 3) == [0, 0]
    assert job(5) == [2]
    with pytest.raises(raylaunch.StateError, match=r"5 steps.*steps\(3\)"):
        job(3)


def test_a_restart_refuses_an_experiment_that_no_earlier_generation_has_opened(cluster, tmp_path):
    train(tmp_path / "run", total=3)
    cluster.coordinated_run = Run()
    assert cluster.run("a", lambda: "The set-up has failed.") == ["The set-up has failed."]
    assert "steps(2)" in error_of(cluster.run("a", train, tmp_path / "run", total=2))


def test_a_restart_continues_a_training_that_an_earlier_generation_has_accepted(cluster, tmp_path):
    train(tmp_path / "run", total=3)
    cluster.coordinated_run = Run()
    assert cluster.run("a", train, tmp_path / "run", total=3) == [(0, 0)]
    assert cluster.run("a", train, tmp_path / "run", total=2) == [(0, 0)]


def test_a_restart_stays_one_for_a_new_agent_and_after_a_peek_at_another_path(cluster, tmp_path):
    def run(length):
        run_link.is_restart = lambda: length > 4 and torch.distributed.get_rank() == 0  # As under torchrun.
        with raylaunch.State({}, path=tmp_path / "run") as state:
            raylaunch.State.peek(tmp_path / "teacher")
            batches = state.loader(range(length), 2).endless()
            return len([next(batches) for _ in state.steps(length)])

    train(tmp_path / "teacher")
    assert cluster.run("ab", run, 4) == [4, 4]
    assert cluster.run("ab", run, 6) == [2, 2]


@pytest.mark.nightly
def test_a_restart_by_torchrun_does_not_overcome_a_refusal(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(f"import raylaunch\nlist(raylaunch.State({{}}, path={str(tmp_path / 'run')!r}).steps(2))")
    list(raylaunch.State({}, path=tmp_path / "run").steps(3))
    options = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--rdzv-id=job", "--local-addr=127.0.0.1"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, "--max-restarts=1", str(script)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert result.stderr.count("is beyond state.steps(2)") == 2


def test_a_part_of_an_epoch_counts_as_progress_beyond_a_total(tmp_path):
    def run(epochs):
        with raylaunch.State({}, path=tmp_path) as state:
            loader = state.loader(range(3), 1)
            for _ in state.epochs(epochs):
                for _ in loader:
                    if state.step == 3:
                        state.pause()
        return state.step

    with pytest.raises(raylaunch.PlannedExit):
        run(4)
    with pytest.raises(raylaunch.StateError, match=r"4 steps.*epochs\(1\)"):
        run(1)
    assert run(2) == 6


def test_after_a_complete_training_the_first_advice_is_a_new_path(tmp_path, caplog):
    train(tmp_path)
    train(tmp_path)
    with pytest.raises(raylaunch.StateError) as refusal:
        train(tmp_path, lr=0.2)
    for message in (caplog.text, str(refusal.value)):
        assert message.index("another path") < message.index("total")


def test_only_a_long_training_without_a_path_warns_and_only_once(tmp_path, caplog, monkeypatch):
    train(None)
    assert not caplog.records

    monkeypatch.setattr(checks, "PATH_WARNING_SECONDS", 0.0)
    train(tmp_path)
    assert not caplog.records

    train(None)
    (warning,) = caplog.messages
    assert "path" in warning
