"""Carries out the coordinator's `FindLatest` and `UseLatest` commands in the node agent, by calling the workers."""

from __future__ import annotations

from raylaunch.core.node.hooks import AgentHooks, AgentServices
from raylaunch.core.protocol.events import WorkerFailed
from raylaunch.core.system.background import Background
from raylaunch.errors import Ending
from raylaunch.plugins.latest_checkpoint.commands import FindLatest, UseLatest
from raylaunch.plugins.latest_checkpoint.events import LatestFound
from raylaunch.plugins.scripts.agent_command_worker import CommandWorker


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the handlers of `FindLatest` and `UseLatest`."""
    background = Background()

    def find_latest(command: FindLatest) -> None:
        background.start(_find_latest(agent, command))

    def use_latest(command: UseLatest) -> None:
        for worker in map(agent.workers.get, command.workers):
            if isinstance(worker, CommandWorker):
                worker.use_latest(command.paths)

    return AgentHooks(commands={FindLatest: find_latest, UseLatest: use_latest})


async def _find_latest(agent: AgentServices, command: FindLatest) -> None:
    """Ask a worker to search for checkpoints, and report the matches or the failure to the coordinator."""
    (worker_id,) = command.workers
    worker = agent.workers.get(worker_id)
    if not isinstance(worker, CommandWorker):
        return
    try:
        result = await worker.find_latest()
    except Exception as error:
        agent.call_failed(worker_id, error)
        return
    if isinstance(result, Ending):
        agent.emit(WorkerFailed(worker=worker_id, generation=command.generation, ending=result))
    else:
        agent.emit(LatestFound(generation=command.generation, matches=result))
