"""Counts the steps of a loop, including a step that a `break` has interrupted."""

from __future__ import annotations

from dataclasses import replace

from raylaunch._client import CostMeter
from raylaunch.state._loop.checks import StepChecks
from raylaunch.state._loop.loaders import Loaders
from raylaunch.state._loop.status import EpochSection, LoopStatus
from raylaunch.state._saving.contents import StateContents


class StepCounter:
    """Advances the position, and tells the checks, the loaders and the meter about each step."""

    def __init__(
        self, status: LoopStatus, *, loaders: Loaders, checks: StepChecks, contents: StateContents, meter: CostMeter
    ) -> None:
        self._status = status
        self._loaders = loaders
        self._checks = checks
        self._contents = contents
        self._meter = meter

    def finish_step(self) -> None:
        status = self._status
        status.require_open()
        is_skipped = self._settle_batches(is_first_step=status.position.step == status.resumed_step)
        self._checks.finish_step()

        status.position = replace(status.position, step=status.position.step + 1)
        self._loaders.record_positions(is_skipped=is_skipped)
        if status.planned_steps is not None and status.position.step > status.planned_steps:
            status.planned_steps = 0  # The epochs have grown. A total of 0 is shown as unknown.

        self._contents.has_stepped = True
        self._meter.record_step()

    def finish_epoch(self) -> None:
        """Move to the next epoch. The epilogue, or a step that a `break` has left, may have read further loaders."""
        self._status.require_open()
        self._loaders.finish_epoch(is_skipped=self._settle_batches(is_first_step=False))

    def _settle_batches(self, *, is_first_step: bool) -> bool:
        """Refuse or drop the batches that the program has left. Return whether it has skipped its update."""
        omissions = self._checks.omissions
        # A program may update its weights by hand. If its first step leaves batches, all of its steps probably do.
        sees_updates = self._checks.has_optimizer or omissions.update_count > 0
        is_misused = self._checks.partial_batches.finish_step(assumes_update=is_first_step and not sees_updates)
        has_dropped = not is_misused and self._loaders.drop_remaining_batches()
        return has_dropped or (sees_updates and not omissions.has_updated_entries)

    def count_or_discard_interrupted_step(self) -> None:
        """Handle a `break` in the middle of a step. The step counts as finished only if an optimizer has stepped."""
        is_in_step = self._status.kind == "steps" or self._status.epoch_section is EpochSection.BATCHES
        if is_in_step and self._checks.omissions.optimizer_has_stepped:
            self.finish_step()
        self._contents.has_stepped = True
