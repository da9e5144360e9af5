"""Keeps the user informed between a restart and the first step after it.

A recovery isn't over when the new process group has formed, because the program still has to build its model and load
its checkpoint. The handlers and transition functions call this module to log how long that takes, and to warn if the
program hasn't resumed from a checkpoint. Nothing here affects the coordinator's decisions.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator.root_cause import RecoveryRecord
from raylaunch._internal.core.coordinator.state import CoordinatorState
from raylaunch._internal.core.protocol.commands import Level, Log
from raylaunch._internal.core.protocol.events import EarlierRanksRemain, StepReached, StepSource
from raylaunch._internal.text import describe_recovery_parts, duration, plural


def record_first_step(state: CoordinatorState, generation: int, at: float) -> None:
    """Record a generation's first step. If the step completes a recovery, log how long the recovery took."""
    state.run.progress.record_first_step()
    record = state.run.incidents.record_first_step(generation, at)
    if record is None or generation != state.generation.number:
        return

    recovery = state.run.recovery(record, state.now)
    breakdown = describe_recovery_parts(recovery.reforming_seconds, recovery.setup_seconds)
    message = f"training again {duration(recovery.total_seconds)} after the failure ({breakdown})"
    interrupted_records = _interrupted_recoveries_before(state, record)
    if interrupted_records:
        total_seconds = at - interrupted_records[-1].failed_at
        failure_count = len(interrupted_records) + 1
        message += f", and {duration(total_seconds)} after the first of {failure_count} failures in a row"
    _log_without_status(state, message)


def _interrupted_recoveries_before(state: CoordinatorState, latest_record: RecoveryRecord) -> list[RecoveryRecord]:
    """Return the recoveries that directly precede the given recovery and never reached a step, newest first."""
    records = []
    for record in reversed(state.run.incidents.recoveries):
        if record.failed_at >= latest_record.failed_at:
            continue
        if record.first_step_generation is not None:
            break
        records.append(record)
    return records


def is_setting_up(state: CoordinatorState) -> bool:
    """Return whether an earlier generation has made steps, but the latest generation hasn't made a step yet."""
    return state.run.progress.makes_steps and state.generation.first_step_at is None


def log_setup(state: CoordinatorState) -> None:
    """Periodically log that a restarted program hasn't made a step yet."""
    generation = state.generation
    if not is_setting_up(state) or generation.formed_at is None:
        return
    if generation.reminder.fire(state.now):
        elapsed = duration(state.now - generation.formed_at)
        message = f"waiting for the first step of generation {generation.number}: the program started {elapsed} ago"
        _log_without_status(state, message)
    state.output.wake_at(generation.reminder.due_at)


def earlier_ranks_remain(state: CoordinatorState, event: EarlierRanksRemain) -> None:
    """Log, once per generation, that the new ranks are waiting for earlier ranks that have survived SIGTERM."""
    if not state.is_current(event.generation) or not state.generation.first_warning("earlier ranks"):
        state.output.ignore("another node has reported the wait, or the generation has ended")
        return
    pids = ", ".join(map(str, event.pids))
    state.log(
        f"generation {event.generation} waits for earlier ranks to exit after SIGTERM (on {event.host}: pid {pids});"
        f" SIGKILL in {duration(event.seconds)}. To wait less, set --shutdown-timeout",
        Level.WARNING,
    )


def warn_if_started_over(state: CoordinatorState) -> None:
    """Warn if a restarted program has begun at step 0 instead of resuming.

    A program without `State` may not be written to resume at all, so it gets only one warning per run. A program with
    `State` gets a warning for every generation that starts over.
    """
    progress = state.run.progress
    event = progress.steps.latest
    lost_steps = progress.steps.earlier_highest
    if event is None or not progress.steps.known or not _has_started_over(event, lost_steps):
        return

    uses_state = event.saved is not None
    if progress.started_over_in == event.generation:
        return
    if progress.started_over_in is not None and not uses_state:
        return
    progress.record_start_over(event.generation)

    if uses_state:
        advice = (
            "Its State found no snapshot and no checkpoint: give it a path, and a save_interval_seconds shorter than"
            " the time between failures"
        )
    else:
        advice = (
            "To resume, save checkpoints with the optimizer's state, and load the newest at the start. If a script"
            " takes it as an argument, pass for example '--resume={latest:out/checkpoint-*}'"
        )
    loss = f"{plural(lost_steps, 'step was', 'steps were')} lost"
    subject = "the program's optimizer" if event.source is StepSource.OPTIMIZER else "the program"
    state.log(f"{loss}: in generation {event.generation}, {subject} began at step 0 again. {advice}", Level.WARNING)


def _has_started_over(event: StepReached, earlier_steps: int) -> bool:
    """Return whether an event shows that its generation has discarded the steps of the earlier generations."""
    began_at_zero = event.loaded is not None and event.loaded <= 0
    if not began_at_zero or earlier_steps <= 0:
        return False
    if event.saved is not None and earlier_steps == 1:  # State may have loaded its snapshot of step 0.
        return False
    # Some programs make one step to create the optimizer's state, and only then load their checkpoint.
    return event.step >= 2


def _log_without_status(state: CoordinatorState, text: str) -> None:
    """Log a warning without adding it to the run's status, which shows the same information in its own fields."""
    state.output.explain(text)
    state.output.add(Log(text=text, level=Level.WARNING))
