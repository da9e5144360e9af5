"""The interface between a node's agent and the plugins.

A plugin's `agent.py` has a function `hooks(agent: AgentServices) -> AgentHooks`, which the agent calls once, in its
constructor. That function must be quick, because the run's first workers wait for it. All hooks except `start` run on
the agent's event loop, and must not block.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raylaunch.core.node.driver_link import DriverLink, OutputReader
from raylaunch.core.node.rank_output import Source
from raylaunch.core.node.worker import NodeWorker
from raylaunch.core.protocol.commands import Assignment, ImportEarly, Process, StartWorker
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.messages import AgentEvent
from raylaunch.errors import Ending


@dataclass(frozen=True, kw_only=True)
class AgentServices:
    """The parts of the agent that plugins may use."""

    #: The node's copy of the config, and Ray's id of the node.
    config: WorkerConfig
    node: str
    #: The node's current workers, by number.
    workers: Mapping[int, NodeWorker]
    #: The channels to the driver, for events and for the ranks' output.
    driver: DriverLink
    output: OutputReader
    #: Queues an event or a message for the driver.
    emit: Callable[[AgentEvent], None]
    #: Handles the exception of a call to the worker with this number.
    call_failed: Callable[[int, Exception], None]
    #: Reports why the process of the worker with this number is exiting by itself.
    report_exiting: Callable[[int, Ending], None]
    #: Waits until these earlier processes of a slot have released its GPUs. The string names the waiter in messages.
    #: Returns an `Ending` on timeout.
    free_slot: Callable[[Sequence[Process], str], Awaitable[Ending | None]]

    def take_settings(self, plugin: str) -> Any:
        """Return a plugin's settings or None, and remove them from the config, so that the workers get no copy."""
        return self.config.plugin_settings.pop(plugin, None)


@dataclass(frozen=True, kw_only=True)
class JoinedRank:
    """A worker that has become a rank."""

    number: int
    worker: NodeWorker
    assignment: Assignment
    run_id: str
    #: The folder of the rank's logs.
    folder: str
    #: The path of the worker's exit record. None: its process has already ended.
    exit_record: Path | None


@dataclass(frozen=True, kw_only=True)
class AgentHooks:
    """The functions of one plugin that the agent calls."""

    #: Called once in the agent's constructor, to start helper processes. An exception fails the agent's start.
    start: Callable[[], None] | None = None
    #: The handlers of the driver's commands, by the type of the command.
    commands: Mapping[type, Callable[[Any], None]] = field(default_factory=dict)
    #: The handlers of the ranks' requests on the agent's socket, by name. They get the payload, and return the reply.
    requests: Mapping[str, Callable[[Any], bool]] = field(default_factory=dict)

    #: Called for each new worker if the run's workers aren't actors. Exactly one plugin must then have this hook.
    create_worker: Callable[[StartWorker], NodeWorker] | None = None
    #: Called when a worker's process has started, before the agent reports that.
    worker_started: Callable[[], None] | None = None
    #: Called with a new worker's process and GPUs while the worker prepares. Returns why the node is unusable, or None.
    check_node: Callable[[StartWorker, Process, tuple[str, ...]], Awaitable[Ending | None]] | None = None
    #: Called when a spare is to import early. Returns the file that lists the imports. Only one plugin may have it.
    import_record: Callable[[ImportEarly], Path] | None = None

    #: Called with the number of a new generation, before the node's workers join it.
    generation_begins: Callable[[int, RunConfig], None] | None = None
    #: Called when a rank has joined, with its streams that the console shows. Returns the streams that the plugin
    #: delivers to `AgentServices.output` itself. The agent reads the other streams from their files.
    capture_output: Callable[[JoinedRank, Sequence[Source]], Sequence[Source]] | None = None
    #: Called when a rank has joined, after `capture_output`. A command starts only after this call.
    rank_joined: Callable[[JoinedRank], None] | None = None
    #: Called each time that the agent has polled the ranks' steps (`steps.py`). The next poll waits for it.
    steps_polled: Callable[[], Awaitable[None]] | None = None
    #: Called with a worker's number when its rank or its process has ended, so possibly twice, and also for spares.
    rank_ended: Callable[[int], None] | None = None
    #: Called before the agent reports that a worker has returned, has failed or is lost. That report may end the run,
    #: so a plugin sends its pending messages now.
    flush: Callable[[], None] | None = None
    #: Called when a launcher's run has ended, and its workers remain for the next run.
    run_ended: Callable[[], None] | None = None

    #: Called with a worker's number, and with whether a peer has failed, when the coordinator has the worker killed.
    #: The agent awaits the result before it kills that worker. None: it kills the worker at once.
    before_kill: Callable[[int, bool], Awaitable[None] | None] | None = None
    #: Called when a worker has died without an exit record. Returns the cause, if the plugin knows it.
    explain_death: Callable[[], Ending | None] | None = None
    #: Called for each process that a dead worker has left behind. True: the plugin ends it, so the agent doesn't.
    owns_process: Callable[[Process], bool] | None = None
    #: Called when the node has lost contact with the coordinator. The plugin kills the processes that it owns.
    kill_processes: Callable[[], None] | None = None
    #: Called at the agent's end, after the workers were killed, and before all remaining processes are. The argument
    #: says whether the plugin's processes must end at once.
    close: Callable[[bool], Awaitable[None]] | None = None
