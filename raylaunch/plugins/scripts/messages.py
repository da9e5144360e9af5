"""The agent's requests to a fork of the forkserver, and the encoding of messages on the fork's socket."""

from __future__ import annotations

import os
import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch.core.protocol.command import Entry

#: The size of a message's length prefix, in bytes.
SIZE_BYTES = 8


@dataclass(frozen=True)
class ForkRequest:
    """What a new fork has to run. With `Entry.FUNCTION` it becomes a `WorkerProcess`."""

    entry: Entry
    target: str
    args: tuple[str, ...]
    cwd: str
    #: All environment variables.
    env: dict[str, str]
    #: The files or pseudo-terminals for stdout and stderr.
    stdout: str
    stderr: str
    fresh_interpreter: bool
    #: The worker's exit record, by which the rank's own processes are found (see `processes.strays`). "": none.
    exit_record: str = ""
    #: The CPUs to which the rank is bound. Empty: all.
    cpus: tuple[int, ...] = ()
    #: What `ps` shows for the process. "": no change. A program keeps its own command line.
    title: str = ""
    stdin: str = os.devnull
    #: The run's plugins, whose hooks a script's rank calls. A `WorkerProcess` takes them from its config instead.
    plugins: tuple[str, ...] = ()


@dataclass(frozen=True)
class ImportRequest:
    """Asks a script's spare to import what a rank has recorded. It precedes the `ForkRequest`."""

    record: Path
    #: All environment variables, except those of a rank.
    env: dict[str, str]


def frame(message: Any) -> bytes:
    """Return the pickled message with a length prefix."""
    data = pickle.dumps(message)
    return len(data).to_bytes(SIZE_BYTES, "big") + data
