"""The hooks by which plugins take part in the coordinator.

A plugin's `coordinator.py` has a function `hooks()` that returns a `CoordinatorHooks`. The first event names the
plugins. Their code must be as pure as the coordinator's own, because a journal's replay runs it too. Each hook must be
a module-level function, because the coordinator is pickled with its hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, cast

from raylaunch.core.plugin_loader import plugin_modules
from raylaunch.core.protocol.events import Event

#: The coordinator's `State`. It is a parameter here, because `state.py` imports this module.
StateT = TypeVar("StateT")
#: A function that records one type of event in the state.
Handler = Callable[[StateT, Any], None]

_T = TypeVar("_T")


@dataclass(frozen=True, kw_only=True)
class CoordinatorHooks(Generic[StateT]):
    """The functions of one plugin that the coordinator calls."""

    #: The handlers of the plugin's own events. The journal also finds the types of these events here.
    handlers: Mapping[type[Event], Handler[StateT]] = field(default_factory=dict)
    #: Called just before spares are promoted, while `state.generation` is still the previous generation.
    before_generation: Callable[[StateT], None] | None = None
    #: Called when all ranks of a generation have joined, and the phase has become `RUNNING`.
    generation_formed: Callable[[StateT], None] | None = None
    #: Called when a rank of the live generation has returned.
    rank_returned: Callable[[StateT], None] | None = None
    #: Called when the program has reported a new highest step, with the generation that has reached this step.
    new_highest_step: Callable[[StateT, int], None] | None = None
    #: Called by the actor's `run_status`, with the offset from event times to seconds since the epoch. The result goes
    #: to the driver. Only one plugin may have this hook.
    run_status: Callable[[StateT, float], object] | None = None


def load_hooks(plugins: Sequence[str]) -> tuple[CoordinatorHooks[Any], ...]:
    """Return the coordinator's hooks of these plugins."""
    return tuple(module.hooks() for module in plugin_modules(plugins, "coordinator"))


class PluginState:
    """The objects in which plugins keep their state for one `Run` or one `Generation`."""

    def __init__(self) -> None:
        self._objects: dict[type, object] = {}

    def get(self, cls: type[_T]) -> _T:
        """Return the object of this class. The first call creates the object, without arguments."""
        if cls not in self._objects:
            self._objects[cls] = cls()
        return cast("_T", self._objects[cls])
