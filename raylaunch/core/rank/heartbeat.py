"""A worker's heartbeat, by which the worker and the coordinator check that the other one is alive.

The worker sends a request to its node's agent, and the next one after each answer. The agent sends one heartbeat for
all workers of the node. A worker that gets no reply before its lease expires exits.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time

from raylaunch.core.protocol.agent_socket import HEARTBEAT, agent_connection
from raylaunch.core.protocol.exit_record import ExitRecord

#: The delay before reconnecting, in seconds.
RECONNECT_DELAY = 0.5


def start_heartbeat(worker: int, directory: str, lease: float, exit_record: ExitRecord) -> None:
    """Start the heartbeat thread. It exits the process when the lease expires."""

    def beat() -> None:
        answered_at = time.monotonic()
        while True:
            expired = time.monotonic() - answered_at > lease
            with contextlib.suppress(OSError), agent_connection(directory, lease / 2) as ask:
                while ask(f"{HEARTBEAT} {worker}"):
                    answered_at, expired = time.monotonic(), False
            if expired:  # after one more try: the process may have been stopped meanwhile
                reason = f"its lease of {lease:g} s without contact to the coordinator is over"
                with contextlib.suppress(OSError, ValueError):  # the disk is full, or stderr is closed
                    print(f"raylaunch: this worker ends itself: {reason}", file=sys.stderr, flush=True)  # noqa: T201
                exit_record.exit(1, reason)
            time.sleep(min(RECONNECT_DELAY, lease / 4))

    threading.Thread(target=beat, name="raylaunch-heartbeat", daemon=True).start()
