"""Asks the ranks to save a checkpoint and exit, so that a planned change or a stop loses no steps.

`request_exit` sends the ranks a *notice*. What happens next depends on the program:

- A program that calls `Context.between_steps` finds the notice there. All ranks save after the same step, and return.
  A planned change sets no timeout for this, because a step or a checkpoint may take minutes.
- For any other program, the agents report that the notice was ignored. If the reason is a drain or a stop, the ranks
  then receive SIGTERM, on which many frameworks save a checkpoint. If the stop was caused by a signal to the driver,
  the ranks receive that signal instead. If the reason is growth, the ranks are killed immediately.

Rank 0 may save after the other ranks have returned. So `poll_exit` postpones the ranks' deadline while a save is to be
expected, for a stop and for a planned change alike.

A notice can also ask the ranks to save a checkpoint and keep training.

State itself reports a checkpoint that fails with an error. This module reports the saves that the ranks couldn't
finish. `stopping.py` has the decisions that concern only a stop.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator import root_cause
from raylaunch._internal.core.coordinator.cluster_state import BUSY_STATES, WorkerState
from raylaunch._internal.core.coordinator.generation import Deadline
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level, Notify, StopWorkers
from raylaunch._internal.core.protocol.events import StopSource
from raylaunch._internal.failures.signals import SIGTERM

#: How long the remaining ranks may take to exit after the first rank has exited, unless they may still be saving.
EXIT_SECONDS = 10.0
#: How often a run says that it waits for a save, in seconds. The driver gives up on a coordinator that stays silent.
SAVE_REMINDER_INTERVAL = 15.0


def send_notice(state: CoordinatorState, reason: str, *, then_exit: bool, seconds: float | None = None) -> None:
    """Ask all running ranks to save a checkpoint. `seconds` is the time that they have left, if it is known."""
    worker_ids = _running_worker_ids(state)
    if worker_ids:
        saved = state.run.progress.steps.saved()
        state.generation.record_requested_save(reason, checkpoint_step=None if saved is None else saved.checkpoint_step)
        state.output.add(
            Notify(
                workers=worker_ids,
                generation=state.generation.number,
                number=state.next_notice_number(),
                reason=reason,
                leaves=then_exit,
                stops_run=state.phase is Phase.STOPPING,
                is_terminating=state.run.stop is not None and StopSource.SIGNAL in state.run.stop.sources,
                seconds=seconds,
            )
        )


def deliver_save_request(state: CoordinatorState) -> None:
    """Send the run's `SaveRequest` to the ranks, unless it has expired or the ranks were already asked to exit."""
    request = state.run.save_request
    if request is None or state.generation.exit_request is not None:
        return
    if state.now < request.expires_at:
        request.record_delivery(state.now)
        send_notice(state, request.reason, then_exit=False)


def request_exit(state: CoordinatorState, reason: str, *, signal_first: bool, seconds: float | None = None) -> None:
    """Ask all ranks to save a checkpoint and exit.

    Args:
        state: The coordinator's state.
        reason: The reason that the ranks see in the notice.
        signal_first: Whether ranks that ignore the notice receive a signal and a grace period before they are killed.
        seconds: The time that the ranks have left, if it is known. The grace period defaults to `timeouts.shutdown`.
    """
    grace_seconds = 0.0
    if signal_first:
        grace_seconds = seconds or state.spec.timeouts.shutdown
    state.generation.record_exit_request(reason, grace_seconds=grace_seconds)
    send_notice(state, reason, then_exit=True, seconds=seconds)


def handle_ignored_request(state: CoordinatorState) -> None:
    """Terminate the ranks of a program that has ignored the request to exit."""
    request = state.generation.exit_request
    assert request is not None
    if state.run.progress.steps.saved() is not None:
        # This program uses State, whose loop checks for notices. The ranks just haven't reached that loop since their
        # restart. The loop will find the notice, and write the snapshot to storage. A signal would lose that snapshot.
        return
    if request.deadline is not None:
        return

    state.generation.is_broken = True
    request.deadline = Deadline.after(state.now, exit_seconds=request.grace_seconds)
    if request.grace_seconds:
        signal = SIGTERM if state.run.stop is None else state.run.stop.signal
        state.output.add(StopWorkers(workers=_running_worker_ids(state), seconds=request.grace_seconds, signal=signal))


def poll_exit(state: CoordinatorState, deadline: Deadline, *, advice: str = "") -> bool:
    """Return whether all ranks have exited or their deadline has passed. If not, request a `Tick`.

    The deadline is postponed while a save is to be expected. After that, the ranks have the usual time to exit.
    """
    if not busy_ranks(state):
        return True

    awaited = _awaited_save(state)
    if awaited is None:
        deadline.at = min(deadline.at, state.now + deadline.exit_seconds)
    else:
        deadline.at = deadline.latest
        if deadline.reminder_at <= state.now:
            deadline.reminder_at = state.now + SAVE_REMINDER_INTERVAL
            state.log(f"waiting for {awaited}{advice}", Level.WARNING)
        state.output.wake_at(deadline.reminder_at)

    return state.poll_time(deadline.at)


def busy_ranks(state: CoordinatorState) -> list[int]:
    return [worker.rank for worker in state.members() if worker.state in BUSY_STATES and worker.rank is not None]


def _awaited_save(state: CoordinatorState) -> str | None:
    """Describe what the run waits for, or return None if waiting wouldn't save anything."""
    generation = state.generation
    if generation.is_broken or generation.is_hung:
        return None
    if any(generation.can_save.get(worker.id) for worker in state.members() if worker.state in BUSY_STATES):
        return "the ranks to finish their current work and write a checkpoint"

    # The ranks of a restarted program don't know yet that their State has a snapshot to write to storage.
    steps = state.run.progress.steps
    saved = steps.saved()
    is_setting_up = steps.latest is not None and steps.latest.generation < generation.number and not generation.can_save
    has_unwritten_snapshot = saved is not None and saved.steps_at_risk < saved.steps_since_checkpoint
    if is_setting_up and has_unwritten_snapshot and state.run.state_history.interrupted_path:
        return "the restarted ranks to finish their set-up and write a checkpoint"
    return None


def log_interrupted_save(state: CoordinatorState) -> None:
    """Tell the user if the live generation fails before its State has written a checkpoint that a notice requested."""
    request = state.generation.requested_save
    saved = state.run.progress.steps.saved()
    if request is None or saved is None or not saved.steps_since_checkpoint:
        return
    # After a request to exit, the ranks take no further steps, so only a checkpoint of their last step fulfills it.
    if state.generation.exit_request is not None or saved.checkpoint_step == request.earlier_checkpoint_step:
        state.log(
            f"the ranks failed before they had written the requested checkpoint ({request.reason}). Unless a snapshot"
            f" has survived, training continues from {describe_checkpoint(saved.checkpoint_step)}",
            Level.WARNING,
        )


def log_late_ranks(state: CoordinatorState) -> None:
    """Tell the user if a planned change kills ranks that had been given time to save."""
    request = state.generation.exit_request
    assert request is not None
    ranks = busy_ranks(state)
    had_time_to_save = request.grace_seconds > 0 or state.run.progress.exits_on_notice
    # State's ranks exit only when all of them have saved.
    uses_state = state.run.progress.steps.saved() is not None
    if ranks and had_time_to_save and not uses_state:
        state.log(
            f"{root_cause.format_ranks(ranks)} did not exit in time, and will be killed. If saving wasn't finished,"
            " training continues from the program's previous checkpoint",
            Level.WARNING,
        )


def describe_checkpoint(step: int | None) -> str:
    return "step 0" if step is None else f"the checkpoint of step {step}"


def record_rank_exit(state: CoordinatorState) -> None:
    """Record that a rank has exited on request, which starts the deadline for the other ranks."""
    request = state.generation.exit_request
    if request is None:  # The request was cancelled, but the ranks had already received its notice.
        request = state.generation.record_exit_request("the ranks have exited", grace_seconds=0.0)
    if request.deadline is None:
        save_seconds = state.spec.stop_limits.save_seconds
        request.deadline = Deadline.after(state.now, exit_seconds=EXIT_SECONDS, save_seconds=save_seconds)
        request.deadline.reminder_at = state.now + EXIT_SECONDS  # The ranks usually exit together.


def _running_worker_ids(state: CoordinatorState) -> tuple[int, ...]:
    return tuple(worker.id for worker in state.members() if worker.state is WorkerState.RUNNING)
