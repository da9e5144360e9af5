"""The import record: a file in which a rank lists its imports of libraries, so that a spare can repeat them.

The file consists of consecutive pickles: a dictionary of the rank's variables such as RANK, then a `RecordedImport` for
each import that a spare can repeat, and finally a `FirstStep`.
"""

from __future__ import annotations

import contextlib
import os
import pickle
from dataclasses import dataclass, field
from pathlib import Path

from raylaunch._internal.core.system.shared_folders import opener
from raylaunch._internal.workers.early_imports.rank_effects import EnvChanges


@dataclass(frozen=True, kw_only=True)
class RecordedImport:
    """An outermost import of a library, and the conditions under which it ran."""

    module: str
    cwd: str
    path: tuple[str, ...]
    argv: tuple[str, ...]
    #: The changes that the program had made to the environment before the import.
    env_changes: EnvChanges
    #: Whether the root logger had a handler. Lightning 2.6 and `logging.basicConfig` add a handler only if there is
    #: none.
    logging_configured: bool
    #: The user's source files that have run since the previous entry, with their modification times in nanoseconds.
    source_mtimes: dict[str, int | None]


@dataclass(frozen=True, kw_only=True)
class FirstStep:
    """The end of a record."""

    #: The changes of the environment between the start of the program and its first step.
    env_changes: EnvChanges
    #: Why the record lacks some of the rank's imports, if it does.
    explanation: str = ""


@dataclass
class Record:
    """The contents of an import record."""

    rank_variables: dict[str, str] = field(default_factory=dict)
    imports: list[RecordedImport] = field(default_factory=list)
    #: None if the rank hadn't made a step yet.
    first_step: FirstStep | None = None


def read_record(path: Path) -> Record:
    """Read a record. The file may be missing or incomplete."""
    pickles = []
    with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError), open(path, "rb", opener=opener) as file:
        while True:
            pickles.append(pickle.load(file))  # noqa: S301 - written by a rank of this run
    if not pickles:
        return Record()

    imports = [entry for entry in pickles if isinstance(entry, RecordedImport)]
    first_step = pickles[-1] if isinstance(pickles[-1], FirstStep) else None
    return Record(rank_variables=pickles[0], imports=imports, first_step=first_step)


def modified_at(path: str) -> int | None:
    """Return when a file was last modified, in nanoseconds, or None if it doesn't exist.

    The result is 0 for an empty file, because evaluate 0.4 touches an empty `__init__.py` in each process.
    """
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns if status.st_size else 0
