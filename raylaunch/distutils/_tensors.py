"""Collectives with which the ranks exchange tensors, arrays and numbers.

These functions accept every dtype, memory layout and shape, including 0-d and empty tensors. To do so, they work around
the limitations of the backends. In torch 2.13, gloo rejects 16-bit integers and sums booleans as bytes, and NCCL
accepts only contiguous tensors. Autograd doesn't record these collectives.

All ranks must pass the same shape and dtype, which isn't checked. With gloo, a mismatch gives one rank garbage and
aborts another rank. Set TORCH_DISTRIBUTED_DEBUG=DETAIL to make torch check the sizes.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, overload

import numpy as np
import torch
import torch.distributed as dist

from raylaunch.distutils._group import Group, group_size

#: No backend can sum these dtypes directly.
_SUMMED_AS_INT64 = frozenset({torch.bool, torch.int16, torch.uint16, torch.uint32, torch.uint64})


class _CompletedWork(dist.Work):
    """A work handle that is already complete. An asynchronous collective returns it if there is only one rank."""

    def wait(self, timeout: timedelta | None = None) -> bool:  # noqa: ARG002 - torch's signature
        return True

    def is_completed(self) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(None)
        return future


def broadcast(tensor: torch.Tensor, src: int, group: Group = None, async_op: bool = False) -> dist.Work | None:
    """Copy a tensor from rank `src` to all other ranks, in place.

    Example:
        Give every rank the random seed of rank 0::

            seed = torch.randint(2**31, (1,), device=device)
            distutils.broadcast(seed, src=0)

    Args:
        tensor: The tensor to send or to overwrite. It must have the same shape and dtype on all ranks. With NCCL, it
            must be on a GPU.
        src: The global rank of the sender, even if `group` is a subgroup.
        group: The process group to use, or None for the default process group.
        async_op: Whether to return without waiting for the broadcast to complete.

    Returns:
        A work handle with the methods `wait` and `is_completed` if `async_op` is true, and None otherwise.

    Raises:
        ValueError: This rank isn't a member of `group`, or `async_op` is true and the tensor isn't contiguous.
    """
    input_view = tensor.detach()
    buffer = _materialize(input_view)
    if async_op and buffer is not input_view:
        raise ValueError("async_op=True needs a contiguous tensor: the result would have to be copied back later")
    if group_size(group) == 1:
        return _CompletedWork() if async_op else None

    handle: dist.Work | None = dist.broadcast(_view_as_bytes(buffer), src, group=group, async_op=async_op)
    if buffer is not input_view:
        input_view.copy_(buffer)
    return handle


@overload
def all_reduce(
    data: torch.Tensor, group: Group = None, average: bool = False, device: torch.device | str | int | None = None
) -> torch.Tensor: ...
@overload
def all_reduce(
    data: object, group: Group = None, average: bool = False, device: torch.device | str | int | None = None
) -> Any: ...
def all_reduce(
    data: Any,
    group: Group = None,
    average: bool = False,
    device: torch.device | str | int | None = None,
) -> Any:
    """Compute the element-wise sum or average over all ranks. Every rank receives the same result.

    Example:
        Average a loss tensor, and add up a Python number::

            mean_loss = distutils.all_reduce(loss.detach().clone(), average=True)
            sample_count = distutils.all_reduce(len(batch), device=device)

    Args:
        data: A tensor, a number, or any value that NumPy can convert to an array. It must have the same shape and dtype
            on all ranks. The sum of booleans is their logical OR. Integers wrap around on overflow, as in torch.
        group: The process group to use, or None for the default process group.
        average: Whether to divide the sum by the number of ranks in `group`. The average of integers or booleans has
            torch's default floating-point dtype if `data` is a tensor, and is float64 otherwise.
        device: The device on which to communicate. The default is the device of `data`. NCCL requires a GPU.

    Returns:
        The result, which has the same shape as `data`.

        A tensor is updated in place and returned. If `device` is a different device, a copy on that device is returned
        instead. The average of an integer or boolean tensor is always a new tensor, because `data` can't store it.

        Other inputs aren't modified. The result is a number if `data` is a number. Otherwise it is a NumPy array.

    Raises:
        ValueError: This rank isn't a member of `group`, or `data` contains sequences of unequal lengths.
        TypeError: `data` contains values that aren't numbers.
    """
    size = group_size(group)
    tensor = _as_tensor(data)
    input_view = tensor.detach()
    is_tensor_input = tensor is data

    # An integer tensor can't store an average, so that result needs a new tensor.
    is_integral = not (input_view.is_floating_point() or input_view.is_complex())
    is_integer_average = average and is_integral
    needs_int64 = is_integer_average or input_view.dtype in _SUMMED_AS_INT64
    sum_dtype = torch.int64 if needs_int64 else input_view.dtype
    sum_device = input_view.device if device is None else device

    total = _materialize(input_view.to(sum_device, sum_dtype, copy=is_integer_average))
    if size > 1:
        dist.all_reduce(total, group=group)

    if is_integer_average:
        float_dtype = torch.get_default_dtype() if is_tensor_input else torch.float64
        total = total.to(float_dtype) / size
        return total if is_tensor_input else _to_number_or_array(total)

    if average:
        total /= size
    if total is not input_view:
        input_view.copy_(total)
    if not is_tensor_input:
        return _to_number_or_array(input_view)
    return tensor if tensor.device == total.device else tensor.to(total.device)


@overload
def all_gather(
    data: torch.Tensor, group: Group = None, device: torch.device | str | int | None = None
) -> list[torch.Tensor]: ...
@overload
def all_gather(data: object, group: Group = None, device: torch.device | str | int | None = None) -> list[Any]: ...
def all_gather(data: Any, group: Group = None, device: torch.device | str | int | None = None) -> list[Any]:
    """Collect a tensor, array or number from each rank on every rank.

    Example:
        Combine embeddings of shape `(batch, dim)` into the shape `(world_size * batch, dim)`::

            all_embeddings = torch.cat(distutils.all_gather(embeddings))

    Args:
        data: A tensor, a number, or any value that NumPy can convert to an array. It must have the same shape and dtype
            on all ranks. Use `all_gather_objects` if the shapes differ.
        group: The process group to use, or None for the default process group.
        device: The device on which to communicate. The default is the device of `data`. NCCL requires a GPU.

    Returns:
        A list with a copy of each rank's data, in rank order, even if there is only one rank. If `data` is a tensor,
        the items are tensors on `device`. Otherwise they are NumPy arrays (0-d for numbers).

    Raises:
        ValueError: This rank isn't a member of `group`, or `data` contains sequences of unequal lengths.
        TypeError: `data` contains values that aren't numbers.
    """
    size = group_size(group)
    tensor = _as_tensor(data)
    if device is None:
        device = tensor.device
    buffer = _materialize(tensor.detach().to(device))

    if size == 1:
        tensors = [buffer.clone()]
    else:
        local_bytes = _view_as_bytes(buffer)
        bytes_by_rank = [torch.empty_like(local_bytes) for _ in range(size)]
        dist.all_gather(bytes_by_rank, local_bytes, group=group)
        tensors = [rank_bytes.view(buffer.dtype).reshape(buffer.shape) for rank_bytes in bytes_by_rank]

    if tensor is data:
        return tensors
    return [rank_tensor.cpu().numpy() for rank_tensor in tensors]


def _as_tensor(data: Any) -> torch.Tensor:
    """Return a tensor unchanged, or copy other data into a new tensor with the dtype that NumPy would choose."""
    if isinstance(data, torch.Tensor):
        return data

    # torch supports neither negative strides nor a non-native byte order.
    array = np.asarray(data)
    native_dtype = array.dtype.newbyteorder("=")
    return torch.from_numpy(array.astype(native_dtype, order="C"))


def _to_number_or_array(tensor: torch.Tensor) -> Any:
    return tensor.cpu().numpy() if tensor.dim() else tensor.item()


def _materialize(tensor: torch.Tensor) -> torch.Tensor:
    """Return a contiguous tensor without lazy conjugation or negation. The tensor is copied only if necessary."""
    return tensor.contiguous().resolve_conj().resolve_neg()


def _view_as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return the memory of a contiguous tensor as bytes, which every backend can send."""
    # A tensor with one element can have any stride. `reshape` would keep that stride, but `view` needs a stride of 1.
    flat_view = tensor.as_strided((tensor.numel(),), (1,))
    return flat_view.view(torch.uint8)
