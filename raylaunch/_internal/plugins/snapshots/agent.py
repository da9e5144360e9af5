"""Keeps the memfds of `State`'s snapshots open in the node agent, which never looks at their contents.

For each memfd, the agent creates a symbolic link to /proc/PID/fd/N in its `SNAPSHOTS` directory. Later ranks open the
snapshot through that link. No memory leaks after a crash, because Linux frees the memfds once the agent and the ranks
have exited.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Iterable
from pathlib import Path

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices, JoinedRank
from raylaunch._internal.core.protocol.agent_socket import DROP_SNAPSHOTS, KEEP_SNAPSHOT, PEAK_EXCEEDS, SNAPSHOTS
from raylaunch._internal.core.system.background import restart_after_errors
from raylaunch._internal.core.system.procfs import anonymous_bytes

#: The interval between two samples of the ranks' memory, in seconds. It grows by a factor with each sample, because a
#: long set-up is a large set-up, whose memory takes longer to fill.
FIRST_SAMPLE_INTERVAL = 0.02
LONGEST_SAMPLE_INTERVAL = 1.0
SAMPLE_INTERVAL_GROWTH = 1.002


def hooks(agent: AgentServices) -> AgentHooks:
    holder = SnapshotHolder(agent.config.directory)
    peak = MemoryPeak()

    def keep(name_and_path: list[str]) -> bool:
        name, path = name_and_path
        return holder.keep(name, path)

    def drop(names: list[str]) -> bool:
        holder.drop(names)
        return True

    return AgentHooks(
        requests={KEEP_SNAPSHOT: keep, DROP_SNAPSHOTS: drop, PEAK_EXCEEDS: peak.exceeds},
        rank_joined=peak.watch,
        close=holder.drop_all,
    )


class MemoryPeak:
    """Samples the anonymous memory that the ranks of the newest generation use together on this node.

    A set-up may build a model in host memory, and then move the model to the GPU. Snapshots must not take the freed
    memory, because the agent still holds them during the next set-up.

    Linux's own peak, VmHWM, would be far too high. It includes mapped files, such as pretrained weights, once for each
    rank, and it doesn't show whether the ranks take turns.
    """

    def __init__(self) -> None:
        self._ranks: list[JoinedRank] = []
        self._peak_bytes = 0
        self._task: asyncio.Task[None] | None = None

    def watch(self, rank: JoinedRank) -> None:
        self._ranks = [peer for peer in self._ranks if peer.assignment.generation >= rank.assignment.generation]
        self._ranks.append(rank)
        self._peak_bytes = 0
        if self._task is not None:
            self._task.cancel()
        self._task = asyncio.get_running_loop().create_task(self._sample())

    def exceeds(self, free_bytes: float) -> bool:
        return self._peak_bytes > self._used_bytes() + free_bytes

    @restart_after_errors
    async def _sample(self) -> None:
        interval = FIRST_SAMPLE_INTERVAL
        used_bytes = 0
        while True:
            await asyncio.sleep(interval)
            previous_bytes = used_bytes
            used_bytes = self._used_bytes()
            # The peak lies between two samples, so assume that the growth continues for another interval.
            growth = max(0, used_bytes - previous_bytes) if previous_bytes else 0
            self._peak_bytes = max(self._peak_bytes, used_bytes + growth)
            interval = min(interval * SAMPLE_INTERVAL_GROWTH, LONGEST_SAMPLE_INTERVAL)

    def _used_bytes(self) -> int:
        return sum(anonymous_bytes(rank.worker.rank_pid()) for rank in self._ranks)


class SnapshotHolder:
    """Keeps the run's memfds on this node open, under names that the ranks choose."""

    def __init__(self, directory: str) -> None:
        self._link_directory = Path(directory, SNAPSHOTS)
        self._descriptors: dict[str, int] = {}

    def keep(self, name: str, path: str) -> bool:
        """Open the memfd at `path`, replacing any earlier memfd with this name. Return whether that succeeded."""
        self.drop([name])
        try:
            self._descriptors[name] = os.open(path, os.O_RDWR)
            self._link_directory.mkdir(exist_ok=True)
            (self._link_directory / name).symlink_to(f"/proc/{os.getpid()}/fd/{self._descriptors[name]}")
        except OSError:
            self.drop([name])
        return name in self._descriptors

    def drop_all(self) -> None:
        self.drop(self._descriptors)

    def drop(self, names: Iterable[str]) -> None:
        """Close the named memfds, and remove their links. Unknown names are ignored."""
        for name in self._descriptors.keys() & names:
            with contextlib.suppress(OSError):
                (self._link_directory / name).unlink()
            # The last `close` frees the memory, which takes time in proportion to its size. Meanwhile, the agent's
            # event loop must keep answering, or the agent would be declared lost.
            descriptor = self._descriptors.pop(name)
            threading.Thread(target=os.close, args=(descriptor,), name="raylaunch-free", daemon=True).start()
