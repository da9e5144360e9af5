"""Writes and loads checkpoints in the standard format of `torch.distributed.checkpoint` (DCP).

The checkpoints are stored in a shared directory or at an fsspec URL. `restorer.py` loads them when a State is created,
and `checkpointer.py` writes them from a background thread. Writing has four phases, so that a failure at any point
leaves the previous checkpoint intact:

1. Rank 0 creates a new directory.
2. All ranks write and sync their files, and compute checksums as they write. Rank 0 adds the metadata.
3. Rank 0 checks that its generation is still current, and commits the directory by writing a marker with the checksums.
4. Rank 0 deletes older checkpoints. `directories.py` explains which checkpoints it may delete.
"""

from __future__ import annotations

import functools
import os
import weakref
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed.checkpoint as dcp

from raylaunch._client import Client
from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch.state._entries.capture import rank_key
from raylaunch.state._entries.captured import CapturedState
from raylaunch.state._entries.tensors import Chunk
from raylaunch.state._format import FORMAT_VERSION
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._saving.candidates import CheckpointId
from raylaunch.state._saving.checkpoints import path_checks
from raylaunch.state._saving.checkpoints.checksums import ChecksumError, CommitMarker, UnreadableError
from raylaunch.state._saving.checkpoints.chunk_planner import ChunkPlanner
from raylaunch.state._saving.checkpoints.directories import COMMIT_MARKER, SET_ASIDE_MARKER, DirectoryManager
from raylaunch.state._saving.checkpoints.files import METADATA, CheckpointFiles
from raylaunch.state._saving.checkpoints.ownership import Sequel
from raylaunch.state._saving.checkpoints.planning import Assignment, Offer, Receipt, pickle_metadata, plan
from raylaunch.state._saving.checkpoints.reader import CheckpointReader
from raylaunch.state._saving.checkpoints.room import require_room_for_program
from raylaunch.state._saving.checkpoints.root import retry
from raylaunch.state._saving.checkpoints.shared_path import SharedPath
from raylaunch.state._saving.retention import Checkpoint, Kind

T = TypeVar("T")

#: How often a listing is repeated after an error that isn't an outage, as when a directory vanishes meanwhile.
LISTING_RETRIES = 3
#: The names under which this process has opened paths (see `ownership.py`).
_own_runs: set[str] = set()


class CheckpointStore:
    """Writes and loads the checkpoints under one path. Unless noted otherwise, all ranks must call each method.

    `follows_failure` says that the run has been restarted after a failure, and `is_first_generation` that no earlier
    generation has existed. Both are true after a restart by torchrun, which has no generations.

    Attributes:
        path: The path without any password, for use in messages.
        url: See `SharedPath.url`.
        peers: The process group for checkpoints. During training, only the thread that writes checkpoints uses it.
        is_optional: Whether an integration writes the checkpoints on its own. The training then doesn't depend on them.
        is_leaving: Whether this run trains no further, so that a later run on the path may be its successor.

    Raises:
        StateError: The URL is invalid, or requires a package that isn't installed.
        CheckpointError: The server can't be reached.
    """

    def __init__(
        self,
        path: str,
        keep: int,
        run_id: str,
        is_current: Callable[[], bool],
        messages: Messages,
        *,
        node_directory: Path | None = None,
        follows_failure: bool = False,
        is_first_generation: bool = True,
        is_optional: bool = False,
        peers: PeerGroup | None = None,
    ) -> None:
        self.is_optional = is_optional
        self.is_leaving = False
        self.peers = peers or PeerGroup()
        self._is_current = is_current
        self._messages = messages
        self._run_tag = f"_{_tag(self.peers.gather(_unique_run_id(run_id))[0])}"
        #: The checkpoint that was written or opened last, or else the newest listed one. A full disk never costs it.
        self._latest: CheckpointId | None = None
        #: This rank's offer when the current plan was made, and the assignment that this rank has received.
        self._offer: Offer | None = None
        self._assignment: Assignment = {}
        #: DCP's description of each tensor in the current plan. Only rank 0 has these descriptions.
        self._planned_tensors: dict[str, dcp.TensorStorageMetadata] = {}
        #: The readers that are in use, by checkpoint name. Their metadata is too large to keep during training.
        self._readers: weakref.WeakValueDictionary[str, CheckpointReader] = weakref.WeakValueDictionary()

        self._shared = SharedPath(path, self.peers, is_first_generation=is_first_generation)
        self.path = self._shared.name
        self.url = self._shared.url
        self._follows_failure = follows_failure
        self._witness = path_checks.Witness(node_directory, path_tag=_tag(self.path))

        # Jobs may share a run id, so a generation whose predecessors never came this far is no restart for the path.
        has_opened_path = self.path in Client().earlier_paths or self._witness.exists()
        self._directories = DirectoryManager(
            self._shared.files,
            keep=keep,
            run_tag=self._run_tag,
            path_tag=_tag(os.path.realpath(self.path) if self._shared.files.is_local else self.path),
            is_restart=follows_failure if is_first_generation else has_opened_path,
            own_runs=_own_runs,
            messages=messages,
            url=self.url,
            describe=self._shared.describe_error,
        )

    def describe(self, checkpoint: CheckpointId) -> Checkpoint:
        """Return the public description of a listed checkpoint. Only rank 0 may call this method."""
        return Checkpoint(step=checkpoint.step, path=self.url(checkpoint.name), kind=self._directories.kind(checkpoint))

    def permanent_steps(self, checkpoints: list[CheckpointId]) -> list[int]:
        """Return the step of each permanent checkpoint among the listed checkpoints."""
        kind = self._directories.kind
        return self._shared.on_rank_0(
            lambda: [checkpoint.step for checkpoint in checkpoints if kind(checkpoint) == "permanent"]
        )

    def add_follower(self, tag: str) -> None:
        """Record that the program has gone on to a later training. Only rank 0 may call this method."""
        self.list_checkpoints()
        self._directories.add_follower(tag)

    def followers(self) -> set[str]:
        """Return the arguments of `add_follower` for the newest step."""
        self.list_checkpoints()
        return self._shared.on_rank_0(self._directories.followers)

    def is_from_this_run(self, checkpoint: CheckpointId) -> bool:
        """Return whether a checkpoint was written under this run's id. A rank may call this method on its own."""
        return checkpoint.name.endswith(self._run_tag)

    # -- loading -----------------------------------------------------------------------------------------------------

    def checkpoints(self) -> list[CheckpointId]:
        """Return the committed checkpoints, and check that a State can resume from them. This method writes nothing.

        Raises:
            CheckpointError: The path can't be read, or the ranks of a restart see different directories.
            StateError: The path is a checkpoint itself, or is in Ray's temporary files, or the ranks of a new run see
                different directories.
        """
        path_checks.reject_temporary_path(self._shared)
        checkpoints = self.list_checkpoints()
        if not checkpoints and self._follows_failure:
            path_checks.reject_vanished_checkpoints(self._shared, self._witness)
        self._witness.update(has_checkpoint=bool(checkpoints))
        self._latest = max(checkpoints, default=None)
        if self._latest is not None:
            path_checks.require_visible_checkpoint(self._shared, self._latest)
        elif not self.is_optional:
            path_checks.reject_file(self._shared)
        return checkpoints

    def list_checkpoints(self) -> list[CheckpointId]:
        """Return the committed checkpoints. Unlike `checkpoints`, this method doesn't prepare a resume."""
        checkpoints = self._shared.on_rank_0(lambda: retry(self._directories.checkpoints, max_retries=LISTING_RETRIES))
        if not checkpoints and self._shared.on_rank_0(lambda: self._shared.files.exists(COMMIT_MARKER)):
            raise StateError(
                f"path={self.path!r} is a checkpoint, but must be a directory that contains checkpoints. To continue"
                " from this checkpoint, copy or link it into an empty directory, and pass that directory"
            )
        return checkpoints

    def open_checkpoint(
        self, checkpoint: CheckpointId, *, saved_rank: int | None = None
    ) -> tuple[bytes, Callable[[dict[str, torch.Tensor]], None]]:
        """Return a checkpoint's pickled structure, and a function that fills tensors from the checkpoint.

        Each rank reads independently, without collectives. The returned function raises the same errors as this method.
        As long as the caller keeps that function, opening the checkpoint again doesn't parse its metadata again.

        Args:
            checkpoint: The checkpoint to read.
            saved_rank: The rank whose structure is returned. The default is this rank, or rank 0 if the world size has
                changed.

        Raises:
            UnreadableError: The checkpoint is damaged.
            CheckpointError: The checkpoint can't be read for another reason, such as an outage or another format.
        """
        self._latest = checkpoint
        name = checkpoint.name
        reader = self._readers.get(name) or self._open_reader(name)
        self._readers[name] = reader

        def fill(targets: dict[str, torch.Tensor]) -> None:
            self._read(name, lambda: reader.fill(targets))

        def read_value(key: str) -> Any:
            return self._read(name, lambda: reader.read_value(key))

        if saved_rank is None:
            is_same_size = read_value("raylaunch.world_size") == self.peers.size
            saved_rank = self.peers.rank if is_same_size else 0
        return read_value(rank_key(saved_rank, "structure")), fill

    def _open_reader(self, name: str) -> CheckpointReader:
        read_marker = functools.partial(self._shared.files.read, f"{name}/{COMMIT_MARKER}")
        marker = self._read(name, lambda: CommitMarker.decode(retry(read_marker)))
        if marker.has_other_format:
            is_newer = marker.format_version > FORMAT_VERSION
            advice = "Upgrade raylaunch" if is_newer else "Use the version of raylaunch that has written it"
            raise CheckpointError(
                f"{self.url(name)} has the checkpoint format {marker.format_version}, but this release reads only"
                f" format {FORMAT_VERSION}. {advice}, or choose another path"
            )
        return self._read(name, lambda: CheckpointReader(name, CheckpointFiles(self._shared.files, marker.files)))

    def _read(self, name: str, read: Callable[[], T]) -> T:
        """Call a function that reads from the checkpoint `name`, and return its result.

        Raises:
            UnreadableError: A file is missing, or has a wrong size or checksum.
            CheckpointError: Reading has failed for any other reason. The checkpoint may be intact.
        """
        try:
            return read()
        except Exception as error:  # The exception types depend on the file system.
            cause = error

        if isinstance(cause, ChecksumError):
            raise UnreadableError(f"{cause} (on rank {self.peers.rank})")
        raise CheckpointError(
            f"rank {self.peers.rank} can't read {self.url(name)}: {self._shared.describe_error(cause)}. The checkpoint"
            " may be intact, so State doesn't skip it. If the storage works and the error remains, move the checkpoint"
            " away"
        )

    # -- writing -----------------------------------------------------------------------------------------------------

    def claim(self) -> None:
        """Check that all ranks can write, and tell other runs that this run will. Call this method after `checkpoints`.

        Raises:
            CheckpointError: The ranks of a restart see different directories, or the path has no checkpoint and can't
                be written. If the store is optional, an empty path only causes a warning.
            StateError: The ranks of a new run see different directories.
        """
        has_checkpoint = self._latest is not None
        is_required = has_checkpoint or not self.is_optional
        try:
            # In a later generation, the path has probably worked before, and a new node may still be mounting it.
            is_fatal = is_required and self._shared.is_first_generation
            path_checks.check_path(self._shared, self._messages, has_checkpoint=has_checkpoint, is_fatal=is_fatal)
        except CheckpointError as error:
            if is_required:
                raise
            self._messages.warn(f"{error}. Training continues, but all checkpoints will fail until this is fixed")
        if self.peers.rank == 0 and self._shared.is_verified:
            self._directories.claim()

    def release(self) -> None:
        """Tell other runs that this run has left the path. A rank may call this method on its own."""
        is_reachable = self._shared.failure is None or not self._shared.failure.is_outage
        if self.peers.rank == 0 and self._shared.is_verified and is_reachable:
            self._directories.release()

    def write(self, capture: CapturedState, chunks: list[Chunk], kind: Kind, completes: bool) -> None:
        """Write and commit a checkpoint, to which this rank contributes `chunks`. All ranks raise the same errors.

        `completes` says that this checkpoint completes the training.

        Raises:
            CheckpointError: The checkpoint can't be written.
            StateError: An earlier run has set this run aside. The checkpoint has been written, but doesn't count.
        """
        while True:
            try:
                name = self._write_directory(capture, chunks, kind)
                break
            except CheckpointError:
                if not self._make_room():
                    raise

        self._witness.update(has_checkpoint=True)
        latest = self._latest = CheckpointId(step=capture.step, name=name)
        sequel: Sequel = "completes" if completes else "trains"
        if Client().is_stopping() or (self.is_leaving and not completes):  # A stop may have begun during the write.
            sequel = "leaves"
        if not self._shared.on_rank_0(lambda: self._directories.prune(latest, sequel)):
            raise StateError(
                f"an earlier run is still writing to {self.path}, or has completed its training there since this run"
                " began. Only that run's checkpoints count, so give each run its own path. To continue this run's"
                f" training, move {name} into an empty directory, delete its file {SET_ASIDE_MARKER}, and pass that"
                " directory"
            )

    def _write_directory(self, capture: CapturedState, chunks: list[Chunk], kind: Kind) -> str:
        """Make one attempt to write and commit a checkpoint, and return its name."""
        name = ""
        self._shared.failure = None
        try:
            path_checks.require_shared(self._shared)
            name = self._shared.on_rank_0(lambda: self._directories.new_name(capture.step))
            self._shared.on_rank_0(lambda: self._directories.create(name, kind))
            receipts = self._write_files(name, capture, chunks)
            self._shared.on_rank_0(lambda: self._finish(name, capture.step, receipts))
        except CheckpointError:
            self._shared.on_rank_0(lambda: self._clean_up(name))
            raise
        return name

    def _make_room(self) -> bool:
        """If the last attempt has met a full disk, delete a superseded checkpoint. Return whether that has worked."""
        latest = self._latest
        is_disk_full = self.peers.is_true_on_any_rank(self._shared.failure is not None and self._shared.failure.is_full)
        if not is_disk_full or latest is None:
            return False
        return self._shared.on_rank_0(lambda: self._is_current() and self._directories.make_room(latest))

    def has_failed_in_outage(self) -> bool:
        """Return whether the last checkpoint has failed for a reason that may pass by itself, unlike a full disk."""
        # A program doesn't wait for an optional checkpoint in a path that has never worked.
        is_worth_waiting = self._shared.is_verified or not self.is_optional
        has_outage = self._shared.failure is not None and self._shared.failure.is_outage
        return self.peers.is_true_on_any_rank(has_outage and is_worth_waiting)

    def discard_all(self) -> None:
        """Delete State's checkpoints, because the program abandons their training."""
        self._shared.on_rank_0(self._directories.discard_all)
        self._witness.update(has_checkpoint=False)

    def _write_files(self, name: str, capture: CapturedState, chunks: list[Chunk]) -> list[Receipt]:
        """Write and sync the files of all ranks, and return their receipts on rank 0."""
        planner = ChunkPlanner(capture, chunks, rank=self.peers.rank, world_size=self.peers.size)
        self._update_plan(planner.offer())

        files = CheckpointFiles(self._shared.files)
        problem = None
        try:
            items = planner.items(self._assignment)
            results = files.write_items(name, items, resolve=planner.resolve_data, rank=self.peers.rank)
        except Exception as error:  # The exception types depend on the file system.
            self._shared.record_failure(error)
            problem = f"rank {self.peers.rank} can't write to {self.url(name)}: {self._shared.describe_error(error)}"
        self.peers.raise_on_all_ranks(CheckpointError, problem)
        return self.peers.gather_on_rank_0(Receipt.of(results, self._assignment, files.checksums, planner.paths))

    def _update_plan(self, offer: Offer) -> None:
        """Make a new plan if the offer of any rank has changed. After an error, all ranks keep the previous plan."""
        if not self.peers.is_true_on_any_rank(offer != self._offer):
            return
        offers = self.peers.gather_on_rank_0(offer)
        assignments: list[Assignment] = []

        def make_plan() -> None:
            nonlocal assignments
            assignments, self._planned_tensors = plan(offers)

        self._shared.on_rank_0(make_plan)
        self._assignment = self.peers.scatter(assignments)
        self._offer = offer

    def _finish(self, name: str, step: int, receipts: list[Receipt]) -> None:
        """Write the metadata, and then the commit marker. Only rank 0 calls this method."""
        files = CheckpointFiles(self._shared.files)
        with files.create(f"{name}/{METADATA}") as stream:
            stream.write(pickle_metadata(self._planned_tensors, receipts))
        for receipt in receipts:
            files.checksums.update(receipt.checksums)
        if self.is_optional:
            require_room_for_program(self.url(name))
        if not self._is_current():
            raise CheckpointError("this generation has been replaced")
        self._directories.commit(name, CommitMarker(step=step, files=files.checksums))

    def _clean_up(self, failed_name: str) -> None:
        """Delete the directory of a failed checkpoint, and any unfinished directories of earlier attempts."""
        if failed_name:
            self._directories.discard(failed_name)
        # A replaced generation must not delete other unfinished directories, because its successor may be writing one.
        if self._is_current():
            self._directories.discard_unfinished()


def open_for_reading(path: str) -> CheckpointStore:
    """Return a store that a single process can read, without a process group."""
    messages = Messages(rank=0, client=None)
    peers = PeerGroup(is_alone=True)
    return CheckpointStore(path, keep=1, run_id="", is_current=lambda: False, messages=messages, peers=peers)


def _tag(text: str) -> str:
    return f"{zlib.crc32(os.fsencode(text)):08x}"


def _unique_run_id(run_id: str) -> str:
    """Tell the jobs with torchrun's default id apart by the directory that torchrun 2.13 creates for each job."""
    directory, _, _ = os.environ.get("TORCHELASTIC_ERROR_FILE", "").rpartition("/attempt_")
    return directory if run_id == "none" and directory else run_id
