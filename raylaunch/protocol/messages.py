"""The messages between the driver and a node's agent.

The driver sends `Orders`: the coordinator's commands for that node's workers. The agent sends `AgentReport`s with its
news: events for the coordinator, and `UserMessage`s. Orders and news are numbered. Either side repeats what may have
been lost, and ignores what it already has.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raylaunch.coordinator.commands import Command
from raylaunch.coordinator.events import Event


@dataclass(frozen=True)
class Orders:
    """Commands for one node, in the order in which the coordinator issued them."""

    number: int
    commands: tuple[Command, ...]
    #: The placement groups that reserve the new workers' resources.
    groups: Mapping[int, Any]
    #: What the driver of an ElasticLauncher asks the ranks for (`protocol/board.py`).
    requests: tuple[int, ...] = ()


@dataclass(frozen=True)
class UserMessage:
    """A message for the user."""

    text: str


@dataclass(frozen=True)
class BoardNews:
    """The values that a rank of an ElasticLauncher sends to the driver (`protocol/board.py`)."""

    values: Mapping[str, Any]


#: What an agent reports. The driver sets the events' times, since the nodes' clocks differ.
News = Event | UserMessage | BoardNews


@dataclass(frozen=True)
class AgentReport:
    """An agent's news, and the number of the last orders that it has carried out."""

    obeyed: int
    #: The sequence number of the first item.
    first: int
    news: tuple[News, ...]


@dataclass(frozen=True)
class Greeting:
    """The first message of an agent on a new TCP connection to the driver."""

    node: str
    incarnation: int
    obeyed: int


@dataclass(frozen=True)
class Received:
    """The driver has all news up to this number."""

    news: int
