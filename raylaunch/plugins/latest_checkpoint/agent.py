"""Has a command's worker list the matches of its placeholders, and passes the coordinator's choice to the workers."""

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
    (number,) = command.workers
    worker = agent.workers.get(number)
    if not isinstance(worker, CommandWorker):
        return
    try:
        found = await worker.find_latest()
    except Exception as error:
        agent.call_failed(number, error)
        return
    if isinstance(found, Ending):
        agent.emit(WorkerFailed(worker=number, generation=command.generation, ending=found))
    else:
        agent.emit(LatestFound(generation=command.generation, matches=found))
