"""Executes a run in the user's thread.

Every front end calls `execute_run`, which has four stages:

1. It validates the options, connects to Ray, starts the coordinator, opens the journal, and starts the driver loop in a
   background thread.
2. It puts the pickled function into Ray's object store, and requests the run.
3. It waits until the run has finished. Ctrl-C and SIGTERM arrive here as exceptions. The first interrupt stops the run
   gracefully, and a second interrupt kills its workers.
4. It waits until the loop has released the workers, the placement groups and the coordinator, and then until
   the console has shown the remaining output.

Continue with `loop.py`, which does the actual work.

This module connects to Ray if necessary, but it never calls `ray.shutdown()`, because the program may continue to use
Ray.
"""

from __future__ import annotations

import contextlib
import difflib
import logging
import os
import signal
import sys
import time
import uuid
from collections.abc import Mapping
from concurrent import futures
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import ray
from ray.runtime_env import RuntimeEnv
from ray.util.placement_group import validate_placement_group

from raylaunch._internal.core.coordinator.actor import start_coordinator
from raylaunch._internal.core.coordinator.decisions.graceful_exit import SAVE_REMINDER_INTERVAL
from raylaunch._internal.core.coordinator.journal import Journal, short_name
from raylaunch._internal.core.coordinator.liveness import raylet_addresses
from raylaunch._internal.core.driver import placement, script_mistakes
from raylaunch._internal.core.driver.caller import Caller, raise_if_cancelled
from raylaunch._internal.core.driver.connection import connect, is_own_connection
from raylaunch._internal.core.driver.console_logging import flush_messages
from raylaunch._internal.core.driver.discovery import raylets
from raylaunch._internal.core.driver.environment import inheritances, priority_variables, runtime_env_variables
from raylaunch._internal.core.driver.hooks import check_plugin_options, driver_functions
from raylaunch._internal.core.driver.loop import DriverLoop
from raylaunch._internal.core.driver.private_ray import fitting_worker_resources
from raylaunch._internal.core.driver.signals import (
    debounce_stop_signals,
    handle_preemption_signal,
    interrupt_deferred,
    is_from_signal,
    signal_for_ranks,
)
from raylaunch._internal.core.driver.uploads import upload_runtime_env, with_string_paths
from raylaunch._internal.core.pickling.pickled_call import PickledCall
from raylaunch._internal.core.plugin_loader import WorkerPackage
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.events import StopSource
from raylaunch._internal.core.protocol.rank_command import Entry, Logs, RankCommand
from raylaunch._internal.core.rank import spawn_settings, torch_settings
from raylaunch._internal.core.rank.log_settings import current_log_settings
from raylaunch._internal.core.system import run_folders, shared_folders
from raylaunch._internal.core.system.background import call_within
from raylaunch._internal.core.system.env import JOB_DIRECTORY, JOB_SAVE_SECONDS
from raylaunch._internal.core.system.inheritance import DriverEnvironment, is_upload
from raylaunch._internal.core.system.masking import find_secrets, without_values
from raylaunch._internal.core.system.paths import (
    describe_log_error,
    make_as_rays_user,
    ray_session_directory,
)
from raylaunch._internal.core.system.versions import versions
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.options import timeouts as timeouts_module
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.run_spec import RunSpec, plain
from raylaunch._internal.options.spellings import given
from raylaunch._internal.options.timeouts import DEFAULT_SAVE_SECONDS, StopLimits, Timeouts
from raylaunch._internal.private_apis import ray_private
from raylaunch._internal.text import function_name
from raylaunch._result import RunResult
from raylaunch._user_paths import local_path

if TYPE_CHECKING:
    from ray.actor import ActorHandle

logger = logging.getLogger("raylaunch")

#: How long the coordinator may be silent during a stop, in addition to `StopLimits.exit_seconds`, in seconds.
STOP_SLACK_SECONDS = SAVE_REMINDER_INTERVAL + 5.0
#: How long the start of a run waits for the log directory, in seconds. An automounter may need some of this time.
LOG_DIR_TIMEOUT = 30.0
#: How long the driver waits for a run to finish after a second interrupt, in seconds.
KILL_TIMEOUT = 5.0
#: How long the console may take to show the remaining output, in seconds. After this time, the driver tells the user
#: what it waits for, or gives up if the user has interrupted the run.
LAST_OUTPUT_SECONDS = 10.0
#: How often the thread that waits for the result checks whether it was cancelled, in seconds.
POLL_INTERVAL = 0.2


def _find_stop_limits(timeouts: Timeouts) -> StopLimits:
    """Return the limits of a run that this process starts. A job's cluster and pytest adjust only the default save."""
    has_default_save = timeouts.save == DEFAULT_SAVE_SECONDS
    if has_default_save and JOB_SAVE_SECONDS in os.environ:
        timeouts = replace(timeouts, save=float(os.environ[JOB_SAVE_SECONDS]))
    return StopLimits.resolve(
        timeouts,
        job_seconds=ray_private.job_stop_seconds(),
        awaits_save=timeouts_module.stop_awaits_save or not has_default_save,
    )


def execute_run(
    options: Options,
    run_id: str,
    *,
    workers: WorkerPackage,
    plugins: tuple[str, ...],
    pickled_call: PickledCall | None = None,
    command: RankCommand | None = None,
    logs: Logs | None = None,
    environment: DriverEnvironment | None = None,
) -> RunResult:
    """Execute a run, and release its resources however the run ends. See `raylaunch.run` for the exceptions.

    Args:
        options: The options of the run.
        run_id: The id of the run.
        workers: The kind of worker.
        plugins: The names of the plugins to load.
        pickled_call: The function that each rank calls and its arguments, or None if the ranks run `command`.
        command: The script or program that each rank runs. With `Entry.FUNCTION`, the command only configures the
            processes that call the function.
        logs: Selects the rank output that the console shows.
        environment: The driver's environment at the user's call. The default is the current environment.
    """
    environment = environment or DriverEnvironment.capture()
    check_with_ray(options, plugins=plugins)
    warn_of_misspelt_keys(options.runtime_env or {})
    options = replace(options, log_dir=options.log_dir or run_folders.default_log_dir() or None)
    team_group = run_folders.team_group() if options.log_dir else None
    if pickled_call is not None:
        script_mistakes.refuse_further_copy(environment.variables)
        script_mistakes.refuse_drivers_context(pickled_call, environment.variables)
        script_mistakes.refuse_shared_memory(pickled_call, environment.variables)
    connect(options)

    spec = _build_spec(options, run_id, plugins=plugins, command=command)
    placement.check_topology_label(spec)
    for node in placement.unknown_node_names(spec.exclude_nodes):
        logger.warning("exclude_nodes: no node is called %s; one that joins later will not be used", node)

    with contextlib.ExitStack() as cleanup, contextlib.ExitStack() as on_error:
        cleanup.callback(flush_messages)
        runtime_env = cleanup.enter_context(upload_runtime_env(options.runtime_env))
        train_fn_name = "" if options.train_fn is None else function_name(options.train_fn)
        # Plugins may keep the options until the next garbage collection, and the arguments may be large.
        options = replace(options, runtime_env=runtime_env, train_fn=None, args=(), kwargs=None)
        priority = priority_variables(environment, options)

        # Inside a Ray task, the coordinator is a detached actor. An interrupt between these lines would leak it.
        with interrupt_deferred():
            coordinator = start_coordinator(
                spec.run_id,
                spec.timeouts,
                owns_job=not ray_private.in_worker(),
                launch_identity=b"" if command is None else command.launch_identity,
                variables=priority,
            )
            on_error.callback(ray.kill, coordinator)

        # A claim needs the coordinator, so the claimed bundles can't be a part of the spec from the beginning.
        caller = Caller.current()
        spec = caller.claim(spec)
        if spec.claimed_bundles:
            cleanup.callback(caller.delete_claims, spec.run_id)

        config = _worker_config(
            spec,
            options,
            coordinator,
            workers=workers,
            command=command,
            logs=logs or Logs(),
            environment=environment,
            priority=priority,
        )
        config = replace(config, function_name=train_fn_name)
        for configure in driver_functions(config, "configure"):
            config = configure(config, options)

        try:
            call_within(LOG_DIR_TIMEOUT, prepare_log_directory, ray_session_directory(), config.log_folder, team_group)
        except TimeoutError as error:
            logger.warning("%s can't be used: %s. The run uses Ray's log directory", config.log_folder, error.strerror)
            config = replace(config, log_dir="")
            prepare_log_directory(ray_session_directory(), config.log_folder)
        secrets = find_secrets(environment.variables, config.env, runtime_env_variables(config))
        journal = Journal(config.log_folder, spec.run_id, config.command.target, secrets=secrets)
        _log_connection(spec, journal.path)

        future: futures.Future[RunResult] = futures.Future()
        loop = DriverLoop(config, options, journal, caller, future=future)
        stop_timeout = spec.stop_limits.exit_seconds + STOP_SLACK_SECONDS
        is_interrupted = False
        loop.start()
        try:
            on_error.pop_all()  # From now on, the loop is responsible for the coordinator.
            _request_run(loop, pickled_call)
            return _wait_for_result(loop, future, stop_timeout)
        except BaseException as error:
            _cancel_abort(error)
            is_interrupted = is_from_signal(error)
            if not future.done():  # The run hasn't begun, or hasn't stopped in time.
                loop.abandon()
            raise
        finally:
            _wait_for_shutdown(loop, stop_timeout, is_interrupted=is_interrupted)


def _build_spec(options: Options, run_id: str, *, plugins: tuple[str, ...], command: RankCommand | None) -> RunSpec:
    """Combine the options with the facts about the front end and the cluster. This needs a connection to Ray."""
    requested_spec = options.spec(run_id)
    is_job_cluster = JOB_DIRECTORY in os.environ
    has_private_ray = ray_private.has_private_ray()
    return replace(
        requested_spec,
        resources_per_worker=fitting_worker_resources(requested_spec),
        versions=versions(),
        plugins=plugins,
        stop_limits=_find_stop_limits(options.timeouts or Timeouts()),
        has_own_ray=is_job_cluster or has_private_ray,
        has_long_ray_limits=is_job_cluster or (has_private_ray and is_own_connection()),
        runs_script=command is not None and command.entry is not Entry.FUNCTION,
    )


def _request_run(loop: DriverLoop, pickled_call: PickledCall | None) -> None:
    if not ray.is_initialized():  # `ray.put` would initialize Ray again (Ray 2.60).
        raise ConnectionError("ray.shutdown() was called while the run was starting")

    for hooks in loop.hooks:
        hooks.before_run()
    # The definitions stay in the driver, where the return values may refer to them.
    function = None if pickled_call is None else ray.put(replace(pickled_call, definitions={}))
    loop.request_run(function)


def _wait_for_result(loop: DriverLoop, future: futures.Future[RunResult], stop_timeout: float) -> RunResult:
    """Wait for the run to finish, and return its result.

    Plugins may use the waiting thread, for example to call `on_report`. Any exception in this thread stops the run
    before it propagates. This includes Ctrl-C, and SIGTERM, which Ray turns into `SystemExit`.
    """
    with debounce_stop_signals(), handle_preemption_signal(loop.announce_preemption):
        try:
            for hooks in loop.hooks:
                hooks.while_waiting(future)
            # `ray.cancel` sends no real signal (Ray 2.60), so it can't wake up a thread that is blocked on a lock.
            while not future.done():
                futures.wait([future], POLL_INTERVAL)
                raise_if_cancelled()
            return future.result()
        except BaseException as interrupt:
            if not future.done():
                _stop(loop, future, interrupt, stop_timeout)
            raise


def _stop(loop: DriverLoop, future: futures.Future[RunResult], interrupt: BaseException, timeout: float) -> None:
    """Report the driver's interrupts to the coordinator, and wait for the stop while the coordinator makes decisions.

    After a second interrupt, the driver waits only briefly, because the coordinator may be the process that hangs.
    """
    is_signal_exit = isinstance(interrupt, SystemExit) and "forwarded_signal" in vars(interrupt)
    interrupt_name = signal_name(signal_for_ranks(interrupt)) if is_signal_exit else type(interrupt).__name__
    reason = f"{interrupt_name} in the driver"
    try:
        _cancel_abort(interrupt)
        loop.stop(reason, source=_source_of(interrupt), signal=signal_for_ranks(interrupt))
        futures.wait([future], timeout)
        # The coordinator decides how long a save may take, and makes a decision at least for each of its reminders.
        while not future.done() and time.monotonic() < loop.last_decision_at + timeout:
            futures.wait([future], POLL_INTERVAL)
    except (KeyboardInterrupt, SystemExit) as second:
        _cancel_abort(second)
        loop.stop(f"{reason}, once more", source=_source_of(second))
        futures.wait([future], KILL_TIMEOUT)

    if not future.done():
        logger.error("the run did not stop in time; killing its workers")


def _source_of(interrupt: BaseException) -> StopSource:
    if isinstance(interrupt, KeyboardInterrupt) or signal_for_ranks(interrupt) == signal.SIGINT:
        return StopSource.CTRL_C
    return StopSource.SIGNAL if is_from_signal(interrupt) else StopSource.EXCEPTION


def _wait_for_shutdown(loop: DriverLoop, timeout: float, *, is_interrupted: bool) -> None:
    """Wait until the loop has released all resources, and then until it has shown all output.

    If the release exceeds the timeout, or after an interrupt, kill the workers and drop the remaining output.
    """
    try:
        if not loop.released.wait(timeout):
            logger.error("the run's resources were not released in time; killing its workers")
        elif not loop.wait(LAST_OUTPUT_SECONDS) and not is_interrupted:
            logger.info("the run has released its resources, and waits until its output has been read (or Ctrl-C)")
            # Neither `ray.cancel` nor `ray.shutdown` would end a single long wait.
            while ray.is_initialized() and not loop.wait(POLL_INTERVAL):
                pass
    except (KeyboardInterrupt, SystemExit) as interrupt:
        _cancel_abort(interrupt)
        raise
    finally:
        loop.abandon()  # This has no effect if the loop has shut down.
        loop.wait(STOP_SLACK_SECONDS)


def _log_connection(spec: RunSpec, journal_path: str) -> None:
    """Tell the user which cluster the run uses, and how to inspect the run, if the cluster existed before."""
    logger.log(
        logging.DEBUG if spec.has_own_ray else logging.INFO,
        "connected to Ray at %s (see `raylaunch status %s` or `raylaunch report %s`)",
        ray.get_runtime_context().gcs_address,
        spec.run_id,
        short_name(journal_path),
    )
    logger.debug("journal: %s", journal_path)


def _worker_config(
    spec: RunSpec,
    options: Options,
    coordinator: ActorHandle[Any],
    *,
    workers: WorkerPackage,
    command: RankCommand | None,
    logs: Logs,
    environment: DriverEnvironment,
    priority: Mapping[str, str],
) -> WorkerConfig:
    context = ray.get_runtime_context()
    runtime_env = dict(options.runtime_env or {})
    if priority:  # The workers inherit the agent's runtime_env.
        runtime_env["env_vars"] = {**priority, **(runtime_env.get("env_vars") or {})}
    ray_options: dict[str, Any] = {"num_cpus": 0, "max_restarts": 0}
    if runtime_env:
        ray_options["runtime_env"] = runtime_env

    command = command or RankCommand(Entry.FUNCTION, "")
    if command.entry is Entry.FUNCTION:
        command = replace(command, cwd=_function_directory(options, environment.cwd))
        environment = replace(
            environment, variables={**spawn_settings.interpreter_variables(), **environment.variables}
        )
    inherited, inherited_locally = inheritances(environment, options, is_per_node=command.is_per_node)
    # A script imports torch in its own order.
    default_preload = ("torch",) if command.entry is Entry.FUNCTION else ()

    return WorkerConfig(
        spec=spec,
        token=uuid.uuid4().hex,
        coordinator=coordinator,
        ray_options=ray_options,
        coordinator_node=raylet_addresses()[context.get_node_id()],
        inherited=inherited,
        inherited_locally=inherited_locally,
        driver_node=context.get_node_id(),
        is_nested=ray_private.in_worker(),
        driver_user=os.getuid(),
        env=plain(dict(options.env or {})),
        preload=() if spec.preload is None else tuple(dict.fromkeys((*default_preload, *spec.preload))),
        log_dir="" if options.log_dir is None else os.path.abspath(local_path(options.log_dir)),
        submission=run_folders.new_submission(),
        logs=logs,
        command=command,
        worker_package=workers.name,
        actors=workers.uses_actors,
        argv=program_arguments(),
        log_settings=current_log_settings() if command.entry is Entry.FUNCTION else None,
        spawn_settings=spawn_settings.current_settings() if command.entry is Entry.FUNCTION else {},
        torch_settings=torch_settings.changed_settings(),
        is_driver_seeded=script_mistakes.is_seed_missed(environment.variables),
        top_level_seed=script_mistakes.find_top_level_seed(environment.variables),
    )


def _function_directory(options: Options, directory: str) -> str:
    """Return the working directory for ranks that call a function, or "" for the directory of Ray's workers."""
    # A run may inherit a `working_dir` from its job or task, whose driver may then enter a subdirectory of Ray's copy.
    is_in_subdirectory = is_upload(os.path.dirname(directory))
    inherits_working_dir = ray.get_runtime_context().runtime_env.get("working_dir") and not is_in_subdirectory
    if (options.runtime_env or {}).get("working_dir") or inherits_working_dir:
        return ""

    if not directory:
        logger.warning(
            "the driver's working directory has been deleted, so relative paths in the ranks refer to the directory"
            " in which Ray was started. Call os.chdir before the run, or use absolute paths"
        )
    return directory


def check_with_ray(options: Options, *, plugins: tuple[str, ...]) -> None:
    """Raise `ConfigError` for options that Ray or a plugin would reject later. This needs no connection to Ray."""
    check_plugin_options(plugins, options)

    spec = options.spec("")
    # Ray 2.60 accepts None, although its annotation doesn't.
    labels: Any = [dict(spec.label_selector)] if spec.label_selector else None
    try:
        validate_placement_group([spec.bundle_resources], spec.placement_strategy, bundle_label_selector=labels)
    except Exception as error:
        names = [name for name in ("label_selector", "resources_per_worker") if getattr(options, name)]
        arguments = ", ".join(given(name, getattr(options, name)) for name in names)
        raise ConfigError(f"{arguments}: Ray refuses this: {error}") from error

    runtime_env = with_string_paths(options.runtime_env)

    try:
        RuntimeEnv(**runtime_env)
    except Exception as error:
        # The values of environment variables may be secrets, so the message shows only their types.
        variables = runtime_env.pop("env_vars", {})
        message = without_values(str(error), variables.values() if isinstance(variables, dict) else [variables])
        if variables and isinstance(variables, dict):
            runtime_env["env_vars"] = {name: type(value) for name, value in variables.items()}
        raise ConfigError(f"{given('runtime_env', runtime_env)}: Ray refuses it: {message}") from None


def warn_of_misspelt_keys(runtime_env: Mapping[str, Any]) -> None:
    """Warn about unknown keys in a runtime_env that resemble a known key.

    Ray 2.60 silently ignores unknown keys, because they may belong to a runtime_env plugin.
    """
    known_keys = sorted({name.lstrip("_") for name in RuntimeEnv.known_fields})
    for key in runtime_env:
        if str(key).lstrip("_") in known_keys:
            continue

        name = str(key).lower()
        suggestions = difflib.get_close_matches(name, known_keys, n=1, cutoff=0.75)
        for known_key in known_keys:
            if known_key.startswith(f"{name}_") or name.startswith(f"{known_key}_"):
                suggestions.append(known_key)
        if suggestions:
            logger.warning(
                "runtime_env: Ray ignores the key %r, unless it is a plugin's; did you mean %r?", key, suggestions[0]
            )


def _cancel_abort(interrupt: BaseException | None) -> None:
    """Cancel the abort that Ray schedules after SIGTERM.

    Ray's C++ code (2.60) handles SIGTERM before Python does, and sets an alarm that aborts the process three seconds
    later (`alarm_on_failure_secs` of Abseil's failure signal handler).
    """
    if isinstance(interrupt, SystemExit):
        signal.alarm(0)


def prepare_log_directory(ray_session_dir: str, folder: str, team_group: int | None = None) -> None:
    """Create the submission's folder and the links to it. Only this user and `team_group` can read the folder.

    Ray may run as a different user than the driver, and both write to this directory. This function therefore also
    makes the driver trust files that belong to Ray's user.

    Ordinary I/O errors are ignored, because the run may not need any files on this node. The journal and the ranks
    handle such errors when they open their files.

    Raises:
        ConfigError: An untrusted user may have planted the directory, or a symbolic link in its path.
    """
    run_folder = os.path.dirname(folder)
    shared_folders.trust(_ray_user_id(ray_session_dir))

    try:
        for directory in (run_folder, folder):
            with contextlib.suppress(FileNotFoundError), shared_folders.own_folder(directory):
                continue  # The directory already exists, and is safe to use.
            make_as_rays_user(ray_session_dir, directory, private=True)
            shared_folders.make_log_folder(directory)
    except shared_folders.UntrustedPathError as error:
        raise ConfigError(describe_log_error(os.path.dirname(run_folder), error)) from None
    except OSError:
        return
    if team_group is not None:
        run_folders.share_with_group(folder, team_group)
    run_folders.link_latest(folder)


def _ray_user_id(ray_session_dir: str) -> int:
    """Return the id of the user who runs the Ray instance with the directory `ray_session_dir`.

    This is normally the owner of the directory. However, Ray's permissions let any user rename the directory and put
    another in its place. So if the owner is untrusted, but one of the current user's raylets uses the directory, the
    result is the current user.
    """
    owner = os.stat(ray_session_dir).st_uid
    if shared_folders.is_trusted(owner):
        return owner

    is_own_ray = any(raylet.is_own and raylet.ray_session_dir == ray_session_dir for raylet in raylets())
    return os.geteuid() if is_own_ray else owner


def program_arguments() -> tuple[str, ...]:
    """Return the `sys.argv` for the ranks.

    Inside a Ray task or a Tune trial, `sys.argv` contains the options of Ray's worker process. Only the path of the
    interpreter is returned in that case.
    """
    argv = tuple(map(str, sys.argv))
    is_ray_worker = any(argument.startswith("--raylet-name=") for argument in argv)
    return (sys.executable,) if is_ray_worker else argv
