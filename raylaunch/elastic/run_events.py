"""The events that the driver and the ranks of a launch exchange between steps: `Events`.

    launcher.events.pause.set()                  # on the driver, in another thread than the one that launches
    launcher.events.paused.wait(60)

Each event is a condition on the request counters of `coordinator/requests.py`. Setting one raises a counter; reading
one needs no communication.
"""

from __future__ import annotations

import operator
from collections.abc import Callable

from raylaunch.context import get_context
from raylaunch.protocol.request_client import RequestClient, wait_until

#: The default timeout of `RunEvent.wait`, in seconds.
WAIT_TIMEOUT = 60.0


class RunEvent:
    """One event. Works like a `threading.Event`, but every wait has a timeout."""

    def __init__(self, name: str, is_set: Callable[[], bool], set_it: Callable[[], None]) -> None:
        self._name = name
        self._is_set = is_set
        self._set = set_it

    def set(self) -> None:
        """Set the event. Returns at once."""
        self._set()

    def is_set(self) -> bool:
        """Return whether the event is set, as far as this process knows. Needs no communication."""
        return self._is_set()

    def wait(self, timeout: float = WAIT_TIMEOUT) -> bool:
        """Wait until the event is set, for at most `timeout` seconds. Returns whether it is set."""
        return wait_until(self._is_set, timeout)

    def __repr__(self) -> str:
        return f"<event {self._name}: {'set' if self._is_set() else 'not set'}>"


class Events:
    """The events of a launcher. Events that are set on the driver before a launch apply to it. Its end clears all.

    Attributes:
        pause: all ranks wait between two steps. Set until `resume` is set.
        paused: all ranks of the current generation, or of the next one, are waiting.
        resume: there is no pause.
        stop_all_tasks: all ranks end cleanly: `between_steps` returns False.
        trigger_save_checkpoint: all ranks save a checkpoint. Set until it is saved.
        finished_save_checkpoint: all requested checkpoints have been saved.
    """

    def __init__(self, client: RequestClient) -> None:
        self._client = client

        def get(name: str) -> int:
            return int(getattr(client.page, name))

        def put(**counters: int) -> None:
            client.request(get_context().generation, **counters)

        def is_pause() -> bool:
            return get("pause") % 2 == 1

        self.pause = RunEvent("pause", is_pause, lambda: put(pause=get("pause") | 1))
        self.paused = RunEvent(
            "paused", lambda: is_pause() and get("paused") == get("pause"), lambda: put(paused=get("pause"))
        )
        self.resume = RunEvent("resume", lambda: not is_pause(), lambda: put(pause=get("pause") + is_pause()))
        self.stop_all_tasks = RunEvent("stop_all_tasks", lambda: get("stop") > 0, lambda: put(stop=1))
        self.trigger_save_checkpoint = RunEvent(
            "trigger_save_checkpoint", lambda: get("save") > get("saved"), lambda: put(save=get("save") + 1)
        )
        self.finished_save_checkpoint = RunEvent(
            "finished_save_checkpoint", lambda: get("saved") >= get("save") > 0, lambda: put(saved=get("save"))
        )

    def progress(self, iteration: int, total: int | None = None) -> None:
        """Report progress. The driver shows what rank 0 reports. Returns at once.

        Args:
            iteration: the number of finished steps.
            total: the total number of steps; None if unknown.

        Raises:
            TypeError: an argument is not a whole number.
        """
        numbers = operator.index(iteration), None if total is None else operator.index(total)
        context = get_context()
        if context.rank == 0:
            self._client.report_progress(*numbers, context.generation)

    @property
    def iteration(self) -> int:
        """The number of finished steps; 0 before the first report."""
        return (self._client.progress or (0, None))[0]

    @property
    def total(self) -> int | None:
        """The total number of steps; None if unknown."""
        return (self._client.progress or (0, None))[1]
