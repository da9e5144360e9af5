"""Graceful exit of a running generation before a planned change, without losing steps.

The ranks receive a notice. Programs that poll for notices (`Context.between_steps`) save a checkpoint and return, all
after the same step. There is no timeout, because a step or a checkpoint may take minutes. Other programs get SIGTERM
before a drain or a stop, on which many frameworks save a checkpoint. If a signal has stopped the launcher, they
get that one instead. Before growth they are killed.
"""

from __future__ import annotations

from raylaunch.core.coordinator.cluster_state import Worker, WorkerState
from raylaunch.core.coordinator.state import CoordinatorState
from raylaunch.core.protocol.commands import Level, Notify, StopWorkers

#: The grace period of the other ranks after the first one has left. All have saved by then.
LEAVE_SECONDS = 10.0


def announce(state: CoordinatorState, reason: str, *, leaves: bool, seconds: float | None = None) -> None:
    """Send a notice to all running ranks."""
    running = _running(state)
    if running:
        state.output.add(
            Notify(
                workers=running,
                generation=state.generation.number,
                number=state.next_notice(),
                reason=reason,
                leaves=leaves,
                seconds=seconds,
            )
        )


def deliver_save_request(state: CoordinatorState) -> None:
    """Deliver the run's save request, unless it has expired or the ranks are about to leave."""
    request = state.run.save_request
    if request is not None and state.generation.leaving is None and request.deliver(state.now):
        announce(state, request.reason, leaves=False)


def begin(state: CoordinatorState, reason: str, *, graceful: bool, seconds: float | None = None) -> None:
    """Ask all ranks to leave.

    If they ignore notices and `graceful` is set, they get SIGTERM with a grace period of `seconds` or `timeouts.stop`.
    """
    state.generation.begin_leaving(reason, (seconds or state.spec.timeouts.stop) if graceful else 0.0)
    announce(state, reason, leaves=True, seconds=seconds)


def ignored(state: CoordinatorState) -> None:
    """Terminate the ranks of a program that ignores notices."""
    leaving = state.generation.leaving
    assert leaving is not None
    if state.run.progress.steps.saved() is not None:
        # The program has a State, so it is only still setting up after a restart. It finds the notice in its loop, and
        # then writes the snapshot to storage. A signal would lose that snapshot.
        return
    if leaving.deadline is None:
        leaving.deadline = state.now + leaving.grace
        if leaving.grace:
            state.output.add(StopWorkers(workers=_running(state), seconds=leaving.grace, signal=state.run.stop_signal))


def warn_about_unsaved_steps(state: CoordinatorState) -> None:
    """Tell the user if a stop between two generations loses steps that a State has only in memory."""
    saved = state.run.progress.steps.saved()
    if saved is None or saved.snapshot_step is None or saved.snapshot_step <= (saved.checkpoint_step or 0):
        return
    state.log(
        f"no ranks are running that could write the snapshot of step {saved.snapshot_step} to storage, so the next run"
        f" continues from step {saved.checkpoint_step or 0}",
        Level.WARNING,
    )


def joined_late(state: CoordinatorState, worker: Worker) -> None:
    """Stop a rank that has joined after the stop began: with a notice, or a signal if the program ignores notices."""
    seconds = max(0.0, state.run.stop_deadline - state.now)
    leaving = state.generation.leaving
    if leaving is not None and leaving.deadline is None:
        announce(state, leaving.reason, leaves=True, seconds=seconds)
    else:
        state.output.add(StopWorkers(workers=(worker.id,), seconds=seconds, signal=state.run.stop_signal))


def left(state: CoordinatorState) -> None:
    """Record that a rank has left. All ranks have saved by then, so the others get only `LEAVE_SECONDS`."""
    leaving = state.generation.leaving or state.generation.begin_leaving("the ranks have left", 0.0)
    leaving.deadline = leaving.deadline or state.now + LEAVE_SECONDS


def have_left(state: CoordinatorState) -> bool:
    """Return whether all ranks have left, or their grace period has expired."""
    leaving = state.generation.leaving
    assert leaving is not None
    if leaving.deadline is None:  # no rank has left yet; any that returned has finished training
        return False
    if all(worker.state not in (WorkerState.JOINING, WorkerState.RUNNING) for worker in state.members()):
        return True
    if state.now < leaving.deadline:
        state.output.wake_at(leaving.deadline)
    return state.now >= leaving.deadline


def _running(state: CoordinatorState) -> tuple[int, ...]:
    return tuple(worker.id for worker in state.members() if worker.state is WorkerState.RUNNING)
