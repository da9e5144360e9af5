"""Gives a resumed loop the random numbers of the first attempt, and makes a replayed prologue take effect only once."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raylaunch.state._entries.contents import StateContents
from raylaunch.state._entries.epoch_values import EntryOutlines, rewind
from raylaunch.state._entries.generators import (
    derive_seed,
    get_generator_states,
    reseed_generators,
    set_generator_states,
)
from raylaunch.state._entries.places import find_places
from raylaunch.state._entries.replay import EntryBackup, get_entry_generators, set_entry_generators
from raylaunch.state._format import NO_LOOP, EarlierValues, Structure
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
        #: During the first attempt at a prologue, this holds the shared entries and `per_rank` from before it.
        self._outlines: tuple[EntryOutlines, EntryOutlines] | None = None
        #: During a replay, this holds the saved values that earlier values have replaced in these two groups.
        self._inverses: tuple[list[EarlierValues], list[EarlierValues]] = ([], [])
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
        """Record a new epoch's generators and plain values. After a resume within an epoch, return to that record."""
        contents = self._contents
        position = self._status.position
        if not position.samples:
            self._status.position = replace(
                position,
                epoch_generators=get_generator_states(),
                epoch_entry_generators=get_entry_generators(contents.entries | contents.per_rank),
            )
            self._outlines = (EntryOutlines(contents.entries), EntryOutlines(contents.per_rank))
            return

        backup = EntryBackup(contents, peers=self._peers, local_world_size=self._local_world_size)
        self._before_replay = (get_generator_states(), backup)
        if position.epoch_generators is not None:
            set_generator_states(position.epoch_generators)
        restored_entries = contents.entries if self._is_resized else contents.entries | contents.per_rank
        set_entry_generators(restored_entries, position.epoch_entry_generators or {})
        shared_values, per_rank_values = position.epoch_values or ([], [])
        self._inverses = (
            rewind(contents.entries, shared_values),
            rewind(contents.per_rank, [] if self._is_resized else per_rank_values),
        )

    def leave_prologue(self) -> None:
        """Return the saved plain values if the program leaves the loop during a replay. This uses no collectives."""
        shared_values, per_rank_values = self._inverses
        self._inverses = ([], [])
        rewind(self._contents.entries, shared_values)
        rewind(self._contents.per_rank, per_rank_values)

    def end_prologue(self, messages: Messages) -> None:
        """Note what the prologue has done. After a replay, undo its effect on the entries and the global generators."""
        contents = self._contents
        if self._outlines is not None:
            shared, per_rank = self._outlines
            self._outlines = None
            changes = (shared.find_changes(contents.entries), per_rank.find_changes(contents.per_rank))
            self._status.position = replace(self._status.position, epoch_values=changes)
        contents.epoch_objects.remember(find_places(contents.entries | contents.per_rank))
        if self._before_replay is None:
            return
        generators, backup = self._before_replay
        self._before_replay = None
        self._inverses = ([], [])
        backup.undo_changes(messages)
        set_generator_states(generators)
