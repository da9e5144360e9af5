"""Implements `Context.between_steps`, which makes all ranks save, and perhaps exit, after the same training step.

The problem
-----------

Before a planned change or a stop, the coordinator sends the ranks a notice, which asks them to save and usually to
exit. Each agent writes the notice to the control pages of its ranks, so the ranks receive it at slightly different
times. Suppose that rank 0 sees the notice after step 10 and starts to save, while rank 1 has just missed it and entered
the all-reduce of step 11. The two ranks would wait for each other forever.

The protocol
------------

A rank therefore never acts on its own control page alone. Between two steps, each rank casts a vote that contains the
newest notice it has seen. An all-reduce takes the maximum of the votes. Every rank receives the same result, so all
ranks act after the same step, even if only one of them has seen the notice.

A blocking all-reduce would slow down every step. Instead, each call of `between_steps` starts an asynchronous
all-reduce, and the next call reads its result. The communication overlaps with the training step, at the price of
acting on a notice one step later. Only two votes block: the first vote, and the vote after a save, which ensures that
no rank exits before all ranks have saved. A library that has an all-reduce of its own in each step may carry the votes
in that all-reduce instead (`Client.cast_vote`).

The protocol requires all ranks to call `between_steps` at the same steps. A vote also contains the rank's step, so that
a program that breaks this rule receives a clear error.

Read `StepLoop.between` first, then `_Vote` and `MaxReducer`. The other methods of `StepLoop` write the steps that the
program reports to the control page, from which the agent reads them.
"""

from __future__ import annotations

import datetime as dt
import functools
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raylaunch._internal.core.protocol.control_page import ControlPage
from raylaunch._internal.core.rank.stop_warning import StopWarning

if TYPE_CHECKING:
    from torch import Tensor
    from torch.distributed import ProcessGroup, Work

#: Timeout of the all-reduce, in seconds. It is long because peers may be saving. A dead peer causes an error at once.
AGREEMENT_TIMEOUT = 86_400.0
#: The `group_desc` of the process group for votes. It distinguishes their flight recorder entries from the program's.
AGREEMENT_GROUP = "between_steps"
#: The functions to call whenever the program reports a finished step.
step_listeners: list[Callable[[], None]] = []
#: The functions to call whenever State announces an action. The argument says whether State's loop has just begun.
state_loop_listeners: list[Callable[[bool], None]] = []


class _Vote(NamedTuple):
    """One rank's input to the all-reduce, or the result. Each field is encoded so that its maximum is meaningful."""

    #: `step * world_size + rank`. The maximum identifies both the highest step and a rank at that step.
    position: int
    #: `-position`. The maximum identifies the lowest step in the same way.
    negated_position: int
    #: Twice the number of the newest notice, plus 1 if that notice asks the ranks to exit.
    notice_code: int

    @property
    def requests_exit(self) -> bool:
        return self.notice_code % 2 == 1


class _FirstUpdate(NamedTuple):
    """The first step that a program reported, and the number of optimizer steps that it had taken by then."""

    step: int
    optimizer_steps: int


class MaxReducer:
    """Computes the element-wise maximum of a few integers over all ranks.

    The all-reduce uses a separate gloo process group, regardless of the backend that training uses. Creating that
    process group blocks until all ranks arrive, and the values may change during that wait. The methods therefore take
    a function, `get_values`, which they call once the process group exists.
    """

    def __init__(self) -> None:
        self._process_group: ProcessGroup | None = None
        #: The tensor and the work handle of the asynchronous all-reduce that is in progress.
        self._pending: tuple[Tensor, Work] | None = None

    def start(self, get_values: Callable[[], Sequence[int]]) -> None:
        """Start an asynchronous all-reduce. Do nothing if there are no peers."""
        group = self._ensure_process_group()
        if group is None:
            return
        import torch.distributed as dist

        tensor = _tensor(get_values())
        work = dist.all_reduce(tensor, op=dist.ReduceOp.MAX, group=group, async_op=True)
        self._pending = (tensor, work)

    def finish(self) -> list[int] | None:
        """Wait for the asynchronous all-reduce and return its result, or return None if none was started."""
        if self._pending is None:
            return None
        tensor, work = self._pending
        self._pending = None
        work.wait()
        return list(tensor.tolist())

    def reduce(self, get_values: Callable[[], Sequence[int]]) -> Sequence[int]:
        """Run a blocking all-reduce, and return its result. If there are no peers, return this rank's values."""
        group = self._ensure_process_group()
        if group is None:
            return get_values()
        import torch.distributed as dist

        tensor = _tensor(get_values())
        dist.all_reduce(tensor, op=dist.ReduceOp.MAX, group=group)
        return list(tensor.tolist())

    def _ensure_process_group(self) -> ProcessGroup | None:
        """Return the gloo process group, creating it on first use. Return None if this rank has no peers to talk to."""
        dist = sys.modules.get("torch.distributed")
        if dist is None or not (dist.is_available() and dist.is_initialized()):
            return None

        if self._process_group is not None:
            try:
                dist.get_backend(self._process_group)
            except ValueError:  # The program has destroyed all process groups, and then initialized a new default.
                self._process_group = None
        if self._process_group is None and int(os.environ.get("WORLD_SIZE", "1")) > 1:
            timeout = dt.timedelta(seconds=AGREEMENT_TIMEOUT)
            self._process_group = dist.new_group(backend="gloo", timeout=timeout, group_desc=AGREEMENT_GROUP)
        return self._process_group


class StepLoop:
    """Writes the steps that a program reports to the rank's control page, and acts on notices between steps."""

    def __init__(self, page: ControlPage) -> None:
        self.page = page
        self.stop_warning = StopWarning()
        #: Whether a stop writes a checkpoint. A State without a path doesn't.
        self.has_storage = True
        self._reducer = MaxReducer()
        self._last_handled_notice = 0
        #: The program's first update. It is kept until a second update allows `_refine_resumed_step` to use it.
        self._first_update: _FirstUpdate | None = None
        #: Whether `between` has returned False. This differs from `page.left`, which `acknowledge_exit` also sets.
        self._has_exited_loop = False
        self._pid = os.getpid()

    @property
    def is_rank_process(self) -> bool:
        """Whether this process is the rank, and not a child process that the rank has started."""
        is_fork = os.getpid() != self._pid
        return not (self._is_child or is_fork)

    @functools.cached_property
    def _is_child(self) -> bool:
        # A spawned child may create this object while it unpickles its arguments, and learns of its parent only later.
        return multiprocessing.parent_process() is not None

    def moved(self) -> None:
        """Record a sign of progress that isn't a training step."""
        self.page.record_progress()
        self.page.reported += 1

    def reached(self, step: int, total: int | None = None, *, before_step: bool = False) -> None:
        """Record that the program has reached a step, and infer the step from which it resumed.

        Args:
            step: The number of finished steps, as the program counts them.
            total: The planned number of steps, if it is known.
            before_step: Whether the program reports before each step. Otherwise it reports after each step.
        """
        page = self.page
        is_first_update = not page.reached
        is_next_loop = self._begins_next_loop(step)
        if total is not None or is_next_loop:
            page.total = total or 0

        if is_first_update:
            has_taken_step = page.optimizer_steps > 0 or (step != 0 and not before_step)
            page.loaded = step - 1 if has_taken_step else step
            self._first_update = _FirstUpdate(step=step, optimizer_steps=page.optimizer_steps)
        elif is_next_loop:
            page.loaded = step
            self._first_update = None
        elif self._first_update is not None and step > self._first_update.step:
            self._refine_resumed_step(self._first_update, step)
            self._first_update = None

        if step > page.loaded:
            for listener in step_listeners:
                listener()
            page.record_step()
        else:
            page.record_progress()

        # The first step includes warm-up, so the speed is measured from the first update after that step.
        if is_first_update or is_next_loop or page.first_at < page.first_step_at:
            page.first = step
            page.first_at = page.last_at
        page.reached = step + 1  # The offset lets 0 mean that nothing has been reported.
        if is_next_loop:  # This comes last, so that the agent never reads the new loop with the old, higher step.
            page.loop += 1
        page.reported = page.count

    def _begins_next_loop(self, step: int) -> bool:
        """Return whether a step is lower than the last reported step, as at the start of a second training phase."""
        last_step: int = self.page.reached - 1
        return step < last_step

    def _refine_resumed_step(self, first_update: _FirstUpdate, step: int) -> None:
        """Improve the estimate of the step from which the program resumed, now that it has reported a second step.

        A program may report only every hundredth step, or count epochs. Two updates reveal the ratio between reported
        steps and optimizer steps, which allows extrapolating back to the start of this process.
        """
        program_steps = step - first_update.step
        optimizer_steps = self.page.optimizer_steps - first_update.optimizer_steps
        if optimizer_steps > 0:
            steps_before_first_update = round(first_update.optimizer_steps * program_steps / optimizer_steps)
            self.page.loaded = first_update.step - steps_before_first_update

    def loaded(self, step: int, total: int | None) -> None:
        """Record the exact step from which the program resumed. This has no effect in the middle of a loop."""
        if not self.page.reached or self._begins_next_loop(step):
            self.reached(step, total, before_step=True)
            self.page.loaded = step
            self._first_update = None

    def record_poll(self) -> None:
        """Record that the program polls for notices, and is therefore expected to save on request."""
        self.page.polls_for_notices = 1
        self.expect_save(is_expected=True)

    def expect_save(self, *, is_expected: bool) -> None:
        """Tell the agent whether a request to exit should wait for this rank. No other code writes `can_save`."""
        self.page.can_save = is_expected and self.has_storage

    def cast_vote(self, step: int, rank: int, world_size: int) -> Sequence[int]:
        position = step * world_size + rank
        return _Vote(position, -position, notice_code=int(2 * self.page.notice + self.page.leaves))

    def between(
        self, step: int, save: Callable[[], Any] | None, rank: int, world_size: int, carried: Sequence[int] | None
    ) -> bool:
        """Call `save` if any rank has received a new notice, and return whether training should continue.

        This is a collective operation. Every rank must call it with the same `step`, and not from a child process.
        `carried` is None unless State carries the votes. See `Client.between_steps`.
        """
        if self._has_exited_loop:
            return False
        self.record_poll()
        cast_vote = functools.partial(self.cast_vote, step, rank, world_size)

        # Use the vote of the previous step. The first call has to vote now.
        own_result = self._reducer.finish()
        maxima = carried or own_result or self._reducer.reduce(cast_vote)
        while True:
            result = _Vote(*maxima)
            _check_same_step(result, world_size)
            if result.notice_code <= self._last_handled_notice:
                if carried is None:
                    self._reducer.start(cast_vote)
                if rank == 0 and self.has_storage:
                    self.stop_warning.before_step(time.monotonic(), world_size)
                return True

            if save is not None:
                self.page.calls_save = True
                save()
                self.page.calls_save = False
            self._last_handled_notice = result.notice_code

            # This vote waits until all ranks have saved. It also picks up any notice that arrived during the save.
            maxima = self._reducer.reduce(cast_vote)
            if result.requests_exit:
                self.page.left = 1
                self.expect_save(is_expected=save is None)  # Such a program may save after its loop.
                self._has_exited_loop = True
                return False


def _check_same_step(result: _Vote, world_size: int) -> None:
    """Raise RuntimeError if the result of a vote shows that the ranks are at different steps."""
    lowest_position = -result.negated_position
    if result.position == lowest_position:  # Only one rank has voted.
        return

    highest_step, leading_rank = divmod(result.position, world_size)
    lowest_step, trailing_rank = divmod(lowest_position, world_size)
    if highest_step != lowest_step:
        raise RuntimeError(
            f"rank {leading_rank} has called between_steps({highest_step}), and rank {trailing_rank}"
            f" between_steps({lowest_step}). All ranks must call it once before each step, with the same number of"
            " finished steps"
        )


def _tensor(values: Sequence[int]) -> Tensor:
    import torch

    return torch.tensor(values, dtype=torch.int64, device="cpu")
