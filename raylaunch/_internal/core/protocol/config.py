"""The settings that the driver sends to node agents and workers. `driver/runner.py` creates them."""

from __future__ import annotations

import logging
import os
import sys
from dataclasses import dataclass, field
from typing import Any

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.rank_command import Entry, Logs, RankCommand, TerminalStreams
from raylaunch._internal.core.system.env import (
    RUNS_SCRIPT,
    THREADS,
    USES_GPU,
    encode_world_sizes,
    import_env,
    process_env,
)
from raylaunch._internal.core.system.inheritance import Inheritance, pythonpath_entries
from raylaunch._internal.core.system.paths import can_enter, log_root, working_directory
from raylaunch._internal.options.checks import other_accelerator
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.options.user_env import OTHER_DEVICE_MASKS


@dataclass(frozen=True, kw_only=True)
class WorkerConfig:
    """The settings of a run's agents, forkservers and workers.

    Each agent derives a *node copy* for its workers (see `node/agent.py`). That copy adds details about the node, and
    omits Ray objects and any settings that plugins have removed. A launcher that starts a forkserver before Ray sets
    only the fields that a forkserver needs.
    """

    spec: RunSpec
    #: A random string in the environment that identifies the run's processes. The run id can't serve this purpose,
    #: because unrelated processes may have it in their environment too.
    token: str = ""
    #: The handle of the coordinator actor.
    coordinator: Any = None
    #: The arguments of `.options()` for the agent actors.
    ray_options: dict[str, Any] = field(default_factory=dict)
    #: The host and port of the raylet on the coordinator's node. Agents connect to it to test their connectivity.
    coordinator_node: tuple[str, int] = ("", 0)
    #: The variables and import paths that the workers inherit. In a node copy, they are those for that node.
    inherited: Inheritance
    #: `inherited` plus the variables that describe the driver's machine, such as PATH. Other machines receive None.
    inherited_locally: Inheritance | None = None
    driver_node: str = ""
    #: Whether a Ray task or actor, such as a trial of Ray Tune, has started the run.
    is_nested: bool = False
    #: The user id of the driver. Ray may run as a different user.
    driver_user: int
    #: The variables from the user's `env` option.
    env: dict[str, str]
    #: The modules that a worker imports before it becomes ready.
    preload: tuple[str, ...]
    #: The log directory on each node. If this is empty, the logs are stored in Ray's session directory.
    log_dir: str = ""
    #: The name of the folder that this start of the run writes. See `system/run_folders.py`.
    submission: str = ""
    #: Selects the rank output that is forwarded to the console.
    logs: Logs = field(default_factory=Logs)
    command: RankCommand
    #: The name of `train_fn`, for the run's record.
    function_name: str = ""
    #: The name of the package that implements the workers, and whether they are Ray actors. See `WorkerPackage`.
    worker_package: str = ""
    actors: bool = False
    #: The launcher's streams for which a script's ranks get pseudo-terminals.
    terminal_streams: TerminalStreams = field(default_factory=TerminalStreams)
    #: The settings that plugins send from the driver to the nodes, by plugin name.
    plugin_settings: dict[str, Any] = field(default_factory=dict)
    #: The driver's `sys.argv` and logging configuration, which a rank applies if it calls a function. A child process
    #: of `multiprocessing` inherits such settings, but a Ray actor doesn't.
    argv: tuple[str, ...] = ()
    log_settings: LogSettings | None = None
    #: The driver's settings of `multiprocessing`, including its secret authentication key.
    spawn_settings: dict[str, Any] = field(default_factory=dict, repr=False)
    #: The global settings of torch that the driver has changed, and whether the driver's program has seeded torch.
    torch_settings: dict[str, Any] = field(default_factory=dict)
    is_driver_seeded: bool = False
    #: The file and line at which the script seeds, if a rank that misses this seed refuses the run.
    top_level_seed: str = ""
    #: The agent's directory, the node's address, and the raylet process. These fields are only set in a node copy.
    directory: str = ""
    host: str = ""
    raylet: Process = Process(0, 0)  # noqa: RUF009 - it is frozen
    #: In a node copy, whether `command.master_addr` leads to the node's host. None if it leads nowhere from there.
    has_master_addr: bool | None = None
    #: The OMP_NUM_THREADS of the node or the runtime_env, if any. Otherwise Ray 2.60 sets a value in each worker.
    node_threads: str | None = None
    #: The node's values of `OTHER_DEVICE_MASKS`. Ray 2.55 empties these masks in an actor that has no such device.
    node_masks: dict[str, str] = field(default_factory=dict)

    @property
    def log_folder(self) -> str:
        """The path of the submission's folder on this node."""
        return os.path.join(self.log_dir or log_root(), self.spec.run_id, self.submission)

    @property
    def calls_function(self) -> bool:
        """Whether the ranks call a function, as opposed to running a script or a program."""
        return self.command.entry is Entry.FUNCTION

    @property
    def forks_scripts(self) -> bool:
        """Whether the ranks are forks that run a script or a module, without starting a new interpreter."""
        return self.command.entry not in (Entry.FUNCTION, Entry.PROGRAM) and not self.command.fresh_interpreter

    @property
    def use_gpu(self) -> bool:
        return bool(self.spec.gpus_per_worker)

    @property
    def use_cpu(self) -> bool:
        return not self.use_gpu and not other_accelerator(self.spec.resources_per_worker)

    @property
    def slot_seconds(self) -> float:
        """How many seconds a new rank waits for earlier processes to vacate its slot.

        The wait must time out before the other ranks give up on forming the process group.
        """
        return self.spec.timeouts.start / 2

    @property
    def cwd(self) -> str:
        """The workers' initial working directory."""
        for directory in (self.command.cwd, working_directory()):
            if can_enter(directory):
                return directory
        return os.sep

    def process_env(self) -> dict[str, str]:
        """Return the base environment for processes on this node, without per-rank variables such as RANK."""
        emptied_masks = [name for name in OTHER_DEVICE_MASKS if os.environ.get(name) == ""]
        node_env = {name: value for name, value in os.environ.items() if name not in (THREADS, *emptied_masks)}
        node_env.update(self.node_masks)
        if self.node_threads is not None:
            node_env[THREADS] = self.node_threads
        return process_env(
            node_env,
            run_id=self.spec.run_id,
            inherited=self.inherited,
            env=self.env,
            use_cpu=self.use_cpu,
            cwd=self.cwd,
        )

    def import_path(self) -> list[str]:
        """Return the `sys.path` of a function's rank on this node."""
        inherited = self.inherited
        entries = pythonpath_entries(self.process_env())
        if "PYTHONPATH" in self.env or "PYTHONPATH" in inherited.passed_names:
            return inherited.import_path(sys.path, passed_path=entries)

        # Another node on the driver's machine may have been started with a PYTHONPATH of its own.
        has_nodes_value = inherited.is_local and "PYTHONPATH" not in inherited.changes
        shared_entries = [os.path.join(self.cwd, entry) for entry in pythonpath_entries(inherited.defaults)]
        drivers_entries = {*inherited.path, *map(os.path.normpath, shared_entries)}
        nodes_entries = [
            entry for entry in entries if has_nodes_value and os.path.normpath(entry) not in drivers_entries
        ]
        return inherited.import_path(sys.path, passed_path=nodes_entries)

    def worker_env(self) -> dict[str, str]:
        """Return the environment of a worker before its promotion.

        This extends `process_env` with the variables through which a worker finds its agent. If the ranks call a
        function, it also hides the GPUs until the promotion.
        """
        environ = self.process_env()
        environ["RAYLAUNCH_AGENT"] = self.directory
        environ["RAYLAUNCH_LEASE"] = str(self.spec.lease_seconds)
        environ["RAYLAUNCH_STOP_SECONDS"] = str(self.spec.stop_limits.longest_stop_seconds)
        if self.spec.stop_limits.job_seconds is not None:
            environ["RAYLAUNCH_JOB_STOP_SECONDS"] = str(self.spec.stop_limits.job_seconds)
        environ["RAYLAUNCH_WORLD_SIZES"] = encode_world_sizes(self.spec.bounds.sizes)
        if self.use_gpu:
            environ[USES_GPU] = "1"
        if self.calls_function:
            environ.update(import_env(use_gpu=self.use_gpu))
        else:
            environ[RUNS_SCRIPT] = "1"
        return environ


@dataclass(frozen=True)
class LogOutput:
    """How the driver shows a logger's records. The defaults describe Python's behavior without any handler."""

    level: int = logging.WARNING
    #: A pickled `logging.Formatter`, or None to show only the message.
    formatter: bytes | None = None
    uses_stdout: bool = False


@dataclass(frozen=True)
class LogSettings:
    """The logging configuration of the driver. The name of the root logger is ""."""

    #: The levels that have been set, by the name of the logger.
    levels: dict[str, int]
    #: The loggers that use a subclass of `logging.Logger`. A rank must not create these loggers in advance, because
    #: libraries such as astropy fail if their logger already exists.
    custom_loggers: frozenset[str]
    #: The argument of `logging.disable`.
    disabled_level: int
    #: The output of each logger that has handlers or doesn't propagate. Other loggers inherit an ancestor's output.
    outputs: dict[str, LogOutput]
    #: The driver's values of variables such as TORCH_LOGS, by package. See `rank/log_settings.py`.
    variables: dict[str, str | None]
