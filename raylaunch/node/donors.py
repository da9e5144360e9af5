"""Fetches parts of snapshots from the agents of nodes that the run has left (`coordinator/donors.py`)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import ray.exceptions

from raylaunch.node.snapshots import Snapshots
from raylaunch.protocol.agent_socket import DONATED
from raylaunch.protocol.linux import open_memory_file

#: A part travels through Ray's object store in blocks of this size, so that it never fills the store.
BLOCK_BYTES = 16 << 20
#: How many parts are fetched at once.
CONCURRENT_PARTS = 4
#: Timeouts for a donor's headers and for one block, in seconds. A donor may terminate at any time.
HEADERS_TIMEOUT, BLOCK_TIMEOUT = 10.0, 60.0

_FAILURES = ray.exceptions.RayError, asyncio.TimeoutError, OSError


class Donors:
    """The donors of this node. Runs on the agent's event loop."""

    def __init__(self, directory: str, snapshots: Snapshots) -> None:
        self._folder, self._snapshots = Path(directory, DONATED), snapshots
        #: Their agents, in the current generation.
        self.agents: Sequence[Any] = ()
        #: The agent and the size of each part that `find` has found.
        self._parts: dict[str, tuple[Any, int]] = {}

    async def find(self, prefix: str) -> bool:
        """Write the headers of the donors' parts with this prefix to the folder `DONATED`."""
        found = await asyncio.gather(*(_headers(agent, prefix) for agent in self.agents))
        shutil.rmtree(self._folder, ignore_errors=True)
        self._parts = {}
        for agent, parts in found:
            for name, (header, size) in parts.items():
                self._folder.mkdir(exist_ok=True)
                (self._folder / name).write_bytes(header)
                self._parts[name] = agent, size
        return True

    async def fetch(self, names: list[str]) -> bool:
        """Copy parts that `find` has found into this node's snapshots. Returns whether all have arrived."""
        limit = asyncio.Semaphore(CONCURRENT_PARTS)
        return all(await asyncio.gather(*(self._fetch(name, *self._parts[name], limit) for name in names)))

    async def _fetch(self, name: str, agent: Any, size: int, limit: asyncio.Semaphore) -> bool:
        async with limit:
            with contextlib.suppress(*_FAILURES), os.fdopen(open_memory_file("raylaunch-snapshot"), "wb") as file:
                for offset in range(0, size, BLOCK_BYTES):
                    block = await _answer(agent.read_snapshot.remote(name, offset, BLOCK_BYTES), BLOCK_TIMEOUT)
                    await asyncio.to_thread(file.write, block)
                file.flush()
                return file.tell() == size and self._snapshots.keep(name, f"/proc/{os.getpid()}/fd/{file.fileno()}")
        return False


async def _headers(agent: Any, prefix: str) -> tuple[Any, dict[str, tuple[bytes, int]]]:
    with contextlib.suppress(*_FAILURES):
        return agent, await _answer(agent.snapshot_headers.remote(prefix), HEADERS_TIMEOUT)
    return agent, {}


async def _answer(reference: Any, timeout: float) -> Any:
    return await asyncio.wait_for(asyncio.wrap_future(reference.future()), timeout)
