"""Names, lists, commits and deletes the folders of checkpoints. Only rank 0 uses this module.

Each checkpoint is a new folder, so nothing is overwritten. Two markers describe a folder:

- `OWNER` is written first and deleted last. It contains the name of the folder. A copy or a renamed checkpoint has
  another name than its marker, so it belongs to the user, as a symbolic link does. Such a checkpoint can be loaded, but
  it is never deleted and doesn't count towards `keep`.
- `COMMITTED` is written last and deleted first. It contains the step and the checksums of the files.

Run ids can't tell a concurrent run from this run, because two runs may have the same id. So each State has a random
*session*, which is part of the names of its folders. A State deletes only the folders of its own session, and the
folders that it has *inherited*, which existed when it first listed the path. A committed folder that appears later is
the work of a concurrent run, because a replaced generation can't commit. Nothing of that session is deleted from then
on. An uncommitted folder that appears later may belong to a replaced generation, so it is left alone without a warning.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from collections.abc import Callable
from typing import NamedTuple

from raylaunch.state.candidates import Checkpoint
from raylaunch.state.checksums import CommitMarker
from raylaunch.state.files import Files, FolderEntry
from raylaunch.state.messages import Messages

OWNER = ".raylaunch"
COMMITTED = ".committed"
#: The serial number orders the checkpoints of one step without relying on clocks. The last part identifies the run id.
_NAME = re.compile(r"step-(?P<step>\d+)-(?P<serial>\d{6})_(?P<session>[0-9a-f]{8})_[0-9a-f]{8}")
_STEP = re.compile(r"step-(\d+)-")


class Folder(NamedTuple):
    """A folder that a State has created under its present name. Folders sort by step, and then by age."""

    step: int
    name: str
    session: str
    is_committed: bool


class Folders:
    """The folders of the checkpoints at one path.

    Args:
        files: The files at the path.
        keep: The number of checkpoints to keep.
        run_tag: The end of the names of this run's folders.
        messages: The receiver of warnings.
        url: A function that returns the printable location of a folder.
        describe: A function that returns the printable text of an error.
    """

    def __init__(
        self,
        files: Files,
        *,
        keep: int,
        run_tag: str,
        messages: Messages,
        url: Callable[[str], str],
        describe: Callable[[BaseException], str],
    ) -> None:
        self._files = files
        self._keep = keep
        self._run_tag = run_tag
        self._messages = messages
        self._url = url
        self._describe = describe
        self._session = secrets.token_hex(4)
        #: The names of the inherited folders, or None until the path has been listed.
        self._inherited: set[str] | None = None
        self._concurrent_sessions: set[str] = set()

    def checkpoints(self) -> list[Checkpoint]:
        """Return the committed checkpoints, including the user's copies and links."""
        originals = []
        copies = []
        for entry in self._entries():
            if not (entry.is_folder or entry.is_link):
                continue
            try:
                if folder := self._inspect(entry):
                    if folder.is_committed:
                        originals.append(Checkpoint(folder.step, folder.name))
                elif copy := self._inspect_copy(entry.name):
                    copies.append(copy)
            except OSError:
                if _STEP.match(entry.name):  # Other folders, such as lost+found, may well be unreadable.
                    raise
        # The name of a copy doesn't show its age, and an original of the same step may have been written later.
        steps = {checkpoint.step for checkpoint in originals}
        return sorted(originals + [copy for copy in copies if copy.step not in steps])

    def new_name(self, step: int) -> str:
        """Return a name for a checkpoint that sorts after the names of all checkpoints of the same step."""
        names = filter(None, (_NAME.fullmatch(entry.name) for entry in self._entries()))
        serial = max((int(name["serial"]) + 1 for name in names if int(name["step"]) == step), default=0)
        return f"step-{step:09d}-{serial:06d}_{self._session}{self._run_tag}"

    def create(self, name: str) -> None:
        """Create the folder of a checkpoint."""
        self._files.make_folder(name)
        self._files.write(f"{name}/{OWNER}", _owner_marker(name))

    def commit(self, name: str, manifest: CommitMarker) -> None:
        """Mark a checkpoint as complete. All of its files must have been synced."""
        for file in {OWNER, *manifest.files} - {entry.name for entry in self._files.entries(name)}:
            if not self._files.exists(f"{name}/{file}"):  # NFS may have cached the listing.
                raise FileNotFoundError(f"{name}/{file} was deleted while the checkpoint was being written")
        self._files.write_atomically(f"{name}/{COMMITTED}", manifest.encode())

    def prune(self, new: Checkpoint) -> None:
        """Delete the unfinished folders, and all but the last `keep` checkpoints. Errors only cause a warning."""
        try:
            folders = self._deletable()
        except Exception as error:  # Each file system has errors of its own.
            self._warn_about_deletion("", error)
            return
        # Checkpoints of later steps were skipped as damaged. They must not displace good ones, and may be repairable.
        older = [folder for folder in folders if folder.step <= new.step and folder.name != new.name]
        earlier_steps = {folder.step: folder for folder in older if folder.is_committed and folder.step < new.step}
        kept = sorted(earlier_steps.values(), reverse=True)[: self._keep - 1]
        for folder in older:
            if folder not in kept:
                self._delete(folder.name)

    def discard(self, name: str) -> None:
        """Delete the folder of a checkpoint that has failed."""
        with contextlib.suppress(Exception):  # The caller reports the failure, and the next checkpoint tries again.
            self._files.remove_folder(name, first=COMMITTED, last=OWNER)

    def discard_unfinished(self) -> None:
        """Delete the folders that killed processes have left. If these fill the disk, `prune` is never reached."""
        with contextlib.suppress(Exception):
            for folder in self._deletable():
                if not folder.is_committed:
                    self._delete(folder.name)

    def _entries(self) -> list[FolderEntry]:
        entries = self._files.entries()
        if self._inherited is None:
            self._inherited = {entry.name for entry in entries}
        return entries

    def _inspect(self, entry: FolderEntry) -> Folder | None:
        """Return the description of an entry, or None unless it is a real folder whose marker names it."""
        name = _NAME.fullmatch(entry.name)
        if name is None or not entry.is_folder:
            return None
        contents = {file.name: file for file in self._files.entries(entry.name)}
        if OWNER not in contents or contents[OWNER].is_link:
            return None
        try:
            if self._files.read(f"{entry.name}/{OWNER}") != _owner_marker(entry.name):
                return None
        except OSError:  # The checkpoint may still be intact.
            return None
        return Folder(
            step=int(name["step"]), name=entry.name, session=name["session"], is_committed=COMMITTED in contents
        )

    def _inspect_copy(self, name: str) -> Checkpoint | None:
        """Return the checkpoint in a folder that belongs to the user, or None if the folder has no checkpoint."""
        step_in_name = _STEP.match(name)
        if not self._files.exists(f"{name}/{COMMITTED}"):
            if self._files.exists(f"{name}/__0_0.distcp"):
                self._messages.warn(
                    f"{self._url(name)} is ignored, because it lacks the file {COMMITTED}. If it is a copy of a"
                    " checkpoint of State, copy the hidden files too"
                )
            return None
        try:
            return Checkpoint(CommitMarker.decode(self._files.read(f"{name}/{COMMITTED}")).step, name)
        except Exception:  # The attempt to load this checkpoint reports the damage.
            return Checkpoint(int(step_in_name[1]) if step_in_name else 0, name)

    def _deletable(self) -> list[Folder]:
        """Return the folders that this State may delete, oldest first. Warn if another run writes to the path."""
        folders = []
        for entry in self._entries():
            try:
                if folder := self._inspect(entry):
                    folders.append(folder)
            except OSError as error:
                self._warn_about_deletion(entry.name, error)
        assert self._inherited is not None
        deletable = []
        for folder in sorted(folders):
            if folder.session == self._session or folder.name in self._inherited:
                deletable.append(folder)
            elif folder.is_committed:
                self._concurrent_sessions.add(folder.session)
                self._messages.warn_once(
                    f"another run has written {self._url(folder.name)}. Give each run its own path, or a restart may"
                    " continue the other run's training",
                    topic="concurrent run",
                )
        return [folder for folder in deletable if folder.session not in self._concurrent_sessions]

    def _delete(self, name: str) -> None:
        try:
            self._files.remove_folder(name, first=COMMITTED, last=OWNER)
        except Exception as error:  # Each file system has errors of its own.
            self._warn_about_deletion(name, error)

    def _warn_about_deletion(self, name: str, error: Exception) -> None:
        self._messages.warn_once(
            f"old checkpoint files in {self._url(name)} can't be deleted: {self._describe(error)}. State tries again"
            " after each checkpoint. Delete them yourself if they remain",
            topic="deletion",
        )


def _owner_marker(name: str) -> bytes:
    return f"raylaunch.State may delete this folder as long as its name is {name}\n".encode()
