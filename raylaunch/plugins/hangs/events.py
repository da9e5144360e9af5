"""The events by which the agents tell the coordinator where idle ranks are."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch.core.protocol.events import Event


@dataclass(frozen=True)
class Collective:
    """A collective that a rank has enqueued, and that isn't complete."""

    #: The same on all ranks of the process group.
    group: str
    #: Its sequence number in that group. None for send and recv, in which not all ranks take part.
    sequence: int | None
    operation: str


@dataclass(kw_only=True)
class RankIdle(Event):
    """A rank has shown no activity for `seconds`: no step, no collective, no I/O, and an unchanged stack.

    It has used no CPU time either, unless it has an incomplete collective. Reported repeatedly.
    """

    worker: int
    generation: int
    seconds: float
    #: Its current function or collective, and its line, such as `load (data.py:12)`.
    place: str
    #: The first incomplete collective of each of its process groups.
    collectives: tuple[Collective, ...] = ()
    #: The stack of its main thread.
    stack: str = ""
    #: The last step that its program has reported (-1: none), and how many steps it has made since.
    step: int = -1
    since: int = 0
    #: Whether it is known to train. A rank that has made no step may be a server that waits for requests.
    trains: bool = True
    #: Whether a signal has stopped it, and no debugger is attached.
    stopped: bool = False
    #: The longest timeout of its process groups, in seconds. None: unknown.
    timeout: float | None = None
    #: Its pid. For a script, that isn't the worker's.
    pid: int = 0

    @property
    def waits(self) -> bool:
        """Whether it waits for other ranks."""
        return bool(self.collectives)


@dataclass(kw_only=True)
class RankAbsent(Event):
    """A rank was in no collective, and had seen none fail, when its generation ended for a peer's error."""

    worker: int
    generation: int
    #: As in `RankIdle`.
    place: str
    stack: str = ""
    pid: int = 0


@dataclass(kw_only=True)
class RankActive(Event):
    """An idle rank has become active again."""

    worker: int
    generation: int
