"""Collectives for tensors and numbers.

They accept every dtype, memory layout and shape, including 0-d and empty tensors, whatever the backend supports: gloo
(torch 2.13) refuses 16-bit integers and adds up the bytes of bools, and NCCL accepts only contiguous tensors. Autograd
doesn't record them. Shapes and dtypes must be the same on all ranks. This isn't checked: with gloo, one rank gets
garbage and another is aborted. TORCH_DISTRIBUTED_DEBUG=DETAIL makes torch check the sizes.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from raylaunch.distutils.group import Group, size_of

try:
    import numpy as np
except ImportError:  # neither torch nor Ray requires it
    np = None  # type: ignore[assignment]

#: No backend can sum these dtypes directly.
_SUMMED_AS_INT64 = frozenset({torch.bool, torch.int16, torch.uint16, torch.uint32, torch.uint64})


class _CompletedWork(dist.Work):  # type: ignore[misc] # torch's types are not followed
    """The handle of a collective with a single rank, which is complete at once."""

    def wait(self, timeout: Any = None) -> bool:  # noqa: ARG002 - torch's signature
        return True

    def is_completed(self) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(None)
        return future


def broadcast(tensor: torch.Tensor, src: int, group: Group = None, async_op: bool = False) -> dist.Work | None:
    """Copy rank `src`'s tensor into those of the other ranks.

    Args:
        tensor: of the same shape and dtype on all ranks; replaced in place. The group's backend must support its
            device: NCCL needs a GPU.
        src: a global rank, also with a subgroup.
        group: the ranks that take part.
        async_op: don't wait, but return a handle with `wait()` and `is_completed()`.

    Returns:
        The handle with `async_op`, otherwise None.

    Raises:
        ValueError: this rank doesn't belong to `group`; or `async_op` is True and the tensor isn't contiguous.
    """
    detached = tensor.detach()
    sent = _materialized(detached)
    if async_op and sent is not detached:
        raise ValueError("async_op=True needs a contiguous tensor: the result would have to be copied back later")
    if size_of(group) == 1:
        return _CompletedWork() if async_op else None
    handle = dist.broadcast(_bytes_of(sent), src, group=group, async_op=async_op)
    if sent is not detached:
        detached.copy_(sent)
    return handle


def all_reduce(
    data: Any,
    group: Group = None,
    average: bool = False,
    device: torch.device | str | int | None = None,
) -> Any:
    """Return the sum over all ranks, element by element, or their average. The result is the same on every rank.

    Args:
        data: a tensor, a number, or anything that numpy converts to an array; of the same shape and dtype on all ranks.
            The sum of bools is whether any is True. Small integers wrap around, as in torch.
        group: the ranks that take part. An average is divided by their number.
        average: divide the sum by the number of ranks. Integers and bools give floats: tensors have torch's default
            dtype, everything else float64.
        device: the device for the collective, if it isn't that of `data`: NCCL needs a GPU.

    Returns:
        For a tensor: `data` itself, which now contains the result, or a copy on `device` if that is another device. The
        average of integers is always a new tensor, because `data` can't hold it.
        For a number: a number. For anything else: a numpy array of the same shape, or lists if numpy isn't installed.
        `data` doesn't change.

    Raises:
        ValueError: this rank doesn't belong to `group`, or `data` is ragged.
        TypeError: `data` contains something other than numbers.
    """
    size = size_of(group)
    tensor = _tensor_of(data)
    detached = tensor.detach()
    # The average of integers doesn't fit into `data`.
    promoted = average and not (detached.is_floating_point() or detached.is_complex())
    summed_as = torch.int64 if promoted or detached.dtype in _SUMMED_AS_INT64 else detached.dtype
    total = _materialized(detached.to(detached.device if device is None else device, summed_as, copy=promoted))
    if size > 1:
        dist.all_reduce(total, group=group)
    if promoted:
        total = total.to(torch.get_default_dtype() if tensor is data else torch.float64) / size
        return total if tensor is data else _to_python(total)
    if average:
        total /= size
    if total is not detached:
        detached.copy_(total)
    if tensor is not data:
        return _to_python(detached)
    return tensor if tensor.device == total.device else tensor.to(total.device)


def all_gather(data: Any, group: Group = None, device: torch.device | str | int | None = None) -> list[Any]:
    """Return the data of all ranks, in rank order, on every rank.

    Args:
        data: a tensor, a number, or anything that numpy converts to an array; of the same shape and dtype on all ranks.
            Use `all_gather_objects` if the shapes differ.
        group: the ranks that take part.
        device: the device for the collective, if it isn't that of `data`: NCCL needs a GPU.

    Returns:
        A list of copies, also with a single rank: tensors on `device` if `data` is a tensor, otherwise numpy arrays,
        which are 0-d for numbers. If numpy isn't installed: numbers or lists.

    Raises:
        ValueError: this rank doesn't belong to `group`, or `data` is ragged.
        TypeError: `data` contains something other than numbers.
    """
    size = size_of(group)
    tensor = _tensor_of(data)
    sent = _materialized(tensor.detach().to(tensor.device if device is None else device))
    if size == 1:
        gathered = [sent.clone()]
    else:
        own = _bytes_of(sent)
        parts = [torch.empty_like(own) for _ in range(size)]
        dist.all_gather(parts, own, group=group)
        gathered = [part.view(sent.dtype).reshape(sent.shape) for part in parts]
    return gathered if tensor is data else [_array_of(one) for one in gathered]


def _tensor_of(data: Any) -> torch.Tensor:
    """Return `data` if it is a tensor, otherwise a new tensor with numpy's dtype: int64, float64, ..."""
    if isinstance(data, torch.Tensor):
        return data
    if np is None:
        tensor = torch.tensor(data)
        wide = {torch.float32: torch.float64, torch.complex64: torch.complex128}.get(tensor.dtype)
        return tensor if wide is None else torch.tensor(data, dtype=wide)
    array = np.asarray(data)  # torch supports neither negative strides nor the other byte order
    return torch.from_numpy(array.astype(array.dtype.newbyteorder("="), order="C"))


def _array_of(tensor: torch.Tensor) -> Any:
    """Convert a tensor to a numpy array; without numpy, to a number or to nested lists."""
    return tensor.tolist() if np is None else tensor.cpu().numpy()


def _to_python(tensor: torch.Tensor) -> Any:
    """Convert a tensor to a number or an array."""
    return _array_of(tensor) if tensor.dim() else tensor.item()


def _materialized(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor contiguous and with lazy conjugation and negation resolved. Copies only if necessary."""
    return tensor.contiguous().resolve_conj().resolve_neg()


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the memory of a contiguous tensor as bytes, which every backend can send."""
    flat = tensor.as_strided((tensor.numel(),), (1,))  # reshape would keep an odd stride of a single element
    return flat.view(torch.uint8)
