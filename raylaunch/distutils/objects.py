"""Collectives for Python objects.

Each rank pickles its object before the collective. If that fails, it sends the error instead, so that its peers raise
too. torch's own functions (2.13) raise on that rank only, and the others wait until the group's timeout. They
also need numpy (torch 2.9 to 2.16), so the pickles are sent with tensor collectives.
"""

from __future__ import annotations

import pickle
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from raylaunch.distutils.group import Group, get_rank, size_of

T = TypeVar("T")
#: Marks an error message that is sent in place of a pickle. A pickle begins with 0x80.
_ERROR = b"!"


def broadcast_object_list(
    object_list: list[Any],
    src: int,
    group: Group = None,
    device: str | None = None,
) -> None:
    """Replace the contents of the list, on every rank, with those of rank `src`.

    Args:
        object_list: gets the length of the list on `src`, which doesn't change.
        src: a global rank, also with a subgroup.
        group: the ranks that take part.
        device: the device through which torch sends the bytes; default: the current GPU with NCCL, otherwise the CPU.

    Raises:
        pickle.PicklingError: on all ranks, if an object of `src` can't be pickled. The lists don't change.
        ValueError: this rank doesn't belong to `group`.
    """
    if size_of(group) == 1:
        return
    device = device or _device_of(group)
    own = _serialize(object_list) if get_rank() == src else b""
    length = torch.tensor([len(own)], device=device)
    dist.broadcast(length, src, group=group)
    sent = _padded(own, int(length), device)
    dist.broadcast(sent, src, group=group)
    received = _deserialize(sent)
    if get_rank() != src:
        object_list[:] = received


def gather_objects(data: T, group: Group = None) -> list[T] | None:
    """Return the objects of all ranks, in rank order, on the first rank of the group; None on the others.

    With a single rank, the list contains `data` itself. Otherwise all objects are copies, also that of the first rank.

    Raises:
        pickle.PicklingError: on the first rank, and on each rank whose object can't be pickled.
        ValueError: this rank doesn't belong to `group`.
    """
    size = size_of(group)
    if size == 1:
        return [data]
    own = _serialize(data)
    sent = _padded_to_longest(own, group)
    parts = [torch.empty_like(sent) for _ in range(size)] if dist.get_rank(group) == 0 else None
    dist.gather(sent, parts, group=group, group_dst=0)
    _raise_if_error(own)
    return None if parts is None else [_deserialize(part) for part in parts]


def all_gather_objects(data: T, group: Group = None) -> list[T]:
    """Return the objects of all ranks, in rank order, on every rank. They may differ in type and size.

    With a single rank, the list contains `data` itself. Otherwise all objects are copies, also this rank's own.

    Raises:
        pickle.PicklingError: on all ranks, if an object of any rank can't be pickled.
        ValueError: this rank doesn't belong to `group`.
    """
    size = size_of(group)
    if size == 1:
        return [data]
    sent = _padded_to_longest(_serialize(data), group)
    parts = [torch.empty_like(sent) for _ in range(size)]
    dist.all_gather(parts, sent, group=group)
    return [_deserialize(part) for part in parts]


def _device_of(group: Group) -> str:
    """Return the type of device whose tensors the group can send, preferably the CPU."""
    types = [pair.partition(":")[0] for pair in dist.get_backend_config(group).split(",")]  # "cpu:gloo,cuda:nccl"
    return "cpu" if "cpu" in types else str(types[0])


def _serialize(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception as error:  # __reduce__ may raise anything
        message = f"an object of rank {get_rank()} can't be pickled: {type(error).__name__}: {error}"
        return _ERROR + message.encode(errors="backslashreplace")


def _padded(packed: bytes, length: int, device: str) -> torch.Tensor:
    """Return the bytes as a tensor of this length. `pickle.loads` ignores the padding."""
    buffer = bytearray(length)
    buffer[: len(packed)] = packed
    return torch.frombuffer(buffer, dtype=torch.uint8).to(device)


def _padded_to_longest(packed: bytes, group: Group) -> torch.Tensor:
    """Return the bytes as a tensor that has the same length on all ranks. This is a collective."""
    device = _device_of(group)
    length = torch.tensor([len(packed)], device=device)
    dist.all_reduce(length, dist.ReduceOp.MAX, group=group)
    return _padded(packed, int(length), device)


def _raise_if_error(packed: bytes | bytearray) -> None:
    if packed.startswith(_ERROR):
        raise pickle.PicklingError(packed.removeprefix(_ERROR).rstrip(b"\0").decode())


def _deserialize(tensor: torch.Tensor) -> Any:
    packed = bytearray(len(tensor))
    torch.frombuffer(packed, dtype=torch.uint8).copy_(tensor)
    _raise_if_error(packed)
    return pickle.loads(packed)  # noqa: S301 - sent by our own ranks
