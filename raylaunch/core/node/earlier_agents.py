"""Kills the run's earlier agents on this node and their processes, before a new agent starts workers there."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

from raylaunch.core.node.processes import end_process, workers_in
from raylaunch.core.protocol.commands import Process
from raylaunch.core.system import shared_folders

#: The file in an agent's folder that names its process.
AGENT_FILE = "agent"
#: How long the processes of an earlier agent may take to end, in addition to `timeouts.stop`, in seconds.
EARLIER_SECONDS = 10.0


def claim_folder(folder: str, agent: Process) -> None:
    """Record which process owns the folder, for the next agent."""
    Path(folder, AGENT_FILE).write_text(f"{agent.pid} {agent.started}")


async def end_earlier_agents(folders: Sequence[str], stop_seconds: float) -> None:
    """Kill the agents that owned these folders, and all processes that they started."""
    loop = asyncio.get_running_loop()
    until = loop.time() + stop_seconds + EARLIER_SECONDS
    for folder in folders:
        if not shared_folders.is_own_folder(folder):  # it was removed, and another user may have created it again
            continue
        await loop.run_in_executor(None, _end_agent, folder)
        # Its reaper removes the folder when nothing is left.
        while shared_folders.is_own_folder(folder) and loop.time() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        for process in workers_in(folder):
            await loop.run_in_executor(None, end_process, process, EARLIER_SECONDS)
        shutil.rmtree(folder, ignore_errors=True)


def _end_agent(folder: str) -> None:
    """End the agent that has this folder. It may be stopped (SIGSTOP), or have lost its connection to Ray."""
    try:
        pid, started = shared_folders.read_bytes(Path(folder, AGENT_FILE)).split()
    except (OSError, ValueError):
        return
    end_process(Process(int(pid), int(started)), EARLIER_SECONDS)
