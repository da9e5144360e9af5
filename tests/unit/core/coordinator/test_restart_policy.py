"""The restart policy, without a coordinator."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.coordinator.restart_policy import BACKOFF_SECONDS, PROGRESS_SECONDS, RestartPolicy
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.events import StepReached


def fail(policy: RestartPolicy, generation: int, *, step: int | None = None) -> Outcome | None:
    """Let a generation fail, after a new highest step if one is given. Return the outcome if the run ends."""
    promoted_at = 100.0 * generation
    policy.begin_generation(generation)
    if step is not None:
        policy.record_highest_step(StepReached(at=promoted_at + 1, step=step, generation=generation))
    predicted = policy.refusal()
    refusal = policy.charge(promoted_at=promoted_at)
    assert refusal == predicted
    return None if refusal is None else Outcome.FAILED


@pytest.mark.parametrize("max_restarts", [0, 1, 3])
def test_the_run_ends_when_its_restarts_are_used_up(max_restarts: int):
    policy = RestartPolicy(max_restarts=max_restarts)
    outcomes = [fail(policy, generation) for generation in range(1, max_restarts + 2)]
    assert outcomes == [None] * max_restarts + [Outcome.FAILED]
    assert policy.total == max_restarts


def test_a_new_highest_step_renews_the_restarts():
    policy = RestartPolicy(max_restarts=1)
    assert [fail(policy, generation, step=generation) for generation in (1, 2, 3)] == [None] * 3
    assert fail(policy, 4) is Outcome.FAILED


def test_a_late_step_renews_only_the_restarts_before_its_generation():
    policy = RestartPolicy(max_restarts=5)
    for generation in (1, 2, 3):
        fail(policy, generation)
    policy.record_highest_step(StepReached(at=350.0, step=10, generation=2))
    assert policy.used == 2


def test_a_failed_start_costs_a_restart_but_is_no_failed_generation():
    policy = RestartPolicy(max_restarts=2)
    fail(policy, 1, step=10)
    assert policy.charge(promoted_at=None) is None
    assert policy.charge(promoted_at=None) is not None
    assert policy.failures_without_progress == 0


def test_the_backoff_grows_until_there_is_progress():
    policy = RestartPolicy(max_restarts=-1)
    for generation, longest in enumerate([*BACKOFF_SECONDS, BACKOFF_SECONDS[-1]], 1):
        fail(policy, generation)
        assert longest / 2 <= policy.backoff(promoted_at=0.0, now=1.0, seed="run") <= longest
    assert policy.backoff(promoted_at=0.0, now=10.0, seed="run") == 0, "without steps, only a short generation waits"
    fail(policy, 20, step=10)
    assert policy.backoff(promoted_at=0.0, now=1.0, seed="run") == 0


def test_running_time_is_progress_only_without_steps_and_renews_no_restart():
    policy = RestartPolicy(max_restarts=5)
    fail(policy, 1)
    policy.record_running_time(formed_at=200.0, now=201.0)
    assert policy.failures_without_progress == 1
    policy.record_running_time(formed_at=200.0, now=200.0 + PROGRESS_SECONDS)
    assert (policy.failures_without_progress, policy.used) == (0, 1)
    fail(policy, 3, step=10)
    policy.record_running_time(formed_at=400.0, now=400.0 + PROGRESS_SECONDS)
    assert policy.progress_at < 400.0
