"""Describes a launcher's command, and decides whether the launcher may follow the run of another launcher.

A follower exits with the driver's exit code, even if its own command never ran. If the trials of a sweep share a run id
by mistake, all trials would therefore report success, although only the first trial ran.
"""

from __future__ import annotations

import json
import os
import shlex
import socket
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from raylaunch._internal.core.system.masking import without_url_passwords
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.workers.forks.latest_placeholder import parse_placeholders


@dataclass(frozen=True)
class LaunchIdentity:
    """The command of a launcher, with the host and the directory in which the launcher was started."""

    host: str
    cwd: str
    #: The script, module, executable or function, as the user spelled it.
    program: str
    #: The program's path, without symbolic links. A name that isn't a file, such as a module's name, is also joined
    #: to `cwd`, because the name may refer to other code in another directory.
    path: str
    args: tuple[str, ...]
    #: The submission id of the launcher's Ray job. It is None outside a Ray job, and while launchers form a cluster.
    ray_job: str | None = None
    #: The value of --role.
    role: str = "default"

    @classmethod
    def of(
        cls, *, program: str, args: Sequence[str], cwd: str, ray_job: str | None = None, role: str = "default"
    ) -> LaunchIdentity:
        cwd = os.path.realpath(cwd)
        path = os.path.realpath(os.path.join(cwd, program))
        return cls(
            host=socket.gethostname(), cwd=cwd, program=program, path=path, args=tuple(args), ray_job=ray_job, role=role
        )

    def to_json(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_json(cls, data: bytes) -> LaunchIdentity:
        fields = json.loads(data)
        fields["args"] = tuple(fields["args"])
        return cls(**fields)

    def check_may_follow(
        self, active: LaunchIdentity, *, runs_own_command: bool = False, has_node_rank: bool = False
    ) -> str:
        """Compare this launcher with the run's driver, and return a warning, or "" if nothing is suspicious.

        Args:
            active: The identity of the driver.
            runs_own_command: Whether the ranks on this launcher's node run this launcher's command.
            has_node_rank: Whether --node-rank shows that this launcher is meant as another node of a job.

        Raises:
            ConfigError: The run can't honor this launcher's command, or the command seems to belong to another job.
        """
        commands = f"\n  the run:       {active._describe()}\n  this launcher: {self._describe()}\n"
        if self.ray_job != active.ray_job:  # Each Ray job has its own runtime_env, so equal commands prove nothing.
            raise ConfigError(
                f"the run id is in use by another job, so this command didn't run:{commands}Give each job its own"
                " --rdzv-id (run_id in a LaunchConfig), or wait until the other job has ended. A run on several nodes"
                " needs only one Ray job, because one launcher starts the ranks of all nodes."
            )
        if self.role != active.role:  # torchrun counts ROLE_RANK and ROLE_WORLD_SIZE separately for each role.
            raise ConfigError(
                f"the run has the role {active.role!r}, and this launcher has the role {self.role!r}, but raylaunch"
                " supports only one role in a run. Give all launchers of a job the same --role (role in a"
                " LaunchConfig), and let the program choose each node's task from GROUP_RANK."
            )
        if runs_own_command and parse_placeholders(self.args) != parse_placeholders(active.args):
            raise ConfigError(
                f"all ranks resume from the checkpoint that rank 0 finds, but the placeholders differ:{commands}"
                "Give all launchers of a job the same {latest:GLOB} or {latest_number:GLOB}."
            )

        same_path = self.path == active.path
        same_args = self.args == active.args
        same_command = same_path and same_args and self.cwd == active.cwd
        if same_command or (runs_own_command and has_node_rank):
            return ""

        if self.host == active.host:
            may_follow = same_path and same_args
        else:  # Each host may have its own copy of the program.
            same_program = same_path or self._program_name() == active._program_name()
            may_follow = same_program and (same_args or runs_own_command)

        advice = "If these are separate jobs, give each job its own --rdzv-id (run_id in a LaunchConfig)."
        if not may_follow:
            raise ConfigError(
                f"the run id is in use by another command, so this command didn't run:{commands}{advice} For one job"
                " with a command for each node, use `raylaunch run --address=local` in torchrun's static form, with"
                " --nnodes, --master-addr and --node-rank."
            )
        if runs_own_command:
            return f"the ranks of this node run another command than the head's ranks:{commands}{advice}"
        return f"this launcher follows a run whose directories differ from its own:{commands}{advice}"

    def _program_name(self) -> str:
        return os.path.basename(os.path.normpath(self.program))

    def _describe(self) -> str:
        job = "" if self.ray_job is None else f", in the Ray job {self.ray_job}"
        command = shlex.join(map(without_url_passwords, [self.program, *self.args]))
        return f"{command} (in {self.cwd} on {self.host}{job})"
