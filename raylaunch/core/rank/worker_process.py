"""The base class of all worker processes, and their heartbeat. The agent's side is `node/worker.py`.

The subclasses are in `function_rank.py` and `plugins/scripts/rank_store.py`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from typing import Any

from raylaunch.core.protocol.agent_socket import HEARTBEAT, agent_connection
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.protocol.exit_record import ExitRecord, token_of
from raylaunch.core.protocol.worker_calls import RankSettings, own_process
from raylaunch.core.rank import process_group, rank_setup
from raylaunch.core.rank.network_interface import gloo_interface
from raylaunch.core.system import shared_folders
from raylaunch.core.system.paths import RankFiles


class WorkerProcess:
    """Sends heartbeats, holds a store for the process group, and sets up a rank's variables and files."""

    def __init__(self, number: int, config: WorkerConfig) -> None:
        self._config = config
        shared_folders.trust(config.driver_user)
        os.environ["RAYLAUNCH_TOKEN"] = token_of(config.token, own_process())
        self._exit_record = ExitRecord(config.directory)
        start_heartbeat(number, config.directory, config.spec.timeouts.lease, self._exit_record)
        self._stores: list[Any] = []
        #: gloo's interface, by whether the group has several nodes. Computed before the promotion.
        self._interfaces: dict[bool, str] = {}

    def answer(self) -> None:
        """Answer a ping."""

    def _open_store(self, port: int = 0) -> int:
        """Open a store, and return its port."""
        store, port = process_group.open_store(self._config.host, port)
        self._stores.append(store)
        self._interfaces = {nodes > 1: gloo_interface(self._config.host, nodes=nodes) for nodes in (1, 2)}
        return port

    def _set_up(self, rank: RankSettings) -> RankFiles:
        """Create the rank's log files, and set its variables in this process. Raises OSError."""
        files = rank_setup.create_log_files(self._config, rank)
        interface = self._interfaces[rank.assignment.num_nodes > 1]
        rank_setup.set_rank_variables(self._config, rank, error_file=files.error, gloo_interface=interface)
        return files


# The worker and the coordinator use heartbeats to check that the other process is alive.
#
# The worker sends a request to its node's agent, and the next one after each answer. The agent sends one heartbeat for
# all workers of the node. A worker that gets no reply before its lease expires exits.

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
