"""Reads the training progress of a node's ranks, and reports it to the coordinator. This module runs in the agent.

A rank writes its step count to its control page, a small memory-mapped file, so that counting costs no system call. The
agent polls these pages and emits two kinds of event. `FirstStep` marks the completion of a start or a recovery.
`StepReached` reports further progress, which the coordinator uses, for example, to renew the restart budget.
After a request to exit, the agent also emits `SaveChecked`, which tells the coordinator whether to wait for a rank.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.protocol.control_page import RankSteps, read_steps
from raylaunch._internal.core.protocol.events import (
    Event,
    FirstStep,
    SaveChecked,
    SaveProgress,
    StepReached,
    StepSource,
)
from raylaunch._internal.core.protocol.rank_link import control_page_path
from raylaunch._internal.core.system.background import restart_after_errors

#: The longest interval between two polls, in seconds.
POLL_INTERVAL = 10.0
#: The shortest interval between two polls while the agent waits for a generation's first step, in seconds.
FIRST_STEP_POLL_INTERVAL = 0.02
#: During a long wait for the first step, the interval grows to this fraction of the time waited so far.
FIRST_STEP_POLL_SHARE = 0.001
#: All ranks take the same steps, so only the first node reports after every poll. The other nodes report at this
#: interval, and when a rank finishes. Otherwise a month on 64 nodes would add 2 GB of steps to the journal.
OTHER_NODES_EVENT_INTERVAL = 600.0
#: After a notice, the first node polls at this interval until State has saved, but at most for `SAVE_POLL_SECONDS`.
SAVE_POLL_INTERVAL = 0.25
SAVE_POLL_SECONDS = 600.0


@dataclass(frozen=True)
class _MonitoredRank:
    generation: int
    node_rank: int
    exit_record: Path

    def read_progress(self) -> RankSteps:
        """Read the rank's control page, which is stored next to its exit record."""
        return read_steps(control_page_path(self.exit_record))


class StepMonitor:
    """Reports the first step of each generation, and the step of its most advanced rank. Runs on the event loop.

    Args:
        hang_timeout: The value of `timeouts.hang`. A short timeout shortens the interval between polls.
        emit: Sends an event to the coordinator.
        after_poll: Coroutine functions that are called after each poll, once the step has been reported.
    """

    def __init__(
        self,
        hang_timeout: float | str | None,
        emit: Callable[[Event], None],
        after_poll: Sequence[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        self._interval = min(POLL_INTERVAL, hang_timeout / 8) if isinstance(hang_timeout, float) else POLL_INTERVAL
        self._emit = emit
        self._after_poll = after_poll
        self._ranks: dict[int, _MonitoredRank] = {}
        #: The step of the most advanced rank in the current generation.
        self._latest_step: StepReached | None = None
        #: The last step that was sent to the coordinator.
        self._emitted_step: StepReached | None = None
        self._generation = 0
        self._emitted_at = time.monotonic()
        self._poll_task: asyncio.Task[None] | None = None
        #: The task that polls for the generation's first step, or None once that step has been reported.
        self._first_step_task: asyncio.Task[None] | None = None
        self._save_task: asyncio.Task[None] | None = None
        self._exit_task: asyncio.Task[None] | None = None

    def watch(self, worker: int, exit_record: Path, *, generation: int, node_rank: int = 0) -> None:
        self._ranks[worker] = _MonitoredRank(generation=generation, node_rank=node_rank, exit_record=exit_record)
        if generation > self._generation:  # The step count may go back, because a generation may repeat steps.
            self._generation = generation
            self._latest_step = None
            self._emitted_step = None
            for task in filter(None, (self._first_step_task, self._exit_task)):
                task.cancel()
            self._exit_task = None
            self._first_step_task = asyncio.get_running_loop().create_task(self._poll_first_step())
        if self._poll_task is None:
            self._poll_task = asyncio.get_running_loop().create_task(self._poll_loop())

    def forget(self, worker: int) -> RankSteps:
        """Stop monitoring a rank, and return its final progress.

        This method also emits any progress that hasn't been reported yet, so call it before reporting the outcome.
        """
        if worker not in self._ranks:
            return RankSteps()
        self._emit_first_step()
        rank = self._ranks.pop(worker)
        steps = rank.read_progress()
        self._record_step(rank, steps)
        self._poll(list(self._ranks.values()))  # Another rank may be further ahead.
        self._emit_step()
        return steps

    def watch_save(self, *, until_exit: bool) -> None:
        """Report State's steps promptly after a notice, so that the coordinator knows them if the save is cut short."""
        if self._save_task is not None:
            self._save_task.cancel()
        self._save_task = asyncio.get_running_loop().create_task(self._poll_save(until_exit=until_exit))
        if until_exit and self._exit_task is None:
            self._exit_task = asyncio.get_running_loop().create_task(self._poll_exit())

    @restart_after_errors
    async def _poll_save(self, *, until_exit: bool) -> None:
        deadline = Deadline(SAVE_POLL_SECONDS)
        generation = self._generation
        step_at_notice = None
        while self._generation == generation and not deadline.has_passed:
            ranks = [rank for rank in self._ranks.values() if rank.node_rank == 0]
            self._poll(ranks)
            latest = self._latest_step
            if not ranks or latest is None or latest.saved is None:
                return
            self._emit_step()
            if step_at_notice is None:
                step_at_notice = latest.step
            if latest.saved.checkpoint >= step_at_notice and not until_exit:
                return
            await asyncio.sleep(SAVE_POLL_INTERVAL)

    @restart_after_errors
    async def _poll_exit(self) -> None:
        """Report which ranks can save, until the next generation begins."""
        reported: dict[int, bool] = {}
        while True:
            for worker, rank in self._ranks.items():
                can_save = rank.read_progress().can_save
                if can_save != reported.get(worker, False):
                    reported[worker] = can_save
                    self._emit(SaveChecked(worker=worker, can_save=can_save))
            await asyncio.sleep(SAVE_POLL_INTERVAL)

    def _poll(self, ranks: Sequence[_MonitoredRank]) -> None:
        for rank in ranks:
            self._record_step(rank, rank.read_progress())

    def _record_step(self, rank: _MonitoredRank, steps: RankSteps) -> None:
        """Update the latest step, unless the rank belongs to an old generation or is behind another rank."""
        step = _step_reached(steps, rank.generation)
        if step is None or rank.generation != self._generation:
            return
        if self._latest_step is None or not self._latest_step.is_beyond(step):
            self._latest_step = step

    def _emit_step(self) -> None:
        """Emit `StepReached` if training has advanced since the last event."""
        if self._latest_step is None:
            return
        if self._emitted_step is None or self._latest_step.is_beyond(self._emitted_step):
            self._emitted_step = self._latest_step
            self._emitted_at = time.monotonic()
            self._emit(self._latest_step)

    def _emit_first_step(self) -> None:
        """Emit `FirstStep` if a rank has finished a step, but only once per generation."""
        if self._first_step_task is None:
            return
        progress = [rank.read_progress() for rank in self._ranks.values() if rank.generation == self._generation]
        first_step_times = [steps.first_step_at for steps in progress if steps.first_step_at]
        if first_step_times:
            self._first_step_task.cancel()
            self._first_step_task = None
            self._emit(FirstStep(generation=self._generation, ago=time.monotonic() - min(first_step_times)))

    @restart_after_errors
    async def _poll_first_step(self) -> None:
        """Poll frequently until `_emit_first_step` finds a step and cancels this task."""
        started_at = time.monotonic()
        while True:
            interval = max(FIRST_STEP_POLL_INTERVAL, FIRST_STEP_POLL_SHARE * (time.monotonic() - started_at))
            await asyncio.sleep(min(interval, POLL_INTERVAL))
            self._emit_first_step()

    @restart_after_errors
    async def _poll_loop(self) -> None:
        while True:
            await asyncio.sleep(self._interval)
            await asyncio.get_running_loop().run_in_executor(None, self._poll, list(self._ranks.values()))
            is_first_node = any(rank.node_rank == 0 for rank in self._ranks.values())
            if is_first_node or time.monotonic() >= self._emitted_at + OTHER_NODES_EVENT_INTERVAL:
                self._emit_step()
            for hook in self._after_poll:
                await hook()


def _step_reached(steps: RankSteps, generation: int) -> StepReached | None:
    """Convert the contents of a control page into an event, or return None if the rank has taken no step.

    Steps that the program reports itself take precedence over the count of optimizer steps.
    """
    program_counts_steps = steps.reached >= 0
    if program_counts_steps:
        event = StepReached(
            step=steps.reached,
            generation=generation,
            loop=steps.loop,
            total=steps.total,
            first=steps.first,
            seconds=steps.seconds,
            loaded=steps.loaded,
            answers_notices=steps.polls_for_notices,
        )
        event.saved = None if steps.saved is None else SaveProgress(*steps.saved)
        return event

    if not steps.optimizer_steps:
        return None
    source = StepSource.OPTIMIZER if steps.first_optimizer_step else StepSource.COUNT
    loaded = max(0, steps.first_optimizer_step - 1)
    seconds = steps.last_at - steps.first_step_at
    return StepReached(
        step=loaded + steps.optimizer_steps,
        generation=generation,
        total=0,
        first=loaded + 1,
        seconds=seconds,
        loaded=loaded,
        source=source,
        answers_notices=steps.polls_for_notices,
    )
