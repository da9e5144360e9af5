"""The store process of a worker that runs a command line.

This process hosts torch's store, and builds the `ForkRequest` for the worker's rank process. It also searches for
checkpoints, so that a hanging file system can't block the node agent.
"""

from __future__ import annotations

import errno
import os
import string
import time

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.protocol.events import Match
from raylaunch._internal.core.protocol.rank_command import Entry
from raylaunch._internal.core.protocol.worker_calls import RankSettings, unhealthy_node_ending
from raylaunch._internal.core.rank.hooks import source_hooks
from raylaunch._internal.core.rank.rank_setup import enter_driver_directory
from raylaunch._internal.core.rank.worker_process import WorkerProcess
from raylaunch._internal.core.system.env import rank_title
from raylaunch._internal.core.system.process_control import set_title
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.workers.forks.latest_placeholder import find_matches, parse_placeholders
from raylaunch._internal.workers.forks.messages import ForkRequest

#: How long to retry binding --master-port, in seconds. The previous generation's store may still be using the port.
BIND_TIMEOUT = 3.0


class StoreProcess(WorkerProcess):
    """Serves the calls that the agent's `CommandWorker` makes to the store process."""

    def prepare(self) -> int | Ending:
        """Check that the user's program exists, and open a store. Return its port, or an `Ending` on failure."""
        command = self._config.command
        cwd = command.cwd or os.getcwd()
        try:
            command.check_target(cwd, os.environ)
        except FileNotFoundError as error:
            # If the script's directory is missing too, the file server may be down, and the program needs its data.
            script = os.path.join(cwd, command.target)
            kept_text = source_hooks(self._config.spec.plugins).look_up(script)
            if kept_text is None or not os.path.isdir(os.path.dirname(script)):
                return unhealthy_node_ending(self._config.host, str(error))

        try:
            port = self._open_store()
        except (OSError, RuntimeError) as error:
            return unhealthy_node_ending(self._config.host, f"can't open a store: {error}")
        set_title(f"raylaunch store at port {port}")
        return port

    def join(self, rank: RankSettings) -> ForkRequest | Ending:
        """Return the request for the rank process, or an `Ending` on failure."""
        config = self._config
        command = config.command
        if command.master_port and rank.assignment.rank == 0:
            try:
                self._open_store_with_retries(command.master_port)
            except (OSError, RuntimeError) as error:
                problem = f"can't open a store at port {command.master_port}: {error}"
                advice = "leave --master-port out to use a free port, or choose another port if launchers meet there"
                return unhealthy_node_ending(config.host, f"{problem}; {advice}")

        has_users_interface = "GLOO_SOCKET_IFNAME" in os.environ
        self._set_up(rank)
        enter_driver_directory(config, command.cwd, fallback=rank.ray_cwd)

        master_port = command.master_port or rank.assignment.master_port
        env = {**os.environ, "MASTER_PORT": str(master_port)}
        gloo_interface = ""
        if not has_users_interface and command.entry is not Entry.PROGRAM:
            gloo_interface = env.pop("GLOO_SOCKET_IFNAME")
        return ForkRequest(
            entry=command.entry,
            target=command.target,
            args=tuple(string.Template(arg).safe_substitute(local_rank=env["LOCAL_RANK"]) for arg in command.args),
            cwd=os.getcwd(),
            env=env,
            stdout=rank.files.stdout,
            stderr=rank.files.stderr,
            fresh_interpreter=command.fresh_interpreter,
            exit_record=str(self._exit_record.path),
            cpus=rank.cpus,
            title=rank_title(os.path.basename(command.target), env),
            plugins=config.spec.plugins,
            client_setup=command.client_setup,
            gloo_interface=gloo_interface,
        )

    def find_latest(self, cwd: str) -> tuple[tuple[Match, ...], ...] | Ending:
        """Return the matches for each `{latest:GLOB}` placeholder, or an `Ending` if the search fails."""
        placeholders = parse_placeholders(self._config.command.args)
        try:
            return tuple(find_matches(placeholder, cwd) for placeholder in placeholders)
        except OSError as error:
            return Ending(EndKind.CANNOT_WORK, message=f"can't find the matches of {{latest:...}}: {error}")

    def _open_store_with_retries(self, port: int) -> None:
        """Open a second store at `port`, retrying while the port is in use. Raises OSError or RuntimeError."""
        deadline = Deadline(BIND_TIMEOUT)
        while True:
            try:
                self._open_store(port)
            except (OSError, RuntimeError) as error:
                port_in_use = getattr(error, "errno", None) == errno.EADDRINUSE
                if not port_in_use or deadline.has_passed:
                    raise
                time.sleep(0.02)
            else:
                return
