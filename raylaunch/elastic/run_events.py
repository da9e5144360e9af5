"""The events that the driver and the ranks of a launch exchange between steps: `Events`.

    launcher.events.pause.set()                  # on the driver, in another thread than the one that launches
    launcher.events.paused.wait(60)

The driver and the node agents pass events on, so they reach all nodes. They stay set until they are cleared: a
generation that forms during a pause is paused from its first step. Reading an event needs no communication.
"""

from __future__ import annotations

import operator
from collections.abc import Callable

from raylaunch.context import get_context
from raylaunch.protocol.board import PAUSE, PAUSED, PROGRESS, SAVE, SAVED, STOP, Board

#: The default timeout of `RunEvent.wait`, in seconds.
WAIT_SECONDS = 60.0


class RunEvent:
    """One event. Works like a `threading.Event`, but every wait has a timeout."""

    def __init__(self, name: str, board: Board, is_set: Callable[[], bool], set_it: Callable[[], None]) -> None:
        self._name = name
        self._board = board
        self._is_set = is_set
        self._set = set_it

    def set(self) -> None:
        """Set the event. Returns at once."""
        self._set()

    def is_set(self) -> bool:
        """Return whether the event is set, as far as this process knows. Needs no communication."""
        return self._is_set()

    def wait(self, timeout: float = WAIT_SECONDS) -> bool:
        """Wait until the event is set, for at most `timeout` seconds. Returns whether it is set."""
        return self._board.wait(self._is_set, timeout)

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

    def __init__(self, board: Board) -> None:
        self._board = board
        get, put = board.get, board.put

        def event(name: str, is_set: Callable[[], bool], set_it: Callable[[], None]) -> RunEvent:
            return RunEvent(name, board, is_set, set_it)

        self.pause = event("pause", lambda: get(PAUSE) % 2 == 1, lambda: put(PAUSE, get(PAUSE) | 1))
        self.paused = event("paused", self._is_paused, lambda: put(PAUSED, (get(PAUSE), get_context().generation)))
        self.resume = event("resume", lambda: get(PAUSE) % 2 == 0, lambda: put(PAUSE, get(PAUSE) + get(PAUSE) % 2))
        self.stop_all_tasks = event("stop_all_tasks", lambda: get(STOP) > 0, lambda: put(STOP, 1))
        self.trigger_save_checkpoint = event(
            "trigger_save_checkpoint", lambda: get(SAVE) > get(SAVED), lambda: put(SAVE, get(SAVE) + 1)
        )
        self.finished_save_checkpoint = event(
            "finished_save_checkpoint", lambda: get(SAVED) >= get(SAVE) > 0, lambda: put(SAVED, get(SAVE))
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
            self._board.put(PROGRESS, (*numbers, context.generation))

    @property
    def iteration(self) -> int:
        """The number of finished steps; 0 before the first report."""
        return int(self._board.get(PROGRESS, (0, None, 0))[0])

    @property
    def total(self) -> int | None:
        """The total number of steps; None if unknown."""
        total: int | None = self._board.get(PROGRESS, (0, None, 0))[1]
        return total

    def _is_paused(self) -> bool:
        pause, generation = self._board.get(PAUSED, (0, 0))
        return bool(pause % 2 and pause == self._board.get(PAUSE) and generation >= self._board.group.generation)
