"""The reaper: a companion process of each node agent, which kills the processes that the run leaves behind.

It waits for the agent to exit. If the agent stays stopped (SIGSTOP) for a lease, the reaper kills it, so that a new
agent can start. Then it kills the worker actors, and the stray processes of each worker that has exited. If the raylet
dies, it kills the forked workers too. It exits when no process of the run remains, and uses neither Ray nor threads.

A new agent on the same node waits for this cleanup before it starts workers (`end_earlier_agents`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from raylaunch.core.node.helper_process import detach, report_started, start_helper
from raylaunch.core.node.processes import Watch, end_process, strays, wait_for_end, workers_in
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.exit_record import remove_exit_record
from raylaunch.core.system import shared_folders

if TYPE_CHECKING:
    from raylaunch.core.protocol.config import WorkerConfig

#: How long a process may take to end after SIGKILL, in seconds.
END_SECONDS = 3.0


def start_reaper(config: WorkerConfig, agent: Process) -> None:
    """Start the reaper of an agent. Raises `HelperError`, OSError."""
    settings = config.token, config.directory, config.raylet, agent, config.spec.timeouts.lease, config.actors
    # The run's variables would mark the reaper as a process of the run.
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RAYLAUNCH_")}
    _, stdin = start_helper("reaper", __name__, settings, config.directory, environ)
    stdin.close()


def reap(token: str, directory: str, raylet: Process) -> None:
    """Kill a run's stray processes on this node, and remove its folder once all workers have exited."""
    with Watch(raylet) as ray_lives, contextlib.ExitStack() as held:
        watches: dict[Process, Watch] = {}
        while True:
            found = strays(token, directory)  # first, so that `workers_in` has the workers of all of them
            for worker in workers_in(directory):
                if worker not in watches:
                    watches[worker] = held.enter_context(Watch(worker))
            if not ray_lives.alive():
                for watch in watches.values():
                    watch.kill()
            gone = {worker for worker, watch in watches.items() if watch.wait(0 if ray_lives.alive() else END_SECONDS)}
            for process, worker in found:
                with Watch(worker) as watch:  # may be a worker of another node: several nodes can share a machine
                    ended = not watch.alive()
                if ended:
                    end_process(process, END_SECONDS)
            for worker in gone:
                remove_exit_record(directory, worker)
                watches.pop(worker).close()
            if not watches:
                break
            poller = select.poll()
            for watch in (*watches.values(), *([ray_lives] if ray_lives.alive() else [])):
                poller.register(watch.fileno(), select.POLLIN)
            poller.poll()
    shutil.rmtree(directory, ignore_errors=True)


def main() -> None:
    """Run the reaper."""
    token, directory, raylet, agent, lease, actors = detach()
    report_started()
    wait_for_end(agent, lease)
    for worker in workers_in(directory) if actors else ():  # Ray 2.60 would let them run for another 5 s
        end_process(worker, END_SECONDS)
    reap(token, directory, raylet)


# -- called by a new agent --------------------------------------------------------------------------------------------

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
