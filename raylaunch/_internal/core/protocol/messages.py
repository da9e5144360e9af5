"""The messages between the driver and a node's agent.

The driver (`driver/nodes.py`) sends the coordinator's commands for a node in a `CommandBatch`. The agent sends events
for the coordinator and messages for the user in an `AgentReply`.

When a Ray call fails, the caller can't tell whether the call was executed. Batches and events therefore carry sequence
numbers. Each side resends its messages until they are acknowledged, and ignores any duplicates that it receives.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from raylaunch._internal.core.protocol.commands import Command

if TYPE_CHECKING:
    from ray.util.placement_group import PlacementGroup


@dataclass(frozen=True)
class CommandBatch:
    """Commands for one node, in the order in which the coordinator issued them."""

    #: The sequence number of the batch, starting at 1 for each agent.
    number: int
    commands: tuple[Command, ...]
    #: The placement groups to which the batch's `StartWorker` commands refer, by group id.
    groups: Mapping[int, PlacementGroup]
    #: The `ObjectRef` of the run's `PickledCall`. Each agent receives it before its first promotion.
    function: Any = None
    #: The `ObjectRef` of the result of `Splitter.split` for the batch's `Promote` command, if the run has `datasets`.
    shards: Any = None


@dataclass(frozen=True)
class UserMessage:
    """A message that an agent asks the driver to log for the user."""

    text: str
    #: A run shows only the first message on each topic. Messages without a topic are always shown.
    topic: str = ""


#: An agent reports an `Event` for the coordinator, a `UserMessage`, or another message for the driver's hooks.
#: The driver sets the events' times, since the nodes' clocks differ.
AgentEvent: TypeAlias = object


@dataclass(frozen=True)
class AgentReply:
    """An agent's reply to the driver's poll for events."""

    #: The sequence number of the last `CommandBatch` that the agent has applied. It serves as the acknowledgment.
    last_applied: int
    #: The sequence number of the first event.
    first: int
    events: tuple[AgentEvent, ...]
