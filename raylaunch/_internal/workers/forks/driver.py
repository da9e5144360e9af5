"""The driver's part of running ranks in forked processes.

The driver decides whether the ranks can use the forkserver's imports, or whether each rank must start a new
interpreter. It also finds the `{latest:GLOB}` placeholders, and watches the launcher's terminal.
"""

from __future__ import annotations

from dataclasses import replace

import ray

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand, TerminalStreams
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.workers.forks.latest_placeholder import parse_placeholders
from raylaunch._internal.workers.forks.terminals.driver import forward_terminal, terminal_streams


def _fresh_interpreter_reason(options: Options, command: RankCommand) -> str | None:
    """Return the reason why each rank needs a new interpreter, or None if a plain fork will do."""
    if options.preload is None:
        return "preload is None"
    if command.entry is not Entry.FUNCTION:
        return "--no-preload is set, or coverage is measured" if command.fresh_interpreter else None
    for runtime_env in (options.runtime_env or {}, ray.get_runtime_context().runtime_env):
        if "nsight" in runtime_env or "_nsight" in runtime_env:  # Nsight follows a child only after an exec
            return "runtime_env has nsight"
    return None


def configure(config: WorkerConfig, options: Options) -> WorkerConfig:
    """Return the config with the settings that only forks need."""
    needs_fresh_interpreter = _fresh_interpreter_reason(options, config.command) is not None
    streams = TerminalStreams() if config.calls_function else terminal_streams()
    patterns = tuple(placeholder.pattern for placeholder in parse_placeholders(config.command.args))
    return replace(
        config,
        command=replace(config.command, fresh_interpreter=needs_fresh_interpreter),
        spec=replace(config.spec, latest=patterns),
        terminal_streams=streams,
    )


def hooks(driver: Driver) -> RunHooks:
    """Note in the journal how the workers start, and return the callbacks that forward the launcher's terminal."""
    reason = _fresh_interpreter_reason(driver.options, driver.config.command)
    if reason is not None:
        driver.journal.note(f"each worker starts a new interpreter: {reason}")
    return forward_terminal(driver)
