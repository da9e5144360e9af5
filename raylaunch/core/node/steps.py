"""Reads the steps of a node's ranks from their control pages, and reports them to the coordinator.

The coordinator needs the steps for its decisions: a generation that has made progress renews the restart budget, for
example. A rank only writes to shared memory, so that a step costs it no system call.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from raylaunch.core.protocol.control_page import RankSteps, control_page_path, read_steps
from raylaunch.core.protocol.events import Event, FirstStep, StateReport, StepReached, StepSource

logger = logging.getLogger("raylaunch")

#: The longest interval between two polls, in seconds.
POLL_INTERVAL = 10.0
#: Until a generation's first step, control pages are read at this interval in seconds, or this share of the wait.
FIRST_STEP_POLL_INTERVAL, FIRST_STEP_POLL_SHARE = 0.02, 0.001
#: All ranks take the same steps, so only the first node reports every new step. The others report after this many
#: seconds, and when a rank ends. Otherwise a month on 64 nodes would add 2 GB of steps to the journal.
OTHERS_REPORT_SECONDS = 600.0


@dataclass(frozen=True)
class _Rank:
    generation: int
    node_rank: int
    exit_record: Path


class StepWatch:
    """Reports the first step of each generation, and the step of its most advanced rank. Runs on the event loop.

    Args:
        hang_timeout: `timeouts.hang`. A short timeout shortens the interval between the polls.
        emit: sends an event to the coordinator.
        after_poll: functions to await after each poll, when the step has been reported.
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
        self._ranks: dict[int, _Rank] = {}
        #: The step of this generation's most advanced rank, and the last one that was sent to the driver.
        self._step: StepReached | None = None
        self._reported: StepReached | None = None
        self._generation = 0
        self._reported_at = time.monotonic()
        self._task: asyncio.Task[None] | None = None
        #: Polls for this generation's first step. None: that has been reported.
        self._first_step: asyncio.Task[None] | None = None

    def watch(self, worker: int, exit_record: Path, *, generation: int, node_rank: int = 0) -> None:
        """Start to read the steps of a rank."""
        self._ranks[worker] = _Rank(generation=generation, node_rank=node_rank, exit_record=exit_record)
        if generation > self._generation:  # a launcher's next run begins at step 0 again
            self._generation = generation
            self._step = None
            self._reported = None
            if self._first_step is not None:
                self._first_step.cancel()
            self._first_step = asyncio.get_running_loop().create_task(self._poll_first_step())
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._poll_loop())

    def forget(self, worker: int) -> RankSteps:
        """Report a rank's last steps, and return them. Call this before reporting that the rank has ended."""
        if worker not in self._ranks:
            return RankSteps()
        self._report_first_step()
        rank = self._ranks.pop(worker)
        steps = read_steps(control_page_path(rank.exit_record))
        self._record_step(rank, steps)
        self._poll(list(self._ranks.values()))  # another rank may have gone further
        self._report_step()
        return steps

    def _poll(self, ranks: Sequence[_Rank]) -> None:
        for rank in ranks:
            self._record_step(rank, read_steps(control_page_path(rank.exit_record)))

    def _record_step(self, rank: _Rank, steps: RankSteps) -> None:
        step = _step_reached(steps, rank.generation)
        if rank.generation == self._generation and step is not None and not (self._step and self._step.is_beyond(step)):
            self._step = step

    def _report_step(self) -> None:
        if self._step is not None and (self._reported is None or self._step.is_beyond(self._reported)):
            self._reported, self._reported_at = self._step, time.monotonic()
            self._emit(self._step)

    def _report_first_step(self) -> None:
        if self._first_step is None:
            return
        ranks = [rank for rank in self._ranks.values() if rank.generation == self._generation]
        if times := [at for rank in ranks if (at := read_steps(control_page_path(rank.exit_record)).first_step_at)]:
            self._first_step.cancel()
            self._first_step = None
            self._emit(FirstStep(generation=self._generation, ago=time.monotonic() - min(times)))

    async def _poll_first_step(self) -> None:
        """Poll, so that a rank needs no system call in its optimizer's hook. Cancelled at the first step."""
        began = time.monotonic()
        while True:
            interval = max(FIRST_STEP_POLL_INTERVAL, FIRST_STEP_POLL_SHARE * (time.monotonic() - began))
            await asyncio.sleep(min(interval, POLL_INTERVAL))
            self._report_first_step()

    async def _poll_loop(self) -> None:
        while True:
            await asyncio.sleep(self._interval)
            try:
                await asyncio.get_running_loop().run_in_executor(None, self._poll, list(self._ranks.values()))
            except Exception:  # no file descriptors, for example
                logger.exception("can't read the progress of this node's ranks; trying again")
                continue
            is_first_node = any(rank.node_rank == 0 for rank in self._ranks.values())
            if is_first_node or time.monotonic() >= self._reported_at + OTHERS_REPORT_SECONDS:
                self._report_step()
            for hook in self._after_poll:
                await hook()


def _step_reached(steps: RankSteps, generation: int) -> StepReached | None:
    """Return how far a rank is: by its program's reports, or else by its optimizer. None: it has made no step."""
    if steps.reached >= 0:
        report = StepReached(
            step=steps.reached,
            generation=generation,
            total=steps.total,
            first=steps.first,
            seconds=steps.seconds,
            loaded=steps.loaded,
        )
        report.saved = None if steps.saved is None else StateReport(*steps.saved)
        return report
    if not steps.made:
        return None
    source = StepSource.OPTIMIZER if steps.state_first else StepSource.COUNT
    loaded, seconds = max(0, steps.state_first - 1), steps.last_at - steps.first_step_at
    return StepReached(
        step=loaded + steps.made,
        generation=generation,
        total=0,
        first=loaded + 1,
        seconds=seconds,
        loaded=loaded,
        source=source,
    )
