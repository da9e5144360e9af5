"""Monitors the progress of a node's ranks to detect hangs. Runs in the node's agent.

A rank is idle if, for the whole hang timeout, it makes no step, begins and completes no collective, and stays at one
line, and if it and its children use no CPU time and do no I/O. A rank with an incomplete collective may use CPU time:
that is how it waits for its GPU. An idle rank may just be waiting for a peer, so the coordinator decides from the
reports of all ranks (`plugins/hangs/coordinator.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from raylaunch.core.node.hooks import AgentHooks, AgentServices, JoinedRank
from raylaunch.core.node.processes import ProcessHandle
from raylaunch.core.node.steps import POLL_INTERVAL
from raylaunch.core.protocol.commands import Process
from raylaunch.core.protocol.control_page import STACKS_SIGNAL, RankSteps, control_page_path, read_steps
from raylaunch.core.protocol.events import Event
from raylaunch.core.system import shared_folders
from raylaunch.core.system.linux import start_time
from raylaunch.plugins.hangs.agent_activity import Usage, usage_of
from raylaunch.plugins.hangs.events import RankAbsent, RankActive, RankIdle
from raylaunch.plugins.hangs.messages import Inspection, inspect_rank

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
IDLE_CPU, IDLE_BYTES = 0.05, 5_000
#: The minimum window over which `IDLE_CPU` and `IDLE_BYTES` are measured, in seconds.
MIN_WINDOW_SECONDS = 1.0
#: Maximum length of the stack in a report, in characters.
STACK_LIMIT = 2000
#: How long a rank may take to raise the error of a collective that has failed, or to write its stacks, in seconds.
REACTION_SECONDS = 0.1


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the hooks that report idle ranks, and that inspect a rank before it is killed."""
    hang_watch = HangWatch(agent.config.spec.timeouts.hang, agent.emit)

    def watch(rank: JoinedRank) -> None:
        if rank.exit_record is None:
            return
        watched = Watched(
            generation=rank.assignment.generation,
            pid=rank.worker.rank_pid,
            exit_record=rank.exit_record,
            log=Path(rank.folder, "stacks.txt"),
            run_id=rank.run_id,
            store_port=rank.assignment.master_port,
            at_prompt=rank.worker.at_prompt,
        )
        hang_watch.watch(rank.number, watched)

    def inspect(worker: int, peer_failed: bool) -> Awaitable[None] | None:
        if not hang_watch.needs_inspection(worker, peer_failed=peer_failed):
            return None
        return hang_watch.inspect_before_kill(worker, peer_failed=peer_failed)

    return AgentHooks(
        rank_joined=watch, steps_polled=hang_watch.poll, rank_ended=hang_watch.forget, before_kill=inspect
    )


@dataclass
class Watched:
    """The monitoring state of one rank."""

    generation: int
    #: Returns the pid of its process, or 0.
    pid: Callable[[], int]
    exit_record: Path
    #: Where to write the stacks of an idle rank.
    log: Path
    run_id: str = ""
    #: The port of the group's store.
    store_port: int = 0
    #: Returns whether it waits for the user's input, which isn't idleness.
    at_prompt: Callable[[], bool] = lambda: False
    #: The rank's usage at the last poll. None: it had taken a step since the poll before.
    usage: Usage | None = None
    polled_at: float = 0.0
    #: What the last poll has found, and for how many seconds that hasn't changed. None: the rank is active.
    inspection: Inspection | None = None
    idle_seconds: float = 0.0
    #: `idle_seconds` at the last report; 0: it isn't reported as idle.
    reported: float = 0.0


class HangWatch:
    """Reports ranks that are idle, and those that are active again. Runs on the agent's event loop."""

    def __init__(self, limit: float | str | None, emit: Callable[[Event], None]) -> None:
        self._limit = limit
        self._emit = emit
        self._ranks: dict[int, Watched] = {}
        #: The run, and the longest pause between two steps of its ranks.
        self._run_id, self._longest_pause = "", 0.0

    def watch(self, worker: int, rank: Watched) -> None:
        """Start to monitor a rank."""
        self._ranks[worker] = rank
        if rank.run_id != self._run_id:
            self._run_id = rank.run_id
            self._longest_pause = 0.0

    def forget(self, worker: int) -> None:
        """Stop monitoring a rank."""
        rank = self._ranks.pop(worker, None)
        if rank is not None:
            self._record_pause(rank, read_steps(control_page_path(rank.exit_record)))

    def needs_inspection(self, worker: int, *, peer_failed: bool) -> bool:
        """Return whether `inspect_before_kill` can learn anything about this worker."""
        rank = self._ranks.get(worker)
        if rank is None or not (peer_failed or _holds_gil(rank)):
            return False
        with contextlib.suppress(OSError), _watch(rank) as watch:  # no file descriptors are left
            return not watch.exiting()  # it can't answer, and may take seconds to end
        return False

    async def inspect_before_kill(self, worker: int, *, peer_failed: bool) -> None:
        """Report a rank whose peers may have timed out waiting for it. Let one that holds the GIL write its stacks."""
        rank = self._ranks.get(worker)
        if rank is None:
            return
        dump = _holds_gil(rank)
        if peer_failed and await self._find_absent(rank):
            await asyncio.sleep(REACTION_SECONDS)
            if found := await self._find_absent(rank):
                self._emit(
                    RankAbsent(
                        worker=worker,
                        generation=rank.generation,
                        place=found.place,
                        stack=_cut(found.stack),
                        pid=rank.pid(),
                    )
                )
        if dump:
            with _watch(rank) as watch:
                watch.kill(STACKS_SIGNAL)
            await asyncio.sleep(REACTION_SECONDS)

    async def _find_absent(self, rank: Watched) -> Inspection | None:
        found = await asyncio.to_thread(inspect_rank, rank.pid(), rank.exit_record)
        return found if found is not None and found.absent else None

    def limit(self, rank: Watched) -> float:
        """Return this rank's hang timeout, in seconds."""
        return hang_timeout(self._limit, read_steps(control_page_path(rank.exit_record)).count, self._longest_pause)

    async def poll(self) -> None:
        """Sample the ranks, and report those that are idle or active again."""
        try:
            await asyncio.get_running_loop().run_in_executor(None, self._poll, dict(self._ranks))
        except Exception:  # no file descriptors, for example
            logger.exception("can't read the progress of this node's ranks; trying again")
            return
        for worker, rank in self._ranks.items():
            self._report(worker, rank)

    def _record_pause(self, rank: Watched, steps: RankSteps) -> None:
        if rank.run_id == self._run_id:
            self._longest_pause = max(self._longest_pause, steps.longest_pause)

    def _report(self, worker: int, rank: Watched) -> None:
        """Report an idle rank after each hang timeout, and when the timeout of its process group has passed."""
        found, seconds = rank.inspection, rank.idle_seconds
        if found is None or seconds < rank.reported:
            if rank.reported:
                rank.reported = 0.0
                self._emit(RankActive(worker=worker, generation=rank.generation))
        elif seconds >= rank.reported + self.limit(rank) or 0 < rank.reported < (found.timeout or 0) <= seconds:
            rank.reported = seconds
            steps = read_steps(control_page_path(rank.exit_record))
            report = RankIdle(
                worker=worker,
                generation=rank.generation,
                seconds=seconds,
                place=found.place,
                collectives=found.collectives,
                stack=_cut(found.stack),
                step=steps.reached,
                since=steps.since,
                trains=bool(steps.count or found.collectives or found.trains),
                stopped=found.stopped,
                timeout=found.timeout,
                pid=rank.pid(),
            )
            self._emit(report)
            # In a thread: the file system of the logs may be what the ranks wait for.
            threading.Thread(target=_write, args=(rank.log, found.threads or found.place), daemon=True).start()

    def _poll(self, ranks: dict[int, Watched]) -> None:
        """Sample the ranks' steps, and the usage and the stacks of those that have made none. Blocks."""
        for rank in ranks.values():
            steps, now = read_steps(control_page_path(rank.exit_record)), time.monotonic()
            self._record_pause(rank, steps)
            if steps.last_at >= rank.polled_at or self._limit is None or rank.at_prompt():
                rank.usage, rank.inspection, rank.idle_seconds, rank.polled_at = None, None, 0.0, now
                continue
            before, seconds = rank.usage, now - rank.polled_at
            if before is not None and seconds < MIN_WINDOW_SECONDS:
                continue
            rank.usage, rank.polled_at = usage_of(rank.pid(), rank.store_port), now
            found = None if before is None else _inspect_if_idle(rank, before, rank.usage, seconds)
            unchanged = found and rank.inspection and _position(found) == _position(rank.inspection)
            # A longer gap between polls means that the whole node was suspended.
            rank.idle_seconds = rank.idle_seconds + min(seconds, 3 * POLL_INTERVAL) if unchanged else 0.0
            rank.inspection = found


def _inspect_if_idle(rank: Watched, before: Usage, after: Usage, seconds: float) -> Inspection | None:
    """Return where a rank is, or None if it has been active between two samples."""
    if after.transferred_since(before) > IDLE_BYTES * seconds or after.connected_since(before):
        return None
    if after.children_cpu - before.children_cpu > IDLE_CPU * seconds:
        return None
    found = inspect_rank(rank.pid(), rank.exit_record)
    if found is None or found.paused:
        return None
    if after.cpu - before.cpu <= IDLE_CPU * seconds:
        return found
    # It spins for its GPU, unless a thread computes meanwhile, as autograd's does while the main thread is in backward.
    return found if found.collectives and (rank.inspection or found).threads == found.threads else None


def _cut(stack: str) -> str:
    return stack if len(stack) <= STACK_LIMIT else stack[:STACK_LIMIT].rpartition("\n")[0] + "\n  ..."


def _watch(rank: Watched) -> ProcessHandle:
    return ProcessHandle(Process(rank.pid(), start_time(rank.pid()) or 0))


def _position(found: Inspection) -> tuple[str, str, str]:
    return found.place, found.stack, found.counters


def _holds_gil(rank: Watched) -> bool:
    """Return whether a rank that is reported as idle doesn't answer, although it isn't stopped."""
    return bool(rank.reported and rank.inspection and not (rank.inspection.stack or rank.inspection.stopped))


def hang_timeout(setting: float | str | None, steps: int, longest_pause: float) -> float:
    """Return the hang timeout of a rank after `steps` steps, in seconds. `setting`: `timeouts.hang`."""
    if isinstance(setting, float):
        return setting
    pause = min(PAUSE_FACTOR * longest_pause, longest_pause + MAX_MARGIN_SECONDS)
    return max(EARLY_SECONDS if steps < AUTO_STEPS else AUTO_SECONDS, pause)


def _write(path: Path, text: str) -> None:
    with contextlib.suppress(OSError):  # the disk may be full
        shared_folders.write_text(path, text)
