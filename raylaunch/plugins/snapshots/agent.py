"""Holds the memfds of `State`'s snapshots, so that they outlive the ranks. To the agent they are opaque.

A rank opens them through the links in the folder `SNAPSHOTS`. Linux frees a memfd with its last holder, so nothing is
left when the agent and its ranks have ended.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from raylaunch.core.node.hooks import AgentHooks, AgentServices
from raylaunch.core.protocol.agent_socket import DROP_SNAPSHOTS, KEEP_SNAPSHOT, SNAPSHOTS


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the hooks that keep and drop snapshots at the ranks' request, and that free them after a run."""
    holder = SnapshotHolder(agent.config.directory)

    def keep(name_and_path: list[str]) -> bool:
        return holder.keep(*name_and_path)

    def drop(names: list[str]) -> bool:
        holder.drop(names)
        return True

    return AgentHooks(
        requests={KEEP_SNAPSHOT: keep, DROP_SNAPSHOTS: drop},
        generation_begins=lambda _, run: holder.begin_run(run.run_id),
        run_ended=holder.drop_all,
    )


class SnapshotHolder:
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
