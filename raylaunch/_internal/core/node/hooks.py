"""The interface between a node's agent and the plugins.

A plugin's `agent.py` has a function `hooks(agent: AgentServices) -> AgentHooks`, which the agent calls once, in its
constructor. That function must be quick, because the run's first workers wait for it. All hooks run on the agent's
event loop, and must not block.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raylaunch._internal.core.node.driver_link import DriverLink, OutputReader
from raylaunch._internal.core.node.rank_requests import RequestHandler
from raylaunch._internal.core.node.worker import NodeWorker
from raylaunch._internal.core.plugin_loader import do_nothing
from raylaunch._internal.core.protocol.commands import Assignment, KillWorkers, Process, StartWorker
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import AgentEvent
from raylaunch._internal.failures.endings import Ending


@dataclass(frozen=True, kw_only=True)
class AgentServices:
    """The parts of the agent that plugins and the kind of worker may use."""

    #: The workers' config, with the details of this node filled in.
    config: WorkerConfig
    #: Ray's id of this node.
    node: str
    #: The node's current workers, by worker id.
    workers: Mapping[int, NodeWorker]
    #: The channel that carries events to the driver.
    driver: DriverLink
    #: Queues an event or a message for the driver.
    emit: Callable[[AgentEvent], None]
    #: The channel that carries the ranks' output to the driver.
    output: OutputReader
    #: Reports that a call to a worker has raised an exception, given the worker id and the exception.
    call_failed: Callable[[int, Exception], None]
    #: Reports that a worker's process has begun to exit, given the worker id and the cause.
    emit_exiting: Callable[[int, Ending], None]
    #: Waits until the given earlier processes of a slot have released its GPUs. The second argument describes the
    #: caller in messages, as in "rank 3 on host-a". Raises `WorkerFailedError` on timeout.
    wait_for_gpu_release: Callable[[Sequence[Process], str], Awaitable[None]]

    def take_settings(self, plugin: str) -> Any:
        """Remove a plugin's settings from the config, so that workers don't receive them. Return them, or None."""
        return self.config.plugin_settings.pop(plugin, None)


@dataclass(frozen=True, kw_only=True)
class JoinedRank:
    """A worker that has become a rank."""

    #: The worker id, which is unrelated to the rank.
    number: int
    worker: NodeWorker
    assignment: Assignment
    #: The directory with the rank's log files.
    folder: str
    #: The path of the worker's exit record, or None if the process has already exited.
    exit_record: Path | None


@dataclass(frozen=True, kw_only=True)
class AgentHooks:
    """The callbacks that one plugin registers with the agent. All of them are optional."""

    #: The handlers of the driver's commands, by the type of the command.
    commands: Mapping[type, Callable[[Any], None]] = field(default_factory=dict)
    #: The handlers of requests on the agent's socket, by request name.
    requests: Mapping[str, RequestHandler] = field(default_factory=dict)

    #: Called with a new worker's process and GPUs while the worker is being prepared. Returns an `Ending` that explains
    #: why the node is unusable, or None if the node is healthy.
    check_node: Callable[[StartWorker, Process, tuple[str, ...]], Awaitable[Ending | None]] | None = None

    #: Called when a rank has joined. A script starts only after this call.
    rank_joined: Callable[[JoinedRank], None] = do_nothing
    #: Called after each poll of the ranks' steps (`steps.py`). The next poll waits until the hook has finished.
    steps_polled: Callable[[], Awaitable[None]] | None = None
    #: Called for each worker in a `KillWorkers` command, with the worker id and the command. Returns an awaitable
    #: that must finish before the kill, or None if the worker can be killed immediately.
    before_kill: Callable[[int, KillWorkers], Awaitable[None] | None] | None = None
    #: Called with the worker id before the agent emits `WorkerReturned`, `WorkerFailed` or `WorkerLost`, so possibly
    #: several times, and also for spares. These events may finish the run, so the plugin must now send the messages
    #: that it has buffered.
    worker_ended: Callable[[int], None] = do_nothing
    #: Called when the run has ended on this node. The agent may live much longer, if the console's reader has paused.
    close: Callable[[], None] = do_nothing
