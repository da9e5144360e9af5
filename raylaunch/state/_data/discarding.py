"""Follows how Ray Data discards the trained rows of a resumed epoch. `shards.py` uses this module on rank 0.

The discarding happens in Ray Data's tasks, and may take hours. Meanwhile the ranks only wait, so they look hung. A
thread therefore asks for the number of discarded rows, and tells the run about each increase. If the pipeline is
stuck, the number stays the same, and the hang is found as usual.

The final number shows whether the ids still identify the trained rows. A row whose id has changed is trained again.
But a row may also be missing because the dataset is a random selection. The number can't tell these cases apart, so
missing rows cause only a warning.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Generator
from typing import TypeVar

import ray.exceptions

from raylaunch._client import ResumableShard
from raylaunch._context import get_context
from raylaunch.state._run.messages import Messages

T = TypeVar("T")
#: The shortest interval between two requests for the number of discarded rows, in seconds.
POLL_SECONDS = 1.0
#: While no batch arrives and no row is discarded, the interval grows to this fraction of that quiet time. Otherwise
#: the requests themselves could make a hung rank look active.
POLL_SHARE = 0.1
#: The console shows the number when the rank has waited this long for a batch, and then at the second interval.
FIRST_MESSAGE_SECONDS = 10.0
MESSAGE_SECONDS = 60.0


class Discarding:
    """The discarding of `trained_count` rows by the split that has this key."""

    def __init__(self, shard: ResumableShard, *, key: str, trained_count: int, messages: Messages) -> None:
        self._name = shard.name
        self._count_rows = functools.partial(shard.omitted_count, key)
        self._trained_count = trained_count
        self._messages = messages
        self._has_ended = threading.Event()
        #: The time of the last batch, or of the last increase of the number of discarded rows.
        self._active_at = time.monotonic()
        #: The time from which the next increase is shown. Each batch postpones it.
        self._message_at = self._active_at + FIRST_MESSAGE_SECONDS

    def follow(self, batches: Generator[T]) -> Generator[T]:
        """Yield the batches of the split, and then warn if the split hasn't found the trained rows."""
        threading.Thread(target=self._watch, name="raylaunch-discarding", daemon=True).start()
        try:
            for batch in batches:
                self._active_at = time.monotonic()
                self._message_at = self._active_at + FIRST_MESSAGE_SECONDS
                yield batch
        except GeneratorExit:
            self._check_unfinished_epoch()
            raise
        finally:
            self._has_ended.set()
            batches.close()

        missing_count = self._trained_count - self._count_rows()
        if missing_count > 0:
            self._warn(missing_count, harmless_if="the dataset is a random selection, or has lost these rows")

    def _watch(self) -> None:
        last_count = 0
        with contextlib.suppress(ray.exceptions.RayError):  # The split dies with a failed generation.
            while last_count < self._trained_count and not self._has_ended.wait(self._poll_interval()):
                count = self._count_rows()
                if count > last_count:
                    self._report_progress(count)
                last_count = count

    def _poll_interval(self) -> float:
        return max(POLL_SECONDS, POLL_SHARE * (time.monotonic() - self._active_at))

    def _report_progress(self, count: int) -> None:
        get_context().progress()
        self._active_at = time.monotonic()
        if self._active_at >= self._message_at:
            self._message_at = self._active_at + MESSAGE_SECONDS
            self._messages.warn(
                f"the dataset {self._name!r} has discarded {count:,} of the {self._trained_count:,} trained rows"
            )

    def _check_unfinished_epoch(self) -> None:
        """Warn only if no trained row has been found, because the others may be in the unread part of the epoch."""
        with contextlib.suppress(ray.exceptions.RayError):
            if self._count_rows() == 0:
                self._warn(self._trained_count, harmless_if="these rows are in the part of the epoch that wasn't read")

    def _warn(self, missing_count: int, *, harmless_if: str) -> None:
        self._messages.warn_about_mistake(
            "missing_rows",
            f"after the resume, {missing_count:,} of the {self._trained_count:,} trained rows weren't found in the"
            f" dataset {self._name!r}. If their ids have changed, as Ray's row_hash does when files move, this epoch"
            " has trained rows twice",
            harmless_if=harmless_if,
            subject=f"{self._name} {harmless_if}",
        )
