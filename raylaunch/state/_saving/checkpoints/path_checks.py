"""Checks for `storage.py` that a path can keep checkpoints, so that an unsuitable storage fails before the first step.

To detect a path that isn't shared between the nodes, rank 0 writes a *probe* file, which all ranks must see. Each rank
also tries the operations that a checkpoint needs. A probe is small, so it doesn't try a multipart upload: credentials
that lack only this permission are noticed at the first large checkpoint.

All ranks must call the public functions together.
"""

from __future__ import annotations

import contextlib
import fnmatch
import os
import posixpath
import secrets
from pathlib import Path

from raylaunch._client import wait_until
from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch.state._run.messages import Messages
from raylaunch.state._saving.candidates import CheckpointId
from raylaunch.state._saving.checkpoints.directories import COMMIT_MARKER, OWNER_MARKER
from raylaunch.state._saving.checkpoints.shared_path import SharedPath

#: How long a file that rank 0 has written may take to appear on other nodes, in seconds.
VISIBLE_SECONDS = 10.0
#: The temporary directories in which Ray 2.60 runs a program, by a pattern of their paths.
_TEMPORARY_DIRECTORIES = {
    "*/runtime_resources/working_dir_files/*": "Ray's temporary copy of the working_dir",
    "*/session_????-??-??_??-??-??_*/artifacts/*": "the temporary working directory of a TorchTrainer",
    "*/session_*/artifacts/*/working_dirs/*": "the temporary directory of a Tune trial",
}


class Witness:
    """A file on this node that tells later generations that the path has had a checkpoint. It needs a run's node."""

    def __init__(self, node_directory: Path | None, *, path_tag: str) -> None:
        self._file = None if node_directory is None else Path(node_directory, f"checkpoints_{path_tag}")

    def exists(self) -> bool:
        return self._file is not None and self._file.exists()

    def update(self, *, has_checkpoint: bool) -> None:
        if self._file is None:
            return
        with contextlib.suppress(OSError):  # The node's disk may be full.
            if has_checkpoint:
                self._file.touch()
            else:
                self._file.unlink(missing_ok=True)


def reject_vanished_checkpoints(path: SharedPath, witness: Witness) -> None:
    """Raise `CheckpointError` if the empty path has had a checkpoint. An unmounted file system looks empty."""
    if path.peers.is_true_on_any_rank(witness.exists()):
        raise CheckpointError(
            f"the checkpoints that this run had in {path.name} have vanished. Check that the file system is mounted"
        )


def reject_temporary_path(path: SharedPath) -> None:
    problem = None
    for pattern, description in _TEMPORARY_DIRECTORIES.items():
        if path.files.is_local and fnmatch.fnmatch(os.path.realpath(path.name), pattern):
            problem = (
                f"the checkpoints would be written to {path.name}, which is in {description}. Ray may delete that"
                " directory, and the next job would begin at step 0. As path, or as Trainer's output_dir, pass a"
                " URL or an absolute path outside that directory, on storage that all nodes share"
            )
    path.peers.raise_on_all_ranks(StateError, problem)


def reject_file(path: SharedPath) -> None:
    """Raise `CheckpointError` if the path is a file, such as `model.pt`, which would look like an empty directory."""

    def look_up_directory() -> None:
        with contextlib.suppress(FileNotFoundError):
            os.stat(f"{path.files.root}/")

    if path.files.is_local:
        path.on_rank_0(look_up_directory)


def require_visible_checkpoint(path: SharedPath, checkpoint: CheckpointId) -> None:
    """Check that all ranks see a checkpoint that rank 0 has listed. This needs no probe, and so writes nothing."""
    marker = f"{checkpoint.name}/{COMMIT_MARKER}"
    try:
        _require_visible(path, marker, is_fatal=path.is_first_generation)
    except StateError:
        if path.on_rank_0(lambda: path.files.exists(marker)):  # Otherwise, a run that trains has just deleted it.
            raise


def check_path(path: SharedPath, messages: Messages, *, has_checkpoint: bool, is_fatal: bool) -> None:
    """Check that all ranks see and can write to the path. If it has checkpoints, a failed write is only a warning."""
    consequence = "Checkpoints can be loaded, but new ones will fail until this is fixed"
    try:
        probe = path.on_rank_0(lambda: _create_probe(path))
    except CheckpointError as error:
        if not has_checkpoint:
            raise
        messages.warn(f"{error}. {consequence}")
        return
    _check_probe(path, probe, is_fatal=is_fatal)

    try:
        # A node may have other credentials than rank 0, or a read-only mount.
        path.on_each_rank(lambda: None if path.peers.rank == 0 else _remove_probe(path, _create_probe(path)))
    except CheckpointError as error:
        if not has_checkpoint:
            raise
        messages.warn(f"{error}. {consequence}")


def require_shared(path: SharedPath) -> None:
    """Raise `CheckpointError` unless all ranks see rank 0's files. This makes up for a `check_path` that has failed."""
    if not path.is_verified:
        _check_probe(path, path.on_rank_0(lambda: _create_probe(path)), is_fatal=False)


def _create_probe(path: SharedPath) -> str:
    """Try the operations of a checkpoint, and return the path of a file that the other ranks can look for."""
    name = f"{OWNER_MARKER}-{secrets.token_hex(4)}"
    # An object store has no directories to create, and some stores go on listing a prefix that has become empty.
    probe = f"{name}/probe" if path.files.is_local else name
    try:
        path.files.try_operations(*posixpath.split(probe))
    except OSError:
        _remove_probe(path, probe)  # On a full disk, the failed write may leave an empty file.
        raise
    return probe


def _check_probe(path: SharedPath, probe: str, *, is_fatal: bool) -> None:
    try:
        _require_visible(path, probe, is_fatal=is_fatal)
    finally:
        if path.peers.rank == 0:
            _remove_probe(path, probe)
    path.is_verified = True


def _remove_probe(path: SharedPath, probe: str) -> None:
    with contextlib.suppress(Exception):  # A path that doesn't permit deletion is still usable.
        path.files.remove_file(probe)
        if path.files.is_local:
            path.files.remove_directory(posixpath.dirname(probe))


def _require_visible(path: SharedPath, file: str, *, is_fatal: bool) -> None:
    """Raise an error on all ranks unless all ranks see a file that rank 0 sees.

    If `is_fatal` is True, a missing file causes a `StateError`. Any other problem causes a `CheckpointError`.
    """

    def appears() -> bool:
        path.files.refresh(file)
        return wait_until(lambda: path.files.exists(file), VISIBLE_SECONDS)

    is_visible = path.on_each_rank(appears)
    problem = (
        f"rank {path.peers.rank} doesn't see rank 0's files in {path.name}: give all ranks the same absolute path on"
        " shared storage, or a URL such as s3://bucket/run"
    )
    path.peers.raise_on_all_ranks(StateError if is_fatal else CheckpointError, None if is_visible else problem)
