"""The event that this plugin adds."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch._internal.core.protocol.events import Event


@dataclass(kw_only=True)
class VariableChanged(Event):
    """A rank's early imports have seen another value of a variable than its program sets. The rank is waiting."""

    generation: int
    #: The name of the variable. Its values may be secrets.
    name: str
