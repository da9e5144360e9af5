"""Creates a probe in the directory of the checkpoints, and asks the driver about it. See the package's docstring."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import secrets
import socket
import threading
from collections import defaultdict
from pathlib import Path

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.protocol.agent_socket import CHECK_PATH, IS_PATH_UNSHARED, MESSAGE_TIMEOUT
from raylaunch._internal.plugins.unshared_paths.messages import ProbeCreated, ProbeResult, UnsharedPath

#: How long the driver may take to reply, in seconds. Rank 0 waits a little longer for the whole check.
REPLY_TIMEOUT = MESSAGE_TIMEOUT - 2.0


def hooks(agent: AgentServices) -> AgentHooks:
    # Each path is checked once on this node, so that the check doesn't delay a restart.
    threads_by_path: dict[str, threading.Thread] = {}
    replies_by_probe: dict[str, queue.SimpleQueue[bool]] = defaultdict(queue.SimpleQueue)
    unshared_paths: set[str] = set()

    def poll(path: str) -> bool:
        """Begin to check a path if it is new, and return whether the check is still in progress."""
        if agent.node == agent.config.driver_node:
            return False
        if path not in threads_by_path:
            threads_by_path[path] = threading.Thread(
                target=check, args=(Path(path), asyncio.get_running_loop()), name="raylaunch-probe", daemon=True
            )
            threads_by_path[path].start()
        return threads_by_path[path].is_alive()

    def check(path: Path, loop: asyncio.AbstractEventLoop) -> None:
        with contextlib.suppress(OSError):  # The library itself complains about a path that it can't write to.
            # A fallback creates its directory only with its first checkpoint.
            directory = next(level for level in (path, *path.parents) if level.exists())
            probe = directory / f".raylaunch-{secrets.token_hex(4)}"
            probe.touch(exist_ok=False)  # An object store's mount shows a file only after the file has been closed.
            loop.call_soon_threadsafe(agent.emit, ProbeCreated(probe=str(probe), node=agent.node))
            try:
                is_visible = replies_by_probe[str(probe)].get(timeout=REPLY_TIMEOUT)
                if not is_visible:
                    unshared_paths.add(str(path))
            except queue.Empty:  # The mount probably hangs on the driver's node.
                is_visible = False
            if not is_visible:
                host = f"{socket.gethostname()} ({agent.config.host})"
                loop.call_soon_threadsafe(agent.emit, UnsharedPath(path=str(path), host=host))
            probe.unlink()

    def receive(result: ProbeResult) -> None:
        replies_by_probe[result.probe].put(result.is_visible)

    return AgentHooks(
        requests={CHECK_PATH: poll, IS_PATH_UNSHARED: unshared_paths.__contains__}, commands={ProbeResult: receive}
    )
