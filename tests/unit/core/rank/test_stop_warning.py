"""Which durations of steps cause the warning that a stop is too short. test_jobs.py follows the warning's advice."""

from __future__ import annotations

import itertools

import pytest

from raylaunch._internal.core.rank import stop_warning


@pytest.fixture
def warnings_after(monkeypatch):
    """Return a function that trains with the given durations of steps, and returns the warnings. A stop has 10 s."""
    monkeypatch.setenv("RAYLAUNCH_STOP_SECONDS", "10.0")
    messages = []
    monkeypatch.setattr(stop_warning, "show_message", lambda _agent, text, **_: messages.append(text))

    def train(steps, *, world_size=1, checkpoint_seconds=0.0):
        warning = stop_warning.StopWarning()
        warning.checkpoint_seconds = checkpoint_seconds
        for now in itertools.accumulate(steps, initial=1000.0):
            warning.before_step(now, world_size)
        return messages

    return train


@pytest.mark.parametrize(
    ("steps", "options", "count"),
    [
        pytest.param([11] * 3, {}, 1, id="a step alone"),
        pytest.param([11] * 20, {}, 1, id="only once"),
        pytest.param([1] * 20 + [11] * 3, {}, 1, id="steps that become slow"),
        pytest.param([6] * 9, {}, 0, id="one rank stops after its step"),
        pytest.param([6] * 9, {"world_size": 2}, 1, id="several ranks need another step"),
        pytest.param([6] * 9, {"checkpoint_seconds": 5}, 1, id="a step and a checkpoint"),
        pytest.param([600, 600, 1, 1, 1], {}, 0, id="compilation, and an early evaluation"),
        pytest.param([600, 1, 600, 1, 1, 1, 1, 600, 1], {}, 0, id="evaluations"),
    ],
)
def test_only_steps_that_are_usually_too_slow_cause_a_warning(warnings_after, steps, options, count):
    assert len(warnings_after(steps, **options)) == count


def test_the_remedy_outside_a_ray_job(warnings_after):
    (warning,) = warnings_after([11] * 3)
    assert "timeouts.save" in warning
    assert "--save-timeout" in warning
    assert "RAY_JOB" not in warning
