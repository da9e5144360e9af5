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
from raylaunch._internal.core.protocol.control_page import inspector_path
from raylaunch._internal.plugins.hangs.agent_activity import measure_usage
from raylaunch._internal.plugins.hangs.messages import inspect_rank

#: Most survivors exit within this many seconds, and are never inspected.
EXIT_SECONDS = 0.25
#: A survivor is killed after it has been blocked for this many seconds.
BLOCKED_SECONDS = 1.25
#: A blocked survivor may transfer this many bytes meanwhile, because NCCL's monitor threads log the loss of the store.
MAX_BLOCKED_BYTES = 100_000


async def kill_if_blocked(survivor: Process, exit_record: Path) -> None:
    """Watch a surviving rank until the rank exits, and kill the rank as soon as it is blocked."""
    # The agent is about to remove the worker's files. A hard link keeps the inspector's socket reachable.
    alias = exit_record.with_stem(f"survivor-{exit_record.stem}")
    # OSError means that the program has no inspector, or that the agent has removed its directory.
    with contextlib.suppress(OSError), ProcessHandle(survivor) as handle:
        inspector_path(alias).hardlink_to(inspector_path(exit_record))
        await asyncio.sleep(EXIT_SECONDS)
        while handle.alive():
            if await _stays_blocked(survivor.pid, alias):
                handle.kill()
            await asyncio.sleep(EXIT_SECONDS)
        inspector_path(alias).unlink()


async def _stays_blocked(pid: int, exit_record: Path) -> bool:
    before = await asyncio.to_thread(inspect_rank, pid, exit_record)
    if before is None or not before.waits_for_peers:
        return False

    usage_before = await asyncio.to_thread(measure_usage, pid, store_port=0)
    await asyncio.sleep(BLOCKED_SECONDS)
    usage_after = await asyncio.to_thread(measure_usage, pid, store_port=0)
    after = await asyncio.to_thread(inspect_rank, pid, exit_record)

    stands_still = after is not None and after.stack == before.stack and after.counters == before.counters
    return stands_still and usage_after.transferred_since(usage_before) <= MAX_BLOCKED_BYTES
