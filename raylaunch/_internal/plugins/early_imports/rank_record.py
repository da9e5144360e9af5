"""The import record: a file in which a rank lists its imports of libraries, so that a spare can repeat them.

The file consists of consecutive pickles. The first pickle is a dictionary of the rank's variables, such as RANK. The
other pickles describe the program until its first step:

- A `RecordedImport` is an import that a spare can repeat.
- `Reached` and `Write` are events. Their order tells a restarted rank where its program is (see `rank_variables.py`).
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from raylaunch._internal.core.system.shared_folders import opener
from raylaunch._internal.plugins.early_imports.rank_effects import EnvChanges

#: The file in the agent's directory that lists the differences which the node's ranks have found, as lines of JSON.
_DIFFERENCES_FILE = "variable-differences"


@dataclass(frozen=True, kw_only=True)
class RecordedImport:
    """An outermost import of a library, and the conditions under which it ran."""

    module: str
    #: The top-level packages that the import has loaded.
    packages: frozenset[str]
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


class Importer(NamedTuple):
    """The code that has requested an import. The defaults describe unknown code."""

    module: str = ""
    #: Whether a restarted rank can count on seeing the request. A `__getattr__` usually caches its result instead.
    is_visible: bool = False


class Reached(NamedTuple):
    """The program has passed the import of a recorded library, or of another installed package."""

    module: str
    importer: Importer


class Write(NamedTuple):
    """Identifies a change of an environment variable across generations."""

    #: The file and the line of each of the program's frames.
    position: tuple[tuple[str, int], ...]
    name: str
    #: How often the program had changed this variable at this position before.
    repetition: int
    #: Whether the program has chosen the value, and not a library.
    is_own: bool
    #: The program's new value. A library's value is left out, because Accelerate restores variables such as the port.
    own_value: str | None


class Difference(NamedTuple):
    """A variable had another value in a restarted program than during the early import of a module."""

    module: str
    name: str
    #: The program's value, or None if the variable wasn't set.
    value: str | None
    #: Whether the value is the module's own value instead, which the program has looked up above the import.
    is_lookup: bool = False


@dataclass
class Record:
    """The contents of an import record."""

    rank_variables: dict[str, str] = field(default_factory=dict)
    imports: list[RecordedImport] = field(default_factory=list)
    #: The index of each event. The key of a `Reached` event is its module.
    order: dict[str | Write, int] = field(default_factory=dict)
    #: The importer of each module that the program has reached.
    importers: dict[str, Importer] = field(default_factory=dict)


def record_path(directory: str, rank: int | str, generation: int | str) -> Path:
    """Return the path of a rank's import record. Only the record of the rank's latest generation is kept."""
    return Path(directory, f"imports-{rank}-{generation}.pickle")


def read_record(path: Path) -> Record:
    """Read a record. The file may be missing or incomplete."""
    pickles = []
    with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError), open(path, "rb", opener=opener) as file:
        while True:
            pickles.append(pickle.load(file))  # noqa: S301 - written by a rank of this run
    if not pickles:
        return Record()

    imports = [entry for entry in pickles if isinstance(entry, RecordedImport)]
    record = Record(rank_variables=pickles[0], imports=imports)
    for index, event in enumerate(pickles):
        if isinstance(event, Write):
            record.order[event] = index
        elif isinstance(event, Reached):
            record.order[event.module] = index
            record.importers[event.module] = event.importer

    # The rank may not have reached all of the imports that it has inherited from its predecessor.
    for index, entry in enumerate(imports, start=len(pickles)):
        record.order.setdefault(entry.module, index)
    return record


def add_difference(directory: str, difference: Difference) -> None:
    with contextlib.suppress(OSError), Path(directory, _DIFFERENCES_FILE).open("a") as file:
        file.write(f"{json.dumps(difference)}\n")


def read_differences(directory: str) -> list[Difference]:
    with contextlib.suppress(OSError, ValueError):  # A full disk may have truncated a line.
        lines = Path(directory, _DIFFERENCES_FILE).read_text().splitlines()
        return [Difference(*json.loads(line)) for line in lines]
    return []


def modified_at(path: str) -> int | None:
    """Return when a file was last modified, in nanoseconds, or None if it doesn't exist.

    The result is 0 for an empty file, because evaluate 0.4 touches an empty `__init__.py` in each process.
    """
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns if status.st_size else 0
