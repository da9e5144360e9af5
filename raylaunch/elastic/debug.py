"""A breakpoint in one rank, while the others wait: `set_trace(rank=)`."""

from __future__ import annotations

import sys
import threading

from raylaunch.context import get_context
from raylaunch.errors import ConfigError
from raylaunch.protocol.board import DEBUGGED, DEBUGGER

#: How long a rank waits for a debugger to attach, and how long the other ranks wait for its end, in seconds.
ATTACH_SECONDS = 600.0
DEBUG_SECONDS = 3600.0

_count = 0


def set_trace(rank: int = 0, *, timeout: float = ATTACH_SECONDS) -> None:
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
    if own is None:  # without a board, the other ranks can't wait for the end
        raise ConfigError("set_trace: only works in a run of several ranks if an ElasticLauncher has launched it")
    board = own.loop.board
    number = (context.generation << 32) + _count  # it rises, also from one generation to the next
    if context.rank != rank:
        board.wait(lambda: bool(board.get(DEBUGGED) >= number), DEBUG_SECONDS)
        return
    ended = threading.Event()

    def end() -> None:
        if not ended.is_set():
            ended.set()
            board.put(DEBUGGED, number)

    remote_pdb.on_a_remote_terminal(
        frame,
        name=f"rank {context.rank}",
        timeout=timeout,
        tell=lambda text: board.put(DEBUGGER, text),
        end=end,
    )
