"""Lets a launcher start its node's forkservers before Ray, so that the imports overlap with Ray's start (ADR 28).

1. The launcher starts the forkserver (`agent_forkserver.py`), and names its directory in Ray's environment.
2. The forkserver imports the script's libraries. Meanwhile, Ray and the node's agent start.
3. The agent calls `adopt`, which links the forkserver's files into the agent's directory, and connects to the
   forkserver. This first connection replaces the launcher's pipe, so the forkserver now exits with the agent.

The agent doesn't wait for the imports. If they fail, it restarts the forkserver as it would restart its own.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import select
import signal
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from raylaunch._internal.core.node.processes import ProcessHandle
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_link import exit_record_path
from raylaunch._internal.core.system.descriptors import short_path
from raylaunch._internal.core.system.env import THREADS

#: The variable in Ray's environment that contains the directory of the node's early forkserver.
DIRECTORY_VARIABLE = "RAYLAUNCH_FORKSERVER_DIRECTORY"


@dataclass(frozen=True)
class ForkserverOffer:
    """An early forkserver, and the settings with which it imports."""

    process: Process
    config: WorkerConfig
    environ: dict[str, str]

    def publish(self, name: str) -> None:
        Path(self.config.directory, f"{name}.offer").write_bytes(pickle.dumps(self))

    def fits(self, config: WorkerConfig, environ: Mapping[str, str]) -> bool:
        """Return whether the agent's own forkserver, with these settings, would have imported in the same way.

        The node's variables are the launcher's, so only the variables that the run changes can differ.
        """
        changed_names = [name for name in config.inherited.changes if not name.startswith("RAY_")]
        names = (THREADS, *changed_names, *config.env, *self.config.env, *config.inherited.passed_names)
        has_same_variables = all(self.environ.get(name) == environ.get(name) for name in names)
        return has_same_variables and _import_settings(self.config) == _import_settings(config)


def _import_settings(config: WorkerConfig) -> tuple[object, ...]:
    command = config.command
    return command.entry, command.target, command.args, command.cwd, config.preload, config.use_gpu, config.use_cpu


def adopt(name: str, config: WorkerConfig, environ: Mapping[str, str]) -> tuple[Process, IO[bytes]] | None:
    """Take over the node's early forkserver, and return its process and the connection that keeps it alive.

    The result is None if there is no such forkserver, if an earlier agent has taken it, or if it doesn't fit the run.
    """
    try:
        offer_file = Path(os.environ[DIRECTORY_VARIABLE], f"{name}.offer")
        offer: ForkserverOffer = pickle.loads(offer_file.read_bytes())  # noqa: S301 - the directory is private
        offer_file.unlink()
    except (KeyError, OSError):
        return None
    if not offer.fits(config, environ):
        with ProcessHandle(offer.process) as handle:
            handle.kill(signal.SIGKILL)
        return None

    for suffix in ("sock", "log", "unforkable"):
        Path(config.directory, f"{name}.{suffix}").symlink_to(offer_file.with_name(f"{name}.{suffix}"))
    exit_record_path(config.directory, offer.process).touch(0o600)  # so that the reaper finds the forkserver

    connection = socket.socket(socket.AF_UNIX)
    # If the forkserver has already exited, its supervisor starts the next forkserver.
    with contextlib.suppress(OSError), short_path(offer_file.with_name(f"{name}.sock")) as address:
        connection.connect(address)
        connection.sendall(pickle.dumps(config.raylet))
    return offer.process, open(connection.detach(), "wb", buffering=0)


def wait_for_adoption(listener: socket.socket) -> Process | None:
    """In the forkserver, make the agent's connection the new stdin, and return the raylet.

    The result is None if the launcher has exited first.
    """
    readable, _, _ = select.select([0, listener.fileno()], [], [])
    if 0 in readable:
        return None
    connection, _ = listener.accept()
    with connection, connection.makefile("rb") as file:
        connection.settimeout(None)  # A preloaded module may have set a default.
        raylet: Process = pickle.load(file)  # noqa: S301 - the directory is private
        os.dup2(connection.fileno(), 0)
    return raylet
