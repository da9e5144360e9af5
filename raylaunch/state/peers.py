"""Collectives of `State`, in a gloo group of their own. Only one thread at a time may call the collectives."""

from __future__ import annotations

import datetime as dt
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from raylaunch.core.rank.step_loop import AGREEMENT_GROUP, AGREEMENT_TIMEOUT

T = TypeVar("T")

#: The tag of the messages of `meet`. The transfers of snapshots count their tags from 0.
_MEETING_TAG = 1 << 30


class _Meeting(NamedTuple):
    received: torch.Tensor
    transfers: list[Any]


class Peers:
    """All ranks of the default group. They must create it together. Without other ranks, nothing is sent."""

    def __init__(self) -> None:
        joined = dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank() if joined else 0
        self.size: int = dist.get_world_size() if joined else 1
        self.group: Any = None
        self._meeting: _Meeting | None = None
        if self.size > 1:  # with this description, hang detection doesn't take its timeout for the program's
            timeout = dt.timedelta(seconds=AGREEMENT_TIMEOUT)
            self.group = dist.new_group(backend="gloo", timeout=timeout, group_desc=AGREEMENT_GROUP)

    def gather(self, value: T) -> list[T]:
        """Return each rank's value."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, group=self.group)
        return values

    def maximum(self, numbers: Sequence[float]) -> list[float]:
        """Return the element-wise maximum over all ranks."""
        tensor = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        if self.size > 1:
            dist.all_reduce(tensor, op=dist.ReduceOp.MAX, group=self.group)
        return list(tensor.tolist())

    def extremes(self, numbers: Sequence[float]) -> tuple[list[float], list[float]]:
        """Return the element-wise minimum and maximum over all ranks, by one collective."""
        combined = self.maximum([*numbers, *(-number for number in numbers)])
        return [-number for number in combined[len(numbers) :]], combined[: len(numbers)]

    def announce(self, value: int) -> None:
        """Begin `meet` without waiting, so that the neighbors needn't wait for this rank's call of `meet`."""
        if self.size > 1 and self._meeting is None:
            received = torch.tensor([0], device="cpu")
            sending = self.send(torch.tensor([value], device="cpu"), (self.rank + 1) % self.size, _MEETING_TAG)
            receiving = dist.irecv(received, (self.rank - 1) % self.size, group=self.group, tag=_MEETING_TAG)
            self._meeting = _Meeting(received=received, transfers=[receiving, sending])

    def meet(self, value: int, timeout: float) -> int:
        """Send a number to the next rank, and return the number of the previous rank.

        Unlike a collective, this can't be confused with a collective of a rank that is doing something else. If only
        some of the ranks call this method, at least one of them raises `TimeoutError` after `timeout` seconds.
        """
        self.announce(value)
        meeting = self._meeting
        self._meeting = None
        if meeting is None:
            return value
        deadline = time.monotonic() + timeout
        try:
            for transfer in meeting.transfers:
                seconds_left = max(0.0, deadline - time.monotonic())
                transfer.wait(dt.timedelta(seconds=seconds_left + 0.01))  # gloo rounds down, and 0 means no limit.
        except RuntimeError as error:
            if time.monotonic() < deadline:  # A peer has died.
                raise
            raise TimeoutError from error
        return int(meeting.received)

    def is_usable(self) -> bool:
        """Return False if the program has destroyed its process groups."""
        if self.group is not None:
            try:
                dist.get_backend(self.group)
            except (ValueError, RuntimeError):
                return False
        return True

    def close(self) -> None:
        """Destroy the group. All of this rank's collectives must have ended."""
        if self.group is not None and self.is_usable():
            dist.destroy_process_group(self.group)
        self.group = None

    def send(self, tensor: torch.Tensor, rank: int, tag: int = 0) -> Any:
        """Start to send a tensor, and return the work to wait for."""
        return dist.isend(tensor, rank, group=self.group, tag=tag)

    def receive(self, tensor: torch.Tensor, rank: int, tag: int = 0) -> torch.Tensor:
        """Fill a tensor with what a rank sends, and return it."""
        dist.recv(tensor, rank, group=self.group, tag=tag)
        return tensor
