"""Decides which run owns a path. These decisions are pure, and `directories.py` carries them out.

Two runs may use one path at the same time. Either a scheduler has started a retry while the old job still saves, or the
later run is another experiment with the wrong path. The later run can't tell these apart, so it never judges:

1. A run that begins to train or to save takes the next *number*, and ignores the checkpoints of higher numbers.
2. A run that saves and trains on *sets aside* the later runs that have saved, and a run that completes its training
   sets aside all later runs. State neither loads nor deletes their checkpoints, and they end at their next checkpoint.
3. A run that stops, a dead run and a copied directory set nobody aside.

No clock takes part. The runs communicate through *notes*, which are empty files:

- `.run-PATH-RUN` names the writer of a checkpoint directory.
- `.claim-PATH-RUN` says that a run has begun there, and hasn't left. A claim blocks nobody. It reserves the
  run's number, also for its restarts, and keeps the next run from deleting the checkpoint that such a restart needs.
- `.verdict-PATH-RUN` says that a run has been set aside.

Claims and verdicts are written into the newest checkpoint, and move on before it expires, so a path that has a
checkpoint has no other entries. `PATH` is a hash of the path, so that the notes in a copy from another path mean
nothing. Such a copy counts as earlier than all runs, as does a checkpoint of a release without notes.

tests/unit/state/test_path_ownership.py checks these rules with random schedules, and lists their limits.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, NamedTuple

from raylaunch.state._saving.retention import Kind

#: What a run does after a checkpoint.
Sequel = Literal["trains", "leaves", "completes"]
#: The name of a note. The names of runs sort by their numbers, and the writer id breaks a tie.
NOTE_PATTERN = re.compile(r"\.(?P<kind>run|claim|verdict)-(?P<path_tag>[0-9a-f]{8})-(?P<run>\d{9}(_[0-9a-f]{8}){2})")
#: How many notes stay. Each job that is killed before its first checkpoint leaves a claim.
KEPT_NOTES = 8
#: How many unfinished directories of earlier runs stay. Each job that is killed as it writes leaves one.
KEPT_UNFINISHED = 2


class Note(NamedTuple):
    """A fact about a run, which is stored as the name of an empty file."""

    run: str
    kind: str


class CheckpointDirectory(NamedTuple):
    """A checkpoint directory whose name matches its owner marker. Instances sort by step, then by creation order."""

    step: int
    name: str
    writer_id: str
    is_committed: bool
    is_set_aside: bool
    kind: Kind
    #: The run that has written the directory on this path, or "".
    run: str
    #: The claims and verdicts in a committed directory.
    notes: frozenset[Note]


@dataclass(frozen=True)
class Survey:
    """The result of one listing of a path."""

    #: The directories, oldest first.
    directories: list[CheckpointDirectory]
    #: The claims and verdicts, by the name of their directory. The path itself has the name "".
    notes_by_directory: dict[str, frozenset[Note]]

    @property
    def notes(self) -> set[Note]:
        return set().union(*self.notes_by_directory.values())

    @property
    def runs(self) -> set[str]:
        return ({directory.run for directory in self.directories} | {note.run for note in self.notes}) - {""}

    @property
    def set_aside_runs(self) -> set[str]:
        marked_runs = {directory.run for directory in self.directories if directory.is_set_aside} - {""}
        return marked_runs | {note.run for note in self.notes if note.kind == "verdict"}

    @property
    def claimants(self) -> set[str]:
        """The runs that may be alive, unless they have been set aside."""
        return {note.run for note in self.notes if note.kind == "claim"} - self.set_aside_runs

    def choose_run(self, *, writer_id: str, run_tag: str, is_restart: bool) -> str:
        """Return the name of a run that opens the path. A restart takes the name of its earlier generation."""
        own_runs = [run for run in self.runs - self.set_aside_runs if run.endswith(run_tag)]
        if is_restart and own_runs:
            return max(own_runs)
        last_number = max((int(run.partition("_")[0]) for run in self.runs), default=0)
        return f"{last_number + 1:09d}_{writer_id}{run_tag}"

    def usable_by(self, run: str) -> list[CheckpointDirectory]:
        """Return the directories that count for a run. An unfinished directory is worthless, even if set aside."""
        set_aside_runs = self.set_aside_runs
        usable = []
        for directory in self.directories:
            is_set_aside = directory.is_set_aside or directory.run in set_aside_runs
            is_usable = not directory.is_committed if is_set_aside else directory.run <= run
            if is_usable:
                usable.append(directory)
        return usable

    def runs_to_set_aside(self, run: str, sequel: Sequel) -> set[str]:
        """Return the runs that `run` sets aside after a checkpoint."""
        if sequel == "leaves" or run in self.set_aside_runs:
            return set()
        rivals = {directory.run for directory in self.directories if directory.is_committed}
        # A run that trains on may be killed at any moment, so a mere claim may be that of its successor.
        if sequel == "completes":
            rivals |= self.claimants
        return {rival for rival in rivals - self.set_aside_runs if rival > run}

    def notes_to_keep(self, run: str, *, ended_runs: Collection[str]) -> set[Note]:
        """Return the notes that still matter after a checkpoint of `run`."""
        writers = [directory.run for directory in self.usable_by(run) if directory.is_committed]
        earlier_runs = [writer for writer in writers if writer < run]
        # The writer of the newest earlier checkpoint has succeeded all runs before it.
        first_run = earlier_runs[-1] if earlier_runs else ""
        claims = [Note(claimant, "claim") for claimant in self.claimants if claimant not in ended_runs]
        verdicts = [note for note in self.notes if note.kind == "verdict"]
        notes = sorted(note for note in claims + verdicts if note.run >= first_run)
        return set(notes[-KEPT_NOTES:])

    def needed_by_predecessor(self, run: str, *, ended_runs: Collection[str]) -> set[str]:
        """Return the names of the directories that an earlier run is writing, or needs for a restart, if it lives."""
        notes = self.notes_to_keep(run, ended_runs=ended_runs)
        predecessors = {note.run for note in notes if note.kind == "claim" and note.run < run}
        earlier = [directory for directory in self.usable_by(run) if directory.run < run and predecessors]
        committed = [directory for directory in earlier if directory.is_committed]
        newest_by_run = {directory.run: directory for directory in committed if directory.run in predecessors}
        unfinished = [folder for folder in earlier if not folder.is_committed and folder.run in predecessors]
        unfinished.sort(key=lambda directory: directory.run)
        needed = [*committed[-1:], *newest_by_run.values(), *unfinished[-KEPT_UNFINISHED:]]
        return {directory.name for directory in needed}
