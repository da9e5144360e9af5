"""What keeps large checkpoints cheap: plans that are reused, few copies in memory, and large reads."""

from __future__ import annotations

import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from fsspec.spec import AbstractBufferedFile

import raylaunch
from raylaunch._internal.failures.errors import CheckpointError
from raylaunch.state._entries.tensors import Chunk, TensorLayout
from raylaunch.state._run.messages import Messages
from raylaunch.state._saving.checkpoints import checksums, records, root, storage
from raylaunch.state._saving.contents import StateContents

pytestmark = pytest.mark.filterwarnings("ignore:TypedStorage is deprecated", "ignore:torch.distributed is disabled")

MESSAGES = Messages(rank=0, client=None)


def spy(owner, name):
    """Record the calls of a function, which still runs."""
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def open_store(path):
    return storage.CheckpointStore(str(path), keep=1, run_id="r", is_current=lambda: True, messages=MESSAGES)


def chunk(key, size, start=0, end=None):
    tensor = torch.arange(float(size))
    return Chunk(leaf=TensorLayout(tensor, None).leaf(key), offsets=(start,), tensor=tensor[start:end])


def write(store, chunks, **values):
    contents = StateContents(values, per_rank={}, skip_frozen=(), peers=store.peers, messages=MESSAGES)
    capture = contents.capture(step=0, position=None)
    store.write(capture, chunks, kind="regular", completes=False)
    return capture.structure


def require_plain_load(store, sizes, **values):
    loaded = {key: torch.zeros(size) for key, size in sizes.items()} | dict.fromkeys(values)
    dcp.load(loaded, checkpoint_id=store.url(store.checkpoints()[-1].name))
    assert all(torch.equal(loaded.pop(key), torch.arange(float(size))) for key, size in sizes.items())
    assert loaded == values


def test_each_store_keeps_its_plan_while_only_values_change(tmp_path):
    stores = {size: open_store(tmp_path / str(size)) for size in (3, 5)}
    with spy(storage, "plan") as plan:
        for values in ({"text": ""}, {"text": "long" * 1000, "new": 1}, {}):
            for size, store in stores.items():
                write(store, [chunk("weight", size)], **values)
                require_plain_load(store, {"weight": size}, **values)
    assert plan.call_count == len(stores)


def test_the_plan_follows_the_changes_of_one_rank_and_survives_failures(cluster, tmp_path):
    def write_checkpoints():
        rank = dist.get_rank()
        store = open_store(tmp_path / "run")
        common = [chunk("sharded", 4, 2 * rank, 2 * rank + 2), chunk("duplicate", 100_000)]
        sizes = {"sharded": 4, "duplicate": 100_000}

        for own_sizes in ({}, {"own": 2}, {"own": 3}, {"renamed": 3}):
            chunks = common + [chunk(key, size) for key, size in own_sizes.items() if rank == 1]
            failing_chunks = [item._replace(tensor=item.tensor.to("meta")) for item in chunks]
            with pytest.raises(CheckpointError, match="rank 1"):
                write(store, failing_chunks if rank == 1 else chunks)
            write(store, chunks)
            require_plain_load(store, sizes | own_sizes)

        gap = chunk("bad", 4, rank, rank + 1)
        overlap = chunk("bad", 4, rank, rank + 2)
        other_shape = chunk("bad", 4 + rank, 2 * rank, 2 * rank + 2)
        for bad_chunk in (gap, gap, overlap, other_shape):
            with pytest.raises(CheckpointError):
                write(store, [bad_chunk])
        structures = store.peers.gather(write(store, chunks, rank=rank))
        require_plain_load(store, sizes | own_sizes)

        structure, _ = store.open_checkpoint(store.checkpoints()[-1], saved_rank=1 - rank)
        return structure == structures[1 - rank]

    assert cluster.run("ab", write_checkpoints, agents=False) == [True, True]
    assert sum(file.stat().st_size for file in tmp_path.rglob("*.distcp")) < 500_000, "a duplicate is stored once"


def test_a_checkpoint_of_live_tensors_holds_one_copy_at_a_time(tmp_path, monkeypatch):
    storages = []
    saved_values = []
    save = torch.save

    def copy_from_gpu(tensor):
        assert all(reference() is None for reference in storages)
        copy = tensor.clone()
        storages.append(weakref.ref(copy.untyped_storage()))
        return copy

    def save_and_hold(value, *args, **kwargs):
        saved_values.append(value)  # As torch 2.9 does until the garbage collector runs.
        save(value, *args, **kwargs)

    state = raylaunch.State({"tensors": [torch.ones(10) for _ in range(7)]}, path=tmp_path)
    monkeypatch.setattr(torch, "save", save_and_hold)
    monkeypatch.setattr(torch.Tensor, "cpu", copy_from_gpu)
    state.save()
    assert len(storages) == 7


def test_an_upload_buffers_one_part_instead_of_a_whole_tensor():
    sizes = []

    class Upload(AbstractBufferedFile):
        def _upload_chunk(self, final=False):
            sizes.append(self.buffer.tell())

    part_bytes = 2 * checksums.BLOCK_BYTES
    with Upload(mock.Mock(), "bucket/file", mode="wb", block_size=part_bytes) as file:
        records.RecordWriter(checksums.ChecksumWriter(file)).write(torch.ones(5 * part_bytes, dtype=torch.uint8))
    assert sum(sizes) > 5 * part_bytes
    assert max(sizes) <= part_bytes + checksums.BLOCK_BYTES


@pytest.mark.parametrize(
    ("size", "count", "stride", "max_requests"),
    [(10_000, 60, 1, 11), (20_000, 60, 10, 6), (300_000, 2, 1, 14)],
    ids=["small tensors", "some of the tensors", "tensors above the size of a request"],
)
def test_loading_takes_few_bounded_reads_of_the_needed_bytes(
    tmp_path, monkeypatch, *, size, count, stride, max_requests
):
    monkeypatch.setattr(checksums, "BLOCK_BYTES", 8192)
    monkeypatch.setattr(checksums, "BLOCKS_PER_REQUEST", 32)
    store = open_store(tmp_path)
    write(store, [chunk(str(index), size) for index in range(count)])
    (checkpoint,) = store.checkpoints()
    targets = {str(index): torch.zeros(size) for index in range(0, count, stride)}

    with spy(storage.CheckpointReader, "__init__") as parse:
        _, fill = store.open_checkpoint(checkpoint)
        store.open_checkpoint(checkpoint, saved_rank=0)
        with spy(root.StorageRoot, "read") as read:
            fill(targets)

    assert all(torch.equal(target, torch.arange(float(size))) for target in targets.values())
    assert parse.call_count == 1
    lengths = [call.args[3] - call.args[2] for call in read.call_args_list]
    assert len(lengths) <= max_requests
    assert max(lengths) <= (checksums.BLOCKS_PER_REQUEST + 1) * checksums.BLOCK_BYTES
    assert sum(lengths) < 1.2 * sum(target.nbytes for target in targets.values())
