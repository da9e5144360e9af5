"""Remembers what a checkpoint library, such as `raylaunch.State`, has announced through `raylaunch._client`.

The history isn't part of a plugin, because the core's own decisions read it: the seeds and the environment of a new
generation, the wait at a stop, the giving back of workers, and the run's outcome and cleanup.
A plugin would need a hook for each of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from raylaunch._internal.core.protocol.commands import CleanupDirectory
from raylaunch._internal.core.protocol.events import StateAction, StateUsed

#: The number of State's paths that a run remembers. Chosen so that they fit into a variable of the environment.
MAX_STATE_PATHS = 30


class UnfinishedLoop(NamedTuple):
    """The latest loop of a generation, unless that loop is complete. The end of the generation interrupts the loop."""

    #: The path of the State, or a description of a State without a path.
    name: str
    #: The loops that the program had left unfinished before this loop, for example after a caught error. If a later
    #: generation completes one of them, the program has taken another course, and may have no need for this loop.
    follows: frozenset[str]


@dataclass(slots=True, eq=False)
class StateHistory:
    """The use of `raylaunch.State` in a run's generations. `raylaunch/state/_run/run_link.py` checks the paths."""

    #: The first generation that has entered the loop of a State.
    first_generation: int | None = None
    #: The latest paths that the program has opened.
    paths: tuple[str, ...] = ()
    #: The path of the latest loop, or "" if that loop is complete or has no path.
    interrupted_path: str = ""
    #: The unfinished loop of each generation, until a later generation opens that training run again.
    unfinished: dict[int, UnfinishedLoop] = field(default_factory=dict)
    #: The first event of each directory to clean up, by path. A later event finds the directory already created.
    cleanup_directories: dict[str, CleanupDirectory] = field(default_factory=dict)
    #: The newest generation that has used a State, and the paths that it has opened but not completed.
    _generation: int = 0
    _open_names: set[str] = field(default_factory=set)

    def record(self, event: StateUsed) -> None:
        """Record that a training run was opened, or that its loop has begun or ended."""
        if event.action is StateAction.REQUESTED_CLEANUP:
            self.cleanup_directories.setdefault(event.path, event.cleanup_directory())
            return

        name = event.path or f"the program's State number {event.number}, which has no path"
        if event.generation > self._generation:
            self._generation = event.generation
            self._open_names = set()

        is_completed = event.action is StateAction.COMPLETED
        for generation, loop in list(self.unfinished.items()):
            is_resolved = loop.name == name or (is_completed and name in loop.follows)
            if generation < event.generation and is_resolved:
                del self.unfinished[generation]

        if is_completed:
            self.interrupted_path = ""
            self._open_names.discard(name)
            if event.generation in self.unfinished:  # An integration may report another path than that of its State.
                self._open_names.discard(self.unfinished.pop(event.generation).name)
        elif event.generation == self._generation:
            self._record_use(event, name)

    def _record_use(self, event: StateUsed, name: str) -> None:
        begins_loop = event.action in (StateAction.BEGAN, StateAction.FELL_BACK)
        # If a rank refuses to begin a loop in a new path, the next generation must refuse that path too.
        may_be_refused = not begins_loop and self.interrupted_before(event.generation)
        if event.path and event.path not in self.paths and not may_be_refused:
            self.paths = (*self.paths, event.path)[-MAX_STATE_PATHS:]
        if begins_loop:
            self.interrupted_path = event.path
            self.unfinished[event.generation] = UnfinishedLoop(name=name, follows=frozenset(self._open_names))
        if event.action is StateAction.BEGAN:  # A fallback may not restore the generators, so it needs new seeds.
            self.first_generation = self.first_generation or event.generation
        self._open_names.add(name)

    def interrupted_before(self, generation: int) -> list[str]:
        """Return the loops that were interrupted before a generation, and that weren't opened again."""
        return [loop.name for earlier, loop in self.unfinished.items() if earlier < generation]


def describe_dropped_trainings(run_id: str, dropped_trainings: list[str]) -> str:
    return (
        f"run {run_id} failed: a restart interrupted the training run in {' and '.join(dropped_trainings)},"
        " and the program has ended without opening that training run again. Training runs that share a path or have no"
        " path are identified by their order. If the program has skipped one of them, the later ones have received the"
        " wrong weights, so discard their results. Give each training run its own fixed path or output_dir, or repeat"
        " all training runs after a restart. To skip an interrupted training run on purpose, call State.peek with its"
        " path. If the program has left that loop with `break`, use the State in a `with` block, which completes the"
        " training run"
    )
