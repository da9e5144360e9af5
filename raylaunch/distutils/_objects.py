"""Collectives with which the ranks exchange arbitrary Python objects.

These functions pickle the objects and send the bytes with tensor collectives. They avoid torch's own object collectives
for two reasons. First, those collectives require NumPy (torch 2.9 to 2.16). Second, if an object can't be pickled,
torch 2.13 raises an error on that rank only, and the other ranks block until the timeout. Here the rank sends an error
message in place of the pickle, so that the receiving ranks raise the error too.
"""

from __future__ import annotations

import pickle
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from raylaunch.distutils._group import Group, get_rank, group_size

T = TypeVar("T")
#: The first byte of a payload that contains an error message. It is unambiguous, because a pickle begins with 0x80.
_ERROR_PREFIX = b"!"


def broadcast_object_list(
    object_list: list[Any],
    src: int,
    group: Group = None,
    device: torch.device | str | None = None,
) -> None:
    """Copy the contents of a list from rank `src` to all other ranks, in place.

    Example:
        Share a directory name that rank 0 has chosen::

            names = [choose_directory()] if distutils.is_master() else []
            distutils.broadcast_object_list(names, src=0)

    Args:
        object_list: On rank `src`, the objects to send. On the other ranks, a list of any length whose contents are
            replaced.
        src: The global rank of the sender, even if `group` is a subgroup.
        group: The process group to use, or None for the default process group.
        device: The device on which the bytes are sent. The default is the current GPU with NCCL, and the CPU otherwise.

    Raises:
        pickle.PicklingError: An object can't be pickled. All ranks raise the error, and their lists are unchanged.
        ValueError: This rank isn't a member of `group`.
    """
    if group_size(group) == 1:
        return

    device = device or _communication_device(group)
    payload = _serialize(object_list) if get_rank() == src else b""
    length = torch.tensor([len(payload)], device=device)
    dist.broadcast(length, src, group=group)

    buffer = _to_padded_tensor(payload, int(length), device)
    dist.broadcast(buffer, src, group=group)
    objects = _deserialize(buffer)
    if get_rank() != src:
        object_list[:] = objects


def gather_objects(data: T, group: Group = None) -> list[T] | None:
    """Collect one object from each rank on the first rank of the process group.

    Example:
        Write the predictions of all ranks on rank 0::

            predictions_by_rank = distutils.gather_objects(predictions)
            if predictions_by_rank is not None:
                write(predictions_by_rank)

    Args:
        data: The object to send, which must be picklable.
        group: The process group to use, or None for the default process group.

    Returns:
        On the first rank, a list with a copy of each rank's object, in rank order. On the other ranks, None. If there
        is only one rank, the list contains `data` itself instead of a copy.

    Raises:
        pickle.PicklingError: An object can't be pickled. Both its sender and the first rank raise the error.
        ValueError: This rank isn't a member of `group`.
    """
    size = group_size(group)
    if size == 1:
        return [data]

    payload = _serialize(data)
    buffer = _pad_to_longest(payload, group)
    receive_buffers = None
    if dist.get_rank(group) == 0:
        receive_buffers = [torch.empty_like(buffer) for _ in range(size)]
    dist.gather(buffer, receive_buffers, group=group, group_dst=0)

    # Raise only after the collective, so that the other ranks aren't left waiting.
    _raise_if_error(payload)
    if receive_buffers is None:
        return None
    return [_deserialize(tensor) for tensor in receive_buffers]


def all_gather_objects(data: T, group: Group = None) -> list[T]:
    """Collect one object from each rank on every rank.

    Example:
        List the hosts of all ranks::

            hostnames = distutils.all_gather_objects(socket.gethostname())

    Args:
        data: The object to send, which must be picklable. Its type and size may differ between ranks.
        group: The process group to use, or None for the default process group.

    Returns:
        A list with a copy of each rank's object, in rank order. If there is only one rank, the list contains `data`
        itself instead of a copy.

    Raises:
        pickle.PicklingError: An object can't be pickled. All ranks raise the error.
        ValueError: This rank isn't a member of `group`.
    """
    size = group_size(group)
    if size == 1:
        return [data]

    buffer = _pad_to_longest(_serialize(data), group)
    receive_buffers = [torch.empty_like(buffer) for _ in range(size)]
    dist.all_gather(receive_buffers, buffer, group=group)
    return [_deserialize(tensor) for tensor in receive_buffers]


def _communication_device(group: Group) -> str:
    """Return a device type that the process group supports, preferring the CPU."""
    backend_config = dist.get_backend_config(group)  # For example, "cpu:gloo,cuda:nccl".
    device_types = [pair.partition(":")[0] for pair in backend_config.split(",")]
    return "cpu" if "cpu" in device_types else str(device_types[0])


def _serialize(value: Any) -> bytes:
    """Return the payload to send for a value. It is a pickle, or an error message if pickling fails."""
    try:
        return pickle.dumps(value)
    except Exception as error:  # The object's `__reduce__` method may raise anything.
        message = f"an object of rank {get_rank()} can't be pickled: {type(error).__name__}: {error}"
        return _ERROR_PREFIX + message.encode(errors="backslashreplace")


def _to_padded_tensor(payload: bytes, length: int, device: torch.device | str) -> torch.Tensor:
    """Return the payload as a byte tensor, padded with zeros to `length`. `pickle.loads` ignores the padding."""
    buffer = bytearray(length)
    buffer[: len(payload)] = payload
    return torch.frombuffer(buffer, dtype=torch.uint8).to(device)


def _pad_to_longest(payload: bytes, group: Group) -> torch.Tensor:
    """Return the payload as a byte tensor, padded to the longest payload of any rank. All ranks must call this."""
    device = _communication_device(group)
    length = torch.tensor([len(payload)], device=device)
    dist.all_reduce(length, dist.ReduceOp.MAX, group=group)
    return _to_padded_tensor(payload, int(length), device)


def _raise_if_error(payload: bytes | bytearray) -> None:
    if payload.startswith(_ERROR_PREFIX):
        message = payload.removeprefix(_ERROR_PREFIX).rstrip(b"\0")
        raise pickle.PicklingError(message.decode())


def _deserialize(tensor: torch.Tensor) -> Any:
    """Unpickle a received payload, or raise `PicklingError` if it contains an error message."""
    payload = bytearray(len(tensor))
    torch.frombuffer(payload, dtype=torch.uint8).copy_(tensor)
    _raise_if_error(payload)
    return pickle.loads(payload)  # noqa: S301 - sent by our own ranks
