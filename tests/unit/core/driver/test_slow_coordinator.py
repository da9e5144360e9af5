"""How long the driver waits for the coordinator, and what it does with a restarted one. Without a cluster."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
import ray

from raylaunch import ConfigError
from raylaunch._internal.core.driver import coordinator_link
from raylaunch._internal.core.driver.coordinator_link import CoordinatorLink


class Link(CoordinatorLink):
    """Its coordinator gives these answers, each after `seconds`."""

    def __init__(self, clock, answers, start_seconds=600.0, seconds=100.0):
        super().__init__(None, ("", 0), start_timeout=start_seconds, outage_timeout=60.0, without_secrets=str)
        self.clock = clock
        self.seconds = seconds
        self.answers = [*answers, []]

    async def _send_events(self, *_, **__):
        self.clock.now += self.seconds
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def is_local_raylet_alive(self):
        return True


@pytest.fixture
def decide(monkeypatch):
    """Calls the coordinator until it has given all answers. Returns how often the coordinator was killed."""
    clock, killed = SimpleNamespace(now=0.0), []
    monkeypatch.setattr(coordinator_link, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(ray, "kill", lambda *_, **__: killed.append(clock.now))
    monkeypatch.setattr(ray, "is_initialized", lambda: True)

    def decide(*answers, start_seconds, seconds=100.0):
        link = Link(clock, answers, start_seconds, seconds)
        while link.answers:
            assert asyncio.run(link.decide([])) == []
        return len(killed)

    return decide


def test_a_coordinator_may_start_slowly(decide):
    assert decide(asyncio.TimeoutError(), start_seconds=600) == 0


def test_a_silent_coordinator_is_restarted(decide):
    assert decide(asyncio.TimeoutError(), start_seconds=0) == 1


@pytest.mark.parametrize("answers_between_hangs", [0, 1])
def test_a_coordinator_that_keeps_hanging_ends_the_run(decide, answers_between_hangs):
    """It may hang on one event, or soon after each restart. Its start is over once it has answered."""
    answers = [[], *[asyncio.TimeoutError(), *[[]] * answers_between_hangs] * coordinator_link.MAX_HANGS]
    with pytest.raises(ConnectionError, match="coordinator"):
        decide(*answers, start_seconds=600, seconds=coordinator_link.REPLY_TIMEOUT)


def test_a_coordinator_that_cannot_start_is_a_config_error_only_before_the_run_has_begun():
    clock, failed_start = SimpleNamespace(now=0.0), ray.exceptions.RuntimeEnvSetupError("no space left")
    with pytest.raises(ConfigError, match="coordinator"):
        asyncio.run(Link(clock, [failed_start]).decide(["first event"]))

    link = Link(clock, [[], failed_start])
    asyncio.run(link.decide(["first event"]))
    with pytest.raises(ConnectionError, match="coordinator"):
        asyncio.run(link.decide(["second event"]))


def test_occasional_hangs_never_end_the_run(decide):
    assert decide(*[asyncio.TimeoutError(), []] * 20, start_seconds=0) == 20


def test_a_driver_that_was_stopped_itself_is_patient(decide):
    """After Ctrl-Z and `fg`, all of the driver's timeouts are over at once."""
    assert decide(asyncio.TimeoutError(), ray.exceptions.RayActorError(), start_seconds=0) == 1


def test_a_restarted_coordinators_snapshot_is_ignored(monkeypatch):
    """It has no state yet."""
    monkeypatch.setattr(coordinator_link, "MAX_HISTORY_EVENTS", 5)
    states = [(7, b"state"), (0, b"empty")]

    def dump_state():
        taken: Future[tuple[int, bytes]] = Future()
        taken.set_result(states.pop(0))
        return SimpleNamespace(future=lambda: taken)

    link = Link(SimpleNamespace(now=0.0), [[], []])
    link._actor = SimpleNamespace(dump_state=SimpleNamespace(remote=dump_state))
    asyncio.run(link.decide([*range(17)]))
    asyncio.run(link.shorten_history())
    assert link._backup == (7, b"state")
    asyncio.run(link.shorten_history())
    assert link._backup == (7, b"state")
    assert link.next_event_number == 18
