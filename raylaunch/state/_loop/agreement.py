"""Refuses a save, a pause or a `break` that only some ranks make, or that the ranks make at different steps."""

from __future__ import annotations

from typing import NoReturn

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._loop.status import LoopPhase, LoopStatus
from raylaunch.state._run.messages import announce_long_wait
from raylaunch.state._run.peers import PeerGroup


def require_same_step(action: str, *, status: LoopStatus, peers: PeerGroup, timeout: float) -> None:
    """Raise `StateError` unless the other ranks take the same action at this step.

    The ranks form a ring, and each rank waits only for its neighbors. Without this check, a rank that saves on its
    own would hang in a collective. `action` is used in the message.
    """
    if not peers.is_usable():
        raise StateError("the process group was destroyed before the State was saved. Destroy it after close()")

    step = status.position.step
    try:
        with announce_long_wait(action, rank=peers.rank):
            other_step = peers.exchange_step(step, timeout)
    except TimeoutError:
        problem = (
            f"another rank hasn't done so within {timeout:g} s. If the other rank is only busy, call dist.barrier()"
            " first, or pass a longer timeout to close or save"
        )
    except RuntimeError as error:
        if status.phase is not LoopPhase.COMPLETE:
            raise
        # The cause marks this error as collateral, so the run still recovers if the other rank has died.
        raise StateError(f"all ranks must {action} together, but another rank has left: {error!r}") from error
    else:
        if other_step == step:
            return
        problem = f"another rank does so at step {other_step}"
    refuse_lone_call(action, rank=peers.rank, step=step, problem=problem)


def refuse_lone_call(action: str, *, rank: int, step: int, problem: str) -> NoReturn:
    raise StateError(
        f"rank {rank} wants to {action} at step {step}, but {problem}. All ranks must do that together: remove any"
        " `if rank == 0`, and base the decision on a value that is all-reduced or broadcast"
    )
