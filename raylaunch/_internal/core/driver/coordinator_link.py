"""The driver loop's connection to the coordinator actor, which hides restarts of that actor from the loop.

If the coordinator dies, or is killed because it hangs, Ray restarts it with an empty state. The coordinator is
deterministic, so the driver can rebuild the state by replaying the events. The workers keep running meanwhile.

To bound its memory use, the driver occasionally fetches a backup of the coordinator's state, and keeps only the events
that came after the backup. A restarted coordinator replies to the next call with `ReplayRequest`. The driver then sends
the backup and the later events, and repeats the call.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import pickle
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
import ray.exceptions

from raylaunch._internal.core.coordinator.actor import ReplayRequest
from raylaunch._internal.core.coordinator.liveness import connect
from raylaunch._internal.core.coordinator.machine import Decision
from raylaunch._internal.core.driver.other_version import blame_other_version
from raylaunch._internal.core.driver.replies import reply_within
from raylaunch._internal.core.node.ray_errors import ending_from
from raylaunch._internal.core.protocol.events import Event
from raylaunch._internal.core.system.background import result_within
from raylaunch._internal.failures.endings import EndKind
from raylaunch._internal.failures.errors import ConfigError

if TYPE_CHECKING:
    from ray.actor import ActorHandle

logger = logging.getLogger("raylaunch")

#: If the coordinator doesn't reply within this many seconds, the driver kills it so that Ray restarts it.
REPLY_TIMEOUT = 15.0
#: The run fails if the coordinator hangs this many times in a row. Hangs are in a row unless the coordinator has worked
#: for `HEALTHY_SECONDS` between them. The values are chosen, not measured.
MAX_HANGS = 4
HEALTHY_SECONDS = 60.0
#: When the history grows beyond this many events, it is replaced by a backup of the coordinator's state.
MAX_HISTORY_EVENTS = 20_000
#: The most events in one call. The coordinator must reply in time, and serve heartbeats between the calls.
MAX_BATCH_SIZE = 2000


class _StateBackup(NamedTuple):
    """The serialized state of the coordinator after it has handled `event_count` events."""

    event_count: int
    state: bytes


class CoordinatorLink:
    """Sends events to the coordinator, and returns its decisions. Runs on the driver's loop."""

    def __init__(
        self,
        actor: ActorHandle[Any],
        local_raylet: tuple[str, int],
        start_timeout: float,
        outage_timeout: float,
        without_secrets: Callable[[str], str],
    ) -> None:
        self._actor = actor
        #: The address of the raylet on the driver's node.
        self._local_raylet = local_raylet
        #: How long the coordinator may still take to start. This is 0 once the coordinator has answered.
        self._start_timeout = start_timeout
        #: How long the coordinator may be unavailable. Ray restarts it, but only if the control store answers.
        self._outage_timeout = outage_timeout
        self._without_secrets = without_secrets
        self._backup = _StateBackup(event_count=0, state=b"")
        #: The events that came after the backup.
        self._history: list[Event] = []
        self._consecutive_hangs = 0
        self._last_hang_at = -math.inf

    @property
    def next_event_number(self) -> int:
        """The sequence number of the next event. The first event has the number 1."""
        return self._backup.event_count + len(self._history) + 1

    def is_local_raylet_alive(self) -> bool:
        """Return whether the raylet on the driver's node is running. Ray doesn't tell a driver when it exits."""
        return connect([self._local_raylet]) != [errno.ECONNREFUSED]

    async def decide(self, events: list[Event]) -> list[Decision | None]:
        """Send events to the coordinator, and return its decision for each event. Retry if it dies or hangs.

        The first call waits up to `timeouts.start` for the coordinator to start, because Ray may have to install the
        job's runtime_env.

        Raises:
            ConfigError: The coordinator can't start in the first call.
            ConnectionError: The coordinator remains unavailable, can't start again, or keeps hanging.
        """
        first_number = self.next_event_number
        is_first_call = first_number == 1
        self._history += events
        waited_seconds = 0.0

        while True:
            attempt_started_at = time.monotonic()
            try:
                answer = await self._send_events(first_number, events)
                self._start_timeout = 0.0
                if not isinstance(answer, ReplayRequest):
                    return answer
                await self._restore(handled_count=answer.seq, target_count=first_number - 1)
            except asyncio.TimeoutError:
                self._check_local_raylet()
                if waited_seconds < self._start_timeout:
                    logger.warning("waiting for the coordinator to start on the driver's node")
                else:
                    self._restart_after_hang(silent_since=attempt_started_at)
            except ray.exceptions.ActorUnschedulableError as error:
                raise ConnectionError(
                    "Ray can't start the coordinator on the driver's node, which is being drained: start the driver on"
                    " another node"
                ) from error
            except (ray.exceptions.RayActorError, ray.exceptions.RuntimeEnvSetupError) as error:
                ending = await blame_other_version(ending_from(error))
                if ending.kind is EndKind.CANNOT_WORK:
                    reason = self._without_secrets(f"{ending.message}\n{ending.traceback}")
                    error_class = ConfigError if is_first_call else ConnectionError  # Later, ranks may have started.
                    raise error_class(
                        "the coordinator, which doesn't use the run's own runtime_env, can't be started on the driver's"
                        f" node: {reason}"
                    ) from None
                if not ray.is_initialized():
                    raise
                if waited_seconds > self._outage_timeout:
                    raise ConnectionError(
                        f"the coordinator has not answered for {self._outage_timeout:g} s: the driver's node may be"
                        " overloaded or out of memory, or cut off from the cluster's head"
                    ) from error
                self._check_local_raylet()
                await asyncio.sleep(0.1)  # Ray is restarting the coordinator.

            # Count at most `REPLY_TIMEOUT` per attempt, so that a suspended driver doesn't blame the coordinator.
            waited_seconds += min(time.monotonic() - attempt_started_at, REPLY_TIMEOUT)

    def _restart_after_hang(self, *, silent_since: float) -> None:
        """Kill a hung coordinator so that Ray restarts it, or raise `ConnectionError` if restarts haven't helped."""
        if silent_since - self._last_hang_at > HEALTHY_SECONDS:
            self._consecutive_hangs = 0
        self._consecutive_hangs += 1
        self._last_hang_at = time.monotonic()

        if self._consecutive_hangs >= MAX_HANGS:
            raise ConnectionError(
                f"the coordinator has stopped answering for {REPLY_TIMEOUT:g} s, {MAX_HANGS} times in a row, although"
                " it was restarted each time: the driver's node may be overloaded or out of memory. If it isn't,"
                " please report this error with the run's journal"
            )
        logger.warning("the coordinator has not answered for %g s; restarting it", REPLY_TIMEOUT)
        ray.kill(self._actor, no_restart=False)

    async def shorten_history(self) -> None:
        """Replace the history by a backup of the coordinator's state, if the history has grown too long."""
        if len(self._history) <= MAX_HISTORY_EVENTS:
            return

        reply = asyncio.wrap_future(self._actor.dump_state.remote().future())
        dump = await result_within(reply, REPLY_TIMEOUT, expected=(ray.exceptions.RayError,))
        if dump is None:
            return  # The driver loop will try again.
        event_count, state = dump
        if event_count < self._backup.event_count:
            return  # The coordinator has just restarted, and has lost its state.
        del self._history[: event_count - self._backup.event_count]
        self._backup = _StateBackup(event_count, state)

    async def _restore(self, *, handled_count: int, target_count: int) -> None:
        """Bring a restarted coordinator, which has handled `handled_count` events, up to `target_count` events."""
        backup = self._backup
        if handled_count < backup.event_count:
            await reply_within(self._actor.restore.remote(backup.event_count, backup.state), REPLY_TIMEOUT)

        events = self._history[: target_count - backup.event_count]
        first_missing_index = max(0, handled_count - backup.event_count)
        for index in range(first_missing_index, len(events), MAX_BATCH_SIZE):
            batch = events[index : index + MAX_BATCH_SIZE]
            await self._send_events(backup.event_count + index + 1, batch, replay=True)

    async def _send_events(
        self, first_number: int, events: list[Event], *, replay: bool = False
    ) -> list[Decision | None] | ReplayRequest:
        """Call the coordinator once, with a timeout. `first_number` is the sequence number of `events[0]`."""
        reference = self._actor.handle.remote(first_number, pickle.dumps(events), replay=replay)
        answer = await reply_within(reference, REPLY_TIMEOUT)
        decisions: list[Decision | None] | ReplayRequest = pickle.loads(answer)  # noqa: S301 - the coordinator is trusted
        return decisions

    def _check_local_raylet(self) -> None:
        if not self.is_local_raylet_alive():
            raise ConnectionError(
                "Ray has ended on this node, as it does when the cluster has declared the node dead; the run is over"
            )
