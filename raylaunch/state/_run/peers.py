"""Communication between the ranks for `State`.

State runs collectives in background threads while the program trains. It uses separate gloo process groups, so that its
collectives can't interleave with the training's. Only one thread at a time may run collectives on a `PeerGroup`. So a
State has three groups: for the training thread, for the snapshots' thread, and for the checkpoints' thread.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import pickle
import resource
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from raylaunch._client import new_group
from raylaunch._deadlines import Deadline
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._run.messages import LONG_WAIT_SECONDS

T = TypeVar("T")
#: The timeout of a collective, in seconds. It is long because peers may be saving. A dead peer causes an error at once.
GROUP_TIMEOUT = 86_400.0
#: How long a rank waits for the other ranks to break out of the loop or to call `save`, in seconds. This leaves enough
#: time for one rank to write a log or a small model first.
PEER_TIMEOUT = 120.0

#: The message tag of `exchange_step`. It is far above the tags of snapshot transfers, which count up from 0.
_EXCHANGE_TAG = 1 << 30
#: The message tag of `exchange`.
_OBJECT_TAG = _EXCHANGE_TAG + 1
#: The number of gloo groups that a State uses: its own three, and the group of `Context.between_steps`.
GROUP_COUNT = 4
#: The number of file descriptors that must remain for the snapshots and for the program.
SPARE_DESCRIPTORS = 128


class _StepExchange(NamedTuple):
    """A step exchange in progress: the tensor that receives the previous rank's step, and the pending transfers."""

    received: torch.Tensor
    transfers: list[dist.Work]


class PeerGroup:
    """A gloo process group of all ranks. All ranks must call the constructor together.

    With a single rank or with `is_alone`, no process group is created, and the collectives return the local values.
    """

    def __init__(self, *, is_alone: bool = False) -> None:
        is_distributed = not is_alone and dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank() if is_distributed else 0
        self.size: int = dist.get_world_size() if is_distributed else 1
        self.group: dist.ProcessGroup | None = None
        #: Called the first time that this rank has waited long for the result of `start_maximum`.
        self.on_long_wait: Callable[[], None] | None = None
        self._pending_exchange: _StepExchange | None = None
        if self.size > 1:
            self.group = new_group(GROUP_TIMEOUT)

    def gather(self, value: T) -> list[T]:
        """All-gather a picklable value, and return the values in rank order."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, group=self.group)
        return values

    def exchange(self, values: Mapping[int, T]) -> dict[int, T]:
        """Send picklable values to some other ranks, and return the received values by sender. This is a collective."""
        messages = {rank: bytearray(pickle.dumps(value)) for rank, value in values.items()}
        sizes_by_sender = self.gather({rank: len(message) for rank, message in messages.items()})
        transfers = [
            self.send(torch.frombuffer(message, dtype=torch.uint8), rank, _OBJECT_TAG)
            for rank, message in messages.items()
        ]

        received = {}
        for sender, sizes in enumerate(sizes_by_sender):
            if self.rank in sizes:
                message = bytearray(sizes[self.rank])
                self.receive(torch.frombuffer(message, dtype=torch.uint8), sender, _OBJECT_TAG)
                received[sender] = pickle.loads(message)  # noqa: S301 - a rank of this run sent the data
        for transfer in transfers:
            transfer.wait()
        return received

    def gather_on_rank_0(self, value: T) -> list[T]:
        """Return the picklable values of all ranks on rank 0, and an empty list on the other ranks."""
        values = [value] * self.size if self.rank == 0 else []
        if self.size > 1:
            dist.gather_object(value, values or None, dst=0, group=self.group)
        return values

    def scatter(self, values: list[T]) -> T:
        """Return this rank's item of rank 0's list. The lists of the other ranks are ignored."""
        if self.size == 1:
            return values[0]
        received: list[Any] = [None]
        dist.scatter_object_list(received, values, src=0, group=self.group)
        return received[0]  # type: ignore[no-any-return]

    def gather_texts(self, text: str | None) -> list[str]:
        """All-gather an optional text, such as an error message, and return the non-empty texts in rank order."""
        return [rank_text for rank_text in self.gather(text) if rank_text]

    def raise_on_all_ranks(self, error_class: type[Exception], problem: str | None) -> None:
        """If any rank passes a problem, raise an error with the first such problem on all ranks."""
        problems = self.gather_texts(problem)
        if problems:
            raise error_class(problems[0])

    def is_true_on_any_rank(self, condition: bool) -> bool:
        (result,) = self.maximum([condition])
        return bool(result)

    def barrier(self) -> None:
        self.maximum([0])

    def maximum(self, numbers: Sequence[float]) -> list[float]:
        """Return the element-wise maximum over all ranks."""
        return self.start_maximum(numbers, dtype=torch.float64)()

    def start_maximum(self, numbers: Sequence[float], *, dtype: torch.dtype) -> Callable[[], list[Any]]:
        """Start to compute `maximum` in the background, and return a function that waits for the result."""
        if self.size == 1:
            return lambda: list(numbers)
        tensor = torch.tensor(numbers, dtype=dtype, device="cpu")
        work = dist.all_reduce(tensor, op=dist.ReduceOp.MAX, group=self.group, async_op=True)

        def wait() -> list[Any]:
            if self.on_long_wait is not None and not work.is_completed():
                # This timeout doesn't cancel the collective. The second wait raises any other error again.
                with contextlib.suppress(RuntimeError):
                    work.wait(dt.timedelta(seconds=LONG_WAIT_SECONDS))
                if not work.is_completed():
                    self.on_long_wait()
                    self.on_long_wait = None
            work.wait()
            return list(tensor.tolist())

        return wait

    def extremes(self, numbers: Sequence[float]) -> tuple[list[float], list[float]]:
        """Return the element-wise minimum and maximum over all ranks, using a single all-reduce."""
        negated_numbers = [-number for number in numbers]
        results = self.maximum([*numbers, *negated_numbers])
        maxima = results[: len(numbers)]
        minima = [-number for number in results[len(numbers) :]]
        return minima, maxima

    def start_step_exchange(self, step: int) -> None:
        """Start the transfers of `exchange_step` early, so that the neighbors don't have to wait for this rank."""
        if self.size > 1 and self._pending_exchange is None:
            next_rank = (self.rank + 1) % self.size
            previous_rank = (self.rank - 1) % self.size
            received = torch.tensor([0], device="cpu")
            send_work = self.send(torch.tensor([step], device="cpu"), next_rank, _EXCHANGE_TAG)
            receive_work = dist.irecv(received, previous_rank, group=self.group, tag=_EXCHANGE_TAG)
            assert receive_work is not None, "this rank is a member of the group"
            self._pending_exchange = _StepExchange(received=received, transfers=[receive_work, send_work])

    def exchange_step(self, step: int, timeout: float) -> int:
        """Send this rank's step to the next rank in a ring, and return the previous rank's step.

        The exchange uses tagged point-to-point messages, because a collective could be matched with an unrelated
        collective on a rank that is still training. If only some ranks call this method, at least one of them raises
        `TimeoutError` after `timeout` seconds.
        """
        self.start_step_exchange(step)
        exchange = self._pending_exchange
        self._pending_exchange = None
        if exchange is None:
            return step

        deadline = Deadline(timeout)
        try:
            for transfer in exchange.transfers:
                # Add a margin, because gloo rounds the timeout down and treats 0 as no timeout.
                transfer.wait(dt.timedelta(seconds=deadline.remaining + 0.01))
        except RuntimeError as error:
            if not deadline.has_passed:  # A peer has died.
                raise
            raise TimeoutError from error
        return int(exchange.received)

    def is_usable(self) -> bool:
        """Return False if the program has destroyed its process groups."""
        if self.group is not None:
            try:
                dist.get_backend(self.group)
            except (ValueError, RuntimeError):
                return False
        return True

    def close(self) -> None:
        """Destroy the process group. All of this rank's collectives must have finished."""
        if self.group is not None and self.is_usable():
            dist.destroy_process_group(self.group)
        self.group = None

    def send(self, tensor: torch.Tensor, rank: int, tag: int = 0) -> dist.Work:
        """Start sending a tensor to a rank, and return the `Work` handle of the transfer."""
        work = dist.isend(tensor, rank, group=self.group, tag=tag)
        assert work is not None, "this rank is a member of the group"
        return work

    def receive(self, tensor: torch.Tensor, rank: int, tag: int = 0) -> torch.Tensor:
        """Receive data from a rank into a tensor, and return the tensor."""
        dist.recv(tensor, rank, group=self.group, tag=tag)
        return tensor


def require_descriptors(world_size: int) -> None:
    """Make room for the sockets of a State's groups under the limit on open files. gloo connects each pair of ranks.

    Raises:
        StateError: The hard limit, which only an administrator can raise, is too low.
    """
    sockets = GROUP_COUNT * (world_size - 1)
    needed = len(os.listdir("/proc/self/fd")) + sockets + SPARE_DESCRIPTORS
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if needed > hard_limit:
        raise StateError(
            f"with {world_size} ranks, State opens {sockets} sockets, so each rank needs about {needed} open files. The"
            f" hard limit on {os.uname().nodename} is {hard_limit}. Raise the limit on all nodes before Ray starts,"
            " for example with `ulimit -n 65536` as root, with LimitNOFILE in systemd, or with Docker's --ulimit"
        )
    # Extend the soft limit, so that the program keeps the room that it would have without State.
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, max(needed, soft_limit + sockets)), hard_limit))
