"""The actor that holds the rendezvous of one job of torchrun's agents.

It is detached, so it outlives each agent, and it ends after the last one has left. If it dies, Ray restarts it without
its state, which the agents' next reports restore. It runs on the head node, whose loss ends the whole cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from typing import Any

import ray

from raylaunch.coordinator.actor import NAMESPACE
from raylaunch.rendezvous.messages import Answer, Report, ReportReceived, RoundsTick
from raylaunch.rendezvous.rounds import AgentRendezvous

logger = logging.getLogger("raylaunch")

#: The actor exits if no agent reports within this time: the one that created it may have been killed.
FIRST_REPORT_TIMEOUT = 60.0
#: The actor lingers this long after the last agent has left, so that the last answer is delivered.
LINGER_SECONDS = 0.2
#: A resource that only the head node has (Ray 2.60). The actor reserves a tiny part of it.
_ON_THE_HEAD = {"node:__internal_head__": 0.0001}


def rendezvous_name(job: str) -> str:
    """The actor's name in Ray, in the namespace `raylaunch`."""
    return f"raylaunch:{job}:rendezvous"


class RendezvousActor:
    """Holds the rendezvous of one job. Ray 2.60 runs all methods of an async actor on one event loop."""

    def __init__(self, job: str) -> None:
        self._core = AgentRendezvous(job)
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._wake_at = float("inf")
        # A thread, because the event loop doesn't run yet.
        self._end_if_unused = threading.Timer(FIRST_REPORT_TIMEOUT, _end)
        self._end_if_unused.daemon = True
        self._end_if_unused.start()

    async def take_report(self, report: Report, last_answer: Answer | None) -> Answer:
        """Process an agent's report. A long poll: it returns as soon as the answer differs from `last_answer`.

        Returns after `keep_alive` seconds at the latest: the agent's next report is due then.
        """
        if not report.leaving:
            self._end_if_unused.cancel()
        self._handle(ReportReceived(time.monotonic(), report))
        deadline = time.monotonic() + report.settings.keep_alive
        while True:
            changed = self._changed
            answer = self._core.answer(report)
            left = deadline - time.monotonic()
            if answer != last_answer or left <= 0 or report.leaving:
                return answer
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(changed.wait(), left)

    def _handle(self, event: ReportReceived | RoundsTick) -> None:
        decision = self._core.handle(event)
        loop = asyncio.get_running_loop()
        if decision.reason:
            logger.warning("rendezvous %s: %s", self._core.job, decision.reason)  # written to the actor's log
        if decision.changed:
            self._changed.set()
            self._changed = asyncio.Event()
        if self._core.abandoned:
            loop.call_later(LINGER_SECONDS, self._end_if_abandoned)
        elif decision.wake_at != self._wake_at:
            self._wake_at = decision.wake_at
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_later(max(0.0, decision.wake_at - time.monotonic()), self._tick)

    def _tick(self) -> None:
        self._wake_at = float("inf")
        self._handle(RoundsTick(time.monotonic()))

    def _end_if_abandoned(self) -> None:
        if self._core.abandoned:
            _end()


def _end() -> None:
    ray.kill(ray.get_runtime_context().current_actor)


def find_rendezvous(job: str, *, start: bool) -> Any:
    """Return the actor of this job, which all agents share. If there is none, `start` it or raise ValueError."""
    if not start:
        return ray.get_actor(rendezvous_name(job), namespace=NAMESPACE)
    remote_class: Any = ray.remote(RendezvousActor)
    return remote_class.options(
        name=rendezvous_name(job),
        namespace=NAMESPACE,
        get_if_exists=True,
        lifetime="detached",
        num_cpus=0,
        resources=_ON_THE_HEAD,
        max_restarts=-1,
        max_concurrency=100_000,  # every agent always has one call waiting
    ).remote(job)
