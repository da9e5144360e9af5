"""Records a trace of this rank with torch's profiler, when `raylaunch profile` asks for one.

The trace begins and ends after a step of an optimizer, because torch's profiler must be used on the thread that trains.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
import time
from pathlib import Path
from typing import Any

from raylaunch.protocol.control_page import UNFINISHED, ControlPage


class TraceRecorder:
    """Records a trace when one is requested on the control page. Without a request, a step costs nothing."""

    def __init__(self, page: ControlPage, path: Path) -> None:
        self._page, self._path = page, path
        self._profiler: Any = None
        self._until = 0.0

    def after_step(self) -> None:
        """Begin or end the trace, if that is due."""
        if self._profiler is None and not self._page.profile:
            return
        try:
            if self._profiler is None:
                self._begin()
            elif time.monotonic() >= self._until:
                self._end()
        except Exception as error:  # the program must go on
            self._profiler = None
            self._page.profile = 0.0
            with contextlib.suppress(OSError):  # the disk is full
                self._path.with_suffix(".error").write_text(f"{type(error).__name__}: {error}")

    def _begin(self) -> None:
        import torch

        # torch (2.13) would end the program's own profiler, or raise an error in the program when that begins.
        enabled = torch.autograd._profiler_enabled()  # noqa: SLF001 - there is no public way
        if enabled or any(type(one) is torch.profiler.profile for one in gc.get_objects()):
            raise RuntimeError("the program uses torch's profiler itself")
        device = "cuda" if torch.cuda.is_available() else None
        if device:  # programs with CUDA graphs may crash when CUPTI is unloaded: torch.profiler sets the same for them
            os.environ.update(DISABLE_CUPTI_LAZY_REINIT="1", TEARDOWN_CUPTI="0")
        # `torch.profiler.profile` (2.13) would first import torch's compiler, which takes seconds.
        profiler = torch.autograd.profiler.profile(use_device=device, use_kineto=True)
        profiler.__enter__()
        atexit.register(profiler.__exit__, None, None, None)  # torch crashes if the process exits while it is profiled
        self._profiler, self._until = profiler, time.monotonic() + self._page.profile

    def _end(self) -> None:
        profiler, self._profiler = self._profiler, None
        atexit.unregister(profiler.__exit__)
        profiler.__exit__(None, None, None)
        part = self._path.with_suffix(UNFINISHED)
        profiler.export_chrome_trace(str(part))
        self._page.profile = 0.0
        part.rename(self._path)
