"""Implements `Context.between_steps`: all ranks save, or leave, after the same step.

A notice reaches each rank at a different time. If a rank acted on it at once, its peers might already be blocked in a
collective of the next step. So the ranks agree on their notices between two steps.
"""

from __future__ import annotations

import datetime as dt
import multiprocessing
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

from raylaunch.core.protocol.control_page import ControlPage

#: Timeout of the all-reduce, in seconds. It is long because peers may be saving; a dead peer fails it at once.
AGREEMENT_TIMEOUT = 86_400.0
#: The description of its process group, by which the flight recorder's entries are told from the program's.
AGREEMENT_GROUP = "between_steps"


class Agreement:
    """The element-wise maximum of a few integers over all ranks.

    The all-reduce uses a separate gloo group, whatever the training's backend. It is asynchronous and overlaps with a
    step, so it has usually completed when its result is read.
    """

    def __init__(self) -> None:
        self._group: Any = None
        self._pending: tuple[Any, Any] | None = None

    def begin(self, numbers: Callable[[], Sequence[int]]) -> None:
        """Start an agreement whose result is read after the next step."""
        if (group := self._find_group()) is not None:
            import torch.distributed as dist

            tensor = _tensor(numbers())
            self._pending = tensor, dist.all_reduce(tensor, op=dist.ReduceOp.MAX, group=group, async_op=True)

    def result(self) -> list[int] | None:
        """Return the result of the last `begin`; None if there is none."""
        if self._pending is None:
            return None
        (tensor, work), self._pending = self._pending, None
        work.wait()
        return list(tensor.tolist())

    def now(self, numbers: Callable[[], Sequence[int]]) -> Sequence[int]:
        """Agree, and wait for the result."""
        if (group := self._find_group()) is None:
            return numbers()
        import torch.distributed as dist

        tensor = _tensor(numbers())
        dist.all_reduce(tensor, op=dist.ReduceOp.MAX, group=group)
        return list(tensor.tolist())

    def _find_group(self) -> Any:
        """Return the group, which all ranks create in their first call. None without a process group."""
        dist = sys.modules.get("torch.distributed")
        if dist is None or not (dist.is_available() and dist.is_initialized()):
            return None
        if self._group is not None:
            try:
                dist.get_backend(self._group)
            except ValueError:  # the program has destroyed its groups, and created another default group
                self._group = None
        if self._group is None and int(os.environ.get("WORLD_SIZE", "1")) > 1:
            timeout = dt.timedelta(seconds=AGREEMENT_TIMEOUT)
            self._group = dist.new_group(backend="gloo", timeout=timeout, group_desc=AGREEMENT_GROUP)
        return self._group


class StepLoop:
    """Reports a rank's steps, and acts on its notices."""

    def __init__(self, page: ControlPage) -> None:
        self.page = page
        self._agreement = Agreement()
        self._last_notice = 0
        #: The first reported step, and the optimizer's steps before it, until a higher one is reported.
        self._first_report: tuple[int, int] | None = None
        self._has_left = False  # `page.left` won't do: `Context.notice` also sets it
        self._pid = os.getpid()
        self._is_child = multiprocessing.parent_process() is not None

    @property
    def is_rank_process(self) -> bool:
        """Whether this process is the rank, and not a child process that the rank has started."""
        is_fork = os.getpid() != self._pid
        return not (self._is_child or is_fork)

    def moved(self) -> None:
        """Record a sign of progress that isn't a training step."""
        self.page.moved()
        self.page.reported += 1

    def reached(self, step: int, total: int | None = None, *, before_step: bool = False) -> None:
        """Report a step, and the total number if it is known. `before_step`: the first report follows no step."""
        page = self.page
        if total is not None:
            page.total = total
        if not page.reached:
            page.loaded = step - bool(page.made or (step and not before_step))
            self._first_report = step, page.made
        elif self._first_report is not None and step > self._first_report[0]:
            # A program may report only every hundredth step, or epochs. Now the optimizer tells how it counts.
            (first, made), self._first_report = self._first_report, None
            if page.made > made:
                page.loaded = first - round(made * (step - first) / (page.made - made))
        if step > page.loaded:
            page.stepped()
        else:
            page.moved()
        if not page.reached or page.first_at < page.first_step_at:  # the first step is part of the set-up
            page.first, page.first_at = step, page.last_at
        page.reached = step + 1
        page.reported = page.count

    def loaded(self, step: int, total: int | None) -> None:
        """Report the step that the program has loaded, so that it isn't inferred from the optimizer's steps."""
        if not self.page.reached:
            self.reached(step, total, before_step=True)
            self.page.loaded, self._first_report = step, None

    def between(self, step: int, save: Callable[[], Any] | None, rank: int, world_size: int) -> bool:
        """Act on notices. Return whether training continues. See `Context.between_steps`.

        Must not be called in a fork.
        """
        if self._has_left:
            return False
        self.page.asks = 1
        # Step and rank in one integer, so that the all-reduce also finds the ranks at the highest and the lowest step.
        position = step * world_size + rank

        def own_view() -> list[int]:
            return [position, -position, self._newest_notice()]

        agreed = self._agreement.result() or self._agreement.now(own_view)
        while True:
            highest, lowest, notice = agreed
            if highest != -lowest:
                _check_equal(divmod(highest, world_size), divmod(-lowest, world_size))
            if notice <= self._last_notice:
                self._agreement.begin(own_view)
                return True
            if save is not None:
                save()
            self._last_notice = notice
            agreed = self._agreement.now(own_view)  # also a barrier: all ranks have saved
            if notice % 2:
                self.page.left = 1
                self._has_left = True
                return False

    def _newest_notice(self) -> int:
        """Return twice the number of this rank's newest notice, plus one if the ranks must leave."""
        return int(2 * self.page.notice + self.page.leaves)


def _check_equal(highest: tuple[int, int], lowest: tuple[int, int]) -> None:
    """Raise an error if the ranks are at different steps. The arguments are steps, each with a rank."""
    (most, ahead), (least, behind) = highest, lowest
    if most != least:
        raise RuntimeError(
            f"rank {ahead} has called between_steps({most}), and rank {behind} between_steps({least}). All ranks must"
            " call it once before each step, with the same number of finished steps"
        )


def _tensor(numbers: Sequence[int]) -> Any:
    import torch

    return torch.tensor(numbers, dtype=torch.int64, device="cpu")
