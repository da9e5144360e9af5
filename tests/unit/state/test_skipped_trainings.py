"""A skipped training says so in one line, and a loop that may only have met a time limit isn't skipped."""

import contextlib
import time

import pytest
import torch

import raylaunch
from raylaunch import StateError
from raylaunch.state._loop import training_stages


def train(path, *, total=10, save_at=(), break_at=None, pause_at=None, **options):
    """Return the number of finished steps and the weight."""
    weight = torch.nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([weight], lr=1.0)
    state = raylaunch.State({"weight": weight, "optimizer": optimizer}, path=path, **options)
    with contextlib.suppress(raylaunch.PlannedExit), state:
        for step in state.steps(total):
            weight.grad = torch.tensor(step + 1.0)
            optimizer.step()
            if step in save_at:
                state.save()
            if step == pause_at:
                state.pause()
            if step == break_at:
                break
    return state.step, weight.item()


@pytest.mark.slow
@pytest.mark.parametrize("restart_count", ["0", "1"])
def test_save_and_break_is_announced_and_then_refused(tmp_path, caplog, monkeypatch, restart_count):
    result = train(tmp_path, save_at=[2], break_at=2)
    (warning,) = caplog.messages
    assert "refused" in warning
    assert "state.pause()" in warning

    monkeypatch.setenv("SLURM_RESTART_COUNT", restart_count)
    with pytest.raises(StateError, match=r'3 steps.*state.pause\(\).*total than 10.*ignore_warnings=\["break"\]'):
        train(tmp_path)
    assert train(tmp_path, ignore_warnings=["break"]) == train(tmp_path, total=0) == result
    assert train(tmp_path, total=11, break_at=9) == train(tmp_path, total=11) == train(None)


@pytest.mark.slow
@pytest.mark.parametrize(("save_at", "break_at"), [([1], 2), ([9], 9)], ids=["an earlier save", "the last step"])
def test_another_break_is_skipped(tmp_path, caplog, save_at, break_at):
    result = train(tmp_path, save_at=save_at, break_at=break_at)
    assert caplog.messages == []
    assert train(tmp_path) == result


def test_save_and_break_is_skipped_if_a_later_stage_has_begun(tmp_path, monkeypatch):
    result = train(tmp_path / "first", save_at=[2], break_at=2)
    train(tmp_path / "second", pause_at=1)
    monkeypatch.setattr(training_stages, "_stages", training_stages._Stages())
    assert train(tmp_path / "first") == result


def test_a_restart_skips_the_loop_after_save_and_break(cluster, tmp_path):
    def run():
        return train(tmp_path / "run", save_at=[2], break_at=2)

    assert cluster.run("aa", run) == cluster.run("aa", run) == [(3, -6.0)] * 2


def test_a_skipped_training_has_one_line_with_the_date_of_its_end(tmp_path, caplog, monkeypatch):
    end = time.mktime((2031, 5, 17, 12, 30, 0, 0, 0, -1))
    with monkeypatch.context() as patch, raylaunch.State({}, path=tmp_path) as state:
        for _ in state.steps(2):
            patch.setattr(time, "time", lambda: end)

    assert list(raylaunch.State({}, path=tmp_path).steps(2)) == []
    (line,) = caplog.messages
    assert all(part in line for part in ("SKIPPED", str(tmp_path), "2031-05-17 at 12:30", "another path"))


@pytest.mark.parametrize("total", [12, None], ids=["a larger total", "no loop"])
def test_a_complete_training_that_is_not_skipped_names_its_checkpoint(tmp_path, caplog, total):
    with raylaunch.State({}, path=tmp_path) as state:
        list(state.steps(10))
    with raylaunch.State({}, path=tmp_path) as state:
        if total is not None:
            list(state.steps(total))
    (line,) = caplog.messages
    assert "continuing from" in line
