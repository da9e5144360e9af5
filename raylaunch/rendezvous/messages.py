"""Messages between torchrun's agents and their rendezvous, and the events and decisions of its core.

Plain, frozen data. Every `Report` holds an agent's complete state, and the agent repeats it while nothing changes. A
changed report has a higher number. Every `Answer` is complete too.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RendezvousSettings:
    """The settings that all agents of a job must have in common. Times are in seconds."""

    min_agents: int
    max_agents: int
    #: How long the first round waits for more agents once the minimum has joined.
    last_call: float
    #: The interval at which an agent repeats its report.
    keep_alive: float
    #: An agent is lost after this long without a report.
    keep_alive_timeout: float


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """An agent's request to join the next round. Its store is already open, in case it becomes rank 0."""

    number: int  # counts the agent's requests
    after: int  # the agent's last round; 0: none
    host: str
    port: int
    timeout: float


@dataclass(frozen=True, slots=True)
class GroupPlace:
    """An agent's place in a round, and the address of rank 0's store."""

    round: int
    rank: int
    size: int
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Closing:
    """A request to close the rendezvous: no other round will form. `at_once`: the live round ends too."""

    reason: str
    at_once: bool


@dataclass(frozen=True, slots=True)
class Report:
    """An agent's complete state: a `join_request`, or the `place` that it has taken, or neither if it leaves."""

    agent: str
    name: str  # for messages
    number: int
    settings: RendezvousSettings
    join_request: JoinRequest | None = None
    place: GroupPlace | None = None
    closing: Closing | None = None
    leaving: str = ""  # the reason if the agent leaves, else ""


class Refusal(str, enum.Enum):
    """Why an agent will never get a place."""

    CLOSED = "closed"
    SETTINGS_DIFFER = "settings_differ"
    TIMEOUT = "timeout"


@dataclass(frozen=True, slots=True)
class Answer:
    """The complete answer to a report."""

    number: int  # the number of the report
    place: GroupPlace | None = None  # the place for its join request
    formed: bool = False  # all members of its round have taken their places
    reform: bool = False  # its round has ended, and it must join the next one
    closed: bool = False
    refusal: Refusal | None = None
    reason: str = ""  # why it was refused, or why the round has ended


@dataclass(frozen=True, slots=True)
class Connected:
    """The client process has connected to Ray, which knows the agent's node as `host`."""

    host: str


@dataclass(frozen=True, slots=True)
class Lost:
    """The client process has lost the rendezvous permanently."""

    reason: str


@dataclass(frozen=True, slots=True)
class ReportReceived:
    """A report has arrived."""

    at: float
    report: Report


@dataclass(frozen=True, slots=True)
class RoundsTick:
    """The timer that `RoundsDecision.wake_at` asked for has fired."""

    at: float


@dataclass(frozen=True, slots=True)
class RoundsDecision:
    """The result of one event. `changed`: answers may have changed."""

    changed: bool
    reason: str
    wake_at: float
