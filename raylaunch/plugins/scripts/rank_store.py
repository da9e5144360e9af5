"""The store process of a worker that runs a command. It hosts the store, and builds the rank's `ForkRequest`.

It creates the rank's log files and looks for checkpoints, so that a hanging file system doesn't block the node's agent.
"""

from __future__ import annotations

import errno
import os
import string
import time

from raylaunch.core.protocol.worker_calls import RankSettings, unhealthy
from raylaunch.core.rank.worker_process import WorkerProcess
from raylaunch.core.system.env import rank_title
from raylaunch.core.system.linux import set_title
from raylaunch.core.system.paths import no_logs
from raylaunch.errors import Ending, EndKind
from raylaunch.plugins.latest_checkpoint.events import Match
from raylaunch.plugins.latest_checkpoint.placeholder import find_matches
from raylaunch.plugins.scripts.messages import ForkRequest

#: How long to retry a port that the user has chosen, in seconds: the previous generation's store may still hold it.
PORT_SECONDS = 3.0


class CommandStore(WorkerProcess):
    """Its methods are called by `plugins/scripts/agent_command_worker.py`."""

    def prepare(self) -> int | Ending:
        """Check that the command exists, and open a store. Returns its port."""
        command = self._config.command
        if missing := command.missing(command.cwd or os.getcwd(), os.environ):
            return unhealthy(self._config.host, missing)
        try:
            port = self._open_store()
        except (OSError, RuntimeError) as error:
            return unhealthy(self._config.host, f"can't open a store: {error}")
        set_title(f"raylaunch store at port {port}")
        return port

    def join(self, rank: RankSettings, cwd: str) -> ForkRequest | Ending:
        """Return the request for the rank's process, or why it can't run."""
        config, command = self._config, self._config.command
        if command.master_port and rank.assignment.rank == 0 and (problem := self._listen_at(command.master_port)):
            return unhealthy(config.host, f"{problem}; leave --master-port out to use a free port")
        try:
            files = self._set_up(rank)
        except OSError as error:
            return unhealthy(config.host, no_logs(config.log_dir, error))
        env = {**os.environ, "MASTER_PORT": str(command.master_port or rank.assignment.master_port)}
        return ForkRequest(
            entry=command.entry,
            target=command.target,
            args=tuple(string.Template(arg).safe_substitute(local_rank=env["LOCAL_RANK"]) for arg in command.args),
            cwd=command.cwd if os.path.isdir(command.cwd) else cwd,
            env=env,
            stdout=files.stdout,
            stderr=files.stderr,
            fresh_interpreter=command.fresh_interpreter,
            exit_record=str(self._exit_record.path),
            cpus=rank.cpus,
            title=rank_title(os.path.basename(command.target), env),
            plugins=config.spec.plugins,
        )

    def find_latest(self, cwd: str) -> tuple[tuple[Match, ...], ...] | Ending:
        """Return the matches of each `{latest:GLOB}`, or why they are unknown."""
        try:
            return tuple(find_matches(pattern, cwd) for pattern in self._config.spec.latest)
        except OSError as error:
            return Ending(EndKind.CANNOT_WORK, message=f"can't find the matches of {{latest:...}}: {error}")

    def _listen_at(self, port: int) -> str:
        """Open a second store at this port. Returns why that failed, or ""."""
        until = time.monotonic() + PORT_SECONDS
        while True:
            try:
                self._open_store(port)
            except (OSError, RuntimeError) as error:
                if getattr(error, "errno", 0) != errno.EADDRINUSE or time.monotonic() > until:
                    return f"can't open a store at port {port}: {error}"
                time.sleep(0.02)
            else:
                return ""
