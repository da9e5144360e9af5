"""Finds out whether another version of raylaunch is the reason why an agent or the coordinator can't start.

An agent reports its node's versions when it starts a worker. But a version of raylaunch that differs much from the
driver's can't even construct the agent, so `nodes.py` and `coordinator_link.py` ask the node after such a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Any

import ray
import ray.exceptions

from raylaunch._internal.core.node.ray_errors import CONSTRUCTOR_ERROR, INSTALLATION_ADVICE
from raylaunch._internal.core.system.pinned_calls import on_node
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._version import __version__

#: How long a node may take to report its version, in seconds. The original error is shown after that time.
TIMEOUT = 10.0


async def blame_other_version(ending: Ending, node: str | None = None, runtime_env: Any = None) -> Ending:
    """Return the `Ending` of an actor, with the node's version of raylaunch if that version has prevented the start.

    The default node is the driver's node. `runtime_env` is the runtime_env of the actor.
    """
    has_constructor_failed = ending.kind is EndKind.CANNOT_WORK and CONSTRUCTOR_ERROR in ending.traceback
    if not has_constructor_failed or not ray.is_initialized():  # A task would initialize Ray again (Ray 2.60).
        return ending

    node = node or ray.get_runtime_context().get_node_id()
    # Ray pickles a lambda by value, so the node needs no module of the driver's version.
    task = on_node(node, lambda: __import__("raylaunch").__version__, max_retries=0, runtime_env=runtime_env)
    with contextlib.suppress(ray.exceptions.RayError, asyncio.TimeoutError):
        version = await asyncio.wait_for(task.remote(), TIMEOUT)
        if version != __version__:
            message = f"the node has raylaunch {version} where the driver has {__version__}: {INSTALLATION_ADVICE}"
            return replace(ending, error_type="", message=message, _cause=Cause.UNFIT_NODE)
    return ending
