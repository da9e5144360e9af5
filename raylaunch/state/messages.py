"""Shows the messages of a `State` to the user."""

from __future__ import annotations

import json
import logging

from raylaunch.protocol.agent_socket import NOTICE, ask_agent

#: How long the agent may take to accept a message, in seconds. Afterwards, the message is logged instead.
DELIVERY_TIMEOUT = 10.0


class Messages:
    """Sends rank 0's messages to the run's console, or to the logger `raylaunch` outside of a run.

    Args:
        rank: The rank of this process. The messages of the other ranks are dropped.
        agent: The folder of the node's agent, or "" outside of a run.
    """

    def __init__(self, *, rank: int, agent: str) -> None:
        self._rank = rank
        self._agent = agent
        self._topics: set[str] = set()

    def warn(self, text: str) -> None:
        """Show a message."""
        if self._rank > 0:
            return
        request = f"{NOTICE} {json.dumps(f'State: {text}')}"
        if not (self._agent and ask_agent(self._agent, request, DELIVERY_TIMEOUT)):
            logging.getLogger("raylaunch").warning("State: %s", text)

    def warn_once(self, text: str, *, topic: str) -> None:
        """Show a message, unless a message on this topic has been shown."""
        if topic not in self._topics:
            self._topics.add(topic)
            self.warn(text)
