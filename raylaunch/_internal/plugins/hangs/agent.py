"""Detects idle ranks and reports them to the coordinator. This module runs in each node's agent.

At every poll, the agent looks for signs of activity in each rank, starting with the cheapest check:

1. The rank's control page (memory that the rank shares with the agent) shows a new step. During normal training, no
   further check is needed.
2. The rank or its child processes have used CPU time or done I/O (`agent_activity.py`).
3. An inspection shows that the main thread's stack has changed, or that a collective has started or completed.

There is one exception. The CPU time of a rank with an incomplete collective or a stuck GPU is not a sign of
activity, because CUDA waits for the GPU in a busy loop.

If a rank shows none of these signs for the whole hang timeout, the agent emits `RankIdle`. If the rank later continues,
the agent emits `RankActive`. An idle rank may just be waiting for a peer on another node, so only the coordinator can
decide whether the generation hangs (`coordinator.py`).

With `timeouts.hang="auto"`, the first event comes early: about a minute after the last sign of activity, even during
the first steps. An early event can cause a warning, but it ends the generation only if collectives are mismatched.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices, JoinedRank
from raylaunch._internal.core.node.processes import ProcessHandle
from raylaunch._internal.core.node.steps import POLL_INTERVAL
from raylaunch._internal.core.protocol.commands import KillWorkers, Process
from raylaunch._internal.core.protocol.control_page import RankSteps, read_steps
from raylaunch._internal.core.protocol.events import Event
from raylaunch._internal.core.protocol.rank_link import control_page_path
from raylaunch._internal.core.system.background import Background
from raylaunch._internal.core.system.procfs import STATE, start_time, stat_fields
from raylaunch._internal.core.system.shared_folders import write_if_possible
from raylaunch._internal.plugins.hangs.agent_activity import Usage, measure_usage
from raylaunch._internal.plugins.hangs.agent_evidence import EvidenceSaver
from raylaunch._internal.plugins.hangs.agent_survivors import kill_if_blocked
from raylaunch._internal.plugins.hangs.commands import KeepStacks
from raylaunch._internal.plugins.hangs.events import RankAbsent, RankActive, RankIdle
from raylaunch._internal.plugins.hangs.messages import STACKS_SIGNAL, Inspection, inspect_rank

#: With `timeouts.hang="auto"`, the hang timeout is this multiple of the longest pause between two steps on this node.
PAUSE_FACTOR = 5.0
#: The automatic timeout is capped at the longest pause plus this margin, so that one outage doesn't mask later hangs.
MAX_MARGIN_SECONDS = 1800.0
#: The lower bound of the automatic timeout, in seconds.
MIN_AUTO_TIMEOUT = 60.0
#: The lower bound during a rank's first `WARMUP_STEPS` steps, which may include compilation.
MIN_WARMUP_TIMEOUT = 600.0
WARMUP_STEPS = 20
#: Usage up to these rates still counts as idle, because Ray's threads and the heartbeats keep running during a hang.
IDLE_CPU_CORES = 0.05
IDLE_BYTES_PER_SECOND = 5_000
#: The shortest time over which these rates are measured.
MIN_WINDOW_SECONDS = 1.0
#: The maximum length of the stack in an event, in characters.
MAX_STACK_LENGTH = 2000
#: The time that a rank is given to raise the error of a failed collective, or to dump its stacks.
RANK_GRACE_SECONDS = 0.1


def hooks(agent: AgentServices) -> AgentHooks:
    monitor = IdleMonitor(agent.config.spec.timeouts.hang, agent.emit)
    evidence = EvidenceSaver()

    def watch(rank: JoinedRank) -> None:
        if rank.exit_record is None:
            return
        monitored_rank = MonitoredRank(
            generation=rank.assignment.generation,
            pid=rank.worker.rank_pid,
            exit_record=rank.exit_record,
            stacks_path=Path(rank.folder, "stacks.txt"),
            store_port=rank.assignment.master_port,
            at_prompt=rank.worker.at_prompt,
            rank=rank.assignment.rank,
        )
        monitor.watch(rank.number, monitored_rank)

    def save_evidence(command: KeepStacks) -> None:
        ranks = monitor.ranks_of(command.generation)
        if ranks:
            generation_directory = ranks[0].stacks_path.parent.parent
            evidence.start(generation_directory, exit_records={rank.rank: rank.exit_record for rank in ranks})

    def before_kill(worker: int, command: KillWorkers) -> Awaitable[None] | None:
        if command.after_failure and not agent.config.calls_function:
            monitor.watch_survivor(worker)
        pending = evidence.pending()
        if monitor.needs_inspection(worker, peer_failed=command.collect_errors):
            pending.append(monitor.inspect_before_kill(worker, peer_failed=command.collect_errors))
        return _wait_for_all(pending) if pending else None

    return AgentHooks(
        commands={KeepStacks: save_evidence},
        rank_joined=watch,
        steps_polled=monitor.poll,
        worker_ended=monitor.forget,
        before_kill=before_kill,
    )


async def _wait_for_all(pending: list[Awaitable[None]]) -> None:
    await asyncio.gather(*pending)


@dataclass
class MonitoredRank:
    """A rank that `IdleMonitor` watches, and the results of the latest poll."""

    generation: int
    #: A function that returns the pid of the rank's process, or 0 if the pid is unknown.
    pid: Callable[[], int]
    #: The path of the worker's exit record. The control page and the rank's socket are named after this path.
    exit_record: Path
    #: The file that receives the rank's stacks when the rank is reported as idle.
    stacks_path: Path
    #: The port of the process group's `TCPStore`.
    store_port: int = 0
    #: A function that returns whether the rank is waiting for the user's input. Such a rank doesn't count as idle.
    at_prompt: Callable[[], bool] = lambda: False
    rank: int = 0

    #: The resource usage at the latest poll, or None if that poll didn't need to measure it.
    usage: Usage | None = None
    polled_at: float = 0.0
    #: The inspection from the latest poll, or None if the rank was active.
    inspection: Inspection | None = None
    #: The time of the latest poll that found a sign of activity.
    active_at: float = 0.0
    #: The time for which inspections have confirmed that the rank is idle. It begins up to two polls after `active_at`.
    idle_seconds: float = 0.0
    #: The value of `idle_seconds` in the latest `RankIdle` event. It is reset to 0 when the rank becomes active.
    emitted_seconds: float = 0.0

    @property
    def process(self) -> Process:
        return Process(pid=self.pid(), started=start_time(self.pid()) or 0)

    @property
    def is_known_idle(self) -> bool:
        return self.emitted_seconds > 0

    @property
    def holds_gil(self) -> bool:
        """Whether the rank seems stuck with the GIL held.

        The inspector needs the GIL to answer. So if an idle rank doesn't answer, the agent assumes that the GIL is
        held, unless a signal has stopped the process.
        """
        inspection = self.inspection
        if not self.is_known_idle or inspection is None:
            return False
        return not inspection.stack and not inspection.stopped

    @property
    def waits_for_disk(self) -> bool:
        """Whether the main thread is in an uninterruptible sleep, as when NFS flushes the program's own checkpoint."""
        fields = stat_fields(self.pid())
        return bool(fields) and fields[STATE] == b"D"

    def read_steps(self) -> RankSteps:
        return read_steps(control_page_path(self.exit_record))


class IdleMonitor:
    """Emits an event when a rank of this node becomes idle, and when it becomes active again.

    The public methods run on the agent's event loop. `timeout_setting` is the value of `timeouts.hang`.
    """

    def __init__(self, timeout_setting: float | str | None, emit: Callable[[Event], None]) -> None:
        self._timeout_setting = timeout_setting
        self._emit = emit
        #: The monitored ranks, by worker id.
        self._ranks: dict[int, MonitoredRank] = {}
        #: The longest pause between two steps that any rank has made on this node, in seconds.
        self._longest_pause = 0.0
        self._background = Background()

    def watch(self, worker: int, rank: MonitoredRank) -> None:
        self._ranks[worker] = rank

    def forget(self, worker: int) -> None:
        rank = self._ranks.pop(worker, None)
        if rank is not None:
            self._record_pause(rank.read_steps())

    def ranks_of(self, generation: int) -> list[MonitoredRank]:
        return [rank for rank in self._ranks.values() if rank.generation == generation]

    def watch_survivor(self, worker: int) -> None:
        if rank := self._ranks.get(worker):
            self._background.start(kill_if_blocked(rank.process, rank.exit_record))

    def needs_inspection(self, worker: int, *, peer_failed: bool) -> bool:
        """Return whether `inspect_before_kill` can learn anything about this worker."""
        rank = self._ranks.get(worker)
        if rank is None or not (peer_failed or rank.holds_gil):
            return False
        try:
            with ProcessHandle(rank.process) as process:
                # An exiting process can't answer, and may take seconds to disappear.
                return not process.exiting()
        except OSError:  # The agent has run out of file descriptors.
            return False

    async def inspect_before_kill(self, worker: int, *, peer_failed: bool) -> None:
        """Collect the evidence about a hang that would be lost when the rank is killed.

        If a peer has failed, this method checks whether the peer may have timed out while waiting for this rank.
        If the rank holds the GIL, this method makes it dump its stacks.
        """
        rank = self._ranks.get(worker)
        if rank is None:
            return
        holds_gil = rank.holds_gil
        if peer_failed:
            await self._emit_if_absent(worker, rank)
        if holds_gil:
            with ProcessHandle(rank.process) as process:
                process.kill(STACKS_SIGNAL)
            await asyncio.sleep(RANK_GRACE_SECONDS)

    async def _emit_if_absent(self, worker: int, rank: MonitoredRank) -> None:
        """Emit `RankAbsent` if the rank isn't taking part in any collective."""
        if await _inspect_if_absent(rank) is None:
            return

        # A rank whose collective has just failed looks absent until it raises the error, so check a second time.
        await asyncio.sleep(RANK_GRACE_SECONDS)
        inspection = await _inspect_if_absent(rank)
        if inspection is not None:
            event = RankAbsent(
                worker=worker,
                generation=rank.generation,
                place=inspection.place,
                stack=_truncate(inspection.stack),
                pid=rank.pid(),
            )
            self._emit(event)

    def timeout_for(self, rank: MonitoredRank) -> float:
        """Return the current hang timeout of a rank, in seconds."""
        return hang_timeout(self._timeout_setting, rank.read_steps().count, self._longest_pause)

    async def poll(self) -> None:
        """Sample all ranks, and report the ranks that are idle or have become active again."""
        await asyncio.get_running_loop().run_in_executor(None, self._sample_ranks, list(self._ranks.values()))
        for worker, rank in self._ranks.items():
            self._emit_if_due(worker, rank)

    def _record_pause(self, steps: RankSteps) -> None:
        self._longest_pause = max(self._longest_pause, steps.longest_pause)

    def _emit_if_due(self, worker: int, rank: MonitoredRank) -> None:
        """Emit `RankActive` if an idle rank has continued, or `RankIdle` if a timeout has expired."""
        inspection = rank.inspection
        has_moved_since_event = rank.idle_seconds < rank.emitted_seconds
        if inspection is None or has_moved_since_event:
            if rank.is_known_idle:
                rank.emitted_seconds = 0.0
                self._emit(RankActive(worker=worker, generation=rank.generation))
            return

        # The coordinator reconsiders a hang only when it receives `RankIdle`. So the event is repeated after every hang
        # timeout, and also as soon as the first hang timeout or the process group's timeout expires.
        timeout = self.timeout_for(rank)
        deadlines = (timeout, rank.emitted_seconds + timeout, max(timeout, inspection.timeout or 0.0))
        has_passed_deadline = any(rank.emitted_seconds < deadline <= rank.idle_seconds for deadline in deadlines)
        if has_passed_deadline or self._is_early_event_due(rank):
            self._emit_idle(worker, rank, inspection)

    def _is_early_event_due(self, rank: MonitoredRank) -> bool:
        if self._timeout_setting != "auto" or rank.is_known_idle:
            return False
        # The second limit leaves out any time during which the whole node was suspended.
        quiet_seconds = min(rank.polled_at - rank.active_at, rank.idle_seconds + 2 * POLL_INTERVAL)
        return quiet_seconds >= hang_timeout("auto", steps=WARMUP_STEPS, longest_pause=self._longest_pause)

    def _emit_idle(self, worker: int, rank: MonitoredRank, inspection: Inspection) -> None:
        """Emit `RankIdle`, and save the rank's stacks next to its logs."""
        rank.emitted_seconds = rank.idle_seconds
        steps = rank.read_steps()
        event = RankIdle(
            worker=worker,
            generation=rank.generation,
            seconds=rank.idle_seconds,
            place=inspection.place,
            collectives=inspection.collectives,
            stack=_truncate(inspection.stack),
            step=steps.reached,
            since=steps.since,
            trains=bool(steps.count or inspection.collectives or inspection.in_training_code),
            stopped=inspection.stopped,
            timeout=inspection.timeout,
            pid=rank.pid(),
            hang_timeout=self.timeout_for(rank),
            is_saving=steps.is_saving or rank.waits_for_disk,
        )
        self._emit(event)

        # Write in a separate thread, because the file system of the logs may be the cause of the hang.
        stacks = inspection.threads or inspection.place
        threading.Thread(target=write_if_possible, args=(rank.stacks_path, stacks), daemon=True).start()

    def _sample_ranks(self, ranks: list[MonitoredRank]) -> None:
        """Update the idle time of each rank. This method blocks, so it runs in an executor thread."""
        for rank in ranks:
            steps = rank.read_steps()
            now = time.monotonic()
            self._record_pause(steps)

            has_new_step = steps.last_at >= rank.polled_at
            detection_is_off = self._timeout_setting is None
            if has_new_step or detection_is_off or rank.at_prompt():
                rank.usage = None
                rank.inspection = None
                rank.idle_seconds = 0.0
                rank.polled_at = now
                rank.active_at = now
            else:
                _update_idle_time(rank, now)


def hang_timeout(setting: float | str | None, steps: int, longest_pause: float) -> float:
    """Return the number of seconds for which a rank must be idle before the rank counts as hanging.

    Args:
        setting: The value of `timeouts.hang`.
        steps: The number of steps that the rank has taken.
        longest_pause: The longest time between two steps so far, in seconds.
    """
    if isinstance(setting, float):
        return setting
    timeout = min(PAUSE_FACTOR * longest_pause, longest_pause + MAX_MARGIN_SECONDS)
    lower_bound = MIN_WARMUP_TIMEOUT if steps < WARMUP_STEPS else MIN_AUTO_TIMEOUT
    return max(lower_bound, timeout)


def _update_idle_time(rank: MonitoredRank, now: float) -> None:
    """Look for other signs of activity in a rank that has taken no step since the previous poll."""
    previous_usage = rank.usage
    elapsed = now - rank.polled_at
    if previous_usage is not None and elapsed < MIN_WINDOW_SECONDS:
        return
    rank.usage = measure_usage(rank.pid(), rank.store_port)
    rank.polled_at = now

    inspection = None
    if previous_usage is not None:
        inspection = _inspect_if_idle(rank, before=previous_usage, after=rank.usage, seconds=elapsed)

    if _is_unchanged(rank.inspection, inspection):
        # A gap of several poll intervals means that the whole node was suspended, which isn't the rank's fault.
        rank.idle_seconds += min(elapsed, 3 * POLL_INTERVAL)
    else:
        rank.idle_seconds = 0.0
        is_first_inspection = rank.inspection is None and inspection is not None
        if previous_usage is not None and not is_first_inspection:
            rank.active_at = now
    rank.inspection = inspection


def _inspect_if_idle(rank: MonitoredRank, before: Usage, after: Usage, seconds: float) -> Inspection | None:
    """Return an inspection of the rank, or None if the rank was active between two samples taken `seconds` apart."""
    if after.transferred_since(before) > IDLE_BYTES_PER_SECOND * seconds or after.has_connected_since(before):
        return None
    if after.children_cpu - before.children_cpu > IDLE_CPU_CORES * seconds:
        return None

    inspection = inspect_rank(rank.pid(), rank.exit_record)
    if inspection is None or inspection.waits_on_purpose:
        return None
    if after.cpu - before.cpu <= IDLE_CPU_CORES * seconds:
        return inspection

    # The rank has used CPU time. During a collective, that may just be a busy wait for the GPU. But another thread may
    # be doing real work, as autograd's thread does while the main thread is in `backward`, so compare all stacks.
    threads_have_moved = rank.inspection is not None and rank.inspection.threads != inspection.threads
    if inspection.collectives and not threads_have_moved:
        return inspection
    return None


async def _inspect_if_absent(rank: MonitoredRank) -> Inspection | None:
    """Return an inspection of the rank if it isn't taking part in any collective, and None otherwise."""
    inspection = await asyncio.to_thread(inspect_rank, rank.pid(), rank.exit_record)
    if inspection is not None and inspection.absent:
        return inspection
    return None


def _is_unchanged(before: Inspection | None, after: Inspection | None) -> bool:
    if before is None or after is None:
        return False
    return before.place == after.place and before.stack == after.stack and before.counters == after.counters


def _truncate(stack: str) -> str:
    if len(stack) <= MAX_STACK_LENGTH:
        return stack
    complete_lines, _, _ = stack[:MAX_STACK_LENGTH].rpartition("\n")
    return f"{complete_lines}\n  ..."
