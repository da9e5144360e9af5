"""Begins and ends the stop of a run. `Stop` in `run.py` has the state of the stop.

1. The first request asks the live ranks to save a checkpoint and exit, as a planned change does (`graceful_exit.py`).
   The run enters `Phase.STOPPING`. A run without ranks ends at once.
2. The run ends when all ranks have exited, or at a deadline. The deadline is long while a save is to be expected, and
   short otherwise, because with NCCL a rank that won't save is often stuck in a collective. See `StopLimits`.
3. A request that insists ends the wait, and kills the ranks. See `_insists`.
"""

from __future__ import annotations

from raylaunch._internal.core.coordinator import root_cause
from raylaunch._internal.core.coordinator.cluster_state import Worker
from raylaunch._internal.core.coordinator.decisions import failures, graceful_exit
from raylaunch._internal.core.coordinator.generation import Deadline
from raylaunch._internal.core.coordinator.run import Stop
from raylaunch._internal.core.coordinator.state import CoordinatorState, Phase
from raylaunch._internal.core.protocol.commands import Level, Outcome, StopWorkers
from raylaunch._internal.core.protocol.events import StopRequested, StopSource

#: The agents need a moment to report that their ranks can save. A short `timeouts.shutdown` must not expire before.
ANSWER_SECONDS = 5.0
#: The sources that interrupt the driver's wait for the run.
_INTERRUPTS = frozenset({StopSource.CTRL_C, StopSource.SIGNAL, StopSource.EXCEPTION})
_QUIT_ADVICE = ". To quit without saving, press Ctrl-C or run `raylaunch stop --now`"
#: A Ray job has no terminal.
_QUIT_ADVICE_IN_JOB = ". To quit without saving, run `raylaunch stop --now`"


def stop_requested(state: CoordinatorState, event: StopRequested) -> None:
    """Begin to stop the run, or decide whether a further request cuts the stop short."""
    stop = state.run.stop
    if stop is None:
        limits = state.spec.stop_limits
        exit_seconds = limits.exit_seconds
        latest_step = state.run.progress.steps.latest
        if latest_step is not None and latest_step.answers_notices:
            exit_seconds = max(exit_seconds, min(ANSWER_SECONDS, limits.longest_stop_seconds))
        deadline = Deadline.after(state.now, exit_seconds=exit_seconds, save_seconds=limits.longest_stop_seconds)
        reason = "`ray job stop` or another signal" if is_job_stop(state, event.source) else event.reason
        stop = Stop(reason=reason, signal=event.signal, deadline=deadline)
        state.run.stop = stop
    stop.kills_at_once |= _insists(event.source, earlier_sources=stop.sources)
    stop.sources.add(event.source)

    if state.phase is Phase.SETTLING:
        assert state.run.incidents.newest is not None
        state.run.incidents.newest.close_window(state.now)
    elif stop.kills_at_once or state.phase is Phase.RENDEZVOUS:
        _finish(state, event.reason if stop.kills_at_once else stop.reason)
    elif state.phase is not Phase.STOPPING:
        _ask_ranks_to_exit(state, event.source, stop.reason)


def is_job_stop(state: CoordinatorState, source: StopSource) -> bool:
    """Return whether a request is a signal to the driver of a Ray job, which is how `ray job stop` arrives."""
    return source in (StopSource.CTRL_C, StopSource.SIGNAL) and state.spec.stop_limits.job_seconds is not None


def _insists(source: StopSource, *, earlier_sources: set[StopSource]) -> bool:
    """Return whether a request kills the ranks, even during their save.

    A first SIGTERM never does, because it usually comes from a scheduler whose grace period the ranks need.
    """
    if source is StopSource.CTRL_C:
        return bool(earlier_sources)
    if source is StopSource.SIGNAL:
        return not _INTERRUPTS.isdisjoint(earlier_sources)
    return source is StopSource.COMMAND_NOW


def _ask_ranks_to_exit(state: CoordinatorState, source: StopSource, cause: str) -> None:
    if state.phase is Phase.FORMING:
        failures.collect_early_results(state)
    state.enter(Phase.STOPPING)
    failures.kill_spares(state)

    # Ray enforces the limit of `ray job stop` itself. A shorter deadline here would only harm a stop by `kill`.
    limits = state.spec.stop_limits
    seconds_left = limits.longest_stop_seconds
    limit = f"{limits.exit_seconds:g} s to exit"
    if is_job_stop(state, source):
        assert limits.job_seconds is not None
        seconds_left = limits.job_seconds
        limit = f"{seconds_left:g} s to exit after `ray job stop` (RAY_JOB_STOP_WAIT_TIME_S)"
    elif seconds_left > limits.exit_seconds:
        limit += f", or {seconds_left:g} s if they save with State or between_steps"
    state.log(f"stopping: {cause}; the workers have {limit}", Level.WARNING)

    # Ranks that are already exiting must not receive a second SIGTERM while they save.
    if not state.generation.exiting:
        reason = f"the run is stopped: {cause}"
        state.generation.record_exit_request(reason, grace_seconds=limits.exit_seconds)
        graceful_exit.send_notice(state, reason, then_exit=True, seconds=seconds_left)


def stop_late_rank(state: CoordinatorState, worker: Worker) -> None:
    """Stop a rank that missed the notice because it joined the process group after the stop began.

    The notice is repeated, unless the other ranks are already exiting. In that case, the rank receives a signal.
    """
    stop = state.run.stop
    assert stop is not None
    seconds_left = max(0.0, stop.deadline.at - state.now)
    request = state.generation.exit_request
    if request is not None and request.deadline is None:
        graceful_exit.send_notice(state, request.reason, then_exit=True, seconds=seconds_left)
    else:
        state.output.add(StopWorkers(workers=(worker.id,), seconds=seconds_left, signal=stop.signal))


def wait_for_ranks(state: CoordinatorState) -> None:
    """Finish the run when all ranks have exited, or at their deadline. This is the transition of `Phase.STOPPING`."""
    stop = state.run.stop
    assert stop is not None
    is_in_job = state.spec.stop_limits.job_seconds is not None
    if not graceful_exit.poll_exit(state, stop.deadline, advice=_QUIT_ADVICE_IN_JOB if is_in_job else _QUIT_ADVICE):
        return

    if late_ranks := graceful_exit.busy_ranks(state):
        limits = state.spec.stop_limits
        seconds = limits.exit_seconds if state.now < stop.deadline.latest else limits.longest_stop_seconds
        name = "save" if seconds > limits.exit_seconds else "shutdown"
        limit = f"timeouts.{name}={seconds:g} s (in `raylaunch run`: --{name}-timeout)"
        if seconds == limits.job_seconds:
            limit = f"RAY_JOB_STOP_WAIT_TIME_S={limits.job_seconds} s"
        state.log(
            f"{root_cause.format_ranks(late_ranks)} did not exit within {limit}, and will be killed. If saving takes"
            " longer, increase this timeout",
            Level.WARNING,
        )
    _finish(state, stop.reason)


def _finish(state: CoordinatorState, reason: str) -> None:
    """End the run. If its program uses State, tell the user from which step the next run continues."""
    steps = state.run.progress.steps
    saved = steps.saved()
    if saved is not None and steps.latest is not None and saved.steps_since_checkpoint:
        state.log(
            f"step {steps.latest.step} wasn't saved to storage, so the next run continues from"
            f" {graceful_exit.describe_checkpoint(saved.checkpoint_step)}",
            Level.WARNING,
        )
    elif saved is not None and saved.checkpoint_step is not None:
        state.log(f"saved step {saved.checkpoint_step}, from which a run with the same path continues", Level.WARNING)
    failures.finish_run(state, Outcome.STOPPED, f"run {state.spec.run_id} was stopped: {reason}")
