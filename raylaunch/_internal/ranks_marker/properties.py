"""Keeps the ranks of a Hypothesis test in step. A rank imports this module only if the tests use Hypothesis.

The ranks must run the same examples in the same order, or their collectives don't match. Hypothesis would shrink and
replay a failure on the failed rank alone, whose peers may still be in a collective. So the first failure ends the test.
"""

from __future__ import annotations

import functools
import inspect
from datetime import timedelta
from time import monotonic
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.errors import DeadlineExceeded, Flaky, UnsatisfiedAssumption

from raylaunch._internal import pytest_private


def keep_in_step(item: pytest.Function) -> None:
    """Give this rank the same examples as its peers, and end a test with `@given` at its first failure."""
    pytest_private.seed_hypothesis()
    function = item.function
    original = getattr(function, pytest_private.HYPOTHESIS_SETTINGS, None)
    if original is None or not hasattr(function, "hypothesis"):
        return

    in_step = settings(
        original,
        phases=[phase for phase in original.phases if phase in (Phase.explicit, Phase.generate)],
        report_multiple_bugs=False,
        database=None,
        suppress_health_check=[*original.suppress_health_check, HealthCheck.too_slow],
    )
    if not inspect.iscoroutinefunction(function.hypothesis.inner_test):
        # The time of an example includes the waits for the peers, so only a deadline that the user has chosen applies.
        has_default_deadline = original.deadline is settings.get_profile("default").deadline
        _prevent_replay(item, deadline=None if has_default_deadline else original.deadline)
        in_step = settings(in_step, deadline=None)
    setattr(function, pytest_private.HYPOTHESIS_SETTINGS, in_step)


def _prevent_replay(item: pytest.Function, *, deadline: timedelta | None) -> None:
    """Answer the replay of a failed example, which no setting turns off, with the original error."""
    test = item.obj
    body = test.hypothesis.inner_test
    failure: BaseException | None = None

    @functools.wraps(body)
    def run_example(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        nonlocal failure
        if failure is not None:
            raise failure
        try:
            started_at = monotonic()
            result = body(*args, **kwargs)
            duration = timedelta(seconds=monotonic() - started_at)
            if deadline is not None and duration > deadline:
                raise DeadlineExceeded(duration, deadline)  # noqa: TRY301 - it is recorded like any failure
        except (Exception, SystemExit, pytest.fail.Exception) as error:
            if not isinstance(error, UnsatisfiedAssumption) and pytest_private.is_generated_example():
                failure = error
            raise
        return result

    @functools.wraps(test)
    def run_test(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        try:
            return test(*args, **kwargs)
        except Flaky:  # Hypothesis has noticed that the replay lacks the draws of `data()`.
            if failure is None:
                raise
        raise failure

    test.hypothesis.inner_test = run_example
    item.obj = run_test
