"""The settings of workers and node agents: `WorkerConfig` for a session, `RunConfig` for one run."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Any

from raylaunch.core.protocol.command import Entry, Logs, RankCommand
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.driver_settings import DriverSettings, can_enter, working_directory
from raylaunch.core.protocol.world_sizes import encode_world_sizes
from raylaunch.core.system.env import import_env, process_env
from raylaunch.options import RunSpec


@dataclass(frozen=True)
class WorkerConfig:
    """The settings of a session's agents, forkservers and workers. A launcher's session can have several runs.

    Each agent makes a copy for its node, without Ray's objects (`node/agent.py`). Plugins take their settings out.
    """

    #: For a launcher, `run_id` is its name. `RunConfig` has what differs between its runs.
    spec: RunSpec
    #: Random, to identify the workers' processes: run ids also occur in the environment of other processes.
    token: str
    coordinator: Any
    #: Ray's options for the agents.
    ray_options: dict[str, Any]
    #: The raylet of the coordinator's node. Nodes connect to it to check whether that node can be reached.
    coordinator_node: tuple[str, int]
    #: The driver's import paths. Appended to sys.path if they exist on the node.
    code_path: tuple[str, ...]
    #: Variables copied from the driver's environment. `home_env`: only for workers on the driver's node, as its user.
    #: In a node's copy, `copied_env` has all that apply there.
    copied_env: dict[str, str]
    home_env: dict[str, str]
    #: The driver's node and user.
    home: tuple[str, int]
    env: dict[str, str]
    preload: tuple[str, ...]
    #: The folder of logs on each node. "": in Ray's session folder.
    log_dir: str
    #: The number of generations whose logs are kept.
    log_generations: int
    #: Rank output that is forwarded to the console.
    logs: Logs
    command: RankCommand
    #: Whether the workers are Ray actors. Otherwise they are forks.
    actors: bool
    #: The settings that the plugins' files for the driver send to the nodes, by the name of the plugin.
    plugin_settings: dict[str, Any] = field(default_factory=dict)
    #: The driver's `sys.argv` at the start of the session, for a function's `preload`.
    argv: tuple[str, ...] = ()
    #: In a node's copy: the agent's folder, the address that Ray uses for the node, and its raylet.
    directory: str = ""
    host: str = ""
    raylet: Process = Process(0, 0)  # noqa: RUF009 - it is frozen

    @property
    def driver_user(self) -> int:
        """The id of the driver's user, who may not be Ray's user."""
        return self.home[1]

    @property
    def calls_function(self) -> bool:
        """Whether the ranks call a function, not a command."""
        return self.command.entry is Entry.FUNCTION

    @property
    def forks_scripts(self) -> bool:
        """Whether the ranks are forks that run a script or a module, without starting a new interpreter."""
        return self.command.entry not in (Entry.FUNCTION, Entry.PROGRAM) and not self.command.fresh_interpreter

    @property
    def use_gpu(self) -> bool:
        """Whether the ranks have GPUs."""
        return bool(self.spec.gpus_per_worker)

    @property
    def slot_seconds(self) -> float:
        """How long a rank waits until its slot is free. It is shorter than the time its peers wait for it."""
        return min(self.spec.timeouts.start, self.spec.timeouts.process_group / 2)

    @property
    def cwd(self) -> str:
        """The workers' working directory on this node. A function's rank later changes to the run's directory."""
        return next(filter(can_enter, (self.command.cwd, working_directory())), os.sep)

    def process_env(self) -> dict[str, str]:
        """Return the environment of the workers' processes on this node, without the variables of a rank."""
        return process_env(
            os.environ,
            run_id=self.spec.run_id,
            copied=self.copied_env,
            env=self.env,
            cpus_per_worker=self.spec.resources_per_worker.get("CPU", 1.0),
            use_gpu=self.use_gpu,
            cwd=self.cwd,
        )

    def worker_env(self) -> dict[str, str]:
        """Return `process_env` with what a worker needs in addition: its agent, and no GPU before it has a rank."""
        environ = self.process_env()
        environ.update(RAYLAUNCH_AGENT=self.directory, RAYLAUNCH_LEASE=str(self.spec.timeouts.lease))
        environ["RAYLAUNCH_WORLD_SIZES"] = encode_world_sizes(self.spec.bounds.sizes)
        if self.calls_function:
            environ.update(import_env(use_gpu=self.use_gpu))
        return environ


@dataclass
class RunConfig:
    """The settings of one run, for workers that become its ranks."""

    run_id: str
    #: A reference to the `PickledCall`. None: the run is a command, or has ended. It is in this object because Ray
    #: would replace a reference that is itself an argument by its value.
    function: Any
    max_restarts: int
    #: A reference to the newest generation's shards, by dataset and rank. None: the run has no `datasets`.
    shards: Any = None
    #: What the ranks of a function inherit from the driver. None: the run is a command, or has ended.
    driver: DriverSettings | None = None
