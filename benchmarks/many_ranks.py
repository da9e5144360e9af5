"""Measures the CPU time that one rank spends on metadata, with the tensor shapes of Llama 3 70B under FSDP2.

    python -m benchmarks.many_ranks 16 64

One process plays all ranks in turn, and times the functions of State and of DCP. No tensor has values, and no network
is involved. Each message between the ranks is pickled and unpickled, as torch's object collectives do.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import gc
import pickle
import random
import tempfile
import time
import zlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.storage import WriteResult

from raylaunch.state.candidates import PartLabel, SnapshotId
from raylaunch.state.checkpoints.checksums import BLOCK_BYTES, CommitMarker, FileChecksums
from raylaunch.state.checkpoints.planning import Receipt, Region, pickle_metadata, plan
from raylaunch.state.checkpoints.storage import _ChunkPlanner
from raylaunch.state.format import Leaf, Mesh, Sharding
from raylaunch.state.snapshots.parts import PartLayout, PartMetadata
from raylaunch.state.snapshots.reader import PartLocation, SnapshotReader
from raylaunch.state.tensors import Chunk

Shape = tuple[int, ...]

ATTENTION: list[Shape] = [(8192, 8192), (1024, 8192), (1024, 8192), (8192, 8192), (8192,)]
FEED_FORWARD: list[Shape] = [(28672, 8192), (28672, 8192), (8192, 28672), (8192,)]
#: The vocabulary is padded to a multiple of 512.
OUTSIDE_LAYERS: list[Shape] = [(128512, 8192), (128512, 8192), (8192,)]
#: The shapes of the parameters, and of Adam's two moments.
SHAPES = ((ATTENTION + FEED_FORWARD) * 80 + OUTSIDE_LAYERS) * 3

FIRST = "rank 0, first checkpoint"
LATER = "rank 0, each later checkpoint"
OTHER = "another rank, each later checkpoint"
LOAD = "each rank, parsing the metadata once"
RESTORE = "each rank, restoring at an unchanged layout"


class Stopwatch:
    """Adds up CPU time for the rows of the output."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = collections.defaultdict(float)

    @contextlib.contextmanager
    def timing(self, *rows: str) -> Iterator[None]:
        """Add the CPU time of the block to each of the rows."""
        started_at = time.process_time()
        yield
        for row in rows:
            self.seconds[row] += time.process_time() - started_at


def chunks_by_rank(world_size: int) -> Iterator[list[Chunk]]:
    """Yield the chunks of each rank."""
    mesh = Mesh(shape=(world_size,), dim_names=None, ranks=tuple(range(world_size)))
    shards = {}
    for index, shape in enumerate(SHAPES):
        shard = torch.empty(shape[0] // world_size, *shape[1:], device="meta")
        leaf = Leaf(
            key=f"optimizer.state.{index}.exp_avg",
            dtype=shard.dtype,
            shape=shape,
            strides=shard.stride(),
            sharding=Sharding(mesh=mesh, placements=(0,)),
            on_gpu=True,
        )
        shards[leaf] = shard
    for rank in range(world_size):
        yield [
            Chunk(leaf=leaf, offsets=(rank * shard.shape[0], 0)[: shard.dim()], tensor=shard)
            for leaf, shard in shards.items()
        ]


def send(values: list[Any]) -> list[bytes]:
    """Pickle one message for each rank."""
    return [pickle.dumps(value) for value in values]


def receive(messages: list[bytes]) -> list[Any]:
    """Unpickle one message from each rank."""
    return [pickle.loads(message) for message in messages]


def pretend_to_write(items: list[dcp.WriteItem], rank: int) -> list[WriteResult]:
    """Return the results that DCP's writer would return."""
    file_name = f"__{rank}_0.distcp"
    results = []
    offset = 0
    for item in items:
        length = item.tensor_data.chunk.sizes.numel() * torch.float32.itemsize
        location = _StorageInfo(relative_path=file_name, offset=offset, length=length)
        results.append(WriteResult(index=item.index, size_in_bytes=length, storage_data=location))
        offset += length
    return results


def rows_for_own_work(rank: int) -> tuple[str, ...]:
    """Return the rows that include the work of a rank on its own chunks."""
    return {0: (FIRST, LATER), 1: (OTHER,)}.get(rank, ())


def measure_state_checkpoint(world_size: int, watch: Stopwatch) -> None:
    """Time the steps of `CheckpointStore.write`, which skips the planning in later checkpoints."""
    messages = []
    for rank, chunks in enumerate(chunks_by_rank(world_size)):
        with watch.timing(*rows_for_own_work(rank)):
            messages += send([_ChunkPlanner(chunks, values={}).offer(aliases={})])
    with watch.timing(FIRST):
        assignments, tensors = plan(receive(messages))
        send(assignments)

    messages = []
    for rank, chunks in enumerate(chunks_by_rank(world_size)):
        size = sum(chunk.tensor.nbytes for chunk in chunks)
        blocks = [random.getrandbits(32) for _ in range(0, size, BLOCK_BYTES)]
        checksums = {f"__{rank}_0.distcp": FileChecksums(size=size, blocks=blocks)}
        with watch.timing(*rows_for_own_work(rank)):
            results = pretend_to_write(_ChunkPlanner(chunks, values={}).items(assignments[rank]), rank)
            messages += send([Receipt.of(results, assignments[rank], checksums)])
    with watch.timing(FIRST, LATER):
        receipts = receive(messages)
        metadata = pickle_metadata(tensors, receipts)
        zlib.crc32(metadata)
        files = {name: file for receipt in receipts for name, file in receipt.checksums.items()}
        marker = CommitMarker(step=1, files=files).encode()

    with watch.timing(LOAD):
        CommitMarker.decode(marker)
        receive([metadata])


def measure_dcp_checkpoint(world_size: int, watch: Stopwatch) -> None:
    """Time the steps of `dcp.save`. Later checkpoints get their plan for free, which is the best case of its cache."""
    messages = []
    for rank, chunks in enumerate(chunks_by_rank(world_size)):
        with watch.timing(*rows_for_own_work(rank)):
            items = [Region.of(chunk).write_item(chunk.leaf.key) for chunk in chunks]
        messages += send([dcp.SavePlan(items)])
    with watch.timing(FIRST):
        plans, metadata = dcp.DefaultSavePlanner(flatten_state_dict=False).create_global_plan(receive(messages))
        send(plans)

    messages = []
    for rank in range(world_size):
        items = plans.pop(0).items
        with watch.timing(*rows_for_own_work(rank)):
            messages += send([pretend_to_write(items, rank)])
    with tempfile.TemporaryDirectory() as directory:
        with watch.timing(FIRST, LATER):
            dcp.FileSystemWriter(directory, sync_files=False).finish(metadata, receive(messages))
        del metadata  # The garbage collector of a rank that loads wouldn't have to visit these objects.
        with watch.timing(LOAD):
            dcp.FileSystemReader(directory).read_metadata()


def measure_snapshot(world_size: int, watch: Stopwatch) -> None:
    """Time rank 0's `SnapshotReader`, with stand-ins for the memory and for the other ranks."""
    ranks_per_node = min(8, world_size)
    snapshot = SnapshotId(generation=1, step=1, world_size=world_size)
    parts_by_rank = []
    for rank in range(world_size):
        node_rank, local_rank = divmod(rank, ranks_per_node)
        labels = {
            "own": PartLabel.for_rank_part(snapshot, rank),
            "shared": PartLabel(snapshot=snapshot, node_rank=node_rank, index=local_rank, part_count=ranks_per_node),
        }
        parts_by_rank.append(
            [PartLocation(rank=rank, name=name, label=label, is_mirror=False) for name, label in labels.items()]
        )

    # The reader gathers the intact originals, and then the needed mirrors. Gathering any tables would be an error.
    gathered_messages = iter([send(parts_by_rank), send([[]] * world_size)])
    peers: Any = SimpleNamespace(
        rank=0,
        size=world_size,
        gather=lambda _: receive(next(gathered_messages)),
        exchange=lambda _: {},
        is_true_on_any_rank=bool,
    )
    describer: Any = SimpleNamespace(offsets=lambda tensor: (0,) * tensor.dim())
    chunks = next(chunks_by_rank(world_size))
    node_parts = {"own": part_without_values(chunks), "shared": part_without_values([])}

    gc.collect()  # A full collection would take longer than the restore, and would hit only some world sizes.
    with watch.timing(RESTORE):
        reader = SnapshotReader(
            snapshot,
            node_parts=node_parts,
            assigned_parts=parts_by_rank[0],
            shard_label=None,
            ranks_on_node=range(ranks_per_node),
            peers=peers,
        )
        reader.structure()
        reader.fill({chunk.leaf.key: chunk.tensor for chunk in chunks}, describer=describer)


def part_without_values(chunks: list[Chunk]) -> Any:
    """Return a stand-in for a `SnapshotPart`, which has a real table."""
    table = PartLayout(chunks, previous=None).table
    return SimpleNamespace(
        is_intact=lambda: True,
        metadata=lambda: PartMetadata(chunks=pickle.loads(table), structure=b""),
        view=lambda row: torch.empty(row.sizes, device="meta"),
    )


def main() -> None:
    """Print the measurements for each world size on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("world_sizes", type=int, nargs="+", choices=[2**power for power in range(1, 10)])
    measurements = {
        "State's snapshots": measure_snapshot,
        "State's checkpoints": measure_state_checkpoint,
        "DCP's checkpoints": measure_dcp_checkpoint,
    }
    for world_size in parser.parse_args().world_sizes:
        for title, measure in measurements.items():
            watch = Stopwatch()
            measure(world_size, watch)
            print(f"{title}, {world_size} ranks, {len(SHAPES)} tensors")
            for row, seconds in watch.seconds.items():
                print(f"  {row}: {seconds:.2f} s", flush=True)


if __name__ == "__main__":
    main()
