"""The driver's connection to the coordinator actor.

If the actor dies or hangs, Ray restarts it without its state. Its next answer is then `Behind`, and it gets the last
snapshot and the events since. The workers are not affected.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import pickle
import time
from collections.abc import Callable
from typing import Any

import ray
import ray.exceptions

from raylaunch.core.coordinator.actor import Behind
from raylaunch.core.coordinator.liveness import connect
from raylaunch.core.coordinator.machine import Decision
from raylaunch.core.node.ray_errors import ending_from
from raylaunch.core.protocol.events import Event
from raylaunch.errors import ConfigError, EndKind

logger = logging.getLogger("raylaunch")

#: How long the coordinator may be unavailable before the run fails, in seconds. Ray restarts it in 1.7 s.
COORDINATOR_SECONDS = 60.0
#: A coordinator that doesn't answer for this long is killed, in seconds. Ray restarts it.
ANSWER_SECONDS = 15.0
#: After this many events, a snapshot of the coordinator's state replaces them in the driver's memory.
SNAPSHOT_EVENTS = 20_000
#: How many events are sent to a restarted coordinator at a time: it serves heartbeats in between.
REPLAY_EVENTS = 2000


class CoordinatorLink:
    """Sends events to the coordinator, and returns its decisions. Runs on the driver's loop."""

    def __init__(
        self, actor: Any, own_node: tuple[str, int], start_seconds: float, without_secrets: Callable[[str], str]
    ) -> None:
        self._actor = actor
        #: The address of the raylet on the driver's node.
        self._own_node = own_node
        self._start_seconds = start_seconds
        self._without_secrets = without_secrets
        #: The last snapshot: the number of events that it covers, and the state. The history has the events since.
        self._snapshot: tuple[int, bytes] = (0, b"")
        self._history: list[Event] = []

    @property
    def next_event(self) -> int:
        """The number of the next event."""
        return self._snapshot[0] + len(self._history) + 1

    def own_node_lives(self) -> bool:
        """Return whether Ray still runs on the driver's node. Ray doesn't report its end to a driver."""
        return connect([self._own_node]) != [errno.ECONNREFUSED]

    async def decide(self, events: list[Event]) -> list[Decision | None]:
        """Return the decision about each event. Repeat the call if the coordinator dies or hangs.

        The first answer may take as long as a worker's start: Ray may have to install the job's runtime_env before.
        Raises `ConfigError` if the coordinator can't start, and ConnectionError if it stays unavailable.
        """
        first = self.next_event
        self._history += events
        start_timeout, waited = self._start_seconds if first == 1 else 0.0, 0.0
        while True:
            began = time.monotonic()
            try:
                answer = await self._ask(first, events)
                if not isinstance(answer, Behind):
                    return answer
                await self._restore(answer.seq, first)
            except asyncio.TimeoutError:
                self._check_own_node()
                if waited < start_timeout:
                    logger.warning("waiting for the coordinator to start on the driver's node")
                else:
                    logger.warning("the coordinator has not answered for %g s; restarting it", ANSWER_SECONDS)
                    ray.kill(self._actor, no_restart=False)
            except ray.exceptions.ActorUnschedulableError as error:
                raise ConnectionError(
                    "Ray can't start the coordinator on the driver's node, which is being drained: start the driver on"
                    " another node"
                ) from error
            except (ray.exceptions.RayActorError, ray.exceptions.RuntimeEnvSetupError) as error:
                ending = ending_from(error)
                if ending.kind is EndKind.CANNOT_WORK:
                    why = self._without_secrets(f"{ending.message}\n{ending.traceback}")
                    raise ConfigError(f"the coordinator can't be started on the driver's node: {why}") from None
                if not ray.is_initialized():
                    raise
                if waited > COORDINATOR_SECONDS:
                    raise ConnectionError(
                        f"the coordinator has not answered for {COORDINATOR_SECONDS:g} s: the driver's node may be"
                        " overloaded or out of memory, or cut off from the cluster's head"
                    ) from error
                self._check_own_node()
                await asyncio.sleep(0.1)  # it is being restarted
            waited += min(time.monotonic() - began, ANSWER_SECONDS)  # this process itself may have been stopped longer

    async def shorten_history(self) -> None:
        """Replace the events in memory by the coordinator's state, if there are many."""
        if len(self._history) <= SNAPSHOT_EVENTS:
            return
        with contextlib.suppress(ray.exceptions.RayError, asyncio.TimeoutError):  # retried later
            taken = asyncio.wrap_future(self._actor.snapshot.remote().future())
            seq, state = await asyncio.wait_for(taken, ANSWER_SECONDS)
            if seq >= self._snapshot[0]:  # otherwise the coordinator has just restarted, and has no state
                del self._history[: seq - self._snapshot[0]]
                self._snapshot = seq, state

    async def _restore(self, has: int, first: int) -> None:
        """Bring a restarted coordinator up to date: replay the events after number `has` and before `first`."""
        known, state = self._snapshot
        if has < known:
            await self._actor.restore.remote(known, state)
        since = self._history[: first - 1 - known]
        for done in range(max(0, has - known), len(since), REPLAY_EVENTS):
            await self._ask(known + done + 1, since[done : done + REPLAY_EVENTS], replay=True)

    async def _ask(self, first: int, events: list[Event], *, replay: bool = False) -> list[Decision | None] | Behind:
        reference = self._actor.handle.remote(first, pickle.dumps(events), replay=replay)
        answer = await asyncio.wait_for(asyncio.wrap_future(reference.future()), ANSWER_SECONDS)
        decided: list[Decision | None] | Behind = pickle.loads(answer)  # noqa: S301 - the coordinator's
        return decided

    def _check_own_node(self) -> None:
        if not self.own_node_lives():
            raise ConnectionError(
                "Ray has ended on this node, as it does when the cluster has declared the node dead; the run is over"
            )
