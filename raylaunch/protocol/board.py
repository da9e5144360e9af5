"""The board: named values by which the driver and the ranks of an ElasticLauncher tell each other what they want.

It holds current values, not messages, so a new generation needs no old messages. The driver has all values. The node
agents write its requests into the ranks' control pages (`control_page.py`). A rank sends its own
values to its node's agent, which passes them on to the driver.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylaunch.protocol.agent_socket import TOLD, ask_agent
from raylaunch.protocol.control_page import REQUEST_NUMBERS, REQUESTS, ControlPage, open_page

#: What ranks receive. These numbers only rise, so of two values the higher one is the newer one. PAUSE: odd during a
#: pause. SAVE: how many checkpoints were requested. SAVED: how many of these requests are done. STOP: 1 if all ranks
#: are to stop. DEBUGGED: which debugger has ended last.
PAUSE, SAVE, SAVED, STOP, DEBUGGED = REQUESTS
#: What only the driver receives. PAUSED: the pause that all ranks of a generation are in, and that generation.
#: PROGRESS: iteration, total or None, and generation. DEBUGGER: a text that says where a debugger waits.
PAUSED, PROGRESS, DEBUGGER = "paused", "progress", "debugger"

#: How often a process that waits looks at the board, in seconds.
POLL_INTERVAL = 0.02
#: The progress changes with every step. A rank sends it at most this often, in seconds.
PROGRESS_SECONDS = 0.1
#: How long a rank waits until the agent has its other values, in seconds.
SEND_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The run's current group. `world_size` is 0 if there is none."""

    generation: int = 0
    world_size: int = 0
    restarts: int = 0


class Board:
    """What this process knows. It has no locks, so any thread may use it, and forks such as a DataLoader's.

    `path`: in a rank, the file that it shares with its node's agent.
    """

    def __init__(self, path: Path | None = None) -> None:
        #: In a rank, it has the driver's requests.
        self.page = ControlPage()
        #: The run's status. Only the driver has it.
        self.group = GroupStatus()
        #: Called on the driver after every change.
        self.on_change: Callable[[], None] = lambda: None
        self._values: dict[str, Any] = {}
        self._folder = None if path is None else str(path.parent)
        self._sent_at = 0.0
        if path is not None:
            with contextlib.suppress(OSError):  # a full disk must not end the training: the rank follows its peers
                self.page = open_page(path)

    def get(self, name: str, default: Any = 0) -> Any:
        """Return a value, as far as this process knows it."""
        return self.requests()[REQUESTS.index(name)] if name in REQUESTS else self._values.get(name, default)

    def put(self, name: str, value: Any) -> None:
        """Change a value, and send it to the other processes."""
        self._values[name] = value
        if name != PROGRESS:
            self.send()
        elif time.monotonic() >= self._sent_at + PROGRESS_SECONDS:
            self.send(0.0)

    def take(self, values: Mapping[str, Any]) -> None:
        """Take the values of a rank."""
        for name, value in values.items():
            self._values[name] = max(value, self.get(name)) if name in REQUESTS else value
        self.send()

    def send(self, seconds: float = SEND_SECONDS) -> None:
        """Send all values of this process. A rank waits for at most `seconds` until the agent has them."""
        self._sent_at = time.monotonic()
        if self._folder is None:
            self.on_change()
        else:
            ask_agent(self._folder, f"{TOLD} {json.dumps(self._values)}", seconds)

    def requests(self) -> tuple[int, ...]:
        """Return what ranks receive, in the order of `REQUESTS`."""
        heard = REQUEST_NUMBERS.unpack_from(self.page, ControlPage.requests.offset)
        if not self._values:  # a short cut for runs without an ElasticLauncher, whose ranks call this in each step
            return heard
        return tuple(map(max, heard, [self._values.get(name, 0) for name in REQUESTS]))

    def wait(self, condition: Callable[[], bool], timeout: float = float("inf")) -> bool:
        """Wait until `condition` holds, for at most `timeout` seconds. Returns whether it holds."""
        until = time.monotonic() + timeout
        while not (holds := condition()) and time.monotonic() < until:
            time.sleep(POLL_INTERVAL)
        return holds

    def clear(self) -> None:
        """Remove everything, so that the next run begins with an empty board."""
        self._values, self.group = {}, GroupStatus()
