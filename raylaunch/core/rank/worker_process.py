"""The base class of all worker processes, and a fork's side of its socket to the agent (`node/worker.py`).

The subclasses are in `function_rank.py` and `plugins/scripts/rank_store.py`.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import socket
from typing import Any

from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.protocol.exit_record import ExitRecord, token_of
from raylaunch.core.protocol.worker_calls import SIZE_BYTES, RankSettings, frame, own_process
from raylaunch.core.rank import process_group
from raylaunch.core.rank.heartbeat import start_heartbeat
from raylaunch.core.rank.network_interface import gloo_interface
from raylaunch.core.system import env, shared_folders
from raylaunch.core.system.paths import RankFiles, make_rank_folder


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
        config, assignment = self._config, rank.assignment
        files = make_rank_folder(config.log_dir, rank.run_id, assignment.generation, assignment.rank)
        if rank.note:
            with contextlib.suppress(OSError):  # the disk is full
                shared_folders.write_text(files.stderr, f"{rank.note}\n")
        os.environ.update(
            env.rank_env(
                assignment,
                run_id=rank.run_id,
                max_restarts=rank.max_restarts,
                error_file=files.error,
                virtual_local_rank=config.spec.virtual_local_rank,
                use_gpu=config.use_gpu,
                role=config.command.role,
                agent_store=not config.calls_function,
            )
        )
        os.environ.update(env.tracker_env(os.environ, rank.run_id, assignment.rank))
        os.environ.setdefault("GLOO_SOCKET_IFNAME", self._interfaces[assignment.num_nodes > 1])
        return files


def send(connection: socket.socket, message: Any) -> None:
    """Send a message to the agent. Exit if the connection has ended."""
    try:
        connection.sendall(frame(message))
    except OSError:
        os._exit(0)


def receive(connection: socket.socket) -> Any:
    """Return the agent's next message. Exit if the connection has ended."""
    size = int.from_bytes(_read(connection, SIZE_BYTES), "big")
    return pickle.loads(_read(connection, size))  # noqa: S301 - by the node's agent


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    with contextlib.suppress(OSError):
        while len(data) < size and (more := connection.recv(size - len(data))):
            data += more
    if len(data) < size:
        os._exit(0)
    return data
