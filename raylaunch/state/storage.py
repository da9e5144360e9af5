"""Checkpoints in a folder or at an fsspec URL, in the plain format of `torch.distributed.checkpoint` (DCP).

Each is a new folder, so nothing is overwritten. `OWNER` marks it as written by `State`, and nothing else is ever
deleted. `COMMITTED` is written last, and only by the live generation.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import re
import secrets
import warnings
import zlib
from collections.abc import Callable
from typing import Any

import cloudpickle
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, MetadataIndex, TensorProperties
from torch.distributed.checkpoint.planner import SavePlan, TensorWriteData, WriteItem, WriteItemType

from raylaunch.coordinator.snapshots import Checkpoint
from raylaunch.errors import CheckpointError, StateError
from raylaunch.rank.waiting import wait_until
from raylaunch.state.capture import rank_key
from raylaunch.state.contents import DIFFERENT_TENSORS, Capture
from raylaunch.state.files import Files
from raylaunch.state.messages import Messages
from raylaunch.state.peers import Peers
from raylaunch.state.tensors import Chunk, Leaf, first_non_finite

OWNER, COMMITTED = ".raylaunch", ".committed"
#: How long a file that rank 0 has written may take to appear on other nodes, in seconds.
VISIBLE_SECONDS = 10.0
_FOLDER = re.compile(r"step-(\d+)-\w+")


class Storage:
    """The checkpoints at one path. All ranks call each method together, unless it says otherwise."""

    def __init__(self, path: str, keep: int, run_id: str, is_current: Callable[[], bool], messages: Messages) -> None:
        self._messages = messages
        self._keep, self._is_current = keep, is_current
        #: The names of this run's checkpoints end with it.
        self._tag = f"_{zlib.crc32(run_id.encode()):08x}"
        #: On rank 0: the folders that were there at the start; None: unknown. And those of a concurrent run.
        self._inherited: set[Checkpoint] | None = None
        self.foreign: set[Checkpoint] = set()
        self._peers = Peers()
        warnings.filterwarnings("ignore", "torch.distributed is disabled")  # DCP says so for each `no_dist=True`
        self._files = Files(path)
        self._root: str = self._files.root
        #: Absolute, in case the program changes its working directory.
        self.path = self._root if self._files.is_local else path.rstrip("/")
        self._checked = False

    def checkpoints(self) -> list[Checkpoint]:
        """Return the committed checkpoints. Raises `CheckpointError` on all ranks if the path can't be used."""
        self._check()
        committed, owned = self._on_rank_0(lambda: (self._folders(COMMITTED), self._folders(OWNER)))
        self._inherited = set(owned)
        return list(committed)

    def is_own(self, checkpoint: Checkpoint) -> bool:
        """Return whether a run with this run's id has written a checkpoint. Any rank may call this."""
        return checkpoint.name.endswith(self._tag)

    def write(self, capture: Capture, chunks: list[Chunk]) -> str:
        """Write a checkpoint with each rank's chunks, unless one isn't finite. Returns that one's key, or "".

        Raises `CheckpointError` on all ranks.
        """
        step, structure = capture.step, capture.structure
        if len(set(self._peers.gather(capture.signature()))) > 1:
            raise StateError(DIFFERENT_TENSORS)
        if key := max(self._peers.gather(first_non_finite(chunks))):
            return key
        self._check()
        name = f"step-{step:09d}-{self._peers.gather(secrets.token_hex(4))[0]}{self._tag}"
        self._on_rank_0(lambda: self._create(f"{name}/{OWNER}"))
        values: dict[str, Any] = {rank_key(self._peers.rank, "structure"): structure}
        if self._peers.rank == 0:
            values |= {
                **{key: value for key, value in capture.flat_entries().items() if not isinstance(value, Leaf)},
                "raylaunch.step": step,
                "raylaunch.world_size": self._peers.size,
            }
        try:
            group, planner, writer = self._peers.group, _Planner(chunks, values), self._files.writer(name)
            dcp.save({}, storage_writer=writer, planner=planner, process_group=group, no_dist=group is None)
        except dcp.CheckpointException as error:
            rank, (cause, _) = min(error.failures.items(), key=lambda failure: failure[0])
            raise CheckpointError(f"rank {rank} can't write to {self.url(name)}: {cause!r}") from None
        self._on_rank_0(lambda: self._commit(Checkpoint(step, name)))
        if self.foreign:
            other = self.url(max(self.foreign).name)
            self._messages.warn_once(
                f"another run has written {other}. Give each run its own path, or a new one may continue either",
                topic="foreign",
            )
        return ""

    def loader(self, checkpoint: Checkpoint) -> tuple[bytes, Callable[[dict[str, torch.Tensor]], None]]:
        """Return the pickled structure and a function that fills tensors. Each rank reads on its own."""

        def fill(targets: dict[str, Any]) -> None:
            try:
                dcp.load(targets, storage_reader=self._files.reader(checkpoint.name), no_dist=True)
            except dcp.CheckpointException as error:  # not an `Exception`
                raise next(iter(error.failures.values()))[0] from None

        def read(key: str) -> Any:
            values = {key: None}
            fill(values)
            return values[key]

        rank = self._peers.rank if read("raylaunch.world_size") == self._peers.size else 0
        return read(rank_key(rank, "structure")), fill

    def url(self, name: str) -> str:
        """Return where a checkpoint is. Any rank may call this."""
        return f"{self.path}/{name}"

    def _check(self) -> None:
        """Raise `CheckpointError` unless rank 0 can write to the path, and all ranks see the same folder."""
        if self._checked:
            return
        probe, problem = self._on_rank_0(lambda: self._create(f"{OWNER}-{secrets.token_hex(4)}")), ""
        seen_here = f"{self._root}/{probe.rpartition('/')[2]}"  # a relative path may mean another folder on each rank
        try:
            if not wait_until(lambda: self._files.exists(seen_here), VISIBLE_SECONDS):
                problem = f"rank {self._peers.rank} doesn't see rank 0's files in {self.path}: use shared storage"
        except Exception as error:  # each file system has errors of its own
            problem = self._explain(error)
        problems = self._peers.gather(problem)
        self._on_rank_0(lambda: self._files.rm_file(probe))
        if any(problems):
            raise CheckpointError(next(filter(None, problems)))
        self._checked = True

    def _explain(self, error: Exception) -> str:
        problem = f"rank {self._peers.rank} can't use {self.path}: {error!r}"
        advice = "The bucket must exist, and each rank needs credentials: from its node, or through env or copy_env"
        return problem if self._files.is_local or self._checked else f"{problem}. {advice}"

    def _commit(self, new: Checkpoint) -> None:
        """Commit a checkpoint. Then remove all but the last `keep`, and those that were never finished."""
        if not self._is_current():
            raise CheckpointError("this generation has been replaced")
        self._create(f"{new.name}/{COMMITTED}")
        with contextlib.suppress(Exception):  # the next checkpoint tries again; botocore's errors aren't OSErrors
            owned = set(self._folders(OWNER))
            if self._inherited is not None:
                self.foreign = {one for one in owned - self._inherited if not self.is_own(one)}
            # Those of later steps were skipped as damaged. They must not displace good ones, and may be repairable.
            older = {one for one in owned - self.foreign if one.step <= new.step and one != new}
            committed = [one for one in self._folders(COMMITTED) if one in older and one.step < new.step]
            kept = sorted(committed, reverse=True)[: self._keep - 1]
            for old in older.difference(kept):
                with contextlib.suppress(FileNotFoundError):
                    self._files.rm_file(f"{self._root}/{old.name}/{COMMITTED}")  # first, in case this is interrupted
                self._files.fs.rm(f"{self._root}/{old.name}", recursive=True)

    def _folders(self, marker: str) -> list[Checkpoint]:
        names = [path.rstrip("/").rpartition("/")[2] for path in self._list()]
        found = [Checkpoint(int(match[1]), match[0]) for match in map(_FOLDER.fullmatch, names) if match]
        return [one for one in found if self._files.exists(f"{self._root}/{one.name}/{marker}")]

    def _list(self) -> list[str]:
        try:
            return list(self._files.fs.ls(self._root, detail=False))
        except FileNotFoundError:  # an object store has no empty folders
            return []

    def _create(self, name: str) -> str:
        path = f"{self._root}/{name}"
        self._files.mkdir(path.rpartition("/")[0])
        self._files.fs.pipe_file(path, b"written by raylaunch.State\n")
        return path

    def _on_rank_0(self, call: Callable[[], Any]) -> Any:
        """Return rank 0's result of a call on all ranks, or raise `CheckpointError` on all."""
        result, problem = None, ""
        if self._peers.rank == 0:
            try:
                result = call()
            except Exception as error:  # each file system has errors of its own
                problem = self._explain(error)
        result, problem = self._peers.gather((result, problem))[0]
        if problem:
            raise CheckpointError(problem)
        return result


class _Planner(dcp.DefaultSavePlanner):  # type: ignore[misc]
    """Writes chunks and values instead of a state dict: the copy of a shard is no DTensor."""

    def __init__(self, chunks: list[Chunk], values: dict[str, Any]) -> None:
        super().__init__(flatten_state_dict=False)
        # Empty shards have the offsets of others. An empty tensor still needs an entry.
        chunks = [chunk for chunk in chunks if chunk.tensor.numel() or 0 in chunk.leaf.shape]
        self._chunks, self._values = {chunk.leaf.key: chunk for chunk in chunks}, values

    def create_local_plan(self) -> SavePlan:
        values = (WriteItem(index=MetadataIndex(key), type=WriteItemType.BYTE_IO) for key in self._values)
        self.plan = SavePlan(list(itertools.chain(map(_item, self._chunks.values()), values)))
        return self.plan

    def resolve_data(self, write_item: WriteItem) -> torch.Tensor | io.BytesIO:
        if write_item.type is not WriteItemType.BYTE_IO:
            return self._chunks[write_item.index.fqn].tensor.cpu()
        data = io.BytesIO()
        torch.save(self._values[write_item.index.fqn], data, pickle_module=cloudpickle)
        return data


def _item(chunk: Chunk) -> WriteItem:
    leaf, offsets = chunk.leaf, torch.Size(chunk.offsets)
    place = ChunkStorageMetadata(offsets, chunk.tensor.shape)
    data = TensorWriteData(place, TensorProperties(dtype=leaf.dtype), torch.Size(leaf.shape))
    kind = WriteItemType.SHARD if leaf.sharding else WriteItemType.TENSOR
    return WriteItem(index=MetadataIndex(leaf.key, offsets), type=kind, tensor_data=data)
