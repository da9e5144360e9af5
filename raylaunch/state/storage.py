"""Checkpoints in a folder or at an fsspec URL, in the plain format of `torch.distributed.checkpoint` (DCP).

A checkpoint is written in four phases. Rank 0 creates a new folder. All ranks write and sync their files, and compute
checksums on the way. Rank 0 commits the folder with a marker that contains the checksums, unless its generation has
been replaced. Only then does rank 0 delete older checkpoints. The module `folders` explains which ones it may delete.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
import os
import secrets
import warnings
import zlib
from collections.abc import Callable
from typing import Any, TypeVar

import cloudpickle
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, Metadata, MetadataIndex, TensorProperties
from torch.distributed.checkpoint.planner import SavePlan, TensorWriteData, WriteItem, WriteItemType
from torch.distributed.checkpoint.storage import WriteResult

from raylaunch.core.rank.progress import wait_until
from raylaunch.errors import CheckpointError, StateError, StateUsageError
from raylaunch.state.candidates import Checkpoint
from raylaunch.state.capture import rank_key
from raylaunch.state.checksums import CommitMarker, FileChecksums, UnreadableError
from raylaunch.state.contents import DIFFERENT_TENSORS, Capture
from raylaunch.state.files import CheckpointFiles, Files
from raylaunch.state.folders import COMMITTED, OWNER, Folders
from raylaunch.state.messages import Messages
from raylaunch.state.peers import Peers
from raylaunch.state.tensors import Chunk, Leaf, first_non_finite
from raylaunch.state.urls import describe_error, without_password

T = TypeVar("T")

#: How long a file that rank 0 has written may take to appear on other nodes, in seconds.
VISIBLE_SECONDS = 10.0
#: Ray 2.60 unpacks each `working_dir` below this part of its session folder.
_WORKING_DIR_COPIES = "/runtime_resources/working_dir_files/"


class Storage:
    """The checkpoints at one path. All ranks call each method together, unless its documentation says otherwise.

    The errors of libraries may contain the password of a URL. So they are converted to text, and never chained.

    Attributes:
        path: The path in a form that may be printed.
        peers: The ranks, in a group that only the thread that writes checkpoints uses during training.

    Raises:
        StateUsageError: The URL is invalid, or needs a package that is missing.
        CheckpointError: The server can't be reached.
    """

    def __init__(self, path: str, keep: int, run_id: str, is_current: Callable[[], bool], messages: Messages) -> None:
        self.peers = Peers()
        self._is_current = is_current
        self._messages = messages
        self._describe = functools.partial(describe_error, url=path)
        self._run_tag = f"_{zlib.crc32(run_id.encode()):08x}"
        #: Whether all ranks have seen a file that rank 0 has written.
        self._is_checked = False
        self._files = _open_files(path)
        self.path = self._files.root if self._files.is_local else without_password(path).rstrip("/")
        if self._files.is_local and _WORKING_DIR_COPIES in os.path.realpath(self.path):
            messages.warn_once_per_run(
                f"path={path!r} is in Ray's temporary copy of the working_dir, at {self.path}. The next job may get"
                " another copy and start from the beginning, and Ray deletes unused copies. Use an absolute path on"
                " shared storage, or a URL",
                topic=f"copy of working_dir {path}",
            )
        self._folders = Folders(
            self._files, keep=keep, run_tag=self._run_tag, messages=messages, url=self.url, describe=self._describe
        )
        warnings.filterwarnings("ignore", "torch.distributed is disabled")  # DCP says so for each `no_dist=True`.

    def url(self, name: str) -> str:
        """Return the location of a checkpoint in a form that may be printed. Any rank may call this method."""
        return f"{self.path}/{name}"

    def is_own(self, checkpoint: Checkpoint) -> bool:
        """Return whether a run with this run's id has written a checkpoint. Any rank may call this method."""
        return checkpoint.name.endswith(self._run_tag)

    # -- loading -----------------------------------------------------------------------------------------------------

    def checkpoints(self) -> list[Checkpoint]:
        """Return the committed checkpoints.

        Raises:
            CheckpointError: The path can't be read, the ranks see different folders, or the path has no checkpoint and
                can't be written.
            StateUsageError: The path is a checkpoint itself.
        """
        checkpoints = self._on_rank_0(self._folders.checkpoints)
        if not checkpoints and self._on_rank_0(lambda: self._files.exists(COMMITTED)):
            raise StateUsageError(
                f"path={self.path!r} is a checkpoint, but must be a folder that contains checkpoints. To continue from"
                " this checkpoint, copy or link it into an empty folder, and pass that folder"
            )
        try:
            probe = self._on_rank_0(self._create_probe)
        except CheckpointError as error:
            if not checkpoints:
                raise
            self._require_visible(f"{checkpoints[-1].name}/{COMMITTED}")
            self._messages.warn(f"{error}. Checkpoints can be loaded, but new ones will fail until this is fixed")
        else:
            self._check_probe(probe)
        return checkpoints

    def loader(self, checkpoint: Checkpoint) -> tuple[bytes, Callable[[dict[str, torch.Tensor]], None]]:
        """Return the pickled structure, and a function that fills tensors. Each rank reads on its own.

        This method and the function raise the same errors.

        Raises:
            UnreadableError: The checkpoint is damaged.
            CheckpointError: The whole path has become unreachable.
        """
        name = checkpoint.name
        manifest = self._read(lambda: CommitMarker.decode(self._files.read(f"{name}/{COMMITTED}")))
        files = CheckpointFiles(self._files, manifest.files)
        self._read(lambda: files.preload_metadata(name))

        def fill(targets: dict[str, Any]) -> None:
            reader = files.attach(dcp.FileSystemReader(name), name)
            self._read(lambda: dcp.load(targets, storage_reader=reader, no_dist=True))

        def read_value(key: str) -> Any:
            values = {key: None}
            fill(values)
            return values[key]

        rank = self.peers.rank if read_value("raylaunch.world_size") == self.peers.size else 0
        return read_value(rank_key(rank, "structure")), fill

    def _read(self, read: Callable[[], T]) -> T:
        """Return the result of a function that reads a checkpoint, and tell damage from an outage if it fails."""
        try:
            return read()
        except dcp.CheckpointException as error:  # This isn't an `Exception`.
            cause, _ = next(iter(error.failures.values()))
            problem = self._describe(cause)
        except Exception as error:  # Each file system has errors of its own.
            problem = self._describe(error)
        try:
            self._files.entries()
        except Exception as error:
            outage = self._explain(error)
        else:
            raise UnreadableError(f"{problem} (on rank {self.peers.rank})")
        raise CheckpointError(outage)

    # -- writing -----------------------------------------------------------------------------------------------------

    def write(self, capture: Capture, chunks: list[Chunk]) -> str:
        """Write a checkpoint with each rank's chunks, and return "". If a chunk isn't finite, return its key instead.

        Raises:
            CheckpointError: The checkpoint can't be written. All ranks raise this error.
            StateError: The ranks have different tensors.
        """
        if len(set(self.peers.gather(capture.signature()))) > 1:
            raise StateError(DIFFERENT_TENSORS)
        if key := max(self.peers.gather(first_non_finite(chunks))):
            return key
        name = ""
        try:
            if not self._is_checked:
                self._check_probe(self._on_rank_0(self._create_probe))
            name = self._on_rank_0(lambda: self._folders.new_name(capture.step))
            self._on_rank_0(lambda: self._folders.create(name))
            manifest = CommitMarker(step=capture.step, files=self._write_files(name, capture, chunks))
            self._on_rank_0(lambda: self._commit(name, manifest))
        except CheckpointError:
            self._on_rank_0(lambda: self._clean_up(name))
            raise
        self._on_rank_0(lambda: self._folders.prune(Checkpoint(capture.step, name)))
        return ""

    def _write_files(self, name: str, capture: Capture, chunks: list[Chunk]) -> dict[str, FileChecksums]:
        """Write and sync the files of all ranks, and return their checksums."""
        values: dict[str, Any] = {rank_key(self.peers.rank, "structure"): capture.structure}
        aliases = {}
        if self.peers.rank == 0:
            for key, value in capture.flat_entries().items():
                if not isinstance(value, Leaf):
                    values[key] = value
                elif value.key != key:
                    aliases[key] = value.key
            values["raylaunch.step"] = capture.step
            values["raylaunch.world_size"] = self.peers.size
        files = CheckpointFiles(self._files)
        try:
            dcp.save(
                {},
                storage_writer=files.attach(_Writer(name, aliases), name),
                planner=_Planner(chunks, values),
                process_group=self.peers.group,
                no_dist=self.peers.group is None,
            )
        except dcp.CheckpointException as error:
            rank = min(error.failures)
            cause, _ = error.failures[rank]
            problem = f"rank {rank} can't write to {self.url(name)}: {self._describe(cause)}"
        else:
            return {file: sums for of_rank in self.peers.gather(files.checksums) for file, sums in of_rank.items()}
        raise CheckpointError(problem)

    def _commit(self, name: str, manifest: CommitMarker) -> None:
        if not self._is_current():
            raise CheckpointError("this generation has been replaced")
        self._folders.commit(name, manifest)

    def _clean_up(self, failed_name: str) -> None:
        if failed_name:
            self._folders.discard(failed_name)
        if self._is_current():  # A replaced generation may have inherited the folder that its successor is writing.
            self._folders.discard_unfinished()

    # -- checking the path -------------------------------------------------------------------------------------------

    def _create_probe(self) -> str:
        """Create a file that the other ranks look for, and return its name."""
        probe = f"{OWNER}-{secrets.token_hex(4)}"
        self._files.make_folder()
        try:
            self._files.write(probe, b"raylaunch.State checks that all ranks see this file\n")
        except OSError:
            self._remove_probe(probe)  # A full disk may have room for the name, but not for the contents.
            raise
        return probe

    def _check_probe(self, probe: str) -> None:
        try:
            self._require_visible(probe)
        finally:
            if self.peers.rank == 0:
                self._remove_probe(probe)
        self._is_checked = True

    def _remove_probe(self, probe: str) -> None:
        with contextlib.suppress(Exception):  # A path at which nothing can be deleted is still usable.
            self._files.remove_file(probe)

    def _require_visible(self, file: str) -> None:
        """Raise `CheckpointError` on all ranks unless all ranks see a file that rank 0 sees."""
        problem = ""
        try:
            if not wait_until(lambda: self._files.exists(file), VISIBLE_SECONDS):
                problem = f"rank {self.peers.rank} doesn't see rank 0's files in {self.path}: use shared storage"
        except Exception as error:  # Each file system has errors of its own.
            problem = self._explain(error)
        if first_problem := next(filter(None, self.peers.gather(problem)), ""):
            raise CheckpointError(first_problem)

    def _on_rank_0(self, call: Callable[[], T]) -> T:
        """Call a function on rank 0. Return its result on all ranks, or raise `CheckpointError` on all ranks."""
        result: Any = None
        problem = ""
        if self.peers.rank == 0:
            try:
                result = call()
            except Exception as error:  # Each file system has errors of its own.
                problem = self._explain(error)
        result, problem = self.peers.gather((result, problem))[0]
        if problem:
            raise CheckpointError(problem)
        return result  # type: ignore[no-any-return]

    def _explain(self, error: Exception) -> str:
        problem = f"rank {self.peers.rank} can't use {self.path}: {self._describe(error)}"
        advice = "The bucket must exist, and each rank needs credentials: from its node, or through env or copy_env"
        return problem if self._files.is_local or self._is_checked else f"{problem}. {advice}"


def _open_files(path: str) -> Files:
    failure: StateError
    try:
        return Files(path)
    except (ImportError, ValueError, TypeError) as error:  # fsspec names the package that a URL needs.
        failure = StateUsageError(f"path={without_password(path)!r}: {describe_error(error, path)}")
    except Exception as error:  # Some file systems connect to their server at once.
        failure = CheckpointError(f"{without_password(path)} can't be reached: {describe_error(error, path)}")
    raise failure


class _Writer(dcp.FileSystemWriter):  # type: ignore[misc]
    """Lists a tensor that is stored once, such as a tied weight, under all of its keys, as `dcp.load` expects.

    Args:
        name: The name of the checkpoint.
        aliases: For each further key of a tensor, the key under which the tensor is stored.
    """

    def __init__(self, name: str, aliases: dict[str, str]) -> None:
        super().__init__(name, sync_files=False)  # `CheckpointFiles` syncs the files.
        self._aliases = aliases

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        stored: dict[str, list[WriteResult]] = {}
        for results_of_rank in results:
            for result in results_of_rank:
                stored.setdefault(result.index.fqn, []).append(result)
        added = []
        for alias, key in self._aliases.items():
            if key in stored and alias not in stored:  # A skipped frozen parameter isn't stored under any key.
                metadata.state_dict_metadata[alias] = metadata.state_dict_metadata[key]
                for result in stored[key]:
                    index = MetadataIndex(alias, result.index.offset, result.index.index)
                    added.append(dataclasses.replace(result, index=index))
        super().finish(metadata, [*results, added])


class _Planner(dcp.DefaultSavePlanner):  # type: ignore[misc]
    """Writes chunks and values instead of a state dict, because the copy of a shard isn't a DTensor."""

    def __init__(self, chunks: list[Chunk], values: dict[str, Any]) -> None:
        super().__init__(flatten_state_dict=False)
        # Empty shards have the offsets of others. An empty tensor still needs an entry.
        chunks = [chunk for chunk in chunks if chunk.tensor.numel() or 0 in chunk.leaf.shape]
        self._chunks = {chunk.leaf.key: chunk for chunk in chunks}
        self._values = values

    def create_local_plan(self) -> SavePlan:
        tensors = [_write_item(chunk) for chunk in self._chunks.values()]
        values = [WriteItem(index=MetadataIndex(key), type=WriteItemType.BYTE_IO) for key in self._values]
        self.plan = SavePlan(tensors + values)
        return self.plan

    def resolve_data(self, write_item: WriteItem) -> torch.Tensor | io.BytesIO:
        if write_item.type is not WriteItemType.BYTE_IO:
            tensor = self._chunks[write_item.index.fqn].tensor.cpu()
            is_view = tensor.untyped_storage().nbytes() > tensor.nbytes  # `torch.save` would write the whole storage.
            return tensor.clone() if is_view else tensor
        data = io.BytesIO()
        torch.save(self._values[write_item.index.fqn], data, pickle_module=cloudpickle)
        return data


def _write_item(chunk: Chunk) -> WriteItem:
    leaf = chunk.leaf
    offsets = torch.Size(chunk.offsets)
    place = ChunkStorageMetadata(offsets, chunk.tensor.shape)
    data = TensorWriteData(place, TensorProperties(dtype=leaf.dtype), torch.Size(leaf.shape))
    kind = WriteItemType.SHARD if leaf.sharding else WriteItemType.TENSOR
    return WriteItem(index=MetadataIndex(leaf.key, offsets), type=kind, tensor_data=data)
