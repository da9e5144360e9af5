"""`Deadline`, on a clock that only sleeping advances."""

from __future__ import annotations

import itertools
import math

import pytest

from raylaunch import _deadlines
from raylaunch._deadlines import Deadline


class Clock:
    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(_deadlines, "time", Clock())
    return _deadlines.time


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [(5, (False, 3, 0)), (2, (True, 0, 0)), (0, (True, 0, 2)), (-1, (True, 0, 3)), (math.inf, (False, math.inf, 0))],
)
def test_a_deadline_after_two_seconds(clock, seconds, expected):
    deadline = Deadline(seconds)
    clock.sleep(2)
    assert (deadline.has_passed, deadline.remaining, deadline.overdue) == expected


def test_the_earliest_deadline_need_not_be_the_shortest(clock):
    first = Deadline(3)
    clock.sleep(2)
    assert min(Deadline(math.inf), Deadline(2), first) is first


@pytest.mark.parametrize(("seconds", "times"), [(0, [0]), (1, [0, 2]), (4, [0, 2, 4]), (math.inf, [0, 2, 4, 6])])
def test_polls_begin_at_once_and_follow_every_sleep(clock, seconds, times):
    assert [clock.now for _ in itertools.islice(Deadline(seconds).polls(2), 4)] == times
