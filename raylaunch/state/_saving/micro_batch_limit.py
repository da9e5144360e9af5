"""Keeps the micro-batch size that has been found after a step ran out of GPU memory.

The run remembers this *limit* for its later generations. An empty file in State's path remembers it for later jobs. The
rank that has failed writes the file alone, because the other ranks are waiting in a collective.
"""

from __future__ import annotations

import contextlib
import re

from raylaunch._client import Client, StateAction, halved, wait_until
from raylaunch._context import get_context
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.run_link import is_restart
from raylaunch.state._run.urls import without_password
from raylaunch.state._saving.checkpoints.root import StorageRoot

_FILE_PREFIX = ".micro-batch-"
#: How long a rank waits for the run to end it, in seconds. Its exit would look like a failure to the other ranks.
_RESTART_SECONDS = 10.0


def find_limit(url: str | None, messages: Messages) -> int | None:
    """Return the smallest limit of the run and of the path, or None. Only rank 0's result counts."""
    saved_limits = []
    if url is not None and get_context().rank == 0:
        with contextlib.suppress(Exception):  # Without the files, the run finds the limit again.
            saved_limits = _list_limits(StorageRoot(url))
    if saved_limits and not is_restart():
        messages.warn(
            f"a micro-batch has at most {min(saved_limits)} samples, because an earlier job has run out of GPU memory."
            f" To try larger ones again, delete {without_password(str(url))}/{_FILE_PREFIX}*"
        )
    return min(filter(None, [*saved_limits, Client().micro_batch_limit]), default=None)


def halve(size: int, *, url: str | None) -> str:
    """Have the run restart with half of a micro-batch. If this function returns, the result explains the error."""
    is_saved = False
    if url is not None:
        with contextlib.suppress(Exception):  # The program's own error matters more.
            _save_limit(StorageRoot(url), halved(size) if size > 1 else None)
            is_saved = True
    if size == 1:
        return "even a micro-batch of one sample doesn't fit"

    client = Client()
    if client.memory is not None:
        client.announce(StateAction.OUT_OF_GPU_MEMORY, micro_batch_size=size)
        wait_until(lambda: client.is_stopping() or client.is_terminating(), _RESTART_SECONDS)
    remedy = f"the next start on this path takes {halved(size)}" if is_saved else f"try {halved(size)}"
    return f"a micro-batch of {size} samples doesn't fit, so {remedy}"


def _save_limit(files: StorageRoot, limit: int | None) -> None:
    """Write a limit. If no size fits, remove all limits, so that a repaired program doesn't inherit the size 1."""
    if limit is not None:
        files.write(f"{_FILE_PREFIX}{limit}", b"")
        return
    for useless_limit in _list_limits(files):
        files.remove_file(f"{_FILE_PREFIX}{useless_limit}")


def _list_limits(files: StorageRoot) -> list[int]:
    matches = [re.fullmatch(rf"{re.escape(_FILE_PREFIX)}([1-9]\d*)", entry.name) for entry in files.entries()]
    return [int(match[1]) for match in matches if match]
