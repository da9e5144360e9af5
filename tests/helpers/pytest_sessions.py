"""Runs pytest in its own process, as a user of the plugin does."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import time
import uuid
from pathlib import Path

import psutil

#: The limit for a session with several clusters, one after the other, on a busy machine, in seconds.
BUSY = 480.0


class Session:
    """A pytest session in a folder, and all processes that it starts."""

    def __init__(self, folder: Path, *arguments: str, **environment: str) -> None:
        (folder / "pytest.ini").write_text("[pytest]\n")
        self._mark = f"{uuid.uuid4()}"
        self._environment = {**os.environ, "SESSION_MARK": self._mark, "NOTES": str(folder), **environment}
        self.output = folder / "output.txt"
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "pytest", "-v", *arguments],
                cwd=folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    def outcomes(self, seconds: float = BUSY) -> dict[str, str]:
        """Wait for its end; return how each test ended, or an ERROR after it."""
        self.process.wait(seconds)
        return dict(re.findall(r"::(\w+(?:\[\S*\])?) (PASSED|FAILED|ERROR|SKIPPED|XFAIL)", self.said()))

    def said(self) -> str:
        return self.output.read_text(errors="replace")

    def leaves_nothing(self) -> None:
        """Check that its processes are gone within 30 s after its end."""
        until = time.monotonic() + 30
        while left := self.left():
            assert time.monotonic() < until, left
            time.sleep(0.05)

    def left(self) -> list[str]:
        """Return the processes that it started and that still exist."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if process.environ().get("SESSION_MARK") == self._mark and process.pid != self.process.pid:
                    found.append(f"{process.pid} {process.cmdline()}")
        return found
