"""The files in an agent's directory that hold the run's first version of each of the program's Python files (ADR 62).

The store has two kinds of copy. An *own* copy is the text that the node's ranks use, and never changes. A *received*
copy is a text that the driver or another node has read. Machines may deliberately have different files at one path, so
a received copy is used only if the node's file has changed or vanished since the run began.

The agent creates the store (`plugins/kept_sources/`), and the workers read it (`rank/kept_sources.py`). If the run
applies edits, there is no store, so nothing is kept.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import sysconfig
import threading
from pathlib import Path

from raylaunch._internal.core.protocol.agent_socket import MESSAGE_TIMEOUT, ask_agent

#: Tells the agent that a worker has kept the file with the given path.
SOURCE_KEPT = "source_kept"
#: Tells the agent that the file with the given path differs from its copy. The reply follows the message to the user.
SOURCE_EDITED = "source_edited"
#: How long a worker waits for the reply to `SOURCE_KEPT`, in seconds. The wait keeps the socket's queue short.
REPLY_SECONDS = 0.1
_LIBRARY_PREFIXES = (f"{sysconfig.get_path('stdlib')}{os.sep}", f"{Path(__file__).parents[3]}{os.sep}")


def is_own_code(path: str) -> bool:
    """Return whether a file or a directory lies outside Python, raylaunch and the installed packages."""
    path += os.sep
    is_installed = "/site-packages/" in path or "/dist-packages/" in path
    return not is_installed and not path.startswith(_LIBRARY_PREFIXES)


def read_file(path: str | Path) -> bytes | None:
    """Return a file's contents, or None if the file can't be read."""
    with contextlib.suppress(OSError):
        return Path(path).read_bytes()
    return None


class SourceStore:
    """The store in an agent's directory. No method raises OSError, because a full disk must not stop the training."""

    def __init__(self, agent_directory: str) -> None:
        self.agent_directory = agent_directory
        self.directory = Path(agent_directory, "sources")

    def set_times(self, *, started_at: float, first_generation_at: float = math.inf) -> None:
        """Record the Unix times at which the run and its first generation began."""
        with contextlib.suppress(OSError):
            temporary = self.directory / "new-times"
            temporary.write_text(json.dumps([started_at, first_generation_at]))
            temporary.replace(self.directory / "times")

    def receive(self, path: str, text: bytes) -> None:
        self._add(path, text, kind="received")

    def has_copies_in(self, folder: str) -> bool:
        """Return whether the store has a copy of any file below a folder."""
        return os.path.exists(self._copy(folder, kind="folder"))

    def own_copy(self, path: str) -> bytes | None:
        return read_file(self._copy(path, kind="own"))

    def look_up(self, path: str) -> bytes | None:
        """Return the copy that takes the place of a file, or None if the file itself is the first version."""
        text = self.own_copy(path)
        if text is None and (received := read_file(self._copy(path, kind="received"))) is not None:
            started_at, _ = self._times()
            return received if _changed_at(path) > started_at else None
        return text

    def keep(self, path: str) -> bytes | None:
        """Return the text that the run uses for a file, and keep that text from now on.

        The result is None if the file is missing, or if it has changed between the beginning of the first generation
        and the run's first reading. The program has probably generated such a file, so the file must stay current.
        """
        if (text := self.own_copy(path)) is not None:
            return text
        text = self.look_up(path)
        if text is None:
            text = read_file(path)
            _, first_generation_at = self._times()
            if text is None or _changed_at(path) > first_generation_at:
                return None
        if self._add(path, text, kind="own"):
            ask_agent(self.agent_directory, f"{SOURCE_KEPT} {json.dumps(path)}", REPLY_SECONDS)
        return self.own_copy(path)  # Another rank may have been faster.

    def report_edit(self, path: str) -> None:
        """Wait until the agent has named the edited files. The worker's end may otherwise finish the run first."""
        ask_agent(self.agent_directory, f"{SOURCE_EDITED} {json.dumps(path)}", MESSAGE_TIMEOUT)

    def _copy(self, path: str, *, kind: str) -> Path:
        return self.directory / f"{hashlib.sha256(os.fsencode(os.path.abspath(path))).hexdigest()}.{kind}"

    def _times(self) -> list[float]:
        return list(json.loads(read_file(self.directory / "times") or b"[Infinity, Infinity]"))

    def _add(self, path: str, text: bytes, *, kind: str) -> bool:
        """Create a copy atomically, unless it exists. Return whether this call has created the copy."""
        temporary = self.directory / f"new-{threading.get_native_id()}"
        with contextlib.suppress(OSError):
            for folder in Path(path).absolute().parents:
                self._copy(str(folder), kind="folder").touch()
            try:
                temporary.write_bytes(text)
                os.link(temporary, self._copy(path, kind=kind))
            finally:
                temporary.unlink()
            return True
        return False


def _changed_at(path: str) -> float:
    """Return when a file last changed, or infinity if the file is missing."""
    with contextlib.suppress(OSError):
        return os.stat(path).st_ctime  # Unlike the modification time, this time also notices `mv` and `rsync -a`.
    return math.inf
