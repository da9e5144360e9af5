"""Waits for a preemption notice, and then drains this process's Ray node. Each agent and the driver have a watcher."""

from __future__ import annotations

import functools
import socket
import threading
import time
from collections.abc import Callable

import ray

from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.plugins.spot.metadata import MetadataService
from raylaunch._internal.private_apis import ray_private

#: The pause between two polls, and between two attempts to drain, in seconds. Azure recommends one poll per second.
POLL_INTERVAL = 1.0
#: The user is warned when this many consecutive polls have failed, because a busy service may refuse a single request.
#: The value is chosen, not measured.
FAILURES_BEFORE_WARNING = 3


class Watcher:
    """Watches one machine until its node has been drained, or until `stop` is called.

    Args:
        cloud: The value of the `spot` option.
        drain: Drains the node, given the seconds that remain.
        warn: Receives the warnings, on the watcher's thread.
    """

    def __init__(self, cloud: str, *, drain: Callable[[float], None], warn: Callable[[UserMessage], object]) -> None:
        self._service = MetadataService(cloud)
        self._drain = drain
        self._warn = warn
        self._stopped = threading.Event()

    def start(self) -> None:
        """Call `watch` in a daemon thread. A thread of an executor would delay the exit while a request is blocked."""
        threading.Thread(target=self.watch, name="raylaunch-spot", daemon=True).start()

    def stop(self) -> None:
        """Make `watch` return after its current request."""
        self._stopped.set()

    def watch(self) -> None:
        """Wait for a notice, and then drain the node."""
        deadline = self._wait_for_notice()
        if deadline is not None:
            self._drain_until_accepted(deadline)

    def _wait_for_notice(self) -> float | None:
        """Return the deadline of the first notice, or None if the watcher was stopped."""
        failures = 0
        while not self._stopped.is_set():
            try:
                deadline = self._service.read_deadline()
            except Exception as error:  # A malformed answer may cause any exception.
                failures += 1
                if failures == FAILURES_BEFORE_WARNING:
                    self._warn_about_service(error)
            else:
                failures = 0
                if deadline is not None:
                    return deadline
            self._stopped.wait(POLL_INTERVAL)
        return None

    def _drain_until_accepted(self, deadline: float) -> None:
        has_warned = False
        while not self._stopped.is_set():
            try:
                # `drain_node` adds this node's time again, so Ray receives the cloud's deadline even if this node's
                # clock is wrong. For that reason, a negative difference must be passed on too.
                self._drain(deadline - time.time())
            except Exception as error:  # Ray's control store may be restarting.
                if not has_warned:
                    self._warn_about_drain(error)
                has_warned = True
            else:
                return
            self._stopped.wait(POLL_INTERVAL)

    def _warn_about_service(self, error: Exception) -> None:
        text = (
            f"spot={self._service.cloud!r}: {socket.gethostname()} can't read the metadata service at"
            f" {self._service.address} ({error!r}), so a preemption may come without warning. Check that the option"
            " names the right cloud, and that Ray's processes may reach this address. raylaunch keeps polling, and"
            " won't repeat this warning for other nodes"
        )
        self._warn(UserMessage(topic="spot service", text=text))

    def _warn_about_drain(self, error: Exception) -> None:
        text = (
            f"{socket.gethostname()} is about to be preempted, but the request to drain its node has failed"
            f" ({error!r}). raylaunch keeps trying. To request a checkpoint now, send SIGUSR1 to the driver"
        )
        self._warn(UserMessage(topic="spot drain", text=text))


def watcher_of_own_node(cloud: str, *, warn: Callable[[UserMessage], object]) -> Watcher:
    context = ray.get_runtime_context()
    drain = functools.partial(ray_private.drain_node, context.gcs_address, context.get_node_id())
    return Watcher(cloud, drain=drain, warn=warn)
