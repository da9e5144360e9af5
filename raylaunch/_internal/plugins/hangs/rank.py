"""The inspector, which reports a rank's stacks and collectives when the rank's server receives such a request.

The agent and `raylaunch stacks` send the requests (`messages.py`). To answer, the inspector takes the GIL and, briefly,
the mutex of torch's flight recorder.

faulthandler could dump the stacks without a thread. But it reads them without the GIL, which can crash a process in
which another thread is running Python code.
"""

from __future__ import annotations

import atexit
import faulthandler
import functools
import os
import re
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import NamedTuple, TypeVar

from raylaunch._garbage import garbage_collector_paused
from raylaunch._internal.core.protocol.rank_link import Channel, Request
from raylaunch._internal.core.rank.hooks import RankHooks
from raylaunch._internal.core.rank.progress import wait_until
from raylaunch._internal.core.system import hidden_threads
from raylaunch._internal.failures.classification import is_collateral
from raylaunch._internal.own_code import is_own_code
from raylaunch._internal.plugins.hangs.messages import ANSWER_TIMEOUT, STACKS_SIGNAL, Inspection
from raylaunch._internal.plugins.hangs.rank_flight_recorder import (
    FlightRecorder,
    export_traces,
    is_enqueuing_collective,
    longest_timeout,
)
from raylaunch._internal.plugins.hangs.rank_gpu import GPU_WORK, GpuWatch

#: Matches the modules of debuggers: pdb and its relatives, Ray's debugger, debugpy and PyCharm.
_DEBUGGER_MODULE = re.compile(r"(bdb|pdb|ray\.util\.rpdb)$|.*pydevd")
_TRAINING_MODULES = ("torch.distributed.", "torch.utils.data.")

T = TypeVar("T")


class Frame(NamedTuple):
    """A frame of a stack. Unlike a frame object, it keeps none of the program's variables alive."""

    file: str
    line: int
    function: str
    module: str


def hooks() -> RankHooks:
    inspector = _Inspector()
    return RankHooks(
        progress_published=inspector.start,
        handlers={Request.INSPECT: inspector.inspect, Request.FLIGHT_RECORDER: inspector.export_flight_recorder},
    )


class _Inspector:
    """Answers one request at a time, and none once the interpreter begins to shut down."""

    def __init__(self) -> None:
        self._recorder = FlightRecorder()
        self._gpu = GpuWatch()
        self._lock = threading.Lock()

    def start(self, _exit_record: Path) -> None:
        # The signal is the agent's last resort, for a rank whose inspector can't take the GIL.
        faulthandler.register(STACKS_SIGNAL, file=2, all_threads=True)
        atexit.register(self._stop, os.getpid())

    def inspect(self, channel: Channel, is_survivor: bool) -> None:
        channel.send(asdict(self._call(lambda: _inspect(self._recorder, self._gpu, is_survivor=is_survivor))))

    def export_flight_recorder(self, channel: Channel, _arguments: None) -> None:
        channel.send(self._call(export_traces))

    def _call(self, function: Callable[[], T]) -> T:
        # Waiting threads must not pile up behind a stuck one. The client has given up by the end of this wait.
        if not self._lock.acquire(timeout=2 * ANSWER_TIMEOUT):
            raise TimeoutError
        try:
            return function()
        finally:
            self._lock.release()

    def _stop(self, pid: int) -> None:
        """Take the lock for good, because the shutdown would abort the process if a thread were in torch's C++ code."""
        if os.getpid() == pid:  # Forked children inherit this exit handler.
            self._lock.acquire(timeout=ANSWER_TIMEOUT)


def _inspect(recorder: FlightRecorder, gpu: GpuWatch, *, is_survivor: bool) -> Inspection:
    record = recorder.read()
    main_thread_id = threading.main_thread().ident or 0
    with garbage_collector_paused():  # Before Python 3.11.9, a collection can deadlock this (CPython issue 106883).
        # Both functions of `sys` are documented, despite their underscores.
        stacks = {thread_id: _copy_stack(frame) for thread_id, frame in sys._current_frames().items()}  # noqa: SLF001
        exc_info = sys._current_exceptions().get(main_thread_id)  # noqa: SLF001
    stacks = {thread_id: frames for thread_id, frames in stacks.items() if frames[-1].module != hidden_threads.__name__}
    # Before Python 3.12, the value is a tuple of the type, the exception and the traceback.
    current_error = exc_info[1] if isinstance(exc_info, tuple) else exc_info

    main_frames = stacks.pop(main_thread_id, [])
    main_stack = _format_stack("MainThread", main_frames)
    thread_names = {thread.ident: thread.name for thread in threading.enumerate()}
    all_stacks = [main_stack]
    for thread_id, frames in stacks.items():
        name = thread_names.get(thread_id, f"{thread_id:#x}")
        all_stacks.append(_format_stack(name, frames))

    # The flight recorder misses gloo's send and recv, and records a failed collective as complete (torch 2.13).
    # The stack and the current exception fill these gaps.
    is_in_c10d = bool(main_frames) and main_frames[0].module == "torch.distributed.distributed_c10d"
    is_communicating = bool(record.collectives) or is_in_c10d
    has_collective = is_communicating or (is_survivor and is_enqueuing_collective())
    is_exiting = not threading.main_thread().is_alive() or _has_collateral_error(current_error)
    recorder_is_on = bool(record.counters)

    is_gpu_stuck = not (record.collectives or is_survivor) and gpu.is_stuck(main_stack)
    collectives = (GPU_WORK,) if is_gpu_stuck else record.collectives
    operation = collectives[0].operation if collectives else None
    return Inspection(
        place=describe_place(main_frames, operation),
        stack=main_stack,
        threads="\n\n".join(all_stacks),
        collectives=collectives,
        counters=record.counters,
        timeout=longest_timeout(),
        in_training_code=any(frame.module.startswith(_TRAINING_MODULES) for frame in main_frames),
        waits_on_purpose=any(_waits_on_purpose(frame) for frame in main_frames),
        waits_for_peers=is_in_c10d or (has_collective and not _is_in_sigterm_handler(main_frames)),
        absent=recorder_is_on and not is_communicating and not is_exiting,
    )


def _copy_stack(innermost_frame: FrameType) -> list[Frame]:
    """Return the frames of a thread's stack, from the innermost to the outermost."""
    return [
        Frame(
            file=frame.f_code.co_filename,
            line=line or 0,
            function=frame.f_code.co_name,
            module=str(frame.f_globals.get("__name__")),
        )
        for frame, line in walk_stack(innermost_frame)
    ]


def _has_collateral_error(current_error: BaseException | None) -> bool:
    """Return whether a peer's failure caused the current exception or the last uncaught exception."""
    uncaught_error = getattr(sys, "last_value", None)
    return any(error is not None and is_collateral(error) for error in (current_error, uncaught_error))


def _is_in_sigterm_handler(frames: list[Frame]) -> bool:
    handler = signal.getsignal(signal.SIGTERM)
    function = handler.func if isinstance(handler, functools.partial) else handler
    # A function or a method has code of its own. A callable object has code in its class.
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    return code is not None and any(
        frame.file == code.co_filename and frame.function == code.co_name for frame in frames
    )


def _waits_on_purpose(frame: Frame) -> bool:
    if _DEBUGGER_MODULE.match(frame.module):
        return True
    return frame.module == wait_until.__module__ and frame.function == wait_until.__name__


def _format_stack(thread: str, frames: list[Frame]) -> str:
    lines = [f'  File "{frame.file}", line {frame.line} in {frame.function}' for frame in frames]
    return "\n".join([f"Thread {thread} (most recent call first):", *lines])


def describe_place(frames: list[Frame], operation: str | None) -> str:
    """Summarize a stack by its innermost line in the user's code, such as `train (train.py:40)`.

    If the rank is waiting in a collective, the name of that `operation` replaces the name of the function.
    """
    if not frames:
        return "the end of the program"
    user_frames = (frame for frame in frames if is_own_code(frame.file))
    frame = next(user_frames, frames[0])
    return f"{operation or frame.function} ({os.path.basename(frame.file)}:{frame.line})"
