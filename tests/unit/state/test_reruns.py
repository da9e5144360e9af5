"""A user runs a program with State again, with the same path, or needs a path in order to do so."""

import pytest
import torch

import raylaunch
from raylaunch.state._loop import checks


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


def test_a_restart_may_repeat_the_earlier_stages_of_a_training(cluster, tmp_path):
    def stages():
        return [train(tmp_path / "run", total=total) for total in (2, 3)]

    assert cluster.run("a", stages) == [[(2, 2), (1, 1)]]
    assert cluster.run("a", stages) == [[(0, 0), (0, 0)]]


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
