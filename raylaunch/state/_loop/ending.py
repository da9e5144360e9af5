"""Decides what `State.save`, `State.pause` and `State.close` do, which depends on how the program has left the loop."""

from __future__ import annotations

import contextlib
import sys
from dataclasses import replace

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._checks.updates.unused_state import cancel_all_checks
from raylaunch.state._loop.agreement import require_same_step
from raylaunch.state._loop.checks import StepChecks
from raylaunch.state._loop.counter import StepCounter
from raylaunch.state._loop.loaders import Loaders
from raylaunch.state._loop.micro_batches import MicroBatches
from raylaunch.state._loop.save_points import PAUSE_ADVICE, SavePoints
from raylaunch.state._loop.status import EpochSection, LoopPhase, LoopStatus
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._saving.retention import Kind
from raylaunch.state._saving.saver import Saver


class Ending:
    """Completes a loop after a `break`, saves nothing after an exception, and releases the State's resources."""

    def __init__(
        self,
        status: LoopStatus,
        *,
        save_points: SavePoints,
        counter: StepCounter,
        checks: StepChecks,
        loaders: Loaders,
        micro_batches: MicroBatches,
        saver: Saver,
        peers: PeerGroup,
        messages: Messages,
        is_driven: bool,
    ) -> None:
        self._status = status
        self._save_points = save_points
        self._counter = counter
        self._checks = checks
        self._loaders = loaders
        self._micro_batches = micro_batches
        self._saver = saver
        self._peers = peers
        self._messages = messages
        self._is_driven = is_driven
        #: Whether a `with` block will call `close`.
        self.is_in_with_block = False

    def handle_early_exit(self) -> None:
        """Handle an early exit from the loop. Nothing is saved, because the cause may be an exception in mid-step."""
        # An iterator in a variable, as in `bar = tqdm(state.steps(n))`, may live until the interpreter shuts down.
        # Nothing can be saved by then, and communication would abort the process (torch 2.13).
        if self._status.is_finalizing() or self._status.phase is not LoopPhase.RUNNING or self._status.has_planned_exit:
            return

        self._status.phase = LoopPhase.EXITED_EARLY
        self._counter.count_or_discard_interrupted_step()
        with contextlib.suppress(RuntimeError, ValueError):  # A peer may have died, or the groups may be destroyed.
            self._peers.start_step_exchange(self._status.position.step)
        self._saver.wait_briefly()
        if self._saver.has_storage and self._peers.rank == 0 and not self.is_in_with_block:
            self._save_points.warn_unless_saved()

    def save(self, timeout: float, *, kind: Kind, wait: bool = True) -> None:
        """Implement `State.save`: write a checkpoint now or, inside the loop, at the next boundary."""
        self._status.require_open()
        cancel_all_checks()
        if not self._saver.has_storage:
            self._messages.refuse_at_first_start(
                "save",
                "save() can't write a checkpoint, because the State has no path. Pass path to State",
                harmless_if="this run needs no checkpoint",
            )
        self._save_points.request(kind)

        if self._status.was_ended_by_exception():
            self._messages.warn("save() writes nothing after an exception in the loop, because a step may be half done")
        elif self._status.phase is LoopPhase.RUNNING:
            self._save_points.defer(wait=wait)
        elif self._status.phase is LoopPhase.EXITED_EARLY:
            self._complete_after_break(timeout)
        else:
            require_same_step(
                self._save_points.describe_request(), status=self._status, peers=self._peers, timeout=timeout
            )
            self._save_points.refuse_mistakes()
            if self._save_points.is_pausing:
                self._save_points.save_and_exit()
            self._save_points.save_outside_loop(must_succeed=True)

    def pause(self, timeout: float) -> None:
        """Implement `State.pause`, which is a `save` that is followed by an exit."""
        self._status.require_open()
        if not self._saver.has_storage:
            raise StateError("pause() can't save the training for the next run. Give the State a path")
        if self._status.was_ended_by_exception():
            raise StateError("pause() can't save after an exception in the loop, because a step may be half done")
        self._save_points.is_pausing = True
        self.save(timeout, kind="regular")  # A job that is requeued often must not displace the requested checkpoints.

    def close(self, timeout: float) -> None:
        """Implement `State.close`: save a loop that was exited by `break`, and release all resources."""
        self._status.reraise_planned_exit()
        if self._status.phase is LoopPhase.CLOSED:
            return

        if not self._is_driven:  # The program may have left out the loop of a complete training.
            self._saver.restorer.announce_resume()
        is_unfinished = self._status.is_unfinished
        if self._status.was_ended_by_exception() or (is_unfinished and self._status.is_handling_exception()):
            self._messages.warn("close() saves nothing after an exception in the loop, because a step may be half done")
            self.abort()
            return

        try:
            if is_unfinished:
                self._complete_after_break(timeout)
        finally:
            self.abort()
        self._saver.release_groups()

    def _complete_after_break(self, timeout: float) -> None:
        """Complete a loop that the program has left by `break`.

        The current epoch counts as finished if the program has started to iterate over the loader in that epoch.
        """
        self._save_points.reject_pause_with_skipped_batches()
        self._counter.count_or_discard_interrupted_step()
        if self._status.kind == "epochs" and self._status.epoch_section is not EpochSection.PROLOGUE:
            self._counter.finish_epoch()
        require_same_step("leave the loop", status=self._status, peers=self._peers, timeout=timeout)
        if self._save_points.is_pausing:
            self._messages.warn(
                "after a break, the resume may not be exact: the last step counts only if an optimizer has stepped, and"
                f" the code below the break is skipped. {PAUSE_ADVICE}"
            )
            self._save_points.save_and_exit()
        has_break_after_save = (
            self._save_points.has_deferred_save and self._status.remaining > 0 and not self._is_driven
        )
        if has_break_after_save and self._saver.has_storage:
            self._messages.warn_about_mistake(
                "break",
                "a break marks the training as complete, even after save(). That looks like a time limit, so the next"
                f" run on this path will be refused, even a requeued job. {PAUSE_ADVICE}",
                harmless_if="the training has stopped early on purpose",
            )
        has_unseen_exit = self._status.is_left_by_exception is None and not self._is_driven
        self._status.position = replace(
            self._status.position, has_unseen_exit=has_unseen_exit, has_break_after_save=has_break_after_save
        )
        self._save_points.complete()

    def abort(self) -> None:
        """Close the State without saving. Keep the process groups, because other ranks may still be using them."""
        # The `with` block may be in a generator that has lived until the interpreter's end.
        if self._status.is_finalizing():
            return
        self._micro_batches.handle_error(sys.exc_info()[1])
        if self._status.phase is LoopPhase.RUNNING and not self._status.has_planned_exit:
            self._saver.wait_briefly()
        self._save_points.close()

        self._status.phase = LoopPhase.CLOSED
        self._loaders.close()
        self._checks.close()
        self._checks.unused_state.cancel()
        self._saver.unmap_snapshots()
