"""Finds out where the driver's variables have come from, and derives what the ranks inherit (ADR 54).

`system/inheritance.py` has the rule.
"""

from __future__ import annotations

import os
import sysconfig
from dataclasses import replace

import ray

from raylaunch._internal.core.driver.discovery import raylets
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.system.env import THREADS
from raylaunch._internal.core.system.inheritance import DriverEnvironment, DriverVariables, Inheritance
from raylaunch._internal.core.system.procfs import NICENESS, PARENT, ancestors, environ_of, initial_environ, stat_fields
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.options.user_env import NEVER_COPIED, matches
from raylaunch._internal.private_apis import ray_private, torch_private

#: A runtime_env with one of these keys has its own Python and PATH.
_KEYS_THAT_REPLACE_PYTHON = frozenset(
    {"pip", "uv", "conda", "container", "image_uri", "py_executable", "nsight", "_nsight"}
)
#: Ray 2.60 preloads this library in a raylet, but not in the raylet's workers.
_RAYS_ALLOCATOR = "/ray/core/libjemalloc.so"
_NICENESS = "RAY_worker_niceness"


def inheritances(driver: DriverEnvironment, options: Options, *, is_per_node: bool) -> tuple[Inheritance, Inheritance]:
    """Return what the ranks inherit on other machines, and on this machine. The driver must be connected to Ray.

    With `is_per_node`, each node has the environment of its own launcher.
    """
    variables = _trace_variables(dict(driver.variables), options)
    if is_per_node:
        variables = replace(variables, descends_from_node=True)
    runtime_env_keys = {*(options.runtime_env or {}), *ray.get_runtime_context().runtime_env}
    has_other_python = not _KEYS_THAT_REPLACE_PYTHON.isdisjoint(runtime_env_keys)
    roots = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib", "purelib", "platlib"))
    installed_path = frozenset(entry for entry in driver.path if f"{entry}{os.sep}".startswith(roots))

    def inheritance(*, is_local: bool) -> Inheritance:
        inherited = variables.inheritance(options.copy_env, is_local=is_local, has_other_python=has_other_python)
        defaults = {THREADS: str(options.threads_per_worker()), **inherited.defaults}
        return replace(inherited, defaults=defaults, path=driver.path, installed_path=installed_path)

    return inheritance(is_local=False), inheritance(is_local=True)


def priority_variables(driver: DriverEnvironment, options: Options) -> dict[str, str]:
    """Return the variables for a runtime_env with which the run's processes get the launcher's priority.

    Ray 2.60 gives its workers a nice value of 15, which only root could undo. The result is empty if the user has
    chosen a value for the node, the job or the run, because any runtime_env costs time at the launch.
    """
    variables = _trace_variables(dict(driver.variables), options)
    if _NICENESS in variables.node or _NICENESS in variables.passed_names:
        return {}
    # Ray adds the variable to the raylet's nice value. A driver in a task doesn't pass on the value of Ray's worker.
    increment = max(0, os.nice(0) - variables.node_niceness)
    return {_NICENESS: variables.current.get(_NICENESS, str(increment))}


def runtime_env_variables(config: WorkerConfig) -> dict[str, str]:
    """Return the variables that the runtime_envs of the job and of the run set."""
    job_env = ray.get_runtime_context().runtime_env
    run_env = config.ray_options.get("runtime_env", {})
    return {**job_env.get("env_vars", {}), **(run_env.get("env_vars") or {})}


def _trace_variables(current: dict[str, str], options: Options) -> DriverVariables:
    """Compare the driver's variables with the node's variables, the initial environment and the runtime_envs."""
    context = ray.get_runtime_context()
    earlier_names = set(initial_environ())
    node: dict[str, str] = {}
    node_niceness = 0
    descends_from_node = False
    for raylet in raylets():
        if raylet.is_own and raylet.node_id == context.get_node_id():
            # In a job or a task, Ray's worker has the node's variables, and those of its runtime_env.
            lineage = [os.getpid(), *ancestors()]
            raylet_pid = raylet.process.pid
            descends_from_node = raylet_pid in lineage[1:]
            origin = lineage[lineage.index(raylet_pid) - 1] if descends_from_node else raylet_pid
            node = environ_of(origin)
            fields = stat_fields(origin)
            node_niceness = int(fields[NICENESS]) if fields else 0
            # Ray 2.60 sets this variable for a job's supervisor and driver, but not for the job's other workers.
            if _NICENESS in node and _NICENESS not in environ_of(raylet_pid):
                workers_value = node.pop(_NICENESS)
                if current.get(_NICENESS) == workers_value:
                    del current[_NICENESS]
            if node.get("LD_PRELOAD", "").endswith(_RAYS_ALLOCATOR):
                del node["LD_PRELOAD"]
            is_started_by_driver = bool(fields) and int(fields[PARENT]) == os.getpid()
            if descends_from_node or is_started_by_driver:
                earlier_names.update(node)

    # The variables of a runtime_env win, unless the driver has received them too, and can therefore change them.
    passed_names = set((options.runtime_env or {}).get("env_vars") or {})
    for name, value in (context.runtime_env.get("env_vars") or {}).items():
        is_expanded_by_ray = "$" in value or (name == "PYTHONPATH" and value in node.get(name, ""))
        is_received = descends_from_node and name in node and (node[name] == value or is_expanded_by_ray)
        if not is_received or matches(name, NEVER_COPIED):
            passed_names.add(name)

    if THREADS in current and THREADS not in node and current[THREADS] == _threads_chosen_by_ray():
        del current[THREADS]
        earlier_names.discard(THREADS)
    for name in torch_private.default_cache_variables(current):  # Each rank finds the default of its own machine.
        del current[name]
        earlier_names.discard(name)
    return DriverVariables(
        current=current,
        node=node,
        earlier_names=earlier_names,
        passed_names=passed_names,
        descends_from_node=descends_from_node,
        node_niceness=node_niceness,
    )


def _threads_chosen_by_ray() -> str | None:
    """Return the OMP_NUM_THREADS that Ray 2.60 sets in this task, actor or job, or None in any other process."""
    is_worker = ray_private.in_worker()
    resources = ray.get_runtime_context().get_assigned_resources() if is_worker else ray_private.job_resources()
    return None if resources is None else str(max(1, int(resources.get("CPU", 1))))
