"""Saves torch's flight recorder and the output of `nvidia-smi` when the coordinator reports a hang.

A restart destroys this evidence, so the agent briefly delays killing the ranks. The file system or the GPU's driver may
be the cause of the hang, so the work is done in daemon threads, which the agent can abandon.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import subprocess
import threading
from collections.abc import Awaitable, Mapping
from pathlib import Path

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.plugins.hangs.messages import request_traces

#: Saving delays a kill by at most this many seconds.
MAX_DELAY = 5.0
NVIDIA_SMI_TIMEOUT = 60.0


class EvidenceSaver:
    """Saves the evidence of one node. The methods run on the agent's event loop."""

    def __init__(self) -> None:
        self._saving: asyncio.Task[None] | None = None

    def start(self, directory: Path, exit_records: Mapping[int, Path]) -> None:
        """Begin to save into a generation's log directory. The keys of `exit_records` are the ranks."""
        self._saving = asyncio.create_task(asyncio.to_thread(_save, directory, exit_records))

    def pending(self) -> list[Awaitable[None]]:
        """Return the work that must finish before a rank is killed."""
        return [] if self._saving is None or self._saving.done() else [self._saving]


def _save(directory: Path, exit_records: Mapping[int, Path]) -> None:
    threads = [threading.Thread(target=_save_nvidia_smi, args=(directory,), daemon=True)]
    for rank, exit_record in exit_records.items():
        threads.append(threading.Thread(target=_save_traces, args=(directory, rank, exit_record), daemon=True))
    deadline = Deadline(MAX_DELAY)
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(deadline.remaining)


def _save_traces(directory: Path, rank: int, exit_record: Path) -> None:
    with contextlib.suppress(OSError):  # The rank may not answer, or the disk may be full.
        for backend, trace in request_traces(exit_record, timeout=MAX_DELAY).items():
            path = directory / f"flight_recorder_{backend}" / f"rank_{rank}"
            shared_folders.make_folder(path.parent, mode=0o777)
            with open(path, "wb", opener=shared_folders.opener) as file:
                pickle.dump(trace, file)


def _save_nvidia_smi(directory: Path) -> None:
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):  # A node without GPUs lacks the program.
        result = subprocess.run(
            ["nvidia-smi"], capture_output=True, errors="replace", timeout=NVIDIA_SMI_TIMEOUT, check=False
        )
        shared_folders.write_text(directory / f"nvidia-smi_{os.uname().nodename}.txt", result.stdout + result.stderr)
