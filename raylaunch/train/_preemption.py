"""Turns raylaunch's notices into Ray Train's `PreemptionInfo`. This module runs in the controller.

In Ray Train's recipe, a program calls `get_preemption_info` in each step, reports a checkpoint when the result isn't
None, and keeps training until the node dies. raylaunch moves a run earlier, as soon as the next generation is ready.
So a later call of `get_preemption_info` or `report` ends the ranks, after the program has reported that checkpoint.

A program may save only once for a preemption, or may end itself afterwards. It therefore doesn't see the other notices,
such as those for growth. These notices end the ranks at one of their next calls, and the next generation continues from
the latest checkpoint, as under Ray Train.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import ray
import ray.train

from raylaunch import _client as client
from raylaunch._deadlines import Deadline

#: Without a checkpoint, the ranks exit at their first call that comes this many seconds after they saw the notice.
#: A program that asks at the end of an epoch, and saves right afterwards, then doesn't lose that epoch.
PATIENCE_SECONDS = 2.0


class RankNotice(NamedTuple):
    """The latest notice of one rank."""

    notice: client.Notice | None = None
    #: See `Client.is_terminating`.
    is_terminating: bool = False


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
        self._exit_deadline = Deadline(math.inf)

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
        self._exit_deadline = Deadline(math.inf)

    def answer(self, notices: Sequence[RankNotice]) -> tuple[Any, bool]:
        """Return the result of `get_preemption_info`, and whether the ranks exit, given the notice of each rank."""
        info = self._find_preemption(notices)
        self._info = info or self._info
        return self._info, _all_may_exit(notices) and self._is_exit_due(is_preempted=info is not None)

    def record_report(self, notices: Sequence[RankNotice], *, has_checkpoint: bool) -> bool:
        """Record a call of `report`, and return whether the ranks exit afterwards."""
        if has_checkpoint:
            self._has_saved = self._info is not None
        if not _all_may_exit(notices):
            return False
        return has_checkpoint or self._is_exit_due(is_preempted=self._find_preemption(notices) is not None)

    def _is_exit_due(self, *, is_preempted: bool) -> bool:
        """Return whether ranks that have been asked to exit should do so without a further checkpoint."""
        self._exit_deadline = min(self._exit_deadline, Deadline(PATIENCE_SECONDS))
        return self._has_saved or (not is_preempted and self._exit_deadline.has_passed)

    def _find_preemption(self, notices: Sequence[RankNotice]) -> Any:
        """Return a `PreemptionInfo` if the run is about to lose a node with ranks, and otherwise None."""
        latest = max(filter(None, (rank.notice for rank in notices)), key=lambda notice: notice.number, default=None)
        if latest is None:
            return None
        is_terminating = any(rank.is_terminating for rank in notices)
        info = self._describe(self._nodes if is_terminating else client.draining_nodes(), deadline=latest.deadline)
        return info if info.preempted_ranks else None

    def _describe(self, lost_nodes: Collection[str], *, deadline: float | None) -> Any:
        ranks: dict[str, list[int]] = {}
        for rank, node in enumerate(self._nodes):
            if node in lost_nodes:
                ranks.setdefault(node, []).append(rank)
        deadline_ms = None if deadline is None else round(1000 * deadline)
        return ray.train.PreemptionInfo(deadline_ms=deadline_ms, preempted_node_to_ranks=ranks)


def _all_may_exit(notices: Sequence[RankNotice]) -> bool:
    """The run would take the exit of a rank that hasn't seen the request for the end of the training."""
    return all(rank.notice is not None and rank.notice.should_exit for rank in notices)
