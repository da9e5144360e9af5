"""Runs the background work of `snapshotter.py` and `checkpointer.py`."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec

import torch

from raylaunch._deadlines import Deadline

P = ParamSpec("P")
#: A save waits at most this long for its memory, in seconds. That suffices for about 80 GB on each rank.
PREPARATION_SECONDS = 60.0


class BackgroundJob:
    """Runs one function at a time, in a thread that uses the GPU of this object's creator."""

    def __init__(self) -> None:
        #: The outcome of the last function, until `take` is called.
        self.future: Future[None] | None = None
        #: A thread sets this event before it waits for the job. A preparation then stops early.
        self.is_awaited = threading.Event()
        self._select_gpu = None
        if torch.cuda.is_initialized():  # Threads default to GPU 0.
            self._select_gpu = functools.partial(torch.cuda.set_device, torch.cuda.current_device())

    def start(self, function: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call a function in a thread that ends with it. An idle thread would hang a program that joins all threads."""
        executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="raylaunch-state", initializer=self._select_gpu)
        self.future = executor.submit(function, *args, **kwargs)
        executor.shutdown(wait=False)

    def start_preparation(self, prepare: Callable[[Callable[[], bool]], None]) -> None:
        """Start work that may be left unfinished. The argument of `prepare` returns whether it should stop."""
        self.is_awaited.clear()
        deadline = Deadline(PREPARATION_SECONDS)
        self.start(prepare, lambda: self.is_awaited.is_set() or deadline.has_passed)

    def is_running(self) -> bool:
        return self.future is not None and not self.future.done()

    def take(self) -> Future[None] | None:
        """Return the future and forget it, so that its error is reported only once."""
        self.is_awaited.set()
        future = self.future
        self.future = None
        return future
