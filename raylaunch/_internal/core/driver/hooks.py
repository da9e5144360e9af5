"""The points at which the driver calls plugins, and the parts of the driver that plugins may use.

A plugin's `driver.py` defines up to three functions, which the driver calls in the user's thread while it sets up a
run (see `runner.py`). No function may depend on the order of the plugins.

1. `check_options(options)` raises `ConfigError` for options that can't work. The driver isn't connected to Ray yet.
2. `configure(config, options)` returns the `WorkerConfig` with the plugin's own settings filled in.
3. `hooks(driver)` returns the `RunHooks`, which the driver calls until the run ends. The journal exists by then.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from raylaunch._internal.core.coordinator.journal import Journal
from raylaunch._internal.core.driver.console import Console
from raylaunch._internal.core.plugin_loader import do_nothing, plugin_modules, process_modules
from raylaunch._internal.core.protocol.commands import Command
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.options.run_options import Options
from raylaunch._result import RunResult


class Workers(Protocol):
    """The methods of the `Executor` that plugins may use. They must be called on the driver loop."""

    def has_bundles(self) -> bool:
        """Return whether Ray has placed any bundles of the run."""

    def set_shards(self, shards: Any) -> None:
        """Set `CommandBatch.shards`. The agents receive the new value together with the next `Promote` commands."""

    def reply(self, node: str, command: Command) -> None:
        """Send a command to a node's agent, unless that agent has left the run."""

    def send_to_shown_nodes(self, command: Command, *, worker: int | None) -> None:
        """Send a command to the nodes whose output the console shows. If a worker is given, only its node counts."""


@dataclass(frozen=True, kw_only=True)
class Driver:
    """The parts of the driver that plugins may use."""

    #: The options of the run, without `train_fn` and its arguments.
    options: Options
    config: WorkerConfig
    #: The CPUs of the task or actor that has started the run. See `Caller.cpus_outside_placement_group`.
    caller_cpus: float
    journal: Journal
    console: Console
    workers: Workers
    #: Starts an asyncio task on the driver loop. A normal shutdown waits for such tasks, with a timeout.
    start_task: Callable[[Coroutine[Any, Any, None]], object]
    #: Calls a function with the given arguments on the driver loop, unless the loop has closed. This is thread-safe.
    call_soon: Callable[..., None]
    #: Logs a message, unless the run has shown a message on the same topic. It must be called on the driver loop.
    show_message: Callable[[UserMessage], None]


@dataclass(frozen=True, kw_only=True)
class RunHooks:
    """The hooks of a plugin for one run. They run on the driver's loop, unless their comment says otherwise."""

    #: A task that starts together with the loop, and is cancelled when the loop shuts down.
    background: Callable[[], Coroutine[Any, Any, None]] | None = None

    #: Called in the user's thread before the coordinator learns of the run. It may raise `ConfigError`.
    before_run: Callable[[], None] = do_nothing
    #: Called in the thread that waits for the run's future. It may block until the run ends. An exception stops
    #: the run.
    while_waiting: Callable[[Future[Any]], None] = do_nothing

    #: Handlers for the coordinator's commands, by command type. A handler is called before any command of the same
    #: decision is sent to an agent. `Finish` marks the end of the run.
    commands: Mapping[type, Callable[[Any], None]] = field(default_factory=dict)
    #: Handlers for messages from agents, by message type. An `Event` is passed on to the coordinator afterwards.
    messages: Mapping[type, Callable[[Any], None]] = field(default_factory=dict)
    #: Called when a message has been logged for the user.
    after_message: Callable[[UserMessage], None] = do_nothing
    #: Called before a generation's `Promote` commands are sent, with the worker ids and the node ids in rank order.
    before_generation: Callable[[Sequence[int], list[str]], None] = do_nothing
    #: Called after each batch of events, when the resulting commands have been dispatched.
    after_decisions: Callable[[], None] = do_nothing

    #: Called in a separate thread. The result of the run isn't delivered until this hook returns.
    before_result: Callable[[], None] | None = None
    #: Returns the result of a successful run, with the plugin's own fields filled in.
    complete_result: Callable[[RunResult], RunResult] = lambda result: result
    #: Returns a line for the error of a run in which a worker has failed, or an empty string.
    explain_failure: Callable[[], str] = str
    #: Releases the plugin's resources in the cluster. Awaited after the agents have exited, if Ray is still connected.
    release: Callable[[], Coroutine[Any, Any, None]] | None = None
    #: Always called last, when the loop has stopped, before the console writes its last lines.
    close: Callable[[], None] = do_nothing


def check_plugin_options(plugins: Sequence[str], options: Options) -> None:
    for module in plugin_modules(plugins, "driver"):
        if hasattr(module, "check_options"):
            module.check_options(options)


def driver_functions(config: WorkerConfig, name: Literal["configure", "hooks"]) -> list[Callable[..., Any]]:
    """Return the function with this name from each `driver.py` of the run: first the workers', then the plugins'."""
    modules = process_modules([config.worker_package], "driver") + plugin_modules(config.spec.plugins, "driver")
    return [getattr(module, name) for module in modules if hasattr(module, name)]
