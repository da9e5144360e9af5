"""Names, lists, commits and deletes checkpoint directories. `storage.py` calls these operations only on rank 0.

Each checkpoint is written to a new directory, so nothing is ever overwritten. A directory has two marker files:

- The *owner marker* is written first and deleted last. It contains the directory's name. If the user copies or renames
  a checkpoint, the name no longer matches the marker, and the checkpoint then belongs to the user. The same
  applies to a symbolic link. State can load such a checkpoint, but never deletes it or counts it towards `keep`.
- The *commit marker* is written last and deleted first. It contains the format's version, the step and the checksums of
  the files. State never deletes a checkpoint of another format.

An empty file, `.regular` or `.requested`, gives the checkpoint's kind (see `retention.py`). A checkpoint without such
a file is permanent. That protects the checkpoints of earlier releases, which may hold a finished training.

Two runs may use the same path by mistake, and must not delete each other's checkpoints. They may even have the same run
id, so each State generates a random *writer id* and includes it in its directory names. A State deletes only the
directories with its own writer id and the *inherited* directories, which already existed when the State first listed
the path.

An empty file `.followed-PATH-LATER` says that a process has gone on from this checkpoint to train in the path with the
hash `LATER` (see `_loop/training_stages.py`). Like the notes of `ownership.py`, it means nothing in a copy on another
path.

`ownership.py` decides whose checkpoints count.
"""

from __future__ import annotations

import contextlib
import errno
import posixpath
import re
import secrets
from collections.abc import Callable, Collection, Iterable, Sequence

from raylaunch.state._run.messages import Messages
from raylaunch.state._saving.candidates import CheckpointId
from raylaunch.state._saving.checkpoints.checksums import ChecksumError, CommitMarker
from raylaunch.state._saving.checkpoints.ownership import NOTE_PATTERN, CheckpointDirectory, Note, Sequel, Survey
from raylaunch.state._saving.checkpoints.root import DirectoryEntry, StorageRoot
from raylaunch.state._saving.retention import EXPIRING_KINDS, Kind, retained_names, superseded_names

OWNER_MARKER = ".raylaunch"
COMMIT_MARKER = ".committed"
SET_ASIDE_MARKER = ".set-aside"
#: The name of a checkpoint directory. The serial number orders checkpoints of the same step without relying on clocks.
#: The last component is a hash of the run id.
_NAME_PATTERN = re.compile(r"step-(?P<step>\d+)-(?P<serial>\d{6})_(?P<writer_id>[0-9a-f]{8})_[0-9a-f]{8}")
_STEP_PATTERN = re.compile(r"step-(\d+)-")


class DirectoryManager:
    """Manages the checkpoint directories under one path.

    Args:
        files: Provides access to the files under the path.
        keep: The number of checkpoints to keep of each kind.
        run_tag: The suffix that identifies this run in directory names.
        path_tag: Identifies the path in the names of notes.
        is_restart: Whether an earlier generation of this run has opened the path.
        own_runs: The names under which this process has claimed paths. They don't belong to another live run.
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
        path_tag: str,
        is_restart: bool,
        own_runs: set[str],
        messages: Messages,
        url: Callable[[str], str],
        describe: Callable[[BaseException], str],
    ) -> None:
        self._files = files
        self._keep = keep
        self._run_tag = run_tag
        self._path_tag = path_tag
        self._is_restart = is_restart
        self._own_runs = own_runs
        self._messages = messages
        self._url = url
        self._describe_error = describe
        self._writer_id = secrets.token_hex(4)
        #: The names of the inherited directories, or None until the path has been listed.
        self._inherited_names: set[str] | None = None
        self._has_seen_checkpoint = False
        #: The name of this run, or "" until the path has been surveyed.
        self._run = ""
        #: Whether this restart has seen no trace of an earlier generation yet, as on an unmounted file system.
        self._may_be_unmounted = False
        #: The notes in the path itself, at the last listing.
        self._loose_notes: frozenset[Note] = frozenset()
        #: The kinds of the checkpoints that `checkpoints` has listed, except the user's copies.
        self._kinds: dict[CheckpointId, Kind] = {}
        #: What is known about the directories that no run is changing, by name. None marks a directory that isn't ours
        #: to delete, or that is deleted. A save doesn't read these again, so its cost doesn't grow with their number.
        self._settled: dict[str, CheckpointDirectory | None] = {}

    def checkpoints(self) -> list[CheckpointId]:
        """Return the committed checkpoints, including the user's copies and links.

        An error of the storage propagates, because an incomplete list would make State load an older checkpoint.
        """
        directories = []
        copies = []
        unused_names = set()
        entries = self._entries()
        if self._inherited_names and not entries:  # This is another attempt, after an error.
            raise FileNotFoundError("the contents have vanished while the path was being listed")
        listed_files = self._files.entries_below("step-") if entries else {}
        for entry in entries:
            if not (entry.is_directory or entry.is_link):
                continue
            try:
                directory = self._inspect(entry, listed_files.get(entry.name, ()))
                if directory is None:
                    copy = self._inspect_copy(entry.name)
                    if copy is not None:
                        copies.append(copy)
                    else:
                        unused_names.add(entry.name)
                else:
                    directories.append(directory)
            except OSError as error:
                # Other entries, such as lost+found or a circular link, may well be unreadable.
                is_inaccessible = isinstance(error, PermissionError) or error.errno == errno.ELOOP
                if _STEP_PATTERN.match(entry.name) or not is_inaccessible:
                    raise
        # Some object stores still list the prefix of a deleted directory. In contrast, a file system that has been
        # unmounted, or a path that a running training has pruned meanwhile, gives a different second listing.
        if unused_names and not unused_names <= {entry.name for entry in self._entries()}:
            raise FileNotFoundError("a directory has vanished while the path was being listed")
        usable = self._survey_of(directories).usable_by(self._run)
        self._kinds = _kinds_of(usable)
        originals = list(self._kinds)
        self._has_seen_checkpoint = bool(originals or copies)

        # At the same step, prefer the original. It may be newer than the copy, whose name doesn't reveal its age.
        steps = {checkpoint.step for checkpoint in originals}
        return sorted(originals + [copy for copy in copies if copy.step not in steps])

    def kind(self, checkpoint: CheckpointId) -> Kind:
        """Return the kind of a checkpoint that `checkpoints` has listed."""
        return self._kinds.get(checkpoint, "permanent")

    def claim(self) -> None:
        """Tell other runs that this run will write to the path. Call this method after `checkpoints`."""
        self._run = ""  # During the set-up, other runs may have taken this run's number, and deleted checkpoints.
        with contextlib.suppress(Exception):  # The path may be read-only. Each new checkpoint has the claim too.
            survey = self._survey()
            kinds = _kinds_of(survey.usable_by(self._run))
            self._own_runs.add(self._run)
            self._write_note(max(kinds).name if kinds else "", Note(self._run, "claim"))

    def release(self) -> None:
        """Tell other runs that this run has left the path."""
        claim = Note(self._run, "claim")
        with contextlib.suppress(Exception):  # The run then looks as if it had been killed.
            for directory, notes in self._survey().notes_by_directory.items():
                if claim in notes:
                    self._files.remove_file(self._path_of(directory, claim))

    def add_follower(self, tag: str) -> None:
        """Record that a later training has followed the newest step. Call this method after `checkpoints`."""
        if self._kinds:
            self._files.write(f"{self._final_name()}/.followed-{self._path_tag}-{tag}", b"")

    def followers(self) -> set[str]:
        """Return the arguments of `add_follower` for the newest step. Call this method after `checkpoints`."""
        prefix = f".followed-{self._path_tag}-"
        entries = self._files.entries(self._final_name()) if self._kinds else []
        return {entry.name.removeprefix(prefix) for entry in entries if entry.name.startswith(prefix)}

    def _final_name(self) -> str:
        """Return the newest step's first permanent checkpoint, which no `save` below a skipped loop displaces."""
        return max(self._kinds, key=lambda checkpoint: (checkpoint.step, self._kinds[checkpoint] == "permanent")).name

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
        """Create a directory. First delete unfinished ones, which jobs that die as they write would pile up."""
        survey = self._survey()
        needed_names = survey.needed_by_predecessor(self._run, ended_runs=self._own_runs)
        for directory in self._deletable(survey):
            if not directory.is_committed and directory.name not in needed_names:
                self._delete(directory)

        self._files.make_directory(name)
        self._files.write(f"{name}/{OWNER_MARKER}", _owner_marker(name))
        self._write_note(name, Note(self._run, "run"))
        self._write_note(name, Note(self._run, "claim"))
        if kind in EXPIRING_KINDS:
            self._files.write(f"{name}/.{kind}", b"")

    def commit(self, name: str, marker: CommitMarker) -> None:
        """Mark a checkpoint as complete. All of its files must have been synced."""
        expected_files = {OWNER_MARKER, self._path_of("", Note(self._run, "run")), *marker.files}
        listed_files = {entry.name for entry in self._files.entries(name)}
        for file in expected_files - listed_files:
            if not self._files.exists(f"{name}/{file}"):  # NFS may have cached the listing.
                raise FileNotFoundError(f"{name}/{file} was deleted while the checkpoint was being written")
        self._files.write_atomically(f"{name}/{COMMIT_MARKER}", marker.encode())
        self._has_seen_checkpoint = True

    def prune(self, latest: CheckpointId, sequel: Sequel) -> bool:
        """Settle who owns the path after a checkpoint, and delete what has expired. Errors only cause a warning.

        Returns:
            False if an earlier run has set this run aside. Nothing is deleted then.
        """
        try:
            survey = self._set_aside_later_runs(latest, sequel)
        except Exception as error:  # The exception types depend on the file system.
            self._warn_about_deletion("", error)
            return True
        if self._run in survey.set_aside_runs:
            return False

        candidates = self._candidates(survey, latest)
        names = retained_names(_kinds_of(candidates), keep=self._keep) | {latest.name}
        names |= survey.needed_by_predecessor(self._run, ended_runs=self._own_runs)
        expired = {directory.name: directory for directory in candidates if directory.name not in names}
        self._move_notes(survey, latest, expired_names=expired)
        for directory in expired.values():
            self._delete(directory)
        return True

    def make_room(self, latest: CheckpointId) -> bool:
        """Delete one checkpoint that a newer one supersedes, and return whether that has succeeded."""
        survey = self._survey()
        candidates = {directory.name: directory for directory in self._candidates(survey, latest)}
        # The predecessor is usually dead, so even its last checkpoint must not cost this run all further saves.
        needed_names = survey.needed_by_predecessor(self._run, ended_runs=self._own_runs)
        for name in sorted(superseded_names(_kinds_of(candidates.values())), key=lambda name: name in needed_names):
            if name != latest.name and self._delete(candidates[name]):
                self._messages.warn_once(
                    f"the storage of {self._url('')} is full, so State deletes older checkpoints sooner than keep asks",
                    topic="room",
                )
                return True
        return False

    def discard(self, name: str) -> None:
        """Delete the directory of a checkpoint that has failed."""
        with contextlib.suppress(Exception):  # The caller reports the failure, and the next checkpoint tries again.
            self._files.remove_directory(name, first=COMMIT_MARKER, last=OWNER_MARKER)

    def discard_unfinished(self) -> None:
        """Delete the uncommitted directories that killed processes have left behind.

        This includes the directory of a predecessor that may be alive, because that directory may have filled the disk.
        """
        with contextlib.suppress(Exception):  # The caller reports the failure of the storage.
            for directory in self._deletable(self._survey()):
                if not directory.is_committed:
                    self._delete(directory)

    def discard_all(self) -> None:
        """Delete the checkpoints of all kinds, oldest first, but not the user's copies. Errors only cause a warning."""
        for directory in self._deletable(self._survey()):
            self._delete(directory)

    def _entries(self) -> list[DirectoryEntry]:
        """List the path without its notes. The first listing determines which directories count as inherited."""
        entries = self._files.entries()
        self._loose_notes = self._notes_among(entry.name for entry in entries)
        entries = [entry for entry in entries if not NOTE_PATTERN.fullmatch(entry.name)]
        if self._inherited_names is None:
            self._inherited_names = {entry.name for entry in entries}
        return entries

    def _inspect(self, entry: DirectoryEntry, files: Sequence[DirectoryEntry] = ()) -> CheckpointDirectory | None:
        """Return the result of `_read_directory`, and remember it unless a run may still change the directory."""
        directory = self._read_directory(entry, files)
        if directory is None:
            is_settled = entry.name in (self._inherited_names or ())
        else:
            is_settled = directory.is_committed and not directory.notes
        if is_settled:
            self._settled[entry.name] = directory
        else:
            self._settled.pop(entry.name, None)
        return directory

    def _read_directory(self, entry: DirectoryEntry, files: Sequence[DirectoryEntry]) -> CheckpointDirectory | None:
        """Describe a checkpoint directory. Return None unless it is a real directory with a matching owner marker.

        `files` has the directory's contents if the caller has already listed them.
        """
        match = _NAME_PATTERN.fullmatch(entry.name)
        if match is None or not entry.is_directory:
            return None

        contents = {file.name: file for file in files or self._files.entries(entry.name)}
        if OWNER_MARKER not in contents or contents[OWNER_MARKER].is_link:
            return None
        if not self._files.has_contents(entry.name, contents[OWNER_MARKER], _owner_marker(entry.name)):
            return None
        is_committed = COMMIT_MARKER in contents
        notes = self._notes_among(contents)
        return CheckpointDirectory(
            step=int(match["step"]),
            name=entry.name,
            writer_id=match["writer_id"],
            is_committed=is_committed,
            is_set_aside=SET_ASIDE_MARKER in contents,
            kind=next((kind for kind in EXPIRING_KINDS if f".{kind}" in contents), "permanent"),
            run=next((note.run for note in notes if note.kind == "run"), ""),
            notes=frozenset(note for note in notes if note.kind != "run" and is_committed),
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

    def _survey(self) -> Survey:
        """List the path again, and read the directories that may have changed."""
        directories = []
        for entry in self._entries():
            try:
                directory = self._settled[entry.name] if entry.name in self._settled else self._inspect(entry)
                if directory is not None:
                    directories.append(directory)
            except OSError as error:
                self._warn_about_deletion(entry.name, error)
        return self._survey_of(directories)

    def _survey_of(self, directories: list[CheckpointDirectory]) -> Survey:
        """Complete the last listing. The first survey determines this run's name."""
        notes = {directory.name: directory.notes for directory in directories if directory.notes}
        survey = Survey(sorted(directories), notes_by_directory={**notes, "": self._loose_notes})
        if not self._run or self._may_be_unmounted:
            self._may_be_unmounted = self._is_restart and all(self._writer_id in run for run in survey.runs)
            self._run = survey.choose_run(writer_id=self._writer_id, run_tag=self._run_tag, is_restart=self._is_restart)
        for directory in [directory for directory in survey.usable_by(self._run) if directory.is_committed][-1:]:
            self._settled.pop(directory.name, None)  # The next run that opens the path leaves its claim here.
        return survey

    def _deletable(self, survey: Survey) -> list[CheckpointDirectory]:
        return [
            directory
            for directory in survey.usable_by(self._run)
            if directory.writer_id == self._writer_id or directory.name in (self._inherited_names or ())
        ]

    def _candidates(self, survey: Survey, latest: CheckpointId) -> list[CheckpointDirectory]:
        """Return the directories that may expire.

        If a checkpoint has a higher step than `latest`, State must have skipped it as damaged when it resumed. Such a
        checkpoint must not count towards `keep`, but it is kept, because the user may be able to repair it.
        """
        return [directory for directory in self._deletable(survey) if directory.step <= latest.step]

    def _set_aside_later_runs(self, latest: CheckpointId, sequel: Sequel) -> Survey:
        """Write this run's verdicts, and return a survey that includes them."""
        survey = self._survey()
        runs = survey.runs_to_set_aside(self._run, sequel)
        for run in runs:
            self._write_note(latest.name, Note(run, "verdict"))
        if runs:
            survey = self._survey()

        # Verdicts expire, and mean nothing in a copy of the path, so each checkpoint gets a marker too.
        set_aside_runs = survey.set_aside_runs
        for directory in survey.directories:
            if directory.run not in set_aside_runs or directory.is_set_aside or not directory.is_committed:
                continue
            self._files.write(f"{directory.name}/{SET_ASIDE_MARKER}", b"An earlier run was writing to this path\n")
            self._settled.pop(directory.name, None)
            if directory.run != self._run:
                self._messages.warn_once(
                    f"a later run has written {self._url(directory.name)}. State ignores that run's checkpoints, and"
                    " that run ends if it writes again. Give each run its own path",
                    topic="concurrent run",
                )
        return survey

    def _move_notes(self, survey: Survey, latest: CheckpointId, *, expired_names: Collection[str]) -> None:
        """Remove the obsolete notes. Move those in the path itself or in an expired directory to `latest`."""
        kept_notes = survey.notes_to_keep(self._run, ended_runs=self._own_runs)
        with contextlib.suppress(Exception):  # The next checkpoint tries again.
            for directory, notes in survey.notes_by_directory.items():
                may_stay = bool(directory) and directory not in expired_names
                for note in notes if directory != latest.name else ():
                    is_needed = note in kept_notes and note.run != self._run
                    if is_needed and not may_stay:
                        self._write_note(latest.name, note)
                    if not (is_needed and may_stay):
                        self._files.remove_file(self._path_of(directory, note))

    def _notes_among(self, file_names: Iterable[str]) -> frozenset[Note]:
        matches = filter(None, map(NOTE_PATTERN.fullmatch, file_names))
        return frozenset(Note(match["run"], match["kind"]) for match in matches if match["path_tag"] == self._path_tag)

    def _path_of(self, directory: str, note: Note) -> str:
        return posixpath.join(directory, f".{note.kind}-{self._path_tag}-{note.run}")

    def _write_note(self, directory: str, note: Note) -> None:
        self._files.write(self._path_of(directory, note), b"")

    def _has_other_format(self, directory: CheckpointDirectory) -> bool:
        if directory.writer_id == self._writer_id or not directory.is_committed:
            return False
        try:
            return CommitMarker.decode(self._files.read(f"{directory.name}/{COMMIT_MARKER}")).has_other_format
        except ChecksumError:  # No release can load this checkpoint.
            return False

    def _delete(self, directory: CheckpointDirectory) -> bool:
        """Delete a directory, unless the user or another run has changed it since it was inspected. Return success."""
        name = directory.name
        try:
            entry = next((entry for entry in self._entries() if entry.name == name), None)
            current = None if entry is None else self._inspect(entry)
            if current not in (directory, directory._replace(notes=frozenset())):  # This run may have moved the notes.
                return False
            is_deletable = not self._has_other_format(directory)
            if is_deletable:
                self._files.remove_directory(name, first=COMMIT_MARKER, last=OWNER_MARKER)
            self._settled[name] = None
        except Exception as error:  # The exception types depend on the file system.
            self._settled.pop(name, None)
            self._warn_about_deletion(name, error)
            return False
        return is_deletable

    def _warn_about_deletion(self, name: str, error: Exception) -> None:
        self._messages.warn_once(
            f"old checkpoint files in {self._url(name)} can't be deleted: {self._describe_error(error)}. State tries"
            " again after each checkpoint. Delete them yourself if they remain",
            topic="deletion",
        )


def _kinds_of(directories: Iterable[CheckpointDirectory]) -> dict[CheckpointId, Kind]:
    committed = [directory for directory in directories if directory.is_committed]
    return {CheckpointId(step=directory.step, name=directory.name): directory.kind for directory in committed}


def _owner_marker(name: str) -> bytes:
    """Return the contents of an owner marker. Existing checkpoints are recognized by this exact text."""
    return f"raylaunch.State may delete this folder as long as its name is {name}\n".encode()
