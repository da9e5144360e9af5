"""Follows a recovery from the new group to its first step, and tells the user what it has cost. Decides nothing."""

from __future__ import annotations

from itertools import takewhile

from raylaunch.core.coordinator.state import CoordinatorState
from raylaunch.core.protocol import events as e
from raylaunch.core.protocol.commands import Level, Log
from raylaunch.core.protocol.costs import describe_parts, duration


def end_at_step(state: CoordinatorState, generation: int, at: float) -> None:
    """End the recovery that has waited for this generation's first step, if there is one."""
    state.run.progress.record_first_step()
    recovered = state.run.incidents.record_first_step(generation, at)
    if recovered is not None and generation == state.generation.number:
        one = state.run.recovery(recovered, state.now)
        parts = describe_parts(one.reforming_seconds, one.setup_seconds)
        text = f"training again {duration(one.seconds)} after the failure ({parts})"
        before = [other for other in state.run.incidents.recoveries if other.failed_at < recovered.failed_at]
        if chain := list(takewhile(lambda other: not other.stepped_in, reversed(before))):
            text += f", and {duration(at - chain[-1].failed_at)} after the first of {len(chain) + 1} failures in a row"
        _warn(state, text)


def is_setting_up(state: CoordinatorState) -> bool:
    """Return whether the live generation is still before its first step, in a program that is known to make steps."""
    return state.run.progress.makes_steps and state.generation.first_step_at is None


def log_setup(state: CoordinatorState) -> None:
    """Periodically log that a restarted program hasn't made a step yet."""
    generation = state.generation
    if not is_setting_up(state) or generation.formed_at is None:
        return
    if generation.reminder.fire(state.now):
        seconds = duration(state.now - generation.formed_at)
        _warn(state, f"waiting for the first step of generation {generation.number}: the program started {seconds} ago")
    state.output.wake_at(generation.reminder.due_at)


def earlier_ranks_remain(state: CoordinatorState, event: e.EarlierRanksRemain) -> None:
    """Log, once for each generation, that it waits for ranks that outlive SIGTERM."""
    if not state.is_current(event.generation) or not state.generation.first_warning("earlier ranks"):
        return state.output.ignore("another node has reported it, or the generation has ended")
    return state.log(
        f"generation {event.generation} waits for earlier ranks that haven't ended after SIGTERM (on {event.host}: pid"
        f" {', '.join(map(str, event.pids))}); they get SIGKILL in {duration(event.seconds)}. To wait less, set"
        " --shutdown-timeout",
        Level.WARNING,
    )


def warn_if_begun_again(state: CoordinatorState) -> None:
    """Warn if a restarted program has begun at step 0.

    A program without `State` may never resume, so it gets one warning in a run. With `State`, each loss is reported.
    """
    steps = state.run.progress.steps
    report, lost = steps.report, steps.highest_before
    if report is None or report.loaded is None or report.loaded > 0 or lost <= 0 or not steps.known:
        return
    if report.saved is not None and lost == 1:  # State may have loaded its snapshot of step 0
        return
    # Some programs make one step to create the optimizer's state, and then load it.
    if report.step < 2:
        return
    warned_in = state.run.progress.begun_again_in
    if warned_in == report.generation or (warned_in and report.saved is None):
        return
    state.run.progress.record_begun_again(report.generation)
    who = "its optimizer" if report.source is e.StepSource.OPTIMIZER else "it"
    advice = (
        "To resume, save checkpoints with the optimizer's state, and load the newest at the start. If a script"
        " takes it as an argument, pass for example '--resume={latest:out/checkpoint-*}'"
        if report.saved is None
        else "Its State found no snapshot and no checkpoint: give it a path, and a save_every that is shorter than the"
        " time between failures"
    )
    state.log(
        f"{lost} step{'s were' if lost > 1 else ' was'} lost: in generation {report.generation}, {who} began at step 0"
        f" again. {advice}",
        Level.WARNING,
    )


def _warn(state: CoordinatorState, text: str) -> None:
    """Log a message that the run's status doesn't need: it has the state and the costs."""
    state.output.explain(text)
    state.output.add(Log(text=text, level=Level.WARNING))
