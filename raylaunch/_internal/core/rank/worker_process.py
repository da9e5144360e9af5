"""The base class of all workers, and the heartbeat that each worker sends.

The subclasses are in `workers/function_rank.py` and `workers/forks/rank_store.py`. The agent calls them through the
proxy in `node/worker.py`.

A heartbeat shows the coordinator that the worker is alive, and the reply shows the worker that the coordinator is
alive. The worker sends its heartbeat to the node's agent, which replies after it has passed it on. Each reply
renews the worker's lease. If the lease expires, the worker exits, because the run has probably continued without it.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import TYPE_CHECKING

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.protocol.agent_socket import HEARTBEAT, agent_connection
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.exit_record import ExitRecord, worker_token
from raylaunch._internal.core.protocol.worker_calls import RankSettings
from raylaunch._internal.core.rank import process_group, rank_setup
from raylaunch._internal.core.rank.network_interface import gloo_interface
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.hidden_threads import start_hidden_thread
from raylaunch._internal.core.system.procfs import own_process
from raylaunch._internal.options.timeouts import LEASE_RETRY_SECONDS

if TYPE_CHECKING:
    from torch.distributed import TCPStore


class WorkerProcess:
    """Sends heartbeats, hosts a TCPStore, and sets up the environment of a rank."""

    def __init__(self, worker_id: int, config: WorkerConfig) -> None:
        self._config = config
        shared_folders.trust(config.driver_user)
        os.environ["RAYLAUNCH_TOKEN"] = worker_token(config.token, own_process())
        self._exit_record = ExitRecord(config.directory)
        start_heartbeat(worker_id, config.directory, config.spec.lease_seconds, self._exit_record)
        self._stores: list[TCPStore] = []
        #: The values of GLOO_SOCKET_IFNAME for single-node and multi-node generations. `_open_store` computes them in
        #: advance, to keep the promotion fast.
        self._single_node_interface = ""
        self._multi_node_interface = ""

    def _open_store(self, port: int = 0) -> int:
        """Start a TCPStore server that lives as long as this process, and return its port."""
        # Scripts may connect to a chosen port at localhost. MASTER_ADDR may be the user's address, or a name for IPv6.
        # Ray takes ::1 only if that is the address of localhost, so this name needs no other address.
        may_have_other_name = ":" in self._config.host and self._config.host != "::1"
        on_all_addresses = bool(port or self._config.has_master_addr or may_have_other_name)
        store, port = process_group.open_store(self._config.host, port, on_all_addresses=on_all_addresses)
        self._stores.append(store)
        self._single_node_interface = gloo_interface(self._config.host, nodes=1)
        self._multi_node_interface = gloo_interface(self._config.host, nodes=2)
        return port

    def _set_up(self, rank: RankSettings) -> None:
        """Write `rank.note` to the rank's log, and set the rank's environment variables in this process."""
        if rank.note:
            shared_folders.write_if_possible(rank.files.stderr, f"{rank.note}\n")
        interface = self._multi_node_interface if rank.assignment.num_nodes > 1 else self._single_node_interface
        rank_setup.set_rank_variables(self._config, rank, error_file=rank.files.error, gloo_interface=interface)


#: The delay before the heartbeat thread reconnects to the agent, in seconds.
RECONNECT_DELAY = 0.5


def start_heartbeat(worker: int, directory: str, lease: float, exit_record: ExitRecord) -> None:
    """Start a thread that sends heartbeats, and that exits the process after `lease` seconds without a reply."""

    def send_heartbeats() -> None:
        deadline = Deadline(lease)
        while True:
            # Try once more even if the lease has expired, because this process may merely have been suspended.
            lease_expired = deadline.has_passed
            timeout = LEASE_RETRY_SECONDS if lease_expired else lease
            with contextlib.suppress(OSError), agent_connection(directory, timeout) as ask:
                while ask(f"{HEARTBEAT} {worker}"):
                    deadline = Deadline(lease)
                    lease_expired = False

            if lease_expired:
                reason = f"its lease expired after {lease:g} s without contact with the coordinator"
                print_to_log(f"raylaunch: this worker is exiting: {reason}")
                exit_record.exit(1, reason)
            time.sleep(RECONNECT_DELAY)

    start_hidden_thread(send_heartbeats)


def print_to_log(text: str) -> None:
    """Print to stderr and ignore errors. The disk may be full, or train_fn may have closed or replaced the stream."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        print(text, file=sys.stderr, flush=True)  # noqa: T201
