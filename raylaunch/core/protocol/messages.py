"""The messages between the driver and a node's agent.

The driver sends `CommandBatch`es: the coordinator's commands for that node's workers. The agent answers with
`AgentReport`s: events for the coordinator, and `UserMessage`s. Batches and events have sequence numbers, because a Ray
call may fail although it was executed. Either side repeats what is unacknowledged, and ignores duplicates.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

from raylaunch.core.protocol.commands import Command


@dataclass(frozen=True)
class CommandBatch:
    """Commands for one node, in the order in which the coordinator issued them."""

    number: int
    commands: tuple[Command, ...]
    #: The placement groups that reserve the new workers' resources.
    groups: Mapping[int, Any]


@dataclass(frozen=True)
class UserMessage:
    """A message for the user."""

    text: str
    #: Of the messages with the same topic, a run shows only the first. Messages without a topic are all shown.
    topic: str = ""
    level: int = logging.WARNING


#: An agent reports an `Event` for the coordinator, a `UserMessage`, or any message for a plugin in the driver.
#: The driver sets the events' times, since the nodes' clocks differ.
AgentEvent: TypeAlias = object


@dataclass(frozen=True)
class AgentReport:
    """An agent's events, and the number of the last batch that it has applied."""

    last_applied: int
    #: The sequence number of the first event.
    first: int
    events: tuple[AgentEvent, ...]
