"""Converts Ray's exceptions into `Ending`s. All of this applies to Ray 2.60.

`ActorDiedError` means that Ray has given up the actor, but its process may still run. It doesn't include how a process
ended, unless Ray killed it itself.
"""

from __future__ import annotations

import re
from dataclasses import replace

import ray.exceptions as rx

from raylaunch.core.node.worker import WorkerGoneError
from raylaunch.errors import Ending, EndKind, ending_of

# Ray's text for any death lists "the OOM killer" among common causes. Only these words mean an actual kill.
_OUT_OF_MEMORY = re.compile(r"NODE_OUT_OF_MEMORY|running low on memory|memory monitor")
_NODE_LOST = re.compile(r"because its node has died|node died|node is dead", re.IGNORECASE)


class RefusedError(Exception):
    """Ray refuses to start an agent on a node. A restart would not help."""


_GONE = (
    WorkerGoneError,
    rx.RayActorError,
    rx.WorkerCrashedError,
    rx.TaskCancelledError,
    rx.ObjectLostError,
    rx.ActorPlacementGroupRemoved,
    rx.ActorUnschedulableError,
)
#: How a node's workers ended when their agent has died.
AGENT_LOST = Ending(EndKind.KILLED, message="the agent of its node is gone")
_NO_MODULE = re.compile(r"No module named '?([\w.]+)'?")


def ending_from(error: BaseException) -> Ending:
    """Return how a worker ended, from the exception of a call to it, its actor or its agent."""
    text = _first_lines(error)
    if isinstance(error, RefusedError):
        return Ending(EndKind.CANNOT_WORK, message=text, fatal=True)
    if isinstance(error, rx.RuntimeEnvSetupError):
        message = f"the runtime_env can't be set up there: {_last_line(str(error))}"
        return Ending(EndKind.CANNOT_WORK, message=message, traceback=str(error), fatal=True)
    if isinstance(error, rx.OutOfMemoryError) or (isinstance(error, rx.RayActorError) and _OUT_OF_MEMORY.search(text)):
        return Ending(EndKind.OUT_OF_MEMORY, message="Ray's memory monitor ended it")
    if isinstance(error, rx.ActorDiedError) and "creation task" in text:
        return _creation_failed(str(error))
    if isinstance(error, (rx.NodeDiedError, rx.RayActorError)) and _NODE_LOST.search(text):
        return Ending(EndKind.NODE_LOST)
    if is_loss(error):
        return Ending(EndKind.KILLED)
    if isinstance(error, rx.RayTaskError):
        cause = error.cause if isinstance(error.cause, BaseException) else error
        return replace(ending_of(cause), traceback=str(error))
    return ending_of(error)


def ending_of_agent(error: BaseException) -> Ending:
    """Return how a node's workers ended, from the exception of a call to their agent."""
    ending = ending_from(error)
    return AGENT_LOST if ending.kind is EndKind.KILLED else ending


def is_loss(error: BaseException) -> bool:
    """Whether a call failed because the worker has ended, and not because of an error in the call."""
    return isinstance(error, _GONE)


def _creation_failed(text: str) -> Ending:
    """Return the `Ending` for an exception in the constructor of an agent or a worker actor.

    A missing module is fatal. Other causes, such as a full disk, may be gone at the next attempt: the coordinator
    decides how often to retry.
    """
    missing = _NO_MODULE.search(text)
    if missing is not None:
        name = missing.group(1)
        message = f"the module {name!r} can't be imported there: install it on every node"
        return Ending(
            EndKind.CANNOT_WORK, error_type="ModuleNotFoundError", message=message, traceback=text, fatal=True
        )
    return Ending(EndKind.CANNOT_WORK, message=f"it can't start there: {_last_line(text)}", traceback=text)


def _last_line(text: str) -> str:
    return next((line.strip() for line in reversed(text.splitlines()) if line.strip()), "unknown")


def _first_lines(error: BaseException) -> str:
    return str(error)[:2000]
