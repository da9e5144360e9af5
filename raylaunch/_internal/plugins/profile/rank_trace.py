"""Runs `torch.profiler` in a rank for one request.

The training thread starts and stops the profiler at a step's boundary. Three dangers shape the rest (torch 2.13):

- A second profiler crashes the process. So a trace ends as soon as the program starts a profiler of its own.
- Stopping frees the profiler's events. If the profiler belongs to one thread, an operation that ends later, such as an
  asynchronous collective, still writes to its freed event. A profiler for all threads does that only while the next
  such profiler is running. So no trace begins while a `record_function` of an earlier trace is open.
- The next boundary may be an hour away, as during an evaluation, and the events would fill the memory. The command then
  closes the channel, and a thread that waits for this moment pauses the recording.

The trace has no operators, because a deep model runs 200,000 of them in a step. A GPU's kernels can still be many, so
the trace also ends early if the process grows too much.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import os
import socket
import threading
import time
import warnings
import weakref
from collections import deque
from collections.abc import Mapping
from pathlib import Path

import psutil
import torch
from torch.profiler import ProfilerActivity, profile, record_function

from raylaunch._internal.core.protocol.rank_link import Channel, control_page_path, trace_path
from raylaunch._internal.core.rank.current import step_loop
from raylaunch._internal.core.system.process_control import release_free_memory
from raylaunch._internal.plugins.profile.messages import (
    MIN_STEPS,
    STEP_MARKER,
    Reply,
    TraceRequest,
    step_number,
)
from raylaunch._internal.private_apis import torch_private

#: How long the other threads get to notice that the recording has paused, in seconds.
SETTLE_SECONDS = 0.05
#: How much the process may grow while it records, in bytes. Stopping the profiler needs about nine times the memory of
#: the recorded events (torch 2.13), so a trace costs about 300 MB at most.
MAX_RECORDED_BYTES = 30 * 10**6
_OWN_PROFILER = "the program runs a profiler of its own, and torch allows only one. Try again when that has finished"
_OPEN_RANGE = (
    "a `record_function` may still be open since the last trace. Try again when its block has ended,"
    " or its function has run again"
)

#: The instances of `record_function` that may have been open at the end of a trace, with their ranges' handles.
_unfinished_ranges: weakref.WeakKeyDictionary[record_function, object] = weakref.WeakKeyDictionary()


class Trace:
    """One request, from its arrival to the written file. Only the constructor raises exceptions."""

    def __init__(self, exit_record: Path, channel: Channel, request: TraceRequest) -> None:
        self.has_ended = False
        self.channel = channel
        self._page = step_loop(control_page_path(exit_record)).page
        self._request = request
        self._path = trace_path(exit_record)
        self._profiler: profile | None = None
        self._last_step = self._current_step()
        self._marker_count = 0
        #: The process's memory at the latest boundaries, in bytes.
        self._recent_sizes: deque[int] = deque(maxlen=MIN_STEPS + 1)
        self._is_paused = False
        self._lock = threading.RLock()
        #: Undoes the changes to the process.
        self._undo = contextlib.ExitStack()
        os.register_at_fork(after_in_child=self._abandon)

    def after_step(self) -> None:
        """Start the profiler, mark a boundary, or write the trace."""
        step = self._current_step()
        is_boundary = step != self._last_step  # With several optimizers, this method is called several times in a step.
        self._last_step = step
        # The profiler waits for the GPU, which is forbidden while a CUDA graph is captured.
        is_capturing = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        if not is_boundary or is_capturing:
            return
        with self._lock:
            try:
                if self._is_paused or self.channel.is_closed():
                    self._end()
                elif self._profiler is not None:
                    self._mark_boundary(self._profiler)
                elif step >= self._request.first_step:
                    self._start()
            except Exception as error:
                self._end(error=f"the profiler has raised {type(error).__name__}: {str(error)[:500]}")
        if self.has_ended:
            release_free_memory()

    def _current_step(self) -> int:
        return step_number(
            optimizer_steps=self._page.optimizer_steps,
            optimizer_steps_at_loop_end=self._page.optimizer_steps_at_loop_end,
            reported_step=self._page.reached - 1,
        )

    def _start(self) -> None:
        if torch_private.is_profiler_in_use():
            self._end(error=_OWN_PROFILER)
            return

        earlier_ranges = weakref.WeakKeyDictionary(torch_private.profiler_ranges())
        if any(earlier_ranges.get(block) is handle for block, handle in _unfinished_ranges.items()):
            self._end(error=_OPEN_RANGE)
            return

        release_free_memory()  # The events would otherwise fill the free pages unnoticed.
        activities = [ProfilerActivity.CPU]
        if torch.cuda.is_initialized():
            activities.append(ProfilerActivity.CUDA)
        profiler = torch_private.make_annotation_profiler(activities)
        with warnings.catch_warnings():  # The program may have turned the profiler's warnings into errors.
            warnings.simplefilter("ignore")
            profiler.start()
        self._profiler = profiler
        self._undo.callback(_note_unfinished_ranges, earlier_ranges)
        self._undo.callback(profiler.stop)
        self._undo.callback(self.pause)
        self._undo.enter_context(torch_private.before_profiler_starts(lambda: self._end(error=_OWN_PROFILER)))
        atexit.register(self._end, error="the program has ended, or is about to restart")
        self._undo.callback(atexit.unregister, self._end)

    def _mark_boundary(self, profiler: profile) -> None:
        """Mark the end of a step. The first step isn't counted, because the ranks start their profilers during it."""
        with record_function(STEP_MARKER):
            traced_steps = self._marker_count
        self._marker_count += 1
        is_last_step = traced_steps == self._request.steps or self._is_memory_used_up(traced_steps)
        self._send(Reply(traced_steps=traced_steps, is_writing=is_last_step))
        if is_last_step:
            self._undo.close()
            # torch 2.16 raises if the disk is full, whereas torch 2.13 only logs. The reader of the file reports both.
            with contextlib.suppress(RuntimeError, OSError):
                profiler.export_chrome_trace(str(self._path))
            if not self._send(Reply(traced_steps=traced_steps, has_written_trace=True)):
                self._path.unlink(missing_ok=True)
            self._end()

    def _is_memory_used_up(self, traced_steps: int) -> bool:
        """Return whether the events of one more step would exceed `MAX_RECORDED_BYTES`."""
        # The step of warm-up isn't measured, because CUPTI is loaded during that step.
        self._recent_sizes.append(_private_bytes())
        # Events add memory in every step, whereas the program's tensors come and go with the sizes of its batches.
        bytes_per_step = min((after - before for before, after in itertools.pairwise(self._recent_sizes)), default=0)
        # With a GPU, those tensors don't count, and a few steps may already have too many kernels.
        is_reliable = traced_steps >= MIN_STEPS or torch.cuda.is_initialized()
        recorded_steps = traced_steps + 1
        return is_reliable and bytes_per_step * (recorded_steps + 1) > MAX_RECORDED_BYTES

    def _send(self, reply: Reply) -> bool:
        with contextlib.suppress(OSError):  # The command has ended.
            self.channel.send(reply)
            return True
        return False

    def pause(self) -> None:
        """Record no further operations, so that no thread adds an event while the profiler stops."""
        with self._lock:
            if self._profiler is not None and not self._is_paused:
                self._profiler.toggle_collection_dynamic(False, [ProfilerActivity.CPU])
                time.sleep(SETTLE_SECONDS)
            self._is_paused = True

    def _end(self, *, error: str = "") -> None:
        """Stop the profiler if it is running, and release its events."""
        if self.has_ended:
            return
        with self._lock:
            with contextlib.suppress(Exception):
                self._undo.close()
            if self._profiler is not None:  # The profiler refers to itself, so its events would wait for a collection.
                self._profiler.profiler = None
            self._profiler = None
            self.has_ended = True
            if error:
                self._send(Reply(error=error))
            with contextlib.suppress(OSError):
                self.channel.socket.shutdown(socket.SHUT_RDWR)

    def _abandon(self) -> None:
        """Keep a forked process, such as a loader's worker, from recording events for the rest of its life."""
        if self._profiler is not None and not self.has_ended:
            self._undo.pop_all()
            self.channel.socket.close()
            torch_private.stop_recording_in_thread()
        self.has_ended = True


def _private_bytes() -> int:
    """Return this process's resident memory, without shared memory such as State's snapshots and mapped data sets."""
    memory = psutil.Process().memory_info()
    return int(memory.rss - memory.shared)


def _note_unfinished_ranges(earlier_ranges: Mapping[record_function, object]) -> None:
    """Note the ranges that began during a trace. A range has ended if its object is freed or entered again."""
    for block, handle in torch_private.profiler_ranges().items():
        if earlier_ranges.get(block) is not handle:
            _unfinished_ranges[block] = handle
