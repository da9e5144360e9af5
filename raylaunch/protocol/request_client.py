"""How the driver or a rank makes requests, and sees the coordinator's answers. See `coordinator/requests.py`."""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from raylaunch.protocol.agent_socket import PROGRESS, REQUEST, ask_agent
from raylaunch.protocol.control_page import ControlPage, open_control_page

if TYPE_CHECKING:
    from raylaunch.coordinator.machine import Decision

#: Poll interval of `wait_until`, in seconds.
POLL_INTERVAL = 0.02
#: Minimum interval between two progress reports of a rank, in seconds.
PROGRESS_INTERVAL = 0.1
#: Timeout for the agent's answer to a request, in seconds.
SEND_TIMEOUT = 5.0


class RequestClient:
    """A process's view of the request counters. It takes no locks, so threads and forks may use it.

    `path`: a rank's control page, which its agent updates. The driver and eager mode use private memory instead.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.page = ControlPage()
        #: The last iteration that rank 0 has reported, the total if it is known, and the generation.
        self.progress: tuple[int, int | None, int] | None = None
        #: On the driver, during a run: posts counters to the coordinator, and the coordinator's last decision.
        self.post: Callable[[dict[str, int]], object] | None = None
        self.decision: Decision | None = None
        self._agent = "" if path is None else str(path.parent)
        self._progress_due = 0.0
        if path is not None:
            with contextlib.suppress(OSError):  # a full disk must not end the training: the rank follows its peers
                self.page = open_control_page(path)

    def request(self, generation: int, **counters: int) -> None:
        """Raise counters: at once in this process, and in the others through the coordinator."""
        if self.page.raise_counters(counters):
            self.flush_progress()  # a driver that sees a pause also sees the step at which it began
            self.send(REQUEST, (counters, generation))
            if (post := self.post) is not None:
                post(counters)

    def report_progress(self, iteration: int, total: int | None, generation: int) -> None:
        """Record the progress. A rank sends it to the driver, at most every `PROGRESS_INTERVAL` seconds."""
        self.progress = iteration, total, generation
        if (now := time.monotonic()) >= self._progress_due:
            self._progress_due = now + PROGRESS_INTERVAL
            self.send(PROGRESS, self.progress, timeout=0.0)

    def flush_progress(self) -> None:
        """Send the last progress, which `report_progress` may have held back."""
        if self.progress is not None:
            self.send(PROGRESS, self.progress)

    def send(self, kind: str, value: object, timeout: float = SEND_TIMEOUT) -> None:
        """Send a message of `agent_socket.py` to the node's agent, if this process is a rank."""
        if self._agent:
            ask_agent(self._agent, f"{kind} {json.dumps(value)}", timeout)

    def observe(self, decision: Decision) -> None:
        """Update the driver's view from a decision of the coordinator."""
        self.page.raise_counters(decision.requests)
        self.page.paused = decision.requests.get("paused", 0)  # a new generation resets it
        self.decision = decision

    def clear(self) -> None:
        """Forget everything, for the next launch."""
        self.page, self.progress, self.post, self.decision = ControlPage(), None, None, None


def wait_until(condition: Callable[[], bool], timeout: float = math.inf) -> bool:
    """Poll `condition` for at most `timeout` seconds, and return its last value.

    A rank that waits here does so on purpose, so it doesn't count as idle (`rank/inspector.py`).
    """
    deadline = time.monotonic() + timeout
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
    return holds
