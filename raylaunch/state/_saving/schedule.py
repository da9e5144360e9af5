"""Lets the ranks agree on the time for a snapshot or a checkpoint, in State and in the frameworks' fallbacks.

All ranks must save at the same steps, but their clocks differ, and past steps don't predict the duration of the next
step. So the ranks never plan ahead by counting steps. Instead, they read their clocks between all steps, and combine
their answers in an asynchronous all-reduce, the *poll*. The poll overlaps with the next step, after which all ranks act
on the same result. The poll also carries the votes of `between_steps`, so that a step has only one collective.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

import torch

from raylaunch._client import Client
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._saving.due import Poll
from raylaunch.state._saving.pacing import CHECKPOINT_DELAY_SECONDS

#: The next step is expected to take as long as the shortest of this many recent steps. The shortest step is
#: used so that a pause doesn't cause early saves.
RECENT_STEPS = 5


class Schedule:
    """Holds the polls of one training loop. All ranks must call the methods together.

    Attributes:
        snapshot_at: The earliest time for the next snapshot, on this rank's monotonic clock.
        mirror_at: The earliest time for the next snapshot with a mirror. The snapshots' thread sets this attribute.
        checkpoint_at: The time of the next checkpoint, on the same clock.
    """

    def __init__(self, peers: PeerGroup) -> None:
        self._peers = peers
        self.snapshot_at = 0.0
        self.mirror_at = 0.0
        self.checkpoint_at = 0.0
        self._client = Client()
        self._wait_for_poll: Callable[[], list[int]] | None = None
        #: The votes in the last poll, until `between_steps` uses them.
        self._votes: list[int] = []
        self._step_started_at = 0.0
        self._recent_steps: deque[float] = deque(maxlen=RECENT_STEPS)

    def start_poll(
        self,
        step: int,
        *,
        is_writing: bool = False,
        is_mirroring: bool = False,
        is_requested: bool = False,
        has_mistake: bool = False,
    ) -> None:
        """Ask the ranks what will be due after the next step. `is_writing` is true until a checkpoint is written."""
        self._step_started_at = time.monotonic()
        step_ends_at = self._step_started_at + min(self._recent_steps, default=0.0)
        answers = Poll(
            snapshot_is_too_early=step_ends_at < self.snapshot_at,
            mirror_is_too_early=step_ends_at < self.mirror_at,
            checkpoint_is_due=step_ends_at >= self.checkpoint_at,
            checkpoint_is_overdue=step_ends_at >= self.checkpoint_at + CHECKPOINT_DELAY_SECONDS,
            is_writing=is_writing,
            is_mirroring=is_mirroring,
            lacks_request=not is_requested,
            has_mistake=has_mistake,
        )
        # A single rank needn't wait for the next step to act on a notice.
        vote = self._client.cast_vote(step) if self._peers.size > 1 else ()
        self._wait_for_poll = self._peers.start_maximum([*answers, *vote], dtype=torch.int64)

    def finish_poll(self) -> Poll:
        """Wait for the result of the last poll. If no poll is pending, only a snapshot can be due."""
        wait_for_poll = self._wait_for_poll
        if wait_for_poll is None:
            return Poll(is_mirroring=True)
        self._wait_for_poll = None
        self._recent_steps.append(time.monotonic() - self._step_started_at)
        maxima = wait_for_poll()
        self._votes = maxima[len(Poll._fields) :]
        return Poll(*map(bool, maxima[: len(Poll._fields)]))

    def between_steps(self, step: int, total: int | None, *, save: Callable[[], None]) -> bool:
        """Report the step, act on any notice, and return whether training continues. See `Context.between_steps`."""
        votes = self._votes
        self._votes = []
        return self._client.between_steps(step, total, save=save, votes=votes)
