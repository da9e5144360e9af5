"""Gives a resumed loop the random numbers of the first attempt, and makes a replayed prologue take effect only once."""

from __future__ import annotations

from dataclasses import replace
from numbers import Number
from typing import Any

from raylaunch.state._entries.contents import StateContents
from raylaunch.state._entries.generators import (
    derive_seed,
    get_generator_states,
    reseed_generators,
    set_generator_states,
)
from raylaunch.state._entries.places import find_places
from raylaunch.state._entries.replay import EntryBackup, get_entry_generators, set_entry_generators
from raylaunch.state._format import NO_LOOP, Structure
from raylaunch.state._loop.status import LoopStatus
from raylaunch.state._messages import Messages
from raylaunch.state._peers import PeerGroup


class Replay:
    """Restores the generators of `saved`, which is the state that was loaded, if any."""

    def __init__(
        self,
        status: LoopStatus,
        saved: Structure | None,
        *,
        contents: StateContents,
        peers: PeerGroup,
        local_world_size: int,
    ) -> None:
        self._status = status
        self._contents = contents
        self._peers = peers
        self._local_world_size = local_world_size
        self._saved_generators = saved.generators if saved is not None and saved.position.loop != NO_LOOP else None
        self._is_resized = saved is not None and saved.world_size != peers.size
        if self._is_resized:
            status.position = replace(status.position, epoch_generators=None)
        #: While an epoch's prologue is replayed, this holds the global generators and the entries from before that.
        self._before_replay: tuple[dict[str, Any], EntryBackup] | None = None
        #: Whether the running prologue has assigned each entry that it has used, by name. None outside of a prologue.
        self._is_assigned: dict[str, bool] | None = None
        if saved is not None:
            contents.epoch_objects.saved_moves = saved.epoch_moves

    def restore_generators(self) -> None:
        if self._saved_generators is None:
            return
        if self._is_resized:
            reseed_generators(derive_seed(self._saved_generators["torch"], self._status.position.step))
        else:
            set_generator_states(self._saved_generators)

    def begin_prologue(self) -> None:
        """Record the generators of a new epoch. After a resume in the middle of an epoch, return to that record."""
        contents = self._contents
        position = self._status.position
        self._is_assigned = {}
        if not position.samples:
            self._status.position = replace(
                position,
                epoch_generators=get_generator_states(),
                epoch_entry_generators=get_entry_generators(contents.entries | contents.per_rank),
                epoch_numbers={},
            )
            return

        backup = EntryBackup(contents, peers=self._peers, local_world_size=self._local_world_size)
        self._before_replay = (get_generator_states(), backup)
        if position.epoch_generators is not None:
            set_generator_states(position.epoch_generators)
        restored_entries = contents.entries if self._is_resized else contents.entries | contents.per_rank
        set_entry_generators(restored_entries, position.epoch_entry_generators or {})

    def record_read(self, name: str) -> None:
        if self._is_assigned is not None:
            self._is_assigned.setdefault(name, False)

    def value_to_assign(self, name: str, value: Any) -> Any:
        """Return `value`, unless a replay repeats an update such as `state["epochs"] += 1`, whose first result holds.

        Undoing such an update later would be too late for a variable or a condition that reads the entry. Further
        assignments build on the first one, so they need no record.
        """
        if self._is_assigned is None or self._is_assigned.get(name):
            return value
        has_read = name in self._is_assigned
        self._is_assigned[name] = True
        numbers = self._status.position.epoch_numbers
        if not isinstance(value, Number):
            return value
        if self._before_replay is None:
            self._status.position = replace(self._status.position, epoch_numbers=numbers | {name: value})
            return value
        is_reset = self._is_resized and name in self._contents.per_rank
        return numbers.get(name, value) if has_read and not is_reset else value

    def end_prologue(self, messages: Messages) -> None:
        """Note the objects in the entries. After a replay, undo its effect on the entries and the global generators."""
        contents = self._contents
        self._is_assigned = None
        contents.epoch_objects.remember(find_places(contents.entries | contents.per_rank))
        if self._before_replay is None:
            return
        generators, backup = self._before_replay
        self._before_replay = None
        backup.undo_changes(messages)
        set_generator_states(generators)
