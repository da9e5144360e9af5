"""Converts the exceptions of failed Ray calls into `Ending` records. The agent and the driver use this module.

Ray raises the same exception type for many causes, so some causes must be recognized by their message. The patterns
here match Ray 2.60.

`ActorDiedError` only means that Ray considers the actor dead: its process may still be running. The error doesn't tell
how the process died, unless Ray itself killed it.
"""

from __future__ import annotations

import re
from dataclasses import replace

import ray.exceptions

from raylaunch._internal.core.node.worker import WorkerGoneError
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Ending, EndKind

#: Only this many characters at the start of an error message are searched for the cause.
_SEARCH_LENGTH = 2000
#: Ray lists "the OOM killer" as a possible cause of every death. Only these phrases indicate an actual OOM kill.
_OUT_OF_MEMORY = re.compile(r"NODE_OUT_OF_MEMORY|running low on memory|memory monitor")
_NODE_LOST = re.compile(r"because its node has died|node died|node is dead", re.IGNORECASE)
#: An `ActorDiedError` contains this phrase if the actor's class can't be loaded, or if its constructor has raised.
CONSTRUCTOR_ERROR = "creation task"


class RefusedError(Exception):
    """Ray refuses to start an agent on a node. A restart would not help."""


_WORKER_LOSS_ERRORS = (
    WorkerGoneError,
    ray.exceptions.RayActorError,
    ray.exceptions.WorkerCrashedError,
    ray.exceptions.TaskCancelledError,
    ray.exceptions.ObjectLostError,
    ray.exceptions.ActorPlacementGroupRemoved,
    ray.exceptions.ActorUnschedulableError,
)
#: The `Ending` of each worker on a node whose agent has died.
AGENT_LOST = Ending(EndKind.KILLED, message="the agent of its node is gone")
#: The runtime_env of `ray.init` also reaches the coordinator, unlike the runtime_env of a run.
INSTALLATION_ADVICE = "install the driver's version on every node, or ship it with `ray.init(runtime_env=...)`"
_AGENT_OUT_OF_MEMORY = (
    "Ray's memory monitor killed the node's agent with its snapshots. The monitor doesn't know a script's ranks, and"
    " kills actors instead, also those of other jobs. Use less memory, or start Ray with"
    " RAY_memory_monitor_refresh_ms=0, so that the kernel kills the largest process"
)
_NO_MODULE = re.compile(r"No module named '?([\w.]+)'?")


def ending_from(error: BaseException) -> Ending:
    """Return the `Ending` of a worker, given the exception from a call to the worker or to its agent."""
    text = str(error)[:_SEARCH_LENGTH]
    is_actor_error = isinstance(error, ray.exceptions.RayActorError)
    if isinstance(error, RefusedError):
        return Ending(EndKind.CANNOT_WORK, message=text, _cause=Cause.WRONG_SETUP)
    if isinstance(error, ray.exceptions.RuntimeEnvSetupError):
        message = f"the runtime_env can't be set up there: {_last_line(str(error))}"
        return Ending(EndKind.CANNOT_WORK, message=message, traceback=str(error), _cause=Cause.WRONG_SETUP)
    if isinstance(error, ray.exceptions.OutOfMemoryError) or (is_actor_error and _OUT_OF_MEMORY.search(text)):
        return Ending(EndKind.NODE_OUT_OF_MEMORY, message="Ray's memory monitor killed it")
    if isinstance(error, ray.exceptions.ActorDiedError) and CONSTRUCTOR_ERROR in text:
        return _ending_from_constructor_error(str(error))
    if (is_actor_error or isinstance(error, ray.exceptions.NodeDiedError)) and _NODE_LOST.search(text):
        return Ending(EndKind.NODE_LOST)
    if is_loss(error):
        return Ending(EndKind.KILLED)
    if isinstance(error, ray.exceptions.RayTaskError):
        cause = error.cause if isinstance(error.cause, BaseException) else error
        return replace(ending_of(cause), traceback=str(error))
    return ending_of(error)


def ending_of_agent(error: BaseException) -> Ending:
    """Return the `Ending` for all workers on a node, given the exception from a call to the node's agent."""
    ending = ending_from(error)
    if ending.kind is EndKind.NODE_OUT_OF_MEMORY:
        return replace(ending, message=_AGENT_OUT_OF_MEMORY)
    return AGENT_LOST if ending.kind is EndKind.KILLED else ending


def is_loss(error: BaseException) -> bool:
    """Return whether a call failed because the worker is gone, rather than because the called method raised."""
    return isinstance(error, _WORKER_LOSS_ERRORS)


def _ending_from_constructor_error(text: str) -> Ending:
    """Return the `Ending` for an exception in the constructor of an agent or a worker actor.

    A missing module is fatal. Other causes, such as a full disk, may be gone at the next attempt: the coordinator
    decides how often to retry.
    """
    missing_module = _NO_MODULE.search(text)
    if missing_module is not None:
        name = missing_module.group(1)
        message = f"the module {name!r} can't be imported there: {INSTALLATION_ADVICE}"
        return Ending(
            EndKind.CANNOT_WORK,
            error_type="ModuleNotFoundError",
            message=message,
            traceback=text,
            _cause=Cause.WRONG_SETUP,
        )
    return Ending(EndKind.CANNOT_WORK, message=f"it can't start there: {_last_line(text)}", traceback=text)


def _last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1].strip() if lines else "unknown"
