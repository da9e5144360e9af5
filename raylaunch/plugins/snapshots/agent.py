"""Holds the memfds of `State`'s snapshots, so that they outlive the ranks. To the agent they are opaque.

A rank opens them through the links in the folder `SNAPSHOTS`. Linux frees a memfd with its last holder, so nothing is
left when the agent and its ranks have ended.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from raylaunch.core.protocol.agent_socket import SNAPSHOTS


class Snapshots:
    """The memfds of the current run on this node, by name."""

    def __init__(self, directory: str) -> None:
        self._folder = Path(directory, SNAPSHOTS)
        self._descriptors: dict[str, int] = {}
        self._run_id = ""

    def begin_run(self, run_id: str) -> None:
        """Free the snapshots of a launcher's previous run."""
        if run_id != self._run_id:
            self._run_id = run_id
            self.drop_all()

    def drop_all(self) -> None:
        """Release all memfds."""
        self.drop(list(self._descriptors))

    def keep(self, name: str, path: str) -> bool:
        """Hold the memfd at `path`, instead of an earlier one with this name. Returns whether that has worked."""
        self.drop([name])
        try:
            self._descriptors[name] = os.open(path, os.O_RDWR)
            self._folder.mkdir(exist_ok=True)
            (self._folder / name).symlink_to(f"/proc/{os.getpid()}/fd/{self._descriptors[name]}")
        except OSError:
            self.drop([name])
        return name in self._descriptors

    def drop(self, names: Iterable[str]) -> None:
        """Release memfds."""
        for name in self._descriptors.keys() & names:
            with contextlib.suppress(OSError):
                (self._folder / name).unlink()
            os.close(self._descriptors.pop(name))
