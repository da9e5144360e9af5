"""The requests that the node agent sends to a fork, and the encoding of all messages on a fork's connection.

A message is a pickle with its length in front. `multiprocessing.connection` has the same framing, but can only block,
so a fork that is stopped in the middle of a message would stop the agent's event loop, and with it the whole node.
"""

from __future__ import annotations

import os
import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch._internal.core.protocol.rank_command import Entry

#: The size of a message's length prefix, in bytes.
SIZE_BYTES = 8


@dataclass(frozen=True)
class ForkRequest:
    """Tells a new fork which program to run, and in which environment.

    With `Entry.FUNCTION`, the fork runs no program. It becomes a `WorkerProcess`, and serves the agent's calls.
    """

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
    #: The path of the worker's exit record, through which the agent finds the processes that the rank leaves behind.
    #: Only the rank process of a command line needs this path.
    exit_record: str = ""
    #: The CPUs to bind the rank to. If this is empty, the rank may use all CPUs.
    cpus: tuple[int, ...] = ()
    #: The process title that `ps` shows. It is ignored if it is empty, and for `Entry.PROGRAM`.
    title: str = ""
    stdin: str = os.devnull
    #: The plugins whose hooks the rank of a script calls. A `WorkerProcess` finds the plugins in its configuration.
    plugins: tuple[str, ...] = ()
    #: See `RankCommand.client_setup`.
    client_setup: str = ""
    #: The default of GLOO_SOCKET_IFNAME for a script or a module, unless `env` contains that variable.
    gloo_interface: str = ""


@dataclass(frozen=True)
class ImportRequest:
    """Asks a script's spare to import the libraries in an import record. It is sent before the `ForkRequest`."""

    record: Path
    #: The spare's complete environment, which doesn't yet contain per-rank variables such as RANK.
    env: dict[str, str]


def encode_message(message: Any) -> bytes:
    data = pickle.dumps(message)
    return len(data).to_bytes(SIZE_BYTES, "big") + data
