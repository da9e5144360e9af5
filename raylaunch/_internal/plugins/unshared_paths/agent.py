"""Creates a probe in the directory of the checkpoints, and asks the driver about it. See the package's docstring."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import secrets
import socket
import threading
from pathlib import Path

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.protocol.agent_socket import CHECK_PATH
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.plugins.unshared_paths.messages import ProbeCreated, ProbeResult, UnsharedPath

#: How long the driver may take to reply, in seconds. Rank 0 waits a little longer for the whole check.
REPLY_TIMEOUT = 8.0


class PathChecker:
    """Checks each path once on this node, so that the check doesn't delay a restart."""

    def __init__(self, agent: AgentServices) -> None:
        self._agent = agent
        self._threads_by_path: dict[str, threading.Thread] = {}
        self._replies_by_probe: dict[str, queue.SimpleQueue[ProbeResult]] = {}

    def poll(self, path: str) -> bool:
        """Begin to check a path if it is new, and return whether the check is still in progress."""
        if self._agent.node == self._agent.config.driver_node:
            return False
        if path not in self._threads_by_path:
            self._threads_by_path[path] = threading.Thread(
                target=self._check, args=(Path(path), asyncio.get_running_loop()), name="raylaunch-probe", daemon=True
            )
            self._threads_by_path[path].start()
        return self._threads_by_path[path].is_alive()

    def receive(self, result: ProbeResult) -> None:
        if result.probe in self._replies_by_probe:  # The reply may be meant for an earlier agent of this node.
            self._replies_by_probe[result.probe].put(result)

    def _check(self, path: Path, loop: asyncio.AbstractEventLoop) -> None:
        host = f"{socket.gethostname()} ({self._agent.config.host})"
        with contextlib.suppress(OSError):  # The library itself reports a path that it can't write to.
            # A fallback creates its directory only with its first checkpoint.
            directory = next(level for level in (path, *path.parents) if level.exists())
            probe = directory / f".raylaunch-{secrets.token_hex(4)}"
            probe.touch(exist_ok=False)
            replies = self._replies_by_probe.setdefault(str(probe), queue.SimpleQueue())
            loop.call_soon_threadsafe(self._agent.emit, ProbeCreated(probe=str(probe), node=self._agent.node))
            try:
                if replies.get(timeout=REPLY_TIMEOUT).is_missing:
                    loop.call_soon_threadsafe(self._agent.emit, UnsharedPath(path=str(path), host=host))
            except queue.Empty:
                text = (
                    f"the driver couldn't confirm within {REPLY_TIMEOUT:g} s that {path} on {host} is on shared"
                    " storage. Training continues. Check whether that mount hangs on the driver's node"
                )
                loop.call_soon_threadsafe(self._agent.emit, UserMessage(text=text, topic="unconfirmed path"))
            probe.unlink()


def hooks(agent: AgentServices) -> AgentHooks:
    checker = PathChecker(agent)
    return AgentHooks(requests={CHECK_PATH: checker.poll}, commands={ProbeResult: checker.receive})
