"""Lets all ranks use the path of a `State`, and fail together. `storage.py` and `path_checks.py` share this object."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple, TypeVar, cast

from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.urls import describe_error, without_password
from raylaunch.state._saving.checkpoints.root import StorageRoot, is_full, is_outage

T = TypeVar("T")


class Failure(NamedTuple):
    """The nature of an error. The error itself isn't kept, because its traceback holds the checkpoint's tensors."""

    is_outage: bool
    is_full: bool


class SharedPath:
    """The files under a path, and what this rank has learned about their storage.

    An error from a storage library may contain the URL's password. This class therefore converts such errors to
    redacted text, and raises its own error outside the `except` block, so that the original error isn't chained to it.

    Attributes:
        name: The path without any password, for use in messages.

    Raises:
        StateError: The URL is invalid, or requires a package that isn't installed.
        CheckpointError: The server can't be reached.
    """

    def __init__(self, path: str, peers: PeerGroup, *, is_first_generation: bool) -> None:
        self.peers = peers
        self.is_first_generation = is_first_generation
        self.describe_error = functools.partial(describe_error, url=path)
        self.files = _open_files(path)
        self.name = self.files.root if self.files.is_local else without_password(path).rstrip("/")
        #: Whether all ranks have seen a file that rank 0 has written.
        self.is_verified = False
        #: This rank's first error since the last checkpoint began, or None.
        self.failure: Failure | None = None

    def url(self, name: str) -> str:
        """Return a checkpoint's location without any password. A rank may call this method on its own."""
        return f"{self.name}/{name}"

    def on_rank_0(self, call: Callable[[], T]) -> T:
        """Call a function on rank 0. Return its result on all ranks, or raise `CheckpointError` on all ranks."""
        outcome = self._attempt(call) if self.peers.rank == 0 else (None, None)
        result, problem = self.peers.gather(outcome)[0]
        if problem:
            raise CheckpointError(problem)
        return cast("T", result)

    def on_each_rank(self, call: Callable[[], T]) -> T:
        """Call a function on each rank. Return this rank's result, or raise `CheckpointError` on all ranks."""
        result, problem = self._attempt(call)
        self.peers.raise_on_all_ranks(CheckpointError, problem)
        return cast("T", result)

    def _attempt(self, call: Callable[[], T]) -> tuple[T | None, str | None]:
        try:
            return call(), None
        except Exception as error:  # The exception types depend on the file system.
            return None, self._error_message(error)

    def record_failure(self, error: Exception) -> None:
        self.failure = self.failure or Failure(is_outage=is_outage(error), is_full=is_full(error))

    def _error_message(self, error: Exception) -> str:
        """Return the message for a storage error, with setup advice if a remote path hasn't worked yet."""
        self.record_failure(error)
        problem = f"rank {self.peers.rank} can't use {self.name}: {self.describe_error(error)}"
        if isinstance(error, NotADirectoryError):
            return f"{problem}. The path must be a directory for State's own checkpoints, and not a file"
        advice = "The bucket must exist, and each rank needs credentials: from its node, or in the driver's variables"
        has_worked = self.is_verified or (is_outage(error) and not self.is_first_generation)
        return problem if self.files.is_local or has_worked else f"{problem}. {advice}"


def _open_files(path: str) -> StorageRoot:
    failure: StateError | CheckpointError
    try:
        return StorageRoot(path)
    except (ImportError, ValueError, TypeError) as error:  # fsspec names the package that a URL needs.
        failure = StateError(f"path={without_password(path)!r}: {describe_error(error, path)}")
    except Exception as error:  # Some file systems connect to their server at once.
        failure = CheckpointError(f"{without_password(path)} can't be reached: {describe_error(error, path)}")
    raise failure
