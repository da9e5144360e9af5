"""Begins a resumed loop from the saved entries, whatever the code between the State and its loop has done.

That code runs again after each resume, on the restored entries. So the entries are described when they have been
restored, and those that differ at the beginning of the loop are loaded again. A `save` in between keeps the changes.

Code that loads weights and saves them may also run at every start. So a later start's `save` undoes the changes of
tensors if an earlier start's `save` may have kept such a change. A restart's `save` undoes all changes if its own run
has saved there, so that a failure doesn't lower a rate twice.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import replace

from raylaunch._garbage import garbage_collector_paused
from raylaunch.state._entries import tree
from raylaunch.state._format import NO_LOOP, Structure
from raylaunch.state._loop.replay.entries import EntryBackup, EntryPart, compute_checksums, compute_fingerprints
from raylaunch.state._loop.status import LoopStatus
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.run_link import is_restart
from raylaunch.state._saving.contents import StateContents

_CODE = "the code between the State and its loop"
_ADVICE = (
    "The loop begins from the saved values, which is right if that code only initializes them. To keep a deliberate"
    " change, as of a rate, call state.save() after it"
)
#: The key of the backup that covers all entries without a backup of their own.
_MAIN = ""


class SetUpReplay:
    """Watches the entries that were restored from `saved`. All ranks must call `prepare_save` and `finish` together."""

    def __init__(
        self,
        status: LoopStatus,
        saved: Structure | None,
        *,
        stage_id: str,
        contents: StateContents,
        peers: PeerGroup,
        messages: Messages,
    ) -> None:
        self._status = status
        self._contents = contents
        self._peers = peers
        self._messages = messages
        self._stage_id = stage_id
        may_repeat = "initial_weights" not in messages.ignored
        self._repeats_tensors = may_repeat and status.position.has_saved_set_up
        self._repeats_all = may_repeat and is_restart() and stage_id in status.position.saved_set_ups
        self._late_names = contents.missing_names()
        #: The main backup, and that of each late entry by its name. There are none unless a loop is resumed.
        self._backups: dict[str, EntryBackup] = {}
        self._fingerprints: dict[EntryPart, Hashable] = {}
        if saved is not None and contents.read_again is not None:
            self._begin({*saved.entries, *saved.per_rank}, checksums=contents.live_checksums)

    def _begin(self, names: set[str], *, checksums: Mapping[str, int]) -> None:
        backup = EntryBackup(self._contents, peers=self._peers, checksums=checksums, names=names)
        self._backups = {_MAIN: backup}
        self._fingerprints = {part: value for part, value in backup.fingerprints.items() if part.name in names}

    def add(self, name: str, value: object) -> None:
        """Watch a late entry that has just been restored."""
        contents = self._contents
        has_new_objects = name in self._late_names or not tree.is_immutable(value)
        if not (self._backups and name in self._backups[_MAIN].names and has_new_objects):
            return
        backup = EntryBackup(contents, peers=self._peers, checksums=contents.live_checksums, names={name})
        self._backups[name] = backup
        self._backups[_MAIN].names.remove(name)
        # The optimizers have the program's rates until the last late object is restored.
        optimizer_keys = contents.hyperparameters.postponed_groups if name in self._late_names else ()
        for part, fingerprint in backup.fingerprints.items():
            has_new_rates = not part.is_tensors and any(tree.belongs_to(key, [part.name]) for key in optimizer_keys)
            if part.name == name or has_new_rates:
                self._fingerprints[part] = fingerprint

    def prepare_save(self, *, is_requested: bool) -> None:
        """Keep the changes if the program has called `save`. Undo them before any other checkpoint."""
        changes = self._find_changes()
        undoes_all = self._repeats_all or not is_requested
        undone = {part.name for part in changes if undoes_all or (part.is_tensors and self._repeats_tensors)}
        advice = (
            "An earlier start has called state.save() there too, so save() writes the saved values instead. If this"
            ' change happens only once, pass ignore_warnings=["initial_weights"] to State'
        )
        self._undo(undone, advice=advice if is_requested else _ADVICE)

        kept = {part for part in changes if part.name not in undone}
        position = self._status.position
        is_first_save = is_requested and position.loop == NO_LOOP
        if is_first_save or kept:
            self._status.position = replace(
                position,
                has_saved_set_up=position.has_saved_set_up or is_first_save or any(part.is_tensors for part in kept),
                saved_set_ups=position.saved_set_ups | {self._stage_id},
            )
        if kept:
            self._report({part.name for part in kept}, "state.save() makes these changes part of the training")
            self._contents.hyperparameters.postponed_groups.clear()
            self._begin({part.name for part in self._fingerprints}, checksums={})

    def finish(self, *, own_totals: frozenset[int]) -> None:
        """Undo the changes. `own_totals` has the totals of this process's loops on the path, including this loop."""
        status = self._status
        # If the saved training ends with an earlier loop of this process, no start has run this stage's set-up yet.
        if {status.position.completed_total, *status.position.stage_totals} <= own_totals - {status.total}:
            self._backups = {}
        names = {part.name for part in self._find_changes()}
        if status.only_loads:
            self._report(names, "A loop with the total 0 leaves these changes in place")
        else:
            self._undo(names, advice=_ADVICE)
        self._backups = {}
        if not (status.kind == "epochs" and status.position.samples and status.remaining):
            self._contents.read_again = None  # No prologue will be replayed.

    @garbage_collector_paused()
    def _find_changes(self) -> set[EntryPart]:
        """Return the parts that differ on any rank. torch's version counters would miss `data` and CUDA graphs."""
        if not self._backups:
            return set()
        traversal = self._contents.traverse_afresh()
        self._contents.live_checksums = compute_checksums(traversal, known={})
        fingerprints = compute_fingerprints(traversal, self._contents.live_checksums)
        changes = {part for part, value in self._fingerprints.items() if fingerprints.get(part) != value}
        return set[EntryPart]().union(*self._peers.gather(changes))

    def _undo(self, names: set[str], *, advice: str) -> None:
        if not names:
            return
        self._report(names, advice)
        own_keys = {key for key, backup in self._backups.items() if backup.names & names}
        for key in sorted(set[str]().union(*self._peers.gather(own_keys))):
            # A rank that lacks a late entry must take part in reading it.
            backup = self._backups.get(key, self._backups[_MAIN])
            own_names = backup.names & names if key in own_keys else set()
            backup.load(own_names, backup.prepare(), messages=self._messages, code=_CODE)
        self._contents.live_checksums = {}
        self._contents.settle_hyperparameters_again(names)

    def _report(self, names: set[str], consequence: str) -> None:
        if names:
            self._messages.warn(f"{_CODE} has changed the restored entries {sorted(names)}. {consequence}")
