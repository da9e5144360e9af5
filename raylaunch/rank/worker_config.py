"""The settings of workers and node agents: `WorkerConfig` for a session, `RunConfig` for one run."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

import ray

from raylaunch import ray_private
from raylaunch.command import Entry, Logs, RankCommand
from raylaunch.coordinator.reachability import Address
from raylaunch.rank import env as worker_env


def here() -> tuple[str, int]:
    """Return the node and the user of this process."""
    return ray.get_runtime_context().get_node_id(), os.getuid()


@dataclass(frozen=True)
class WorkerConfig:
    """The settings of all workers and agents of a session. A launcher's session can have several runs."""

    #: The run's id, or the launcher's name.
    name: str
    #: Random, to identify the workers' processes: run ids also occur in the environment of other processes.
    token: str
    coordinator: Any
    #: Ray's options for the agents.
    ray_options: dict[str, Any]
    #: The raylet of the coordinator's node. Nodes connect to it to check whether that node can be reached.
    coordinator_node: Address
    #: The driver's import paths. Appended to sys.path if they exist on the node.
    code_path: tuple[str, ...]
    #: Variables copied from the driver's environment. `home_env`: only for workers on the driver's node, as its user.
    copied_env: dict[str, str]
    home_env: dict[str, str]
    #: The driver's node and user.
    home: tuple[str, int]
    env: dict[str, str]
    preload: tuple[str, ...]
    cpus_per_worker: float
    use_gpu: bool
    gpus_per_bundle: float
    virtual_local_rank: bool
    backend: str | None
    lease: float
    #: The run's `timeouts.unreachable`.
    unreachable: float
    #: The run's `timeouts.hang`.
    hang: float | str | None
    process_group_seconds: float
    #: The run's `timeouts.start` and `timeouts.stop`.
    start_seconds: float
    stop_seconds: float
    #: The folder of logs on each node. "": in Ray's session folder.
    log_dir: str
    #: The number of generations whose logs are kept.
    log_generations: int
    #: Rank output that is forwarded to the console.
    logs: Logs
    #: The command that the ranks run, or settings for the processes of functions. None: functions, with defaults.
    command: RankCommand | None
    #: Whether each rank runs in a new interpreter, not in a fork of one that has imported `preload`.
    fresh_interpreter: bool
    #: Whether functions can use Ray.
    uses_ray: bool
    #: Whether a worker that imports Ray becomes an actor. Otherwise it connects as a job of its own.
    worker_actors: bool
    #: The run's `exclude_nodes`.
    exclude_nodes: tuple[str, ...] = ()
    #: The user's health check: a command, or a pickled function.
    health_check: tuple[str, ...] | bytes | None = None

    @property
    def calls_function(self) -> bool:
        """Whether the ranks call a function, not a command."""
        return self.command is None or self.command.entry is Entry.FUNCTION

    @property
    def slot_seconds(self) -> float:
        """How long a rank waits until its slot is free. It is shorter than the time its peers wait for it."""
        return min(self.start_seconds, self.process_group_seconds / 2)

    def copied_here(self) -> dict[str, str]:
        """Return the driver's variables that workers on this node get."""
        return {**self.copied_env, **(self.home_env if here() == self.home else {})}

    def process_env(self) -> dict[str, str]:
        """Return the environment of the workers' processes on this node, without the variables of a rank."""
        cwd = "" if self.command is None else self.command.cwd
        env = worker_env.process_env(
            os.environ,
            run_id=self.name,
            copied=self.copied_here(),
            env=self.env,
            cpus_per_worker=self.cpus_per_worker,
            use_gpu=self.use_gpu,
            cwd=cwd if os.path.isdir(cwd) else os.getcwd(),
        )
        if self.uses_ray:
            env = {**ray_private.child_env(), **env}
        return env


@dataclass(frozen=True)
class RunConfig:
    """The settings of one run, for workers that become its ranks."""

    run_id: str
    #: A reference to the pickled function. None: the run is a command. It is in this object because Ray would replace a
    #: reference that is itself an argument by its value.
    function: Any
    max_restarts: int
    #: Whether it is known that loading the function imports Ray.
    imports_ray: bool = False
