"""The reaper: a helper process that cleans up a node after the node's agent has died.

An agent that is killed can't clean up after itself, and leftover processes could hold the node's GPUs indefinitely.
Each agent therefore starts a reaper, which uses neither Ray nor threads. The reaper takes these steps:

1. It waits for the agent to exit. If the agent stays stopped (SIGSTOP) for a whole lease, the reaper kills it, so
   that a new agent can start.
2. It kills the worker actors. Forked workers exit by themselves, and are killed only if the raylet has died too.
3. Whenever a worker has exited, it kills the worker's descendants.
4. When no worker remains, it removes the agent's directory and exits.

The reaper may die together with its agent. The node's next agent therefore doesn't rely on the reaper, and kills the
remaining processes itself before it starts workers (`kill_earlier_agents`).
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.node.helper_process import announce_start, detach, start_helper
from raylaunch._internal.core.node.processes import (
    KILL_TIMEOUT,
    ProcessHandle,
    find_descendants,
    kill_all,
    kill_and_wait,
    kill_tree,
    recorded_workers,
    still_alive,
    wait_for_exit,
)
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.rank_link import remove_worker_files
from raylaunch._internal.core.system import shared_folders

if TYPE_CHECKING:
    from raylaunch._internal.core.protocol.config import WorkerConfig


class _ReaperSettings(NamedTuple):
    """The settings that an agent passes to its reaper."""

    token: str
    directory: str
    raylet: Process
    agent: Process
    lease: float
    workers_are_actors: bool


def start_reaper(config: WorkerConfig, agent: Process) -> None:
    """Start the reaper of an agent. Raises `HelperError` or OSError if the process can't be started."""
    settings = _ReaperSettings(
        token=config.token,
        directory=config.directory,
        raylet=config.raylet,
        agent=agent,
        lease=config.spec.lease_seconds,
        workers_are_actors=config.actors,
    )
    # With these variables, the reaper could be mistaken for a descendant of a worker, and be killed.
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RAYLAUNCH_")}
    _, stdin = start_helper("reaper", module=__name__, settings=settings, directory=config.directory, environ=environ)
    stdin.close()


def reap(token: str, directory: str, raylet: Process) -> None:
    """Kill the descendants of each worker that exits, and remove the agent's directory when no worker remains."""
    with ProcessHandle(raylet) as raylet_handle, contextlib.ExitStack() as stack:
        handles: dict[Process, ProcessHandle] = {}
        while True:
            for worker in recorded_workers(directory):
                if worker not in handles:
                    handles[worker] = stack.enter_context(ProcessHandle(worker))

            # The raylet is checked only here, so that its death during the next steps ends the wait below.
            is_raylet_alive = raylet_handle.alive()
            if not is_raylet_alive:
                kill_all(handles, KILL_TIMEOUT)
            dead_workers = [worker for worker, handle in handles.items() if not handle.alive()]
            kill_tree(lambda: _find_orphans(token, directory))
            for worker in dead_workers:
                remove_worker_files(directory, worker)
                handles.pop(worker).close()

            if not handles:
                break
            _wait_for_next_exit([*handles.values(), raylet_handle] if is_raylet_alive else handles.values())
    shutil.rmtree(directory, ignore_errors=True)


def _find_orphans(token: str, directory: str) -> list[Process]:
    """Return the descendants of dead workers. A live worker may belong to another Ray node on the same host."""
    return [process for process, worker in find_descendants(token, directory) if not still_alive([worker])]


def _wait_for_next_exit(handles: Iterable[ProcessHandle]) -> None:
    poller = select.poll()
    for handle in handles:
        poller.register(handle.fileno(), select.POLLIN)
    poller.poll()


def main() -> None:
    settings: _ReaperSettings = detach()
    announce_start()
    wait_for_exit(settings.agent, settings.lease)

    if settings.workers_are_actors:  # Ray 2.60 would let the actors run for another 5 s.
        kill_all(recorded_workers(settings.directory), KILL_TIMEOUT)
    reap(settings.token, settings.directory, settings.raylet)


# -- called by a new agent --------------------------------------------------------------------------------------------

#: The file in an agent's directory that contains the agent's pid and start time.
AGENT_FILE = "agent"
#: How long the processes of an earlier agent may take to exit after SIGKILL, in seconds.
EARLIER_AGENT_TIMEOUT = 10.0


def claim_directory(directory: str, agent: Process) -> None:
    """Record which agent owns a directory, so that a later agent on this node can kill it."""
    Path(directory, AGENT_FILE).write_text(f"{agent.pid} {agent.started}")


def kill_earlier_agents(directories_by_token: Mapping[str, str], grace_seconds: float) -> None:
    """Kill the agents that own these directories, their workers, and the workers' descendants.

    The workers and forkservers first have `grace_seconds` to exit by themselves. A reaper may be doing the same work.
    """
    deadline = Deadline(grace_seconds)
    for token, directory in directories_by_token.items():
        # Skip a directory that has been removed, even if another user has created a new one with the same name.
        if not shared_folders.is_own_folder(directory):
            continue
        _kill_agent(directory)

        workers = still_alive(recorded_workers(directory), after=deadline.remaining)
        kill_all(workers, EARLIER_AGENT_TIMEOUT)
        kill_tree(functools.partial(_find_orphans, token, directory), EARLIER_AGENT_TIMEOUT)
        shutil.rmtree(directory, ignore_errors=True)


def _kill_agent(directory: str) -> None:
    """Kill the agent that owns a directory. It may still exist if it was stopped or lost its connection to Ray."""
    try:
        pid, started = shared_folders.read_bytes(Path(directory, AGENT_FILE)).split()
    except (OSError, ValueError):
        return
    kill_and_wait(Process(int(pid), int(started)), EARLIER_AGENT_TIMEOUT)
