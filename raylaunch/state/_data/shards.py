"""Loads the batches of `State.loader` from a shard of Ray Data, and remembers the trained rows (ADR 61).

Ray Data's order isn't reproducible, so a position can't describe the trained rows, but a set of their ids can. Each
rank notes the ids of the batches that its finished steps have taken. Rows that wait in a shuffle buffer or in a
prefetched batch therefore don't count. Before each save, rank 0 merges the new ids of all ranks into the epoch's set,
which is saved together with the weights. After a resume, the launcher omits these rows from the rest of the epoch.
"""

from __future__ import annotations

import array
import contextlib
import itertools
import math
from collections import deque
from collections.abc import Generator, Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from pyroaring import BitMap64

from raylaunch._client import ResumableShard
from raylaunch._context import get_context
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._checks.updates.step_size import record_step_size
from raylaunch.state._data.discarding import Discarding
from raylaunch.state._data.row_ids import ID_ADVICE, batches_with_ids
from raylaunch.state._format import DataOrder, LoaderPosition, TrainedRows
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup

#: If no save comes first, the ranks merge their ids after this many batches, which limits the memory for the ids.
MERGE_BATCHES = 1000


class ShardSource:
    """The counterpart of `BatchSource` for a shard. All ranks must make the same calls.

    `options` are keyword arguments of `iter_torch_batches`.
    """

    sampler = None
    #: An epoch omits a last step that has too few batches. Ray Data's own `drop_last` concerns a short batch.
    drop_last = True

    def __init__(
        self,
        shard: ResumableShard,
        *,
        order: DataOrder,
        batches_per_step: int,
        options: Mapping[str, Any],
        peers: PeerGroup,
        messages: Messages,
    ) -> None:
        self.dataset = shard.iterator
        self.order = order
        self.batches_per_step = batches_per_step
        #: `items` counts each step as a full global batch, so that the index of the next batch follows from `items`.
        self.position = LoaderPosition(order=order, last_length=0)
        self._shard = shard
        self._options = options
        self._peers = peers
        self.world_size = peers.size
        self._messages = messages
        self._batches: Generator[tuple[torch.Tensor, Any]] | None = None
        #: The number of batches that this process has taken in the current epoch.
        self._taken_count = 0
        #: The number of batches in the current step, which may have begun in an earlier epoch.
        self._step_batch_count = 0
        self._has_failed = False
        #: The batches that have been read for the current step, but that the program hasn't taken yet.
        self._ready: deque[tuple[torch.Tensor, Any]] = deque()
        #: The ids of the current step, and the ids of the finished steps since the last merge. They may be on a GPU.
        self._step_ids: list[torch.Tensor] = []
        self._new_ids: list[torch.Tensor] = []
        #: The ids that all ranks have trained in this epoch. Only rank 0 has them.
        self._trained_ids = BitMap64()

        # A smaller batch would give the epoch more steps than the program has told its scheduler.
        batch_count = peers.size * batches_per_step
        self._batch_size = math.ceil(order.global_batch_size / batch_count)
        if order.global_batch_size % batch_count:
            messages.warn(
                f"a step has {self._batch_size * batch_count} rows instead of global_batch_size="
                f"{order.global_batch_size}, because Ray Data gives all {batch_count} batches of a step the same size"
            )

    def restore(self, saved: LoaderPosition | None) -> None:
        if len(set(self._peers.gather((self._shard.name, self.order)))) > 1:
            raise StateError("the ranks' loaders differ. Give state.loader the same arguments on all ranks")
        # A restart doesn't wait for this check again, but a new job may have another function.
        is_first_start = saved is None or get_context().generation == 1
        if is_first_start and (problem := self._shard.id_problem()):
            raise StateError(
                f"id_column={self._shard.id_column!r}: in datasets[{self._shard.name!r}], {problem}. A resume omits the"
                " trained rows before that function, so each row must enter and leave it with the same id. Keep the"
                " column in every step of the function, and apply any step that makes the ids to the dataset instead"
            )
        if saved is not None:
            self.position = replace(saved, order=self.order)
            if saved.items and self._peers.rank == 0:
                self._trained_ids = BitMap64.deserialize(saved.trained_rows.ids)

    def adopt_program_seeds(self) -> None:
        """Do nothing, because Ray Data chooses the order."""

    def announce_epoch(self, epoch: int) -> None:
        """Do nothing, because a shard has no sampler."""

    def warn_about_repeated_samples(self) -> None:
        """Do nothing, because a shard repeats no rows."""

    def prefetch_whole_steps(self) -> None:
        """Do nothing, because the program chooses Ray Data's `prefetch_batches`."""

    @property
    def batch_samples(self) -> int:
        """The number of rows in the batch that was taken last."""
        return len(self._step_ids[-1])

    def mean_samples(self, own_samples: float) -> float:
        """Return the number of rows that the average rank has in the current step. All shards have the same length."""
        return own_samples

    def steps_per_epoch(self) -> None:
        """Return no number, because counting the rows could read the whole dataset."""

    def batch_indices(self, epoch: int) -> Iterator[int]:
        """Yield the index of each remaining batch of an epoch. The caller gets that batch from `take_batch`."""
        if self.position.epoch != epoch:
            self.move_to_epoch(epoch)
        finished_steps = self.position.items // self.order.global_batch_size
        indices = itertools.count(finished_steps * self.batches_per_step)
        while self._read_ahead(self.batches_per_step):
            yield from itertools.islice(indices, self.batches_per_step)

    def take_batch(self) -> Any:
        ids, batch = self._ready.popleft()
        self._step_ids.append(ids)
        begins_global_batch = self._taken_count % self.batches_per_step == 0
        self._taken_count += 1
        self._step_batch_count += 1
        self.position = replace(
            self.position,
            items=self.position.items + (self.order.global_batch_size if begins_global_batch else 0),
            is_after_short_batch=len(ids) < self._batch_size,
        )
        return batch

    def take_endless_batch(self) -> Any:
        while not self._read_ahead(1):
            count = self._step_batch_count
            self.move_to_epoch(self.position.epoch + 1)
            self._step_batch_count = count  # The step continues in the new epoch.
        return self.take_batch()

    @property
    def remaining_batches(self) -> int:
        """The number of batches that this rank has yet to take of the current global batch."""
        return -self._step_batch_count % self.batches_per_step

    def finish_step(self, *, is_skipped: bool = False) -> LoaderPosition:
        """Return the position at which a resume continues. `store_ids` completes that position before a save."""
        count = 0 if is_skipped else self._step_batch_count // self.batches_per_step
        self.position = record_step_size(self.position, count, world_size=self._peers.size, messages=self._messages)
        self._step_batch_count = 0
        self._new_ids += self._step_ids
        self._step_ids = []
        return self.position

    def store_ids(self) -> None:
        """Write the ids of all finished steps into the position."""
        self._merge()
        self._trained_ids.run_optimize()
        self.position.trained_rows.ids = self._trained_ids.serialize()

    def move_to_epoch(self, epoch: int) -> None:
        self.close()
        # The old position is still saved if the program abandons this step. The call also finds repeated ids.
        self.store_ids()
        self._step_ids = []
        self._step_batch_count = 0
        self._taken_count = 0
        self._trained_ids = BitMap64()
        self.position = replace(
            self.position, epoch=epoch, items=0, trained_rows=TrainedRows(), is_after_short_batch=False
        )

    def close(self) -> None:
        """Stop reading the current epoch."""
        if self._batches is not None:
            self._batches.close()
        self._batches = None
        self._ready.clear()

    def _read_ahead(self, count: int) -> bool:
        """Read the next batches, and return whether the epoch has had that many. All shards have the same length."""
        if self._has_failed:
            raise RuntimeError(
                "Ray Data can't continue after an error. Don't catch that error, so that the run resumes"
            )
        if len(self._new_ids) >= MERGE_BATCHES:
            self._merge()
        if self._batches is None:
            if self.position.is_after_short_batch:
                return False  # Fewer ranks would make one more step of the rows that the even split has dropped.
            self._batches = self._read_remainder() if self.position.items else self._read(self._shard.iterator)
        try:
            self._ready.extend(itertools.islice(self._batches, count))
        except Exception:
            # The iterator is now exhausted. If the program catches the error, the epoch must not look complete.
            self._has_failed = True
            raise
        has_enough = len(self._ready) >= count
        if not has_enough and self.position.items == 0:
            raise StateError(
                f"the dataset {self._shard.name!r} has too few rows for one step. Choose a smaller global_batch_size"
            )
        return has_enough

    def _read(self, iterator: Any) -> Generator[tuple[torch.Tensor, Any]]:
        """Yield the ids and the rows of each batch. A short batch comes last, so all ranks get it in the same step."""
        batches = batches_with_ids(iterator, shard=self._shard, batch_size=self._batch_size, options=self._options)
        # If it prefetches, Ray Data 2.60 collates in several threads, so a short batch can overtake full batches.
        short_batches = []
        with contextlib.closing(batches):
            for ids, batch in batches:
                if len(ids) < self._batch_size:
                    short_batches.append((ids, batch))
                else:
                    yield ids, batch
        yield from short_batches

    def _read_remainder(self) -> Generator[tuple[torch.Tensor, Any]]:
        """Yield the batches of the untrained rows, and then verify that no other row was omitted."""
        shard = self._shard
        trained_count = len(self._trained_ids)
        self._messages.warn(
            f"epoch {self.position.epoch} of the dataset {shard.name!r} continues after {trained_count:,} rows. Ray"
            " Data reads the epoch again, and discards the rows that have their ids"
        )
        key = shard.omit(self._trained_ids.serialize()) if self._peers.rank == 0 else ""
        key = self._peers.gather(key)[0]
        batches = self._read(shard.remainder(key))
        if self._peers.rank == 0:
            batches = Discarding(shard, key=key, trained_count=trained_count, messages=self._messages).follow(batches)
        yield from batches

        # A row is omitted by mistake if another row with the same id was trained before the resume.
        self._refuse_repeated_ids(shard.omitted_count(key) - trained_count if self._peers.rank == 0 else 0)

    def _merge(self) -> None:
        if not self._new_ids:
            return
        ids_by_rank = self._peers.gather_on_rank_0(torch.cat(self._new_ids).cpu().numpy())
        self._new_ids = []
        expected_count = len(self._trained_ids) + sum(map(len, ids_by_rank))
        for ids in ids_by_rank:
            self._trained_ids.update(array.array("Q", np.sort(ids).tobytes()))
        self._refuse_repeated_ids(expected_count - len(self._trained_ids))

    def _refuse_repeated_ids(self, count_on_rank_0: int) -> None:
        if self._peers.is_true_on_any_rank(count_on_rank_0 > 0):
            raise StateError(
                f"id_column={self._shard.id_column!r}: several rows of the dataset {self._shard.name!r} have the same"
                f" id, so a resume can't tell which of these rows have been trained. {ID_ADVICE}"
            )
