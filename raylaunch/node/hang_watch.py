"""Monitors the progress of a node's ranks to detect hangs. Runs in the node's agent.

A rank is idle if, for the whole hang timeout, it and its children take no step, use no CPU time and do no I/O, and its
stack doesn't change. Evaluation, compilation, checkpointing and slow data loading therefore aren't idle. An idle rank
may just be waiting for a peer, so the coordinator decides from the reports of all ranks (`coordinator/hangs.py`).

A rank that waits for its GPU usually uses CPU time, but its main thread runs no Python code. It is reported as busy.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from raylaunch.coordinator.events import Event, RankActive, RankIdle, StepReached
from raylaunch.node.stack_reader import main_thread, place_of, probe_main_thread, read_stacks
from raylaunch.protocol.control_page import RankSteps, control_page_path, probe_answered, read_steps, stacks_path

logger = logging.getLogger("raylaunch")

#: With `timeouts.hang="auto"`, the timeout is this multiple of the run's longest step interval on this node.
PAUSE_FACTOR = 5.0
#: It exceeds that interval by at most this many seconds, so that one long outage doesn't mask later hangs.
MAX_MARGIN_SECONDS = 1800.0
#: The minimum timeout with "auto", in seconds.
AUTO_SECONDS = 60.0
#: The minimum timeout during a rank's first `AUTO_STEPS` steps, in seconds.
EARLY_SECONDS, AUTO_STEPS = 600.0, 20
#: An idle process may use this share of a core, and this many bytes per second: Ray's threads and heartbeats do.
IDLE_CPU, IDLE_BYTES = 0.05, 50_000
#: All ranks take the same steps, so only the first node reports every new step. The others report after this many
#: seconds, and when a rank ends. Otherwise a month on 64 nodes would add 2 GB of steps to the journal.
OTHERS_REPORT_SECONDS = 600.0
#: After this many missed probes, assume that the main thread is blocked in C. Until then, stacks are read only from
#: ranks that use no CPU time: faulthandler reads them without the GIL, which is unsafe while Python code runs.
MAX_MISSED_PROBES = 3
#: The minimum window over which `IDLE_CPU` and `IDLE_BYTES` are measured, in seconds.
MIN_WINDOW_SECONDS = 1.0
#: Maximum length of the stack in a report, in characters.
STACK_LIMIT = 2000
#: A main thread with one of these frames waits on purpose: for a debugger, for Ray, or in a pause of `ElasticLauncher`.
_PACKAGE = re.escape(str(Path(__file__).parents[1]))
_ON_PURPOSE = re.compile(
    rf'[/_r][pb]db\.py"|/pydevd|/ray/_private/worker\.py", line \d+ in (get|wait)'
    rf'|{_PACKAGE}/protocol/request_client\.py", .* in wait_until'
)


class Usage(NamedTuple):
    """The cumulative resource usage of a process and its children."""

    cpu: float = 0.0
    #: The CPU seconds of its children alone.
    children_cpu: float = 0.0
    #: Bytes read and written.
    transferred: int = 0


@dataclass
class Watched:
    """The monitoring state of one rank."""

    generation: int
    #: Returns the pid of its process, or 0.
    pid: Callable[[], int]
    exit_record: Path
    #: Where to write the stacks of an idle rank.
    log: Path
    node_rank: int = 0
    run_id: str = ""
    #: The rank's usage at the last poll. None: it had taken a step since the poll before.
    usage: Usage | None = None
    polled_at: float = 0.0
    quiet_since: float = 0.0
    #: Its CPU time at `quiet_since`, in seconds.
    quiet_cpu: float = 0.0
    #: Whether its main thread was probed at the last poll, and the number of consecutive probes that it has missed.
    probed: bool = False
    missed_probes: int = 0
    stacks: str = ""
    #: When the rank was last reported as idle; 0: it is active.
    reported_at: float = 0.0


class HangWatch:
    """Reports ranks that are idle, and those that are active again. Runs on the agent's event loop."""

    def __init__(self, limit: float | str | None, emit: Callable[[Event], None]) -> None:
        self._limit = limit
        self._emit = emit
        self._ranks: dict[int, Watched] = {}
        #: The run, and the longest pause between two steps of its ranks.
        self._run_id, self._longest_pause = "", 0.0
        #: The steps of this generation's most advanced rank, and the highest step reported to the driver.
        self._steps, self._reported = RankSteps(), -1
        self._generation = 0
        self._reported_at = time.monotonic()
        self._task: asyncio.Task[None] | None = None

    def watch(self, worker: int, rank: Watched) -> None:
        """Start to monitor a rank."""
        self._ranks[worker] = rank
        if rank.generation > self._generation:  # a launcher's next run begins at step 0 again
            self._generation, self._steps, self._reported = rank.generation, RankSteps(), -1
        if rank.run_id != self._run_id:
            self._run_id, self._longest_pause = rank.run_id, 0.0
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._poll_loop())

    def forget(self, worker: int) -> RankSteps:
        """Stop monitoring a rank, and return its steps. Call this before reporting that the rank has ended."""
        rank = self._ranks.pop(worker, None)
        if rank is None:
            return RankSteps()
        steps = read_steps(control_page_path(rank.exit_record))
        self._record_step(rank, steps)
        for one in self._ranks.values():  # another rank may have gone further
            self._record_step(one, read_steps(control_page_path(one.exit_record)))
        self._report_step()
        return steps

    def limit(self, rank: Watched) -> float:
        """Return this rank's hang timeout, in seconds."""
        return hang_timeout(self._limit, read_steps(control_page_path(rank.exit_record)).count, self._longest_pause)

    def _record_step(self, rank: Watched, steps: RankSteps) -> None:
        if rank.run_id == self._run_id:
            self._longest_pause = max(self._longest_pause, steps.longest_pause)
        if rank.generation == self._generation and steps.reached >= self._steps.reached:
            self._steps = steps

    def _report_step(self) -> None:
        steps = self._steps
        if steps.reached > self._reported:
            self._reported, self._reported_at = steps.reached, time.monotonic()
            self._emit(StepReached(0.0, steps.reached, self._generation, steps.total, steps.first, steps.seconds))

    async def _poll_loop(self) -> None:
        period = min(10.0, self._limit / 8) if isinstance(self._limit, float) else 10.0
        while True:
            await asyncio.sleep(period)
            try:
                await asyncio.get_running_loop().run_in_executor(None, self._poll, dict(self._ranks))
            except Exception:  # no file descriptors, for example
                logger.exception("can't read the progress of this node's ranks; trying again")
                continue
            first = any(rank.node_rank == 0 for rank in self._ranks.values())
            if first or time.monotonic() >= self._reported_at + OTHERS_REPORT_SECONDS:
                self._report_step()
            for worker, rank in self._ranks.items():
                now = time.monotonic()
                limit = self.limit(rank)
                if not rank.stacks or now < rank.quiet_since + limit:
                    if rank.reported_at:
                        rank.reported_at = 0.0
                        self._emit(RankActive(0.0, worker, rank.generation))
                elif now >= rank.reported_at + limit:
                    rank.reported_at = now
                    self._emit(_report(worker, rank, now - rank.quiet_since))

    def _poll(self, ranks: dict[int, Watched]) -> None:
        """Sample the ranks' steps, usage and stacks. Blocks."""
        paused = []
        for rank in ranks.values():
            steps, now = read_steps(control_page_path(rank.exit_record)), time.monotonic()
            self._record_step(rank, steps)
            if steps.last_at < rank.polled_at and self._limit is not None:
                paused.append(rank)
            else:
                rank.usage, rank.stacks, rank.polled_at = None, "", now
        for rank in paused:
            before, now = rank.usage, time.monotonic()
            rank.usage = after = _usage_of(rank.pid())
            seconds, rank.polled_at = max(MIN_WINDOW_SECONDS, now - rank.polled_at), now
            awake = probe_answered(control_page_path(rank.exit_record))
            still = (
                before is not None
                and after.transferred - before.transferred <= IDLE_BYTES * seconds
                and after.children_cpu - before.children_cpu <= IDLE_CPU * seconds
            )
            rank.missed_probes = rank.missed_probes + 1 if still and rank.probed and not awake else 0
            waits = before is not None and after.cpu - before.cpu <= IDLE_CPU * seconds
            stacks = _quiet_stacks(rank) if still and (waits or rank.missed_probes >= MAX_MISSED_PROBES) else ""
            rank.probed = still and probe_main_thread(rank.pid())
            if not stacks or stacks != rank.stacks:
                rank.quiet_since, rank.quiet_cpu, rank.stacks = now, after.cpu, stacks
                if stacks:  # in a thread: the file system of the logs may be what the ranks wait for
                    threading.Thread(target=_write, args=(rank.log, stacks), daemon=True).start()


def hang_timeout(setting: float | str | None, steps: int, longest_pause: float) -> float:
    """Return the hang timeout of a rank after `steps` steps, in seconds. `setting`: `timeouts.hang`."""
    if isinstance(setting, float):
        return setting
    pause = min(PAUSE_FACTOR * longest_pause, longest_pause + MAX_MARGIN_SECONDS)
    return max(EARLY_SECONDS if steps < AUTO_STEPS else AUTO_SECONDS, pause)


def _report(worker: int, rank: Watched, seconds: float) -> RankIdle:
    steps, stack = read_steps(control_page_path(rank.exit_record)), main_thread(rank.stacks)
    place, waits = place_of(rank.stacks)
    # Distinguish training from an idle server, which takes no steps and blocks in no collective or DataLoader.
    trains = bool(steps.count or waits or "/torch/utils/data/" in stack)
    busy = rank.usage is not None and rank.usage.cpu - rank.quiet_cpu > IDLE_CPU * seconds
    stack = stack[:STACK_LIMIT]
    return RankIdle(
        0.0, worker, rank.generation, seconds, place, waits, stack, steps.reached, steps.since, trains, busy
    )


def _write(path: Path, text: str) -> None:
    with contextlib.suppress(OSError):  # the disk may be full
        path.write_text(text)


def _usage_of(pid: int) -> Usage:
    """Return the usage of a process and its descendants, including reaped ones."""
    try:
        rank = psutil.Process(pid)
        tree = [rank, *rank.children(recursive=True)]
    except psutil.Error:  # it has ended
        return Usage()
    cpu, children_cpu, transferred = 0.0, 0.0, 0
    for member in tree:
        # AttributeError: psutil has no `io_counters` on a kernel without I/O accounting.
        with contextlib.suppress(psutil.Error, AttributeError):
            times = member.cpu_times()
            seconds = times.user + times.system + times.children_user + times.children_system
            cpu += seconds
            children_cpu += 0.0 if member is rank else seconds
            io = member.io_counters()
            transferred += io.read_chars + io.write_chars + io.read_bytes + io.write_bytes  # bytes: mapped files too
    return Usage(cpu, children_cpu, transferred)


def _quiet_stacks(rank: Watched) -> str:
    """Return the stacks of a rank's threads, or the reason why there are none. "": it counts as active."""
    stacks = read_stacks(rank.pid(), stacks_path(rank.exit_record))
    return "" if _ON_PURPOSE.search(main_thread(stacks)) else stacks
