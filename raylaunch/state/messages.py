"""Shows the messages of a `State` to the user."""

from __future__ import annotations

import json
import logging

from raylaunch.core.protocol.agent_socket import SHOW_MESSAGE, SHOW_MESSAGE_ONCE, ask_agent

#: How long the agent may take to accept a message, in seconds. Afterwards, the message is logged instead.
DELIVERY_TIMEOUT = 10.0


class Messages:
    """Sends rank 0's messages to the run's console, or to the logger `raylaunch` outside of a run.

    Args:
        rank: The rank of this process. The messages of the other ranks are dropped.
        agent: The folder of the node's agent, or "" outside of a run.
        is_muted: Whether all messages are dropped.
    """

    def __init__(self, *, rank: int, agent: str, is_muted: bool = False) -> None:
        self._is_muted = is_muted or rank > 0
        self._agent = agent
        self._topics: set[str] = set()

    def warn(self, text: str) -> None:
        """Show a message."""
        self._send(f"{SHOW_MESSAGE} {json.dumps(f'State: {text}')}", text)

    def warn_once_per_run(self, text: str, *, topic: str) -> None:
        """Show a message, unless this generation or an earlier one has shown a message on this topic."""
        message = {"topic": topic, "text": f"State: {text}"}
        self._send(f"{SHOW_MESSAGE_ONCE} {json.dumps(message)}", text)

    def _send(self, request: str, text: str) -> None:
        if self._is_muted:
            return
        if not (self._agent and ask_agent(self._agent, request, DELIVERY_TIMEOUT)):
            logging.getLogger("raylaunch").warning("State: %s", text)

    def warn_once(self, text: str, *, topic: str) -> None:
        """Show a message, unless a message on this topic has been shown."""
        if topic not in self._topics:
            self._topics.add(topic)
            self.warn(text)
