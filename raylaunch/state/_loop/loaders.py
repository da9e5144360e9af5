"""Keeps the positions of a State's loaders, and hands out the batches that count no steps.

The loader that was created first defines the epochs and the steps, so `iteration.py` yields its batches of an epoch.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._data.batches import BatchSource
from raylaunch.state._format import LoaderPosition
from raylaunch.state._loop.status import EpochSection, LoopPhase, LoopStatus
from raylaunch.state._run.messages import FRESH_START_ADVICE, announce_long_wait
from raylaunch.state._run.peers import PeerGroup

if TYPE_CHECKING:
    from raylaunch.state._data.shards import ShardSource

    Source = BatchSource | ShardSource


class Loaders:
    """The loaders of one State."""

    def __init__(self, status: LoopStatus, *, peers: PeerGroup) -> None:
        self._status = status
        self._peers = peers
        #: The sources of the loaders, in the order of their creation.
        self.sources: list[Source] = []
        #: The further loaders that the program has begun to iterate in the current epoch, with their indices.
        self._iterated_sources: dict[Source, Iterator[int]] = {}

    def next_saved_position(self) -> LoaderPosition | None:
        """Return the saved position of the loader that the program creates next, if any."""
        position = self._status.position
        saved = dict(enumerate(position.loaders))
        if not saved and position.order is not None:
            saved[0] = LoaderPosition(
                order=position.order, epoch=position.epoch, items=position.samples, last_length=position.order.length
            )
        return saved.get(len(self.sources))

    def attach(self, source: Source) -> None:
        """Register the source of a loader's batches, and restore its position. All ranks must call this method."""
        self._status.require_open()
        if not self._status.is_setting_up:
            raise StateError("state.loader must be called before the loop begins")

        saved_position = self.next_saved_position()
        if saved_position is not None and saved_position.order.id_column != source.order.id_column:
            raise StateError(
                f"the saved loader had id_column={saved_position.order.id_column!r}, so its position means nothing to a"
                f" loader with id_column={source.order.id_column!r}. {FRESH_START_ADVICE}"
            )
        with announce_long_wait("call state.loader()", rank=self._peers.rank):
            source.restore(saved_position)
            if saved_position is None and not self.sources and self._status.position.epoch:  # From `first_epoch`.
                source.move_to_epoch(self._status.position.epoch)
            if len(set(self._peers.gather(source.batches_per_step))) > 1:
                raise StateError("the ranks' loaders differ. Pass the same micro_batch_size on all ranks")
        self.sources.append(source)

    def begin(self) -> None:
        """Record the first position of each loader that the saved state lacks."""
        status = self._status
        for new_source in self.sources[len(status.position.loaders) :]:
            new_source.adopt_program_seeds()  # The program may have set its seeds after it has created the loader.
            status.position = replace(status.position, loaders=(*status.position.loaders, new_source.position))

    def steps_per_epoch(self) -> int | None:
        if not self.sources:
            raise StateError(
                "state.epochs counts the batches of state.loader, so call that before the loop. For other sources of"
                " data, use state.steps"
            )
        return self.sources[0].steps_per_epoch()

    def next_batch(self, source: Source) -> Any:
        """Return the next batch of `Loader.endless`."""
        self._status.require_open()
        if self._status.kind == "epochs" and source is self.sources[0]:
            raise StateError(
                "the first loader defines the epochs, so its endless() belongs to state.steps. Inside state.epochs,"
                " iterate the loader itself"
            )
        if self._status.phase is not LoopPhase.RUNNING:
            raise StateError(
                "a batch was taken outside of the loop over state.steps, so a resume couldn't repeat it. Call next() in"
                " the loop's body, or put state.steps first in zip(). Use a plain DataLoader for other purposes"
            )
        self._reject_batch_in_prologue()
        return source.take_endless_batch()

    def further_batches(self, source: Source) -> Generator[tuple[int, Any]]:
        """Yield the batches of a loader other than the first. They count no steps, and begin anew in each epoch."""
        self._reject_batch_in_prologue()
        advice = "Take its batches from endless()"
        if source in self._iterated_sources:
            raise StateError(f"another loader can only be iterated once in an epoch. {advice}")

        epoch = self._status.position.epoch
        self._iterated_sources[source] = source.batch_indices(epoch)
        is_read_in_steps = self._status.epoch_section is EpochSection.BATCHES
        first_step = self._status.position.step
        for index in self._iterated_sources[source]:
            yield index, source.take_batch()
            self._status.require_open()
            if self._status.position.epoch != epoch:
                raise StateError(f"the iterator of another loader has outlived its epoch. {advice}")
        # `itertools.cycle` would now repeat the batches from its own memory, which a resume loses.
        if is_read_in_steps and self._status.position.step > first_step:
            raise StateError(
                f"another loader has ended before the first loader. {advice}, or create the shorter loader first"
            )

    def _reject_batch_in_prologue(self) -> None:
        if self._status.epoch_section is EpochSection.PROLOGUE:
            raise StateError(
                "another loader was read before the first loader, so a resume would skip a batch. Read it inside or"
                " below the loop over the loader that was created first, or put that loader first in zip()"
            )

    def drop_remaining_batches(self) -> bool:
        """Finish the global batches that a step has left, as a resume would. Return whether there were any."""
        # The first loader of a loop over epochs is left only together with its epoch.
        sources = self.sources[1:] if self._status.kind == "epochs" else self.sources
        batch_sources = [source for source in sources for _ in range(source.remaining_batches)]
        for source in batch_sources:
            next(self._iterated_sources.get(source, iter(())), None)
            source.take_endless_batch()
        return bool(batch_sources)

    def record_positions(self, *, is_skipped: bool) -> None:
        loaders = tuple(source.finish_step(is_skipped=is_skipped) for source in self.sources)
        if loaders:
            self._status.position = replace(
                self._status.position, loaders=loaders, epoch=loaders[0].epoch, samples=loaders[0].items
            )

    def finish_epoch(self, *, is_skipped: bool) -> None:
        self.sources[0].move_to_epoch(self._status.position.epoch + 1)
        for source in self.sources[1:]:
            if isinstance(source, BatchSource):
                source.forget_changed_sampler()
        self.record_positions(is_skipped=is_skipped)
        self._iterated_sources.clear()
        self._status.position = replace(self._status.position, epoch_generators=None, epoch_entry_generators=None)
        self._status.epoch_section = EpochSection.PROLOGUE

    def close(self) -> None:
        while self.sources:
            self.sources.pop().close()
