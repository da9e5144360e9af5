"""Implements `Context.between_steps`: all ranks save, pause, or leave, after the same step.

A notice, or a request of an ElasticLauncher's driver, reaches each rank at a different time. If a rank left at once,
its peers might already be in the next step and wait for it there. So the ranks agree between two steps.
"""

from __future__ import annotations

import datetime as dt
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from raylaunch.protocol.board import PAUSED, SAVED, Board

#: The timeout of an agreement, in seconds. It is long because some ranks may be saving. If a rank ends, its peers
#: notice at once.
AGREE_SECONDS = 86_400.0


class Agreement:
    """Gives all ranks the same numbers: the highest that any of them has.

    It is a small all-reduce in a gloo group of its own, whatever the backend is. It starts between two steps, and its
    result is read between the next two. By then it is usually complete, so no rank waits for it.
    """

    def __init__(self) -> None:
        self._group: Any = None
        self._has_group = False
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
        if self._has_group:
            return self._group
        dist = sys.modules.get("torch.distributed")
        if dist is not None and dist.is_available() and dist.is_initialized():
            self._has_group = True
            # Not torch's world size: a launch in eager mode may run in a rank whose peers don't take part.
            if int(os.environ.get("WORLD_SIZE", "1")) > 1:
                self._group = dist.new_group(backend="gloo", timeout=dt.timedelta(seconds=AGREE_SECONDS))
        return self._group


class StepLoop:
    """The steps of this process's program, and the notices and requests that it has followed."""

    def __init__(self, board: Board) -> None:
        self.board = board
        self.page = board.page
        self._agreement = Agreement()
        self._followed = self._saved = 0
        self._has_left = False  # not `page.left`, which `Context.notice` sets, too
        self._pid = os.getpid()
        self._is_child = multiprocessing.parent_process() is not None

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the rank, such as a data loader's. It must not agree with other ranks."""
        return os.getpid() != self._pid

    @property
    def is_ranks_own(self) -> bool:
        """Whether this process is the rank, and not a child process that the rank has started."""
        return not (self._is_child or self.is_inherited)

    def moved(self) -> None:
        """Record that the program moves, although it makes no steps."""
        self.page.moved()
        self.page.reported += 1

    def reached(self, step: int, total: int | None = None) -> None:
        """Report a step, and the total number if it is known."""
        if total is not None:
            self.page.total = total
        if not self.page.reached:
            self.page.first, self.page.first_at = step, time.monotonic()
        self.page.reached = step + 1
        self.page.moved()
        self.page.reported = self.page.count

    def between(
        self, step: int | None, save: Callable[[], Any] | None, rank: int, world_size: int, generation: int
    ) -> bool:
        """Follow notices and requests. Return whether training continues. See `Context.between_steps`.

        Without a step, only requests are followed. Must not be called in a fork.
        """
        if self._has_left:
            return False
        if step is not None:
            self.page.asks = 1
        # One number, so that the highest and the lowest step come with their ranks.
        place = (step or 0) * world_size + rank

        def heard() -> list[int]:
            return [place, -place, 0 if step is None else self.newest(), *self.board.requests()]

        def has_news() -> bool:
            return heard()[2:] != agreed[2:]

        agreed = self._agreement.result() or self._agreement.now(heard)
        while True:
            highest, lowest, notice, pause, wanted, saved, stop, _ = agreed
            if highest != -lowest:
                _check_equal(divmod(highest, world_size), divmod(-lowest, world_size))
            saves = save is not None and wanted > max(saved, self._saved)
            if saves or notice > self._followed:
                if save is not None:
                    save()
                    self._saved = wanted
                self._followed = max(notice, self._followed)
                agreed = self._agreement.now(heard)  # also ensures that all ranks have saved
                if saves and rank == 0:
                    self.board.put(SAVED, wanted)
                if leaves(notice):
                    self.page.left, self._has_left = 1, True
                    return False
            elif stop:
                return False
            elif pause % 2:
                if rank == 0:
                    self.board.put(PAUSED, (pause, generation))
                self.board.wait(has_news)
                agreed = self._agreement.now(heard)
            else:
                self._agreement.begin(heard)
                return True

    def newest(self) -> int:
        """Return the number of the newest notice, as far as this rank knows. See `leaves`."""
        return int(2 * self.page.notice + self.page.leaves)


def _check_equal(highest: tuple[int, int], lowest: tuple[int, int]) -> None:
    """Raise an error if the ranks are at different steps. The arguments are steps, each with a rank."""
    (most, ahead), (least, behind) = highest, lowest
    if most != least:
        raise RuntimeError(
            f"rank {ahead} has called between_steps({most}), and rank {behind} between_steps({least}). All ranks must"
            " call it once before each step, with the same number of finished steps"
        )


def leaves(notice: int) -> bool:
    """Return whether the ranks must leave, and not only save. This is the lowest bit of the notice's number."""
    return bool(notice % 2)


def _tensor(numbers: Sequence[int]) -> Any:
    import torch

    return torch.tensor(numbers, dtype=torch.int64, device="cpu")
