"""Launches a command, and decides whether the ranks of a command or a function need a fresh interpreter."""

from __future__ import annotations

import logging
from dataclasses import replace

import ray

from raylaunch.core.driver.hooks import Driver, DriverHooks, SessionHooks
from raylaunch.core.driver.session import Session
from raylaunch.core.protocol.command import Entry, Logs, RankCommand
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.options import Options
from raylaunch.result import RunResult

logger = logging.getLogger("raylaunch")


def launch_command(
    options: Options, run_id: str, max_restarts: int, command: RankCommand, logs: Logs, *, plugins: tuple[str, ...]
) -> RunResult:
    """Carry out a single run of a command. Each rank's value is None. It raises what `raylaunch.run` raises.

    Commands get the driver's environment without the variables that only apply to the driver's process. On other nodes,
    variables that describe the driver's machine are left out too, unless `copy_env` names them. `runtime_env`
    overrides these variables, and `env` overrides both. Commands form their process group themselves.
    """
    runtime_env = dict(options.runtime_env or {})
    env = {**(runtime_env.get("env_vars") or {}), **(options.env or {})}
    if "working_dir" in runtime_env:  # the commands run in that folder
        command = replace(command, cwd="")
    options = replace(options, backend=None, env=env, copy_env=("*", *options.copy_env))
    with Session(options, run_id, held=False, plugins=plugins, command=command, logs=logs) as session:
        _explain_slow_restarts(options, max_restarts, command)
        return session.result(session.request(None, run_id, max_restarts))


def _explain_slow_restarts(options: Options, max_restarts: int, command: RankCommand) -> None:
    """Tell the user that a program gets no early imports, if the run may restart and expects them."""
    expects_early_imports = options.spares != 0 and not command.fresh_interpreter
    if command.entry is Entry.PROGRAM and max_restarts != 0 and expects_early_imports:
        logger.info(
            "spares can't import libraries in advance, because %s is executed as a program. If it runs a Python script,"
            " restarts are faster if you launch that script directly, without a wrapper, --no-python or PYTHON_EXEC",
            command.target,
        )


def _why_fresh_interpreter(options: Options, command: RankCommand) -> str:
    """Return why each rank needs a new interpreter, or ''."""
    if command.entry is not Entry.FUNCTION:
        return "--no-preload is set" if command.fresh_interpreter else ""
    if not options.preload:
        return "preload is empty"
    for runtime_env in (options.runtime_env or {}, ray.get_runtime_context().runtime_env):
        if "nsight" in runtime_env or "_nsight" in runtime_env:  # it follows only new programs
            return "runtime_env has nsight"
    return ""


def hooks() -> DriverHooks:
    """Return this plugin's hooks for the driver."""
    return DriverHooks(configure=_configure, open_session=_open_session)


def _configure(config: WorkerConfig, options: Options) -> WorkerConfig:
    reason = _why_fresh_interpreter(options, config.command)
    return replace(config, command=replace(config.command, fresh_interpreter=bool(reason)))


def _open_session(driver: Driver) -> SessionHooks:
    if not driver.config.actors and (reason := _why_fresh_interpreter(driver.options, driver.config.command)):
        driver.journal.note(f"each worker starts a new interpreter: {reason}")
    return SessionHooks()
