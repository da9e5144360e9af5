"""Kills the ranks of a script that are blocked in a collective after a peer has failed.

After a failure, the surviving ranks of a script receive SIGTERM, and have `timeouts.shutdown` to save and exit. NCCL
often doesn't notice that a peer has died, so a survivor waits in C code for a collective that can never complete. If
the script handles SIGTERM in Python, as every Lightning script does, the handler either never runs, or sets a flag that
the script never reads. Such a survivor would delay the recovery by the whole grace period.

A survivor that is saving must keep its time, even if a collective is incomplete. A survivor is therefore killed only if
its main thread stands still, and its processes transfer almost no data.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from raylaunch._internal.core.node.processes import ProcessHandle
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.rank_link import RankClient, connect_to_rank
from raylaunch._internal.plugins.hangs.agent_activity import measure_usage
from raylaunch._internal.plugins.hangs.messages import Inspection, ask_inspector

#: Most survivors exit within this many seconds, and are never inspected.
EXIT_SECONDS = 0.25
#: A survivor is killed after it has been blocked for this many seconds.
BLOCKED_SECONDS = 1.25
#: A blocked survivor may transfer this many bytes meanwhile, because NCCL's monitor threads log the loss of the store.
MAX_BLOCKED_BYTES = 100_000


async def kill_if_blocked(survivor: Process, exit_record: Path) -> None:
    """Watch a surviving rank until the rank exits, and kill the rank as soon as it is blocked."""
    # The connection outlasts the worker's files, which the agent is about to remove. A program may have no server.
    with contextlib.suppress(OSError), ProcessHandle(survivor) as handle, connect_to_rank(exit_record) as rank:
        await asyncio.sleep(EXIT_SECONDS)
        while handle.alive():
            if await _stays_blocked(survivor.pid, rank):
                handle.kill()
            await asyncio.sleep(EXIT_SECONDS)


async def _inspect(rank: RankClient) -> Inspection | None:
    try:
        return await asyncio.to_thread(ask_inspector, rank, is_survivor=True)
    except OSError:  # The rank is exiting, or holds the GIL, as it may while it saves.
        return None


async def _stays_blocked(pid: int, rank: RankClient) -> bool:
    before = await _inspect(rank)
    if before is None or not before.waits_for_peers:
        return False

    usage_before = await asyncio.to_thread(measure_usage, pid, store_port=0)
    await asyncio.sleep(BLOCKED_SECONDS)
    usage_after = await asyncio.to_thread(measure_usage, pid, store_port=0)
    after = await _inspect(rank)

    stands_still = after is not None and after.stack == before.stack and after.counters == before.counters
    return stands_still and usage_after.transferred_since(usage_before) <= MAX_BLOCKED_BYTES
