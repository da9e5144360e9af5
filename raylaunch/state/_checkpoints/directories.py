"""Names, lists, commits and deletes checkpoint directories. `storage.py` calls these operations only on rank 0.

Each checkpoint is written to a new directory, so nothing is ever overwritten. A directory has two marker files:

- The *owner marker* is written first and deleted last. It contains the directory's name. If the user copies or renames
  a checkpoint, the name no longer matches the marker, and the checkpoint then belongs to the user. The same
  applies to a symbolic link. State can load such a checkpoint, but never deletes it or counts it towards `keep`.
- The *commit marker* is written last and deleted first. It contains the format's version, the step and the checksums of
  the files. State never deletes a checkpoint of another format.

An empty file, `.regular` or `.requested`, gives the checkpoint's kind (see `_retention.py`). A checkpoint without such
a file is permanent. That protects the checkpoints of earlier releases, which may hold a finished training.

Two runs may use the same path by mistake, and must not delete each other's checkpoints. They may even have the same run
id, so each State generates a random *writer id* and includes it in its directory names. A State deletes only the
directories with its own writer id and the *inherited* directories, which already existed when the State first listed
the path.

Each directory also records when its run opened the path. After a commit, a State looks for what another run has
committed meanwhile. Both runs compare the same two times, so they agree on which run is the later one, whatever their
clocks say. Whichever run notices the other *sets aside* the later run's checkpoints, with a file that makes State
neither load nor delete them. The later run then ends. A dead run commits nothing, so it never hinders its successor.
"""

from __future__ import annotations

import contextlib
import errno
import re
import secrets
from collections.abc import Callable
from typing import NamedTuple

from raylaunch.state._candidates import CheckpointId
from raylaunch.state._checkpoints.checksums import ChecksumError, CommitMarker
from raylaunch.state._checkpoints.root import DirectoryEntry, StorageRoot
from raylaunch.state._messages import Messages
from raylaunch.state._retention import EXPIRING_KINDS, Kind, retained_names

OWNER_MARKER = ".raylaunch"
COMMIT_MARKER = ".committed"
START_FILE = ".started"
SET_ASIDE_MARKER = ".set-aside"
#: The name of a checkpoint directory. The serial number orders checkpoints of the same step without relying on clocks.
#: The last component is a hash of the run id.
_NAME_PATTERN = re.compile(r"step-(?P<step>\d+)-(?P<serial>\d{6})_(?P<writer_id>[0-9a-f]{8})_[0-9a-f]{8}")
_STEP_PATTERN = re.compile(r"step-(\d+)-")


class CheckpointDirectory(NamedTuple):
    """A checkpoint directory whose name matches its owner marker. Instances sort by step, then by creation order."""

    step: int
    name: str
    writer_id: str
    is_committed: bool
    is_set_aside: bool
    kind: Kind
    #: The Unix time at which the directory's run opened the path, or 0 if the directory doesn't record it.
    started_at: float


class DirectoryManager:
    """Manages the checkpoint directories under one path.

    Args:
        files: Provides access to the files under the path.
        keep: The number of checkpoints to keep of each kind.
        run_tag: The suffix that identifies this run in directory names.
        started_at: The Unix time at which this run first opened the path.
        is_restart: Whether this run has had an earlier generation.
        messages: Shows warnings to the user.
        url: A function that returns a directory's location without any password.
        describe: A function that returns an error's text without any password.
    """

    def __init__(
        self,
        files: StorageRoot,
        *,
        keep: int,
        run_tag: str,
        started_at: float,
        is_restart: bool,
        messages: Messages,
        url: Callable[[str], str],
        describe: Callable[[BaseException], str],
    ) -> None:
        self._files = files
        self._keep = keep
        self._run_tag = run_tag
        self._started_at = started_at
        self._is_restart = is_restart
        self._messages = messages
        self._url = url
        self._describe_error = describe
        self._writer_id = secrets.token_hex(4)
        #: The names of the inherited directories, or None until the path has been listed.
        self._inherited_names: set[str] | None = None
        self._has_seen_checkpoint = False
        #: What is known about the directories that nobody is writing, by name. None marks a directory that isn't ours
        #: to delete, or that is deleted. A save doesn't read these again, so its cost doesn't grow with their number.
        self._settled: dict[str, CheckpointDirectory | None] = {}

    def checkpoints(self) -> list[CheckpointId]:
        """Return the committed checkpoints, including the user's copies and links.

        An error of the storage propagates, because an incomplete list would make State load an older checkpoint.
        """
        originals = []
        copies = []
        unused_names = set()
        entries = self._entries()
        if self._inherited_names and not entries:  # This is another attempt, after an error.
            raise FileNotFoundError("the contents have vanished while the path was being listed")
        for entry in entries:
            if not (entry.is_directory or entry.is_link):
                continue
            try:
                directory = self._inspect(entry)
                if directory is None:
                    copy = self._inspect_copy(entry.name)
                    if copy is not None:
                        copies.append(copy)
                    else:
                        unused_names.add(entry.name)
                elif directory.is_committed and not directory.is_set_aside and not self._is_of_later_run(directory):
                    originals.append(CheckpointId(step=directory.step, name=directory.name))
            except OSError as error:
                # Other entries, such as lost+found or a circular link, may well be unreadable.
                is_inaccessible = isinstance(error, PermissionError) or error.errno == errno.ELOOP
                if _STEP_PATTERN.match(entry.name) or not is_inaccessible:
                    raise
        # Some object stores still list the prefix of a deleted directory. In contrast, a file system that has been
        # unmounted, or a path that a running training has pruned meanwhile, gives a different second listing.
        if unused_names and not unused_names <= {entry.name for entry in self._entries()}:
            raise FileNotFoundError("a directory has vanished while the path was being listed")
        self._has_seen_checkpoint = bool(originals or copies)

        # At the same step, prefer the original. It may be newer than the copy, whose name doesn't reveal its age.
        steps = {checkpoint.step for checkpoint in originals}
        return sorted(originals + [copy for copy in copies if copy.step not in steps])

    def kind(self, checkpoint: CheckpointId) -> Kind:
        """Return the kind of a checkpoint that `checkpoints` has listed."""
        directory = self._settled.get(checkpoint.name)
        return "permanent" if directory is None else directory.kind

    def new_name(self, step: int) -> str:
        """Return a name for a checkpoint that sorts after the names of all checkpoints of the same step."""
        entries = self._entries()
        if self._has_seen_checkpoint and not entries:
            self._has_seen_checkpoint = False
            self._messages.warn(
                f"all checkpoints in {self._url('')} have vanished. If the file system isn't mounted, new checkpoints"
                " are written to the disk under the mount point. Move them before you mount the file system again"
            )

        serial = 0
        for entry in entries:
            match = _NAME_PATTERN.fullmatch(entry.name)
            if match is not None and int(match["step"]) == step:
                serial = max(serial, int(match["serial"]) + 1)
        return f"step-{step:09d}-{serial:06d}_{self._writer_id}{self._run_tag}"

    def create(self, name: str, kind: Kind) -> None:
        self._files.make_directory(name)
        self._files.write(f"{name}/{OWNER_MARKER}", _owner_marker(name))
        self._files.write(f"{name}/{START_FILE}", str(self._started_at).encode())
        if kind in EXPIRING_KINDS:
            self._files.write(f"{name}/.{kind}", b"")

    def commit(self, name: str, marker: CommitMarker) -> None:
        """Mark a checkpoint as complete. All of its files must have been synced."""
        expected_files = {OWNER_MARKER, *marker.files}
        listed_files = {entry.name for entry in self._files.entries(name)}
        for file in expected_files - listed_files:
            if not self._files.exists(f"{name}/{file}"):  # NFS may have cached the listing.
                raise FileNotFoundError(f"{name}/{file} was deleted while the checkpoint was being written")
        self._files.write_atomically(f"{name}/{COMMIT_MARKER}", marker.encode())
        self._has_seen_checkpoint = True

    def prune(self, latest: CheckpointId) -> str | None:
        """Delete unfinished directories and the checkpoints that have expired. Errors only cause a warning.

        Returns:
            The name of a checkpoint that an earlier run has written meanwhile, if any. Nothing is deleted then.
        """
        try:
            directories = self._directories()
            earlier_name = self._set_aside_later_run(directories)
        except Exception as error:  # The exception types depend on the file system.
            self._warn_about_deletion("", error)
            return None
        if earlier_name is not None:
            return earlier_name
        directories = self._deletable(directories)

        # If a checkpoint has a higher step than `latest`, State must have skipped it as damaged when it resumed. Such a
        # checkpoint must not count towards `keep`, but it is kept, because the user may be able to repair it.
        candidates = [directory for directory in directories if directory.step <= latest.step]
        kinds = {
            CheckpointId(step=directory.step, name=directory.name): directory.kind
            for directory in candidates
            if directory.is_committed
        }
        names = retained_names(kinds, keep=self._keep) | {latest.name}
        for directory in candidates:
            if directory.name not in names:
                self._delete(directory)
        return None

    def discard(self, name: str) -> None:
        """Delete the directory of a checkpoint that has failed."""
        with contextlib.suppress(Exception):  # The caller reports the failure, and the next checkpoint tries again.
            self._files.remove_directory(name, first=COMMIT_MARKER, last=OWNER_MARKER)

    def discard_unfinished(self) -> None:
        """Delete the uncommitted directories that killed processes have left behind.

        `prune` runs only after a successful checkpoint, so it can't help if these directories have filled the disk.
        """
        with contextlib.suppress(Exception):  # The caller reports the failure of the storage.
            for directory in self._deletable(self._directories()):
                if not directory.is_committed:
                    self._delete(directory)

    def discard_all(self) -> None:
        """Delete the checkpoints of all kinds, oldest first, but not the user's copies. Errors only cause a warning."""
        for directory in self._deletable(self._directories()):
            self._delete(directory)

    def _entries(self) -> list[DirectoryEntry]:
        """List the path. The first listing determines which directories count as inherited."""
        entries = self._files.entries()
        if self._inherited_names is None:
            self._inherited_names = {entry.name for entry in entries}
        return entries

    def _inspect(self, entry: DirectoryEntry) -> CheckpointDirectory | None:
        """Return the result of `_read_directory`, and remember it unless a run may still be writing the directory."""
        directory = self._read_directory(entry)
        is_settled = entry.name in (self._inherited_names or ()) if directory is None else directory.is_committed
        if is_settled:
            self._settled[entry.name] = directory
        else:
            self._settled.pop(entry.name, None)
        return directory

    def _read_directory(self, entry: DirectoryEntry) -> CheckpointDirectory | None:
        """Describe a checkpoint directory. Return None unless it is a real directory with a matching owner marker."""
        match = _NAME_PATTERN.fullmatch(entry.name)
        if match is None or not entry.is_directory:
            return None

        contents = {file.name: file for file in self._files.entries(entry.name)}
        if OWNER_MARKER not in contents or contents[OWNER_MARKER].is_link:
            return None
        if self._files.read(f"{entry.name}/{OWNER_MARKER}") != _owner_marker(entry.name):
            return None
        is_committed = COMMIT_MARKER in contents
        start = self._files.read(f"{entry.name}/{START_FILE}") if is_committed and START_FILE in contents else b""
        return CheckpointDirectory(
            step=int(match["step"]),
            name=entry.name,
            writer_id=match["writer_id"],
            is_committed=is_committed,
            is_set_aside=SET_ASIDE_MARKER in contents,
            kind=next((kind for kind in EXPIRING_KINDS if f".{kind}" in contents), "permanent"),
            started_at=float(start) if re.fullmatch(rb"\d+\.\d+", start) else 0.0,
        )

    def _inspect_copy(self, name: str) -> CheckpointId | None:
        """Return the checkpoint in a directory that the user has copied, renamed or linked, or None if it has none."""
        step_in_name = _STEP_PATTERN.match(name)
        if not self._files.exists(f"{name}/{COMMIT_MARKER}"):
            if self._files.exists(f"{name}/__0_0.distcp"):
                self._messages.warn(
                    f"{self._url(name)} is ignored, because it lacks the file {COMMIT_MARKER}. If it is a copy of a"
                    " checkpoint of State, copy the hidden files too"
                )
            return None

        try:
            marker = CommitMarker.decode(self._files.read(f"{name}/{COMMIT_MARKER}"))
            return CheckpointId(step=marker.step, name=name)
        except ChecksumError:  # The attempt to load this checkpoint reports the damage.
            step = int(step_in_name[1]) if step_in_name else 0
            return CheckpointId(step=step, name=name)

    def _directories(self) -> list[CheckpointDirectory]:
        """Return the directories that haven't been set aside, oldest first."""
        directories = []
        for entry in self._entries():
            try:
                directory = self._settled[entry.name] if entry.name in self._settled else self._inspect(entry)
                if directory is not None and not directory.is_set_aside:
                    directories.append(directory)
            except OSError as error:
                self._warn_about_deletion(entry.name, error)
        return sorted(directories)

    def _deletable(self, directories: list[CheckpointDirectory]) -> list[CheckpointDirectory]:
        return [
            directory
            for directory in directories
            if directory.writer_id == self._writer_id
            or (self._is_inherited(directory) and not self._is_of_later_run(directory))
        ]

    def _is_inherited(self, directory: CheckpointDirectory) -> bool:
        return directory.name in (self._inherited_names or ())

    def _is_of_this_run(self, directory: CheckpointDirectory) -> bool:
        is_of_earlier_generation = self._is_restart and directory.name.endswith(self._run_tag)
        return directory.writer_id == self._writer_id or is_of_earlier_generation

    def _is_of_later_run(self, directory: CheckpointDirectory) -> bool:
        # What a new run finds is older than that run, even if a clock says otherwise.
        may_be_later = self._is_restart or not self._is_inherited(directory)
        return may_be_later and directory.started_at > self._started_at and not self._is_of_this_run(directory)

    def _set_aside_later_run(self, directories: list[CheckpointDirectory]) -> str | None:
        """If two runs write, set aside the later run's checkpoints. If that is this run, name one of the other's."""
        earlier_names = [
            directory.name
            for directory in directories
            if directory.is_committed
            and directory.started_at < self._started_at
            and not (self._is_inherited(directory) or self._is_of_this_run(directory))
        ]
        for directory in directories:
            # With equal run ids, only the time tells this run's earlier generations from the other run.
            is_own = self._is_of_this_run(directory) and directory.started_at >= self._started_at
            if self._is_of_later_run(directory):
                self._messages.warn_once(
                    f"a later run has written {self._url(directory.name)}. State ignores that run's checkpoints, and"
                    " that run ends if it writes again. Give each run its own path",
                    topic="concurrent run",
                )
            elif not (earlier_names and is_own):
                continue
            self._files.write(f"{directory.name}/{SET_ASIDE_MARKER}", b"An earlier run was writing to this path\n")
            self._settled[directory.name] = None
        return max(earlier_names, default=None)

    def _has_other_format(self, directory: CheckpointDirectory) -> bool:
        if directory.writer_id == self._writer_id or not directory.is_committed:
            return False
        try:
            return CommitMarker.decode(self._files.read(f"{directory.name}/{COMMIT_MARKER}")).has_other_format
        except ChecksumError:  # No release can load this checkpoint.
            return False

    def _delete(self, directory: CheckpointDirectory) -> None:
        """Delete a directory, unless the user or another run has changed it since it was inspected."""
        name = directory.name
        try:
            entry = next((entry for entry in self._entries() if entry.name == name), None)
            if entry is None or self._inspect(entry) != directory:
                return
            if not self._has_other_format(directory):
                self._files.remove_directory(name, first=COMMIT_MARKER, last=OWNER_MARKER)
            self._settled[name] = None
        except Exception as error:  # The exception types depend on the file system.
            self._settled.pop(name, None)
            self._warn_about_deletion(name, error)

    def _warn_about_deletion(self, name: str, error: Exception) -> None:
        self._messages.warn_once(
            f"old checkpoint files in {self._url(name)} can't be deleted: {self._describe_error(error)}. State tries"
            " again after each checkpoint. Delete them yourself if they remain",
            topic="deletion",
        )


def _owner_marker(name: str) -> bytes:
    """Return the contents of an owner marker. Existing checkpoints are recognized by this exact text."""
    return f"raylaunch.State may delete this folder as long as its name is {name}\n".encode()
