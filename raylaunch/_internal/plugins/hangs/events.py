"""The events with which the agents tell the coordinator about idle ranks. They are recorded in the journal."""

from __future__ import annotations

from dataclasses import dataclass

from raylaunch._internal.core.protocol.events import Event


@dataclass(frozen=True)
class Collective:
    """A collective that a rank has enqueued and that has not completed."""

    #: An identifier of the process group, which is the same on all of its ranks.
    group: str
    #: The sequence number within the process group. It is None for send and recv, which involve only some ranks.
    sequence: int | None
    #: The name of the operation, such as "all_reduce".
    operation: str


@dataclass(kw_only=True)
class RankIdle(Event):
    """A rank has shown no sign of activity for `seconds`. `agent.py` lists these signs.

    The agent repeats this event for as long as the rank stays idle.
    """

    worker: int
    generation: int
    seconds: float
    #: The rank's current function or collective and its line of code, such as `load (data.py:12)`.
    place: str
    #: The first incomplete collective in each of the rank's process groups.
    collectives: tuple[Collective, ...] = ()
    #: The stack of the rank's main thread.
    stack: str = ""
    #: The last step number that the program reported, or -1 if it has reported no step.
    step: int = -1
    #: The number of optimizer steps that the rank has taken since it reported `step`.
    since: int = 0
    #: Whether the program is known to train a model. Otherwise it may be a server that is waiting for requests.
    trains: bool = True
    #: Whether a signal has stopped the process while no debugger is attached.
    stopped: bool = False
    #: The longest timeout of the rank's process groups in seconds, or None if no timeout is known.
    timeout: float | None = None
    #: The pid of the rank's process. A script runs in a different process than its worker.
    pid: int = 0
    #: The rank's hang timeout in seconds. In an early event, `seconds` is below this value.
    hang_timeout: float = 0.0
    #: Whether the rank has begun a save (`RankSteps.is_saving`), or waits for a file system.
    is_saving: bool = False

    @property
    def waits(self) -> bool:
        """Whether the rank is waiting for other ranks in a collective."""
        return bool(self.collectives)


@dataclass(kw_only=True)
class RankAbsent(Event):
    """When a peer failed, this rank was neither inside a collective nor handling the error of a collective.

    The peer may therefore have timed out while waiting for this rank. The fields mean the same as in `RankIdle`.
    """

    worker: int
    generation: int
    place: str
    stack: str = ""
    pid: int = 0


@dataclass(kw_only=True)
class RankActive(Event):
    """An idle rank has become active again."""

    worker: int
    generation: int
