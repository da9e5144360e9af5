"""The part of `raylaunch profile` that runs on each node, usually as a Ray actor. No method waits for a rank."""

from __future__ import annotations

import contextlib
import fcntl
import gzip
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.control_page import read_steps
from raylaunch._internal.core.protocol.exit_record import locate_ranks
from raylaunch._internal.core.protocol.rank_link import Channel, Request, connect_to_rank, control_page_path, trace_path
from raylaunch._internal.plugins.profile.analysis import MissingKernelsError, StepTimes, measure_steps
from raylaunch._internal.plugins.profile.messages import Reply, TraceRequest, step_number

RANK_HAS_ENDED = "the process has ended, so the run has failed, stopped or restarted. See `raylaunch status`"


@dataclass(kw_only=True)
class RankProgress:
    """The state of a rank's training and of its trace."""

    step: int = 0
    #: The rank's average time for a step.
    step_seconds: float = 0.0
    reply: Reply = Reply()  # noqa: RUF009 - a tuple
    #: The result, once the trace has been read.
    times: list[StepTimes] | None = None


class NodeProfiler:
    """Requests and reads the traces of a node's ranks. `workers` has the process of each rank's worker."""

    def __init__(self, workers: dict[int, Process]) -> None:
        located = locate_ranks(workers)
        self._ranks = {rank: _RankLink(exit_record) for rank, (_, exit_record) in located.items()}
        self._missing_ranks = workers.keys() - located.keys()

    def request(self, first_steps: Mapping[int, int], steps: int) -> None:
        for rank, link in self._ranks.items():
            link.request(first_step=first_steps[rank], steps=steps)

    def poll(self) -> dict[int, RankProgress]:
        missing = dict.fromkeys(self._missing_ranks, RankProgress(reply=Reply(error=RANK_HAS_ENDED)))
        return missing | {rank: link.poll() for rank, link in self._ranks.items()}

    def compressed_trace(self, rank: int) -> bytes:
        return self._ranks[rank].compressed_trace

    def close(self) -> None:
        """Cancel the unfinished traces, and delete all files."""
        for link in self._ranks.values():
            link.cleanup.close()


class _RankLink:
    def __init__(self, exit_record: Path) -> None:
        self._exit_record = exit_record
        self._progress = RankProgress()
        self._channel: Channel | None = None
        self.compressed_trace = b""
        self.cleanup = contextlib.ExitStack()

    def request(self, *, first_step: int, steps: int) -> None:
        """Send the rank a request, unless another command is tracing the rank."""
        # The exit record can't be the lock, because a process that has that file open is killed with the worker.
        lock_file = self.cleanup.enter_context(control_page_path(self._exit_record).open("rb"))
        try:
            fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._progress.reply = Reply(error="another `raylaunch profile` is active. Try again when it has finished")
            return

        path = trace_path(self._exit_record)
        for file in (path, Path(f"{path}.tmp")):  # The profiler first writes to the second of these files.
            self.cleanup.callback(file.unlink, missing_ok=True)
        request = TraceRequest(first_step=first_step, steps=steps)
        try:
            with connect_to_rank(self._exit_record) as rank:
                self._channel = self.cleanup.enter_context(rank.ask(Request.PROFILE, request, timeout=0))
        except BlockingIOError:
            self._progress.reply = Reply(error="the process doesn't answer. `raylaunch stacks` shows what it is doing")
        except OSError:
            self._progress.reply = Reply(error=RANK_HAS_ENDED)

    def poll(self) -> RankProgress:
        progress = self._progress
        if progress.times is not None:
            return progress
        steps = read_steps(control_page_path(self._exit_record))
        progress.step = step_number(
            optimizer_steps=steps.optimizer_steps,
            optimizer_steps_at_loop_end=steps.optimizer_steps_at_loop_end,
            reported_step=steps.reached,
        )
        steps_taken = steps.optimizer_steps or steps.reached - steps.loaded
        progress.step_seconds = (steps.last_at - steps.first_step_at) / max(1, steps_taken - 1)

        try:
            self._receive_replies()
        except BlockingIOError:
            if not self._exit_record.exists():
                progress.reply = Reply(error=RANK_HAS_ENDED)
        except ConnectionError:
            progress.reply = Reply(error=RANK_HAS_ENDED)
        if progress.reply.has_written_trace:
            self._read_trace()
        return progress

    def _receive_replies(self) -> None:
        """Read the rank's replies up to the last one. Raise `BlockingIOError` if that reply hasn't arrived yet."""
        while self._channel and not (self._progress.reply.error or self._progress.reply.has_written_trace):
            self._progress.reply = Reply(*self._channel.receive())

    def _read_trace(self) -> None:
        path = trace_path(self._exit_record)
        try:
            data = path.read_bytes()
            self._progress.times = measure_steps(json.loads(data.decode(errors="replace"), strict=False))
            self.compressed_trace = gzip.compress(data, compresslevel=1)
        except MissingKernelsError as missing:
            self._progress.reply = Reply(error=str(missing))
        except (OSError, ValueError):  # The export has failed, so the file is missing or incomplete.
            error = f"the trace couldn't be written to {path.parent}. If the disk is full, free space or lower --steps"
            self._progress.reply = Reply(error=error)
        path.unlink(missing_ok=True)
