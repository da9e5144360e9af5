"""Carries out runs: connects to Ray, starts the coordinator and the driver loop, and waits for results.

It uses the existing Ray session or opens one (see `connect`), and never shuts Ray down.
"""

from __future__ import annotations

import contextlib
import difflib
import logging
import os
import signal
import sys
import sysconfig
import uuid
from collections.abc import Callable, Mapping
from concurrent import futures
from dataclasses import replace
from types import TracebackType
from typing import Any

import ray
from ray.runtime_env import RuntimeEnv
from ray.util.placement_group import validate_placement_group

from raylaunch import ray_private
from raylaunch.core.coordinator.actor import start_coordinator
from raylaunch.core.coordinator.journal import Journal
from raylaunch.core.coordinator.liveness import raylet_addresses
from raylaunch.core.driver import discovery, placement
from raylaunch.core.driver.caller import Caller
from raylaunch.core.driver.connection import admitted, start_private_ray, uploaded, with_paths
from raylaunch.core.driver.console_logging import announce, flush_messages
from raylaunch.core.driver.discovery import raylets
from raylaunch.core.driver.hooks import PluginArguments, load_hooks
from raylaunch.core.driver.loop import DriverLoop
from raylaunch.core.driver.run_handle import RunHandle
from raylaunch.core.driver.signals import interrupt_deferred, preemption_noticed, requests_counted, signal_for_ranks
from raylaunch.core.pickling.pickled_call import PickledCall
from raylaunch.core.pickling.serialization import pack
from raylaunch.core.protocol.command import Entry, Logs, RankCommand
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.driver_settings import DriverSettings, program_arguments, working_directory
from raylaunch.core.rank.log_settings import current_log_settings
from raylaunch.core.system import shared_folders
from raylaunch.core.system.env import without_values
from raylaunch.core.system.paths import log_root, make_as_rays_user, no_logs, session_folder
from raylaunch.core.system.user_env import copied_env, machine_env
from raylaunch.errors import ConfigError
from raylaunch.options import Options, RunOptions, RunSpec, plain
from raylaunch.result import Report, RunResult
from raylaunch.version import versions

logger = logging.getLogger("raylaunch")

#: How long a stop may take in addition to `timeouts.stop`, in seconds.
STOP_SLACK_SECONDS = 20.0
#: Environment variable: the number of generations whose logs each node keeps.
LOG_GENERATIONS = "RAYLAUNCH_LOG_GENERATIONS"
#: A runtime_env with one of these keys has its own Python and PATH.
_OWN_PYTHON = frozenset({"pip", "uv", "conda", "container", "image_uri", "py_executable", "nsight", "_nsight"})
#: How long a run may take to end after a second interrupt, in seconds.
AT_ONCE_SECONDS = 5.0


def launch(
    options: Options,
    run_id: str,
    call: RunOptions,
    *,
    plugins: tuple[str, ...],
    command: RankCommand | None = None,
    logs: Logs | None = None,
) -> RunResult:
    """Carry out a single run. It raises what `raylaunch.run` raises.

    `command`: settings for the function's processes, with the entry `Entry.FUNCTION`.
    """
    packed = pack(call, options.isolation)
    if command is None:  # otherwise `torchrun/execution.py` has announced the run before it connected
        announce("run", plain(run_id))
    with Session(options, run_id, held=False, plugins=plugins, command=command, logs=logs) as session:
        return session.result(
            session.request(packed, run_id, call.max_restarts, on_report=call.on_report, datasets=call.datasets)
        )


class Session:
    """A driver loop and its coordinator, which carry out one run or, if `held`, the runs of a launcher.

    A context manager: leaving it releases everything that the session holds in the cluster. The constructor raises
    `ConfigError` for arguments that Ray refuses.
    """

    def __init__(
        self,
        options: Options,
        name: str,
        *,
        held: bool,
        plugins: tuple[str, ...],
        command: RankCommand | None = None,
        logs: Logs | None = None,
    ) -> None:
        check_with_ray(options, plugins=plugins)
        warn_of_misspelt_keys(options.runtime_env or {})
        connect()
        self._has_working_dir = _has_working_dir(options)
        spec = replace(options.spec(name), versions=versions(), plugins=plugins)
        placement.check_topology_label(spec)
        for node in placement.unknown_names(spec.exclude_nodes):
            logger.warning("exclude_nodes: no node is called %s; one that joins later will not be used", node)
        with contextlib.ExitStack() as on_error:
            self._cleanup = on_error.enter_context(contextlib.ExitStack())
            options = replace(options, runtime_env=self._cleanup.enter_context(uploaded(options.runtime_env)))
            with interrupt_deferred():  # a task's coordinator is detached: without its handle it would stay
                coordinator = start_coordinator(spec.run_id, spec.timeouts, owns_job=not ray_private.in_worker())
                on_error.callback(ray.kill, coordinator)
            caller = Caller.current()
            spec = caller.borrow(spec)
            if spec.borrowed:
                self._cleanup.callback(caller.delete_claims, spec.run_id)
            config = _worker_config(spec, options, coordinator, command, logs or Logs())
            plugin_hooks = load_hooks(plugins)
            for hooks in plugin_hooks:
                if hooks.configure is not None:
                    config = hooks.configure(config, options)
            self._spec = config.spec
            folder = prepare_log_folder(session_folder(), config.log_dir or log_root(), spec.run_id)
            journal = Journal(folder, spec.run_id, config.command.target)
            kind, cluster = "launcher" if held else "run", ray.get_runtime_context().gcs_address
            where = f"uses the Ray cluster at {cluster}; journal {journal.path}"
            logger.info("%s %s: see `raylaunch status %s`; %s", kind, spec.run_id, spec.run_id, where)
            self._journal = journal.path
            self._loop = DriverLoop(config, options, journal, caller, plugin_hooks, held=held)
            self._loop.start()
            on_error.push(self)
            on_error.pop_all()

    def request(
        self,
        packed: PickledCall | None,
        run_id: str,
        max_restarts: int,
        *,
        on_report: Callable[[Report], object] | None = None,
        datasets: Mapping[str, Any] | None = None,
    ) -> RunHandle:
        """Queue a run of a function, or with None of the session's command. Runs are carried out in this order."""
        if not ray.is_initialized():  # otherwise ray.put would start a new Ray session (2.60)
            raise ConfigError("ray.shutdown() was called while the launcher was open, which ended its workers")
        spec = replace(self._spec, run_id=plain(run_id), max_restarts=plain(max_restarts))
        function = None if packed is None else ray.put(replace(packed, definitions={}))
        driver = None if packed is None else self._driver_settings()
        config = RunConfig(spec.run_id, function, spec.max_restarts, driver=driver)
        run = RunHandle(spec, config, self._journal)
        arguments = PluginArguments(on_report=on_report, datasets=datasets or {})
        for hooks in self._loop.hooks:
            if hooks.run_requested is not None:
                hooks.run_requested(run, arguments)
        kept = [packed and packed.definitions]  # the ranks' values may refer to them, until the run has ended
        run.future.add_done_callback(lambda _: kept.clear())
        self._loop.request(run)
        return run

    def _driver_settings(self) -> DriverSettings:
        """Return the settings that the ranks of a function inherit from this process, as they are now."""
        cwd = "" if self._has_working_dir else working_directory()
        if not cwd and not self._has_working_dir:
            logger.warning(
                "the driver's working directory has been deleted, so relative paths in the ranks refer to the folder in"
                " which Ray was started. Call os.chdir before the run, or use absolute paths"
            )
        return DriverSettings(argv=program_arguments(), cwd=cwd, logs=current_log_settings())

    def result(self, run: RunHandle) -> RunResult:
        """Wait for a run's result. On Ctrl-C or SIGTERM (which Ray turns into SystemExit), stop the run first.

        Meanwhile plugins may use this thread, for example to call `on_report`. Their exceptions also stop the run.
        """
        with requests_counted(), preemption_noticed(self._loop.announce_preemption):
            try:
                for hooks in self._loop.hooks:
                    if hooks.while_waiting is not None:
                        hooks.while_waiting(run)
                return run.future.result()
            except BaseException as interrupt:
                if not run.future.done():
                    self._stop(run, interrupt)
                raise

    def _stop(self, run: RunHandle, interrupt: BaseException) -> None:
        """Stop a run: give its ranks `timeouts.stop` seconds, or end them at once after a second interrupt."""
        if run.future.cancel():  # it hadn't begun
            return
        reason = f"{type(interrupt).__name__} in the driver"
        try:
            _cancel_abort(interrupt)
            self._loop.stop(run, reason, signal_for_ranks(interrupt))
            ended = _ends(run, self._spec.timeouts.stop + STOP_SLACK_SECONDS)
        except (KeyboardInterrupt, SystemExit) as second:
            _cancel_abort(second)
            self._loop.stop(run, f"{reason}, once more")
            ended = _ends(run, AT_ONCE_SECONDS)
        if not ended:
            logger.error("run %s did not stop in time; killing its workers", run.spec.run_id)
            self._loop.abandon()

    def __enter__(self) -> Session:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release everything, and wait until it is released. On an interrupt, end everything at once."""
        try:
            _cancel_abort(error)
            self._loop.release("the launcher was closed")
            if not self._loop.wait(self._spec.timeouts.stop + STOP_SLACK_SECONDS):
                logger.error("%s was not released in time; killing its workers", self._spec.run_id)
                self._abandon()
        except (KeyboardInterrupt, SystemExit) as interrupt:
            _cancel_abort(interrupt)
            self._abandon()
            raise
        finally:
            self._cleanup.close()
            flush_messages()

    def _abandon(self) -> None:
        self._loop.abandon()
        self._loop.wait(STOP_SLACK_SECONDS)


def _worker_config(
    spec: RunSpec, options: Options, coordinator: Any, command: RankCommand | None, logs: Logs
) -> WorkerConfig:
    context, environ, runtime_env = ray.get_runtime_context(), dict(os.environ), dict(options.runtime_env or {})
    if ray_private.in_worker():
        environ.pop("OMP_NUM_THREADS", None)  # set by Ray for this task or actor only
    command = command or RankCommand(Entry.FUNCTION, "")
    if command.entry is Entry.FUNCTION:
        command = replace(command, cwd="" if _has_working_dir(options) else working_directory())
    return WorkerConfig(
        spec=spec,
        token=uuid.uuid4().hex,
        coordinator=coordinator,
        ray_options={"num_cpus": 0, "max_restarts": 0, **({"runtime_env": runtime_env} if runtime_env else {})},
        coordinator_node=raylet_addresses()[context.get_node_id()],
        code_path=_code_path(),
        copied_env=copied_env(environ, tuple(options.copy_env)),
        home_env={} if _OWN_PYTHON & set(runtime_env) else machine_env(environ, tuple(options.copy_env)),
        home=(context.get_node_id(), os.getuid()),
        env=plain(dict(options.env or {})),
        preload=tuple(spec.preload),
        log_dir="" if options.log_dir is None else os.path.abspath(os.path.expanduser(options.log_dir)),
        log_generations=_log_generations(),
        logs=logs,
        command=command,
        actors=options.isolation == "actor" and command.entry is Entry.FUNCTION,
        argv=program_arguments(),
    )


def _has_working_dir(options: Options) -> bool:
    """Return whether the run has a `working_dir`, or inherits one from its job or from the task that calls it."""
    runtime_envs = (options.runtime_env or {}, ray.get_runtime_context().runtime_env)
    return any(runtime_env.get("working_dir") for runtime_env in runtime_envs)


def _ends(run: RunHandle, seconds: float) -> bool:
    """Wait up to `seconds` for a run's end, and return whether it has ended."""
    return bool(futures.wait([run.future], seconds).done)


def check_with_ray(options: Options, *, plugins: tuple[str, ...]) -> None:
    """Raise `ConfigError` for arguments that Ray would refuse only later. Needs no connection."""
    for hooks in load_hooks(plugins):
        if hooks.check_options is not None:
            hooks.check_options(options)
    _log_generations()
    spec = options.spec("")
    labels = [dict(spec.label_selector)] if spec.label_selector else None
    try:
        validate_placement_group([spec.bundle_resources], spec.placement_strategy, bundle_label_selector=labels)
    except Exception as error:
        shown = f"label_selector={spec.label_selector!r}, resources_per_worker={spec.resources_per_worker!r}"
        raise ConfigError(f"{shown}: Ray refuses them: {error}") from error
    runtime_env = with_paths(options.runtime_env)
    try:
        RuntimeEnv(**runtime_env)
    except Exception as error:
        variables = runtime_env.pop("env_vars", {})
        message = without_values(str(error), variables if isinstance(variables, dict) else {"": variables})
        if variables and isinstance(variables, dict):  # the values may be secrets
            runtime_env["env_vars"] = {name: type(value) for name, value in variables.items()}
        raise ConfigError(f"runtime_env={runtime_env!r}: Ray refuses it: {message}") from None


def warn_of_misspelt_keys(runtime_env: Mapping[str, Any]) -> None:
    """Warn of keys that resemble one of Ray's. Ray 2.60 ignores unknown keys silently: they may be a plugin's."""
    known = sorted({name.lstrip("_") for name in RuntimeEnv.known_fields})
    for key in runtime_env:
        name = str(key).lower()
        near = difflib.get_close_matches(name, known, n=1, cutoff=0.75)
        near += [one for one in known if one.startswith(f"{name}_") or name.startswith(f"{one}_")]
        if near and str(key).lstrip("_") not in known:
            logger.warning(
                "runtime_env: Ray ignores the key %r, unless it is a plugin's; did you mean %r?", key, near[0]
            )


def connect() -> None:
    """Connect to Ray, unless this process is connected already.

    Like `ray.init()`, this function uses the cluster in RAY_ADDRESS, or a cluster from `ray start`. Otherwise it starts
    a Ray that ends with this process. Unlike `ray.init()`, it never chooses another user's or program's cluster.
    """
    by_address = not ray.is_initialized() and os.environ.get("RAY_ADDRESS", "").startswith("ray://")
    if by_address or ray.util.client.ray.is_connected():
        raise ConfigError(
            "a run can't use a Ray Client address (ray://), because its driver must be in the cluster; use"
            " `ray job submit --working-dir . -- python your_script.py`, with no address in the script's ray.init"
        )
    if ray.is_initialized():
        return
    address = os.environ.get("RAY_ADDRESS", "")
    if address == "auto":
        address = discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR"))
        if not address:
            message = (
                f"RAY_ADDRESS=auto: {discovery.NO_CLUSTER}. Start one with `ray start --head`, or unset RAY_ADDRESS"
            )
            raise ConnectionError(discovery.with_other_users_clusters(message))
    elif not address:
        address = discovery.cluster_to_join(below=discovery.rays_folder())
        if not address and (advice := discovery.other_users_clusters()):
            logger.warning("%s: starting one for this program. %s", discovery.NO_CLUSTER, advice)
    if address in ("", "local"):
        start_private_ray()
    else:
        with admitted(address):
            ray.init(address=address)


def _cancel_abort(interrupt: BaseException | None) -> None:
    """Cancel the abort that Ray schedules after SIGTERM.

    Ray's C++ code (2.60) handles SIGTERM before Python does, and sets an alarm that aborts the process three seconds
    later (`alarm_on_failure_secs` of Abseil's failure signal handler).
    """
    if isinstance(interrupt, SystemExit):
        signal.alarm(0)


def _log_generations() -> int:
    text = os.environ.get(LOG_GENERATIONS, "100")
    if not text.isdecimal() or int(text) < 1:
        raise ConfigError(f"{LOG_GENERATIONS}={text}: must be a whole number of generations, at least 1")
    return int(text)


def _code_path() -> tuple[str, ...]:
    """Return the folders of sys.path outside the Python installation, such as the script's folder and PYTHONPATH.

    Workers and the forkserver append them to their sys.path.
    """
    installed = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    paths = (os.path.abspath(path) for path in sys.path if os.path.isabs(path) or working_directory())
    return tuple(
        p for p in paths if os.path.isdir(p) and not any(p == i or p.startswith(f"{i}{os.sep}") for i in installed)
    )


def prepare_log_folder(session: str, root: str, run_id: str) -> str:
    """Create the run's folder below `root`, and return its path. From now on, the files of Ray's user are trusted.

    On the driver's node, Ray may belong to another user than the driver.

    Raises `ConfigError` if another user may have planted the folder, or a link on the way to it. Other errors are left
    to the journal and the ranks, because the run may need no files on this node.
    """
    folder = os.path.join(root, run_id)
    shared_folders.trust(_rays_user(session))
    try:
        with contextlib.suppress(FileNotFoundError), shared_folders.own_folder(folder):
            return folder
        make_as_rays_user(session, folder, private=True)
        shared_folders.make_log_folder(folder)
    except shared_folders.UntrustedPathError as error:
        raise ConfigError(no_logs(root, error)) from None
    except OSError:
        pass
    return folder


def _rays_user(session: str) -> int:
    """Return the user whose Ray has this session folder.

    Ray lets all users rename that folder. Another owner therefore doesn't count if this user's raylet uses the folder.
    """
    owner = os.stat(session).st_uid
    if shared_folders.is_trusted(owner):
        return owner
    is_own_ray = any(raylet.is_own and raylet.session == session for raylet in raylets())
    return os.geteuid() if is_own_ray else owner
