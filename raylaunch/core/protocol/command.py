"""Settings for the ranks' processes: the command that each rank runs, and what happens to its output.

The command line and the launcher API create these settings; `driver/` and `node/` use them. This module imports only
the standard library.
"""

from __future__ import annotations

import enum
import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field

#: Of more ranks than this, the console shows the first and the last: with pipeline parallelism, the last has the loss.
MAX_SHOWN_RANKS = 16


class Entry(str, enum.Enum):
    """How a command's target is run."""

    SCRIPT = "script"  # a Python file (or folder, or zip): `python -u target args`
    MODULE = "module"  # `python -u -m target args`
    PROGRAM = "program"  # any program, found in PATH: `target args`
    RUN_PATH = "run_path"  # a Python file, run by runpy.run_path without changes to sys.path (torchrun's --run-path)
    FUNCTION = "function"  # a pickled function; `target` is its name


@dataclass(frozen=True, slots=True)
class RankCommand:
    """What each rank runs, in a session of its own.

    To stop a rank, its process gets SIGTERM, and after `timeouts.stop` its whole session gets SIGKILL.
    """

    entry: Entry
    #: The script's path, the module's name or the program. A relative path is relative to `cwd`.
    target: str
    #: The arguments. `${local_rank}` is replaced by the rank's own, as in torchrun. See also
    #: `plugins/latest_checkpoint/placeholder.py`.
    args: tuple[str, ...] = ()
    #: The working directory. If it is "" or doesn't exist on the node, the rank runs in the directory of Ray's workers,
    #: which is runtime_env's `working_dir`.
    cwd: str = ""
    #: Whether to start a new interpreter for each rank instead of forking one that has imported `preload`.
    fresh_interpreter: bool = False
    #: The value of ROLE_NAME.
    role: str = "default"
    #: The port of the process group's store on rank 0's node, which listens on all addresses; 0: a free port.
    master_port: int = 0
    #: How to bind each rank to CPUs near its GPU (torch's AffinityMode: node, socket, exclusive, core-complex); "": not
    #: at all.
    numa_binding: str = ""

    def missing(self, cwd: str, env: Mapping[str, str]) -> str:
        """Return why the command can't start on this machine, or ''."""
        path = os.path.join(cwd, self.target)
        hint = (
            "; it must be at the same path on every node. Or give a path that begins with ./ and ship the working"
            """ directory: `--runtime-env '{"working_dir": "."}'`"""
        )
        if self.entry in (Entry.SCRIPT, Entry.RUN_PATH) and not os.path.exists(path):
            return f"there is no script {path}{hint}"
        if self.entry is Entry.PROGRAM:
            found = path if os.sep in self.target else shutil.which(self.target, path=env.get("PATH", os.defpath))
            if found is None or not os.access(found, os.X_OK):
                return f"there is no program {found or self.target} that can be executed{hint}"
        return ""


class Streams(enum.Flag):
    """A selection of a rank's output streams. The values are those of torch's `Std`: `Streams(3)` is both."""

    NONE = 0
    OUT = 1
    ERR = 2
    BOTH = OUT | ERR


#: One selection for all local ranks, or a selection by local rank; the default for other ranks is NONE.
PerLocalRank = Streams | Mapping[int, Streams]


@dataclass(frozen=True, slots=True)
class Logs:
    """Which output of the ranks the driver's console shows. Their log files always have all output.

    By default it shows the output of all ranks unchanged, or of the first and the last of more than `MAX_SHOWN_RANKS`.
    """

    #: Streams that are written to the files only.
    redirects: PerLocalRank = Streams.NONE
    #: Streams that are written to the files and, with a prefix, to the console.
    tee: PerLocalRank = Streams.NONE
    #: The console shows only these local ranks; None: no filter.
    local_ranks_filter: frozenset[int] | None = None
    #: The prefix of each line of `tee` streams: a template with `${role_name}`, `${rank}`, `${local_rank}` and
    #: `${hostname}` (torchrun's --log-line-prefix-template).
    prefix: str = "[${role_name}${local_rank}]:"
    #: Lines of `tee` streams that contain one of these texts are also written to filtered_stdout.log and
    #: filtered_stderr.log, in the run's folder on the driver's machine.
    duplicate_stdout_filters: tuple[str, ...] = field(default=())
    duplicate_stderr_filters: tuple[str, ...] = field(default=())

    def teed(self, local_rank: int) -> Streams:
        """Return the streams of this local rank that the console shows with a prefix."""
        return _of(self.tee, local_rank) if self._passes(local_rank) else Streams.NONE

    def plain(self, rank: int, local_rank: int, world_size: int) -> Streams:
        """Return the streams of this rank that the console shows unchanged."""
        if not self._passes(local_rank) or (self._has_too_many(world_size) and 0 < rank < world_size - 1):
            return Streams.NONE
        return Streams.BOTH & ~_of(self.redirects, local_rank) & ~_of(self.tee, local_rank)

    def leaves_out_ranks(self, world_size: int) -> bool:
        """Return whether the console lacks output only because of the number of ranks."""
        return self._has_too_many(world_size) and bool(self.plain(0, 0, world_size))

    def _has_too_many(self, world_size: int) -> bool:
        return self.local_ranks_filter is None and world_size > MAX_SHOWN_RANKS

    def _passes(self, local_rank: int) -> bool:
        return self.local_ranks_filter is None or local_rank in self.local_ranks_filter


def _of(streams: PerLocalRank, local_rank: int) -> Streams:
    return streams if isinstance(streams, Streams) else streams.get(local_rank, Streams.NONE)
