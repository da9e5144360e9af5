"""Describes the script or program that each rank runs (`RankCommand`), and where its output goes (`Logs`).

`raylaunch run` and `elastic_launch` create these settings, and the driver and the agents use them. "Command" means a
command line here, and is unrelated to the coordinator's commands. This module imports only the standard library.
"""

from __future__ import annotations

import enum
import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field

#: With more ranks than this, the console shows only the first and the last rank. The last rank is included because it
#: computes the loss in pipeline parallelism.
MAX_SHOWN_RANKS = 16
#: In a job's cluster, this file in a launcher's directory has its pickled `RankCommand` while its node runs.
NODE_COMMAND_FILE = "command.pickle"


class Entry(str, enum.Enum):
    """The kind of entry point that `RankCommand.target` names."""

    SCRIPT = "script"  # a Python file, directory or zip archive: `python -u target args`
    MODULE = "module"  # `python -u -m target args`
    PROGRAM = "program"  # any program, found in PATH: `target args`
    RUN_PATH = "run_path"  # a Python file, run by runpy.run_path without changes to sys.path (torchrun's --run-path)
    FUNCTION = "function"  # a pickled function; `target` is its name


@dataclass(frozen=True, slots=True)
class RankCommand:
    """The command line of a rank, and the settings of its process.

    Each rank runs in its own Unix session. To stop a rank, the agent sends SIGTERM to the rank's process, and after
    `timeouts.shutdown` it sends SIGKILL to all processes in that Unix session.
    """

    entry: Entry
    #: The script's path, the module's name or the program. A relative path is relative to `cwd`.
    target: str
    #: The arguments. As in torchrun, `${local_rank}` is replaced by the local rank.
    #: `{latest:GLOB}` is replaced too (`workers/forks/latest_placeholder.py`).
    args: tuple[str, ...] = ()
    #: The working directory. If it is "" or doesn't exist on the node, the rank runs in the directory of Ray's workers,
    #: which is runtime_env's `working_dir`.
    cwd: str = ""
    #: Whether to start a new interpreter for each rank instead of forking one that has imported `preload`.
    fresh_interpreter: bool = False
    #: A function that each rank calls before the script, as "module:name", or an empty string. A library on top of
    #: `raylaunch._client` can thereby serve a script that doesn't import the library.
    client_setup: str = ""
    #: The value of ROLE_NAME.
    role: str = "default"
    #: The port of the `TCPStore` on rank 0's node, which listens on all addresses. The value 0 selects a free port.
    master_port: int = 0
    #: The user's choice for MASTER_ADDR, or "". It applies while it leads all nodes to the host of rank 0.
    master_addr: str = ""
    #: How many of a node's GPUs the ranks see, even if the run has reserved fewer.
    visible_gpus: int = 0
    #: Whether the ranks use CPUs only because Ray has reported no devices. A node that does have some ends the run.
    refuses_gpu_nodes: bool = False
    #: The encoded `LaunchIdentity` of the launcher, if other launchers may follow the run. See `torchrun/attach.py`.
    launch_identity: bytes = field(default=b"", repr=False)
    #: Whether each node that has a launcher runs that launcher's command instead. See `NODE_COMMAND_FILE`.
    is_per_node: bool = False

    def check_target(self, cwd: str, env: Mapping[str, str]) -> None:
        """Raise `FileNotFoundError` if the script or the executable program doesn't exist on this host."""
        path = os.path.join(cwd, self.target)
        hint = (
            "; it must be at the same path on every node. Or give a path that begins with ./ and ship the working"
            """ directory: `--runtime-env '{"working_dir": "."}'`"""
        )

        if self.entry in (Entry.SCRIPT, Entry.RUN_PATH):
            try:
                os.stat(path)
            except OSError as error:  # A file server may also report a stale handle, or deny the access.
                raise FileNotFoundError(f"there is no script {path} ({error.strerror}){hint}") from error
        if self.entry is Entry.PROGRAM:
            search_path = env.get("PATH", os.defpath)
            program = path if os.sep in self.target else shutil.which(self.target, path=search_path)
            if program is None or not os.access(program, os.X_OK):
                raise FileNotFoundError(f"there is no program {program or self.target} that can be executed{hint}")


class Streams(enum.Flag):
    """A selection of a rank's output streams. The numeric values match torch's `Std` enum."""

    NONE = 0
    OUT = 1
    ERR = 2
    BOTH = OUT | ERR


#: Either one selection for all ranks, or a mapping from local ranks to selections. Missing ranks default to NONE.
PerLocalRank = Streams | Mapping[int, Streams]


@dataclass(frozen=True, slots=True)
class Logs:
    """Selects the rank output that the driver's console shows. The log files always contain all output.

    By default, the console shows the unmodified output of all ranks, unless there are more than `MAX_SHOWN_RANKS`.
    """

    #: Streams that are written to the files only.
    redirects: PerLocalRank = Streams.NONE
    #: Streams that are written to the files and, with a prefix, to the console.
    tee: PerLocalRank = Streams.NONE
    #: If this is set, the console shows only these local ranks.
    local_ranks_filter: frozenset[int] | None = None
    #: The prefix of each line of `tee` streams: a template with `${role_name}`, `${rank}`, `${local_rank}` and
    #: `${hostname}` (torchrun's --log-line-prefix-template).
    prefix: str = "[${role_name}${local_rank}]:"
    #: Lines of `tee` streams that contain one of these texts are also written to filtered_stdout.log and
    #: filtered_stderr.log, in the run's log directory on the driver's host.
    duplicate_stdout_filters: tuple[str, ...] = field(default=())
    duplicate_stderr_filters: tuple[str, ...] = field(default=())

    def tee_streams(self, local_rank: int) -> Streams:
        """Return the streams of this local rank that the console shows with a prefix."""
        return _streams_for(self.tee, local_rank) if self._passes_filter(local_rank) else Streams.NONE

    def plain_streams(self, rank: int, local_rank: int, world_size: int) -> Streams:
        """Return the streams of this rank that the console shows unchanged."""
        is_middle_rank = 0 < rank < world_size - 1
        is_omitted = is_middle_rank and self._has_too_many_ranks(world_size)
        if is_omitted or not self._passes_filter(local_rank):
            return Streams.NONE
        return Streams.BOTH & ~_streams_for(self.redirects, local_rank) & ~_streams_for(self.tee, local_rank)

    def omits_ranks(self, world_size: int) -> bool:
        """Return whether the console omits output that it would show if there were fewer ranks."""
        if not self._has_too_many_ranks(world_size):
            return False
        return bool(self.plain_streams(rank=0, local_rank=0, world_size=world_size))

    def _has_too_many_ranks(self, world_size: int) -> bool:
        return self.local_ranks_filter is None and world_size > MAX_SHOWN_RANKS

    def _passes_filter(self, local_rank: int) -> bool:
        return self.local_ranks_filter is None or local_rank in self.local_ranks_filter


def _streams_for(streams: PerLocalRank, local_rank: int) -> Streams:
    return streams if isinstance(streams, Streams) else streams.get(local_rank, Streams.NONE)


@dataclass(frozen=True)
class TerminalStreams:
    """The launcher's standard streams that are connected to a terminal. An instance is false if there are none."""

    stdin: bool = False
    outputs: Streams = Streams.NONE

    def __bool__(self) -> bool:
        return self.stdin or bool(self.outputs)
