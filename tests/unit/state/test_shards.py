"""The loader of a shard, as rank 0 sees it. A list of ids takes the place of Ray Data."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch

from raylaunch.state.format import DataOrder
from raylaunch.state.messages import Messages
from raylaunch.state.peers import PeerGroup

pytestmark = pytest.mark.frameworks


class ListShard:
    """A `ResumableShard` of these ids, which are divided evenly among the ranks."""

    name = "train"
    id_column = "id"

    def __init__(self, ids, *, world_size=1):
        self._ids = list(ids)
        self._world_size = world_size
        self._omitted_ids = set()
        self.iterator = self

    def iter_torch_batches(self, *, batch_size, drop_last=False):
        ids = torch.tensor([number for number in self._ids if number not in self._omitted_ids])
        own_ids = ids[: len(ids) // self._world_size]
        return ({"id": part} for part in own_ids.split(batch_size) if len(part) == batch_size or not drop_last)

    def omit(self, ids):
        from pyroaring import BitMap64

        self._omitted_ids = set(BitMap64.deserialize(ids))
        return "key"

    def remainder(self, key):
        return self

    def omitted_count(self, key):
        return sum(number in self._omitted_ids for number in self._ids)


def new_source(shard, *, global_batch_size=10, peers=None, ignored=(), **options):
    from raylaunch.state.data.shards import ShardSource

    order = DataOrder(
        length=0, global_batch_size=global_batch_size, batches_per_step=1, shuffle=False, seed=0, id_column="id"
    )
    messages = Messages(rank=0, client=None, ignored=ignored)
    return ShardSource(shard, order=order, options=options, peers=peers or PeerGroup(is_alone=True), messages=messages)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("world_size", range(1, 9))
def test_an_epoch_has_no_more_steps_than_the_guide_says(world_size, drop_last):
    peers = SimpleNamespace(rank=0, size=world_size)
    for batch_size in range(world_size, 34):
        for row_count in (320, 331):
            shard = ListShard(range(row_count), world_size=world_size)
            source = new_source(shard, global_batch_size=batch_size, peers=peers, drop_last=drop_last)
            batches = [source.take_batch() for _ in source.batch_indices(0)]
            promised_steps = row_count // batch_size if drop_last else math.ceil(row_count / batch_size)
            assert len(batches) <= promised_steps
            assert len(batches[0]["id"]) * world_size < batch_size + world_size
