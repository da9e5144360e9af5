"""A breakpoint in one rank, while the others wait: `set_trace(rank=)`."""

from __future__ import annotations

import sys

from raylaunch.context import get_context
from raylaunch.errors import ConfigError
from raylaunch.protocol.agent_socket import NOTICE
from raylaunch.protocol.request_client import wait_until

#: How long a rank waits for a debugger to attach, and how long the other ranks wait for its end, in seconds.
ATTACH_TIMEOUT = 600.0
DEBUG_TIMEOUT = 3600.0

_count = 0


def set_trace(rank: int = 0, *, timeout: float = ATTACH_TIMEOUT) -> None:
    """Stop one rank in a debugger. All ranks must call this at the same place: the others wait until it continues.

    In a launch, the driver's log shows how to attach. In eager mode, and outside a launch, pdb runs on the terminal.
    The others wait for an hour at most.

    Args:
        rank: the rank that stops.
        timeout: how long it waits for a debugger to attach before it continues, in seconds.

    Raises:
        ConfigError: there is no such rank, or the run has several ranks and was not started by an ElasticLauncher.
    """
    global _count  # noqa: PLW0603 - counts this process's calls, which are the same in all ranks
    from raylaunch.elastic import remote_pdb
    from raylaunch.elastic.current import current

    context = get_context()
    if not 0 <= rank < context.world_size:
        raise ConfigError(f"rank={rank!r}: must be one of the {context.world_size} ranks")
    _count += 1
    frame = sys._getframe(1)  # noqa: SLF001 - documented; as pdb.set_trace does
    if not context.generation:
        remote_pdb.on_the_terminal(frame)
        return
    own = current()
    if own is None:
        raise ConfigError("set_trace: only works in a run of several ranks if an ElasticLauncher has launched it")
    client = own.loop.client
    number = (context.generation << 32) + _count  # monotonic across generations
    if context.rank != rank:
        wait_until(lambda: bool(client.page.debugged >= number), DEBUG_TIMEOUT)
        return
    remote_pdb.on_a_remote_terminal(
        frame,
        name=f"rank {context.rank}",
        timeout=timeout,
        log=lambda text: client.send(NOTICE, text),
        on_continue=lambda: client.request(context.generation, debugged=number),
    )
