"""Turns raylaunch's notices into Ray Train's `PreemptionInfo`. This module runs in the controller.

In Ray Train's recipe, a program calls `get_preemption_info` in each step, reports a checkpoint when the result isn't
None, and keeps training until the node dies. raylaunch moves a run earlier, as soon as the next generation is ready.
So a later call of `get_preemption_info` ends the ranks, after the program has reported that checkpoint.

A program that polls for notices must also answer those for growth and for a stop. These notices become a
`PreemptionInfo` without any nodes, so that the same recipe saves the training.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Any

import ray
import ray.train

from raylaunch import client
from raylaunch.context import Notice


class Preemptions:
    """Answers `get_preemption_info`, and applies `max_preemption_failures`. A negative limit means no limit."""

    def __init__(self, limit: int) -> None:
        self._remaining_count = math.inf if limit < 0 else limit
        #: The node of each rank in the current generation.
        self._nodes: Sequence[str] = ()
        self._restart_count = 0
        #: The latest result of `get_preemption_info`, and whether the program has reported a checkpoint after a result.
        self._info: Any = None
        self._has_saved = False

    def begin_generation(self, nodes: Sequence[str], *, restart_count: int) -> None:
        """Raise Ray Train's `PreemptionError` if too many generations have ended with a preemption."""
        # The loss of a node counts as a restart, unless the node was draining.
        if restart_count == self._restart_count and self._remaining_count < math.inf:
            dead_nodes = {node["NodeID"] for node in ray.nodes() if not node["Alive"]}
            info = self._describe(dead_nodes | client.draining_nodes(), deadline=None)
            if info.preempted_ranks:
                if self._remaining_count == 0:
                    raise ray.train.PreemptionError(info)
                self._remaining_count -= 1
        self._nodes = nodes
        self._restart_count = restart_count
        self._info = None
        self._has_saved = False

    def record_checkpoint(self) -> None:
        self._has_saved = self._info is not None

    def answer(self, notices: Sequence[Notice | None]) -> tuple[Any, bool]:
        """Return the result of `get_preemption_info`, and whether the ranks exit, given the notice of each rank."""
        # The run would take the exit of a rank that hasn't seen the request for the end of the training.
        all_may_exit = all(notice is not None and notice.should_exit for notice in notices)
        if all_may_exit and self._has_saved:
            return self._info, True

        if notice := max(filter(None, notices), key=lambda notice: notice.number, default=None):
            info = self._describe(client.draining_nodes(), deadline=notice.deadline)
            if info.preempted_ranks or all_may_exit:
                self._info = info
        return self._info, False

    def _describe(self, lost_nodes: Collection[str], *, deadline: float | None) -> Any:
        ranks: dict[str, list[int]] = {}
        for rank, node in enumerate(self._nodes):
            if node in lost_nodes:
                ranks.setdefault(node, []).append(rank)
        deadline_ms = None if deadline is None else round(1000 * deadline)
        return ray.train.PreemptionInfo(deadline_ms=deadline_ms, preempted_node_to_ranks=ranks)
