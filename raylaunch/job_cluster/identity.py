"""Describes a launcher's command, and decides whether the launcher may follow the run of another launcher.

A follower exits with the driver's exit code, and never runs its own command. If the trials of a sweep share a run id
by mistake, all trials would therefore report success, although only the first trial ran.
"""

from __future__ import annotations

import json
import os
import shlex
import socket
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from raylaunch.errors import ConfigError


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

    @classmethod
    def of(cls, *, program: str, args: Sequence[str], cwd: str) -> LaunchIdentity:
        cwd = os.path.realpath(cwd)
        path = os.path.realpath(os.path.join(cwd, program))
        return cls(host=socket.gethostname(), cwd=cwd, program=program, path=path, args=tuple(args))

    def to_json(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_json(cls, data: bytes) -> LaunchIdentity:
        fields = json.loads(data)
        fields["args"] = tuple(fields["args"])
        return cls(**fields)

    def check_may_follow(self, active: LaunchIdentity) -> str:
        """Compare this launcher with the run's driver, and return a warning, or "" if the commands are the same.

        Raises:
            ConfigError: This launcher has another program, or has other arguments on the driver's host.
        """
        same_path = self.path == active.path
        same_command = same_path and self.args == active.args
        if self.host == active.host:
            may_follow = same_command
        else:
            # Each host may have its own copy of the program, and its own arguments, such as a node rank.
            may_follow = same_path or self._program_name() == active._program_name()

        commands = f"\n  the run:       {active._describe()}\n  this launcher: {self._describe()}\n"
        advice = "If these are separate jobs, give each job its own --rdzv-id (run_id in a LaunchConfig)."
        if not may_follow:
            raise ConfigError(f"the run id is in use by another command, so this command didn't run:{commands}{advice}")
        if same_command and self.cwd == active.cwd:
            return ""
        return f"this launcher only follows a run whose arguments or directories differ from its own:{commands}{advice}"

    def _program_name(self) -> str:
        return os.path.basename(os.path.normpath(self.program))

    def _describe(self) -> str:
        return f"{shlex.join([self.program, *self.args])} (in {self.cwd} on {self.host})"
