"""The files in an agent's directory that hold the first versions of the program's files (ADR 62).

The store has two kinds of copy. An *own* copy is the text that the node's ranks use, and never changes. A *received*
copy is a text that the driver or another node has read. Machines may deliberately have different files at one path, so
a received copy is used only if the node's file has changed or vanished since the code was last known to be
unedited. Each kind of copy has a directory, in which a copy has the absolute path that the program has used. Links
in that path aren't resolved, because a new target is an edit too.

The store also has the program's small configuration files. A *released* file or directory is one that the program
writes or polls. It has a marker, and its copies are ignored.

The agent creates the store (`agent.py`), and the workers read it (`rank.py`). If the run applies edits, there is no
store, so nothing is kept.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import json
import math
import os
import threading
from pathlib import Path

from raylaunch._files import replace_file
from raylaunch._internal.core.protocol.agent_socket import MESSAGE_TIMEOUT, ask_agent
from raylaunch._internal.core.system.file_clocks import clock_offset, to_monotonic
from raylaunch._internal.core.system.paths import wait_for_file, working_directory

#: Tells the agent that a worker has kept the file with the given path.
SOURCE_KEPT = "source_kept"
#: Tells the agent that the file with the given path differs from its copy. The reply follows the message to the user.
SOURCE_EDITED = "source_edited"
#: Tells the agent that a worker has released the file or the directory with the given path.
SOURCE_RELEASED = "source_released"
#: How long a worker waits for the reply to `SOURCE_KEPT`, in seconds. The wait keeps the socket's queue short.
REPLY_SECONDS = 0.1


def read_file(path: str) -> bytes | None:
    """Return a file's contents, or None if the file can't be read."""
    with contextlib.suppress(OSError), io.FileIO(path) as file:  # A worker's `open` may lead to a copy.
        return file.read()
    return None


class SourceStore:
    """The store in an agent's directory. No method raises OSError, because a full disk must not stop the training."""

    def __init__(self, agent_directory: str) -> None:
        self.agent_directory = agent_directory
        self.directory = Path(agent_directory, "sources")

    def set_times(self, *, unedited_at: float, first_generation_at: float = math.inf) -> None:
        """Record when the code was last known to be unedited, and the first generation began, by `time.monotonic`."""
        with contextlib.suppress(OSError):
            replace_file(self.directory / "times", json.dumps([unedited_at, first_generation_at]).encode())

    def create(self, *, script: str = "") -> None:
        """Create the store. `script` is the absolute path by which the user has named the run's script, if any."""
        with contextlib.suppress(OSError):
            self.directory.mkdir()
            replace_file(self.directory / "script", os.fsencode(script))

    def as_named(self, path: str) -> str:
        """Return the path under which a file is kept.

        Python resolves the links of `current/train.py` for `sys.path`, so `releases/7/net.py` is `current/net.py`.
        """
        named_path = path.replace(*self._script_directories, 1)
        is_same_file = named_path == path or os.path.realpath(named_path) == os.path.realpath(path)
        return named_path if is_same_file else path

    @functools.cached_property
    def _script_directories(self) -> tuple[str, str]:
        """The real directory of the script, and the directory in which the user has named it."""
        script = os.fsdecode(read_file(f"{self.directory}/script") or b"/")
        return os.path.dirname(os.path.realpath(script)) + os.sep, os.path.dirname(script) + os.sep

    def receive(self, path: str, text: bytes) -> None:
        self._add(path, text, kind="received")

    def copy_path(self, path: str, *, kind: str = "own") -> str:
        absolute_path = path if os.path.isabs(path) else f"{working_directory()}/{path}"
        return f"{self.directory}/{kind}{os.path.normpath(absolute_path)}"

    def has_copy(self, path: str) -> bool:
        """Return whether a file may have a copy. Unlike `as_named`, this doesn't touch the file's own file system."""
        path = os.path.abspath(path)
        names = {path, path.replace(*self._script_directories, 1)}
        return any(
            os.access(f"{self.directory}/{kind}{name}", os.F_OK) for name in names for kind in ("own", "received")
        )

    def is_deleted(self, path: str, *, kind: str) -> bool:
        """Return whether a file or a directory has a copy of this kind, and has vanished during the run."""
        path = self.as_named(path)
        if not os.access(self.copy_path(path, kind=kind), os.F_OK) or os.path.exists(path):
            return False
        return kind == "own" or self._has_changed(path)

    def look_up(self, path: str) -> bytes | None:
        """Return the copy that takes the place of a file, or None if the file itself is the first version."""
        text = read_file(self.copy_path(path))
        if text is None and (received := read_file(self.copy_path(path, kind="received"))) is not None:
            text = received if self._has_changed(path) else None
        return None if text is None or self._is_released(path) else text

    def keep(self, path: str) -> bytes | None:
        """Return the text that the run uses for a file, and keep that text from now on.

        The result is None if the file is missing, or if it has changed between the beginning of the first generation
        and the run's first reading. The program has probably generated such a file, so the file must stay current.
        """
        if self._is_released(path):
            return None
        if (text := read_file(self.copy_path(path))) is not None:
            return text
        text = self.look_up(path)
        if text is None:
            text = read_file(path)
            _, first_generation_at = self._times()
            is_writable = clock_offset(os.path.dirname(os.path.realpath(path))) is not None
            if text is None or (is_writable and _changed_at(path) > first_generation_at):
                return None
        is_known_to_agent = os.path.exists(self.copy_path(path, kind="received"))
        if self._add(path, text, kind="own") and not is_known_to_agent:
            ask_agent(self.agent_directory, f"{SOURCE_KEPT} {json.dumps(path)}", REPLY_SECONDS)
        return read_file(self.copy_path(path))  # Another rank may have been faster.

    def report_edit(self, path: str) -> None:
        """Wait until the agent has named the edited files. The worker's end may otherwise finish the run first."""
        ask_agent(self.agent_directory, f"{SOURCE_EDITED} {json.dumps(path)}", MESSAGE_TIMEOUT)

    def release(self, path: str) -> None:
        """Make all nodes read a configuration file, or those in a directory, as they are from now on."""
        if self.mark_released(path):
            ask_agent(self.agent_directory, f"{SOURCE_RELEASED} {json.dumps(path)}", REPLY_SECONDS)

    def mark_released(self, path: str) -> bool:
        """Release a path on this node. Return whether this call has created the marker."""
        with contextlib.suppress(OSError):
            self._marker(path).touch(exist_ok=False)
            return True
        return False

    def _is_released(self, path: str) -> bool:
        if path.endswith(".py"):
            return False
        # The program may have written the file by another path, or replaced a link that leads to it.
        paths = [*_with_parents(path), *_with_parents(os.path.realpath(path))]
        return any(os.path.exists(self._marker(each)) for each in {*paths, *map(location_of, paths)})

    def _marker(self, path: str) -> Path:
        return self.directory / f"released-{hashlib.sha256(os.fsencode(path)).hexdigest()}"

    def _has_changed(self, path: str) -> bool:
        wait_for_file(self.directory / "times", timeout=MESSAGE_TIMEOUT)  # A new agent has to ask the driver.
        unedited_at, _ = self._times()
        return _changed_at(path) > unedited_at

    def _times(self) -> list[float]:
        return list(json.loads(read_file(f"{self.directory}/times") or b"[Infinity, Infinity]"))

    def _add(self, path: str, text: bytes, *, kind: str) -> bool:
        """Create a copy atomically, unless it exists. Return whether this call has created the copy."""
        copy = self.copy_path(path, kind=kind)
        temporary = f"{self.directory}/new-{threading.get_native_id()}"
        with contextlib.suppress(OSError):
            try:
                with open(temporary, "wb") as file:
                    file.write(text)
                os.makedirs(os.path.dirname(copy), exist_ok=True)
                os.link(temporary, copy)
            finally:
                os.unlink(temporary)
            return True
        return False


def location_of(path: str) -> str:
    """Return the real path of a directory's entry. If the entry itself is a link, it isn't followed."""
    return os.path.join(os.path.realpath(Path(path).parent), Path(path).name)


def _with_parents(path: str) -> list[str]:
    return [path, *map(str, Path(path).parents)]


def _changed_at(path: str) -> float:
    """Return when a file or a link in its path last changed, by `time.monotonic`.

    The nearest directory above a missing file stands for that file. Unlike the modification time, the change time also
    notices `mv` and `rsync -a`.
    """
    paths = _with_parents(path)
    nearest = os.path.realpath(next(filter(os.path.exists, paths), path))
    directories = {link: os.path.dirname(link) for link in filter(os.path.islink, paths)}
    directories[nearest] = nearest if os.path.isdir(nearest) else os.path.dirname(nearest)
    with contextlib.suppress(OSError):
        return max(to_monotonic(os.lstat(each).st_ctime, directory=directories[each]) for each in directories)
    return math.inf
