"""The public function `evaluate`. It saves nothing, so it needs no State."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, IterableDataset, default_collate

from raylaunch._internal.failures.errors import StateError
from raylaunch._public import set_public_module
from raylaunch.state._checks.arguments import integer
from raylaunch.state._data.batches import BatchRequest, _BatchDataset, _identity
from raylaunch.state._entries import generators

_RESULT_ADVICE = 'Return a dict of sums and lists, such as {"loss": losses.sum(), "labels": labels.tolist()}'
#: By default, torch would round these numbers to 32 bits.
_SCALAR_TYPES: dict[type, torch.dtype] = {float: torch.float64, complex: torch.complex128}


def evaluate(
    dataset: Any,
    measure: Callable[[Any], Mapping[str, Any]],
    batch_size: int = 64,
    *,
    group: dist.ProcessGroup | None = None,
    **options: Any,
) -> dict[str, Any]:
    """Add up a function's results over a data set, with each sample counted once. All ranks must call this together.

    The batches and their random numbers are the same at any world size, and the global generators keep their states.
    All ranks call `measure` equally often, as DDP and FSDP require. A rank that has run out of batches gets the last
    batch again, and that result is discarded. So return everything that you want to keep, instead of storing it.

    With NCCL, each rank must have called `torch.cuda.set_device`.

    Example:
        ::

            from raylaunch.state import evaluate

            def measure(batch):
                inputs, labels = batch
                return {"loss": cross_entropy(model(inputs), labels, reduction="sum"), "samples": len(labels)}

            model.eval()
            sums = evaluate(validation_set, measure, batch_size=64)
            loss = sums["loss"] / sums["samples"]

    Args:
        dataset: The whole data set, which must be map-style.
        measure: Returns a dict of sums, not means, for a batch. It runs without gradients. Numbers, and tensors of a
            fixed shape, are added in 64 bits. Lists, such as predictions, are joined in the order of the data set,
            and the tensors in their rows are copied to the CPU.
        batch_size: The largest number of samples that a rank receives at once.
        group: The data-parallel process group. None selects the default process group, if there is one.
        options: Keyword arguments for `torch.utils.data.DataLoader`, such as `num_workers` and `collate_fn`.

    Returns:
        The totals, which are equal on all ranks. A scalar is a Python number, and other tensors are on the CPU.

    Raises:
        StateError: An argument is invalid or differs between the ranks, or the results can't be added.
    """
    if isinstance(dataset, (IterableDataset, DataLoader)) or not hasattr(dataset, "__len__"):
        raise StateError(f"evaluate needs a map-style data set with a length, not a {type(dataset).__name__}")
    for name in ("shuffle", "drop_last", "sampler", "batch_sampler", "generator", "in_order"):
        if name in options:
            raise StateError(f"evaluate doesn't take {name}, because it reads each sample once, in order")
    length = integer("len(dataset)", len(dataset), minimum=1)
    batch_size = integer("batch_size", batch_size, minimum=1)
    arguments = _gather((length, batch_size), group)
    if len(set(arguments)) > 1:
        raise StateError(
            f"the ranks' lengths and batch sizes differ: {sorted(set(arguments))}. Give evaluate the whole data set and"
            " the same batch_size on all ranks"
        )

    # Each rank takes consecutive batches, so that the ranks' lists only have to be concatenated.
    starts = range(0, length, batch_size)
    calls = math.ceil(len(starts) / len(arguments))
    rank = dist.get_rank(group) if len(arguments) > 1 else 0
    own_starts = starts[rank * calls : (rank + 1) * calls]
    padded_starts = [*own_starts, *[starts[-1]] * (calls - len(own_starts))]
    requests = (BatchRequest(list(range(start, min(start + batch_size, length))), start) for start in padded_starts)
    batches: Any = _BatchDataset(dataset, options.pop("collate_fn", None) or default_collate)
    loader = DataLoader(batches, None, sampler=requests, collate_fn=_identity, **options)

    own: dict[str, Any] = {}
    gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
    with torch.no_grad(), generators.preserve_cpu_generators(), torch.random.fork_rng(gpus, device_type="cuda"):
        for number, batch in enumerate(loader):
            seed = generators.derive_seed(padded_starts[number], b"measure")
            generators.seed_cpu_generators(seed)
            if gpus:
                torch.cuda.manual_seed(seed)
            result = measure(batch)
            if not isinstance(result, Mapping):
                raise StateError(f"measure has returned a {type(result).__name__}. {_RESULT_ADVICE}")
            if number < len(own_starts):
                _add(own, {name: _with_rows_on_host(value) for name, value in result.items()})

    totals: dict[str, Any] = {}
    for result in _gather(
        {name: value if isinstance(value, list) else value.cpu() for name, value in own.items()}, group
    ):
        _add(totals, result)
    return {name: value if isinstance(value, list) or value.ndim else value.item() for name, value in totals.items()}


def _add(totals: dict[str, Any], result: Mapping[str, Any]) -> None:
    for name, value in result.items():
        if isinstance(value, (list, tuple)):
            totals.setdefault(name, []).extend(value)
            continue
        try:
            tensor = torch.as_tensor(value, dtype=_SCALAR_TYPES.get(type(value)))
        except (TypeError, RuntimeError):
            raise StateError(f"measure has returned a {type(value).__name__} as {name!r}. {_RESULT_ADVICE}") from None
        if name in totals and totals[name].shape != tensor.shape:  # The sum might broadcast.
            raise StateError(f"the shape of {name!r} differs between the batches. {_RESULT_ADVICE}")
        wide_type = torch.float64 if tensor.is_floating_point() else torch.int64
        tensor = tensor.detach().to(torch.complex128 if tensor.is_complex() else wide_type)
        totals[name] = totals.get(name, 0) + tensor


def _with_rows_on_host(value: Any) -> Any:
    """Copy the tensors in a list's rows. Pickle would send a view's whole storage, and unpickle it on the same GPU."""
    if not isinstance(value, list | tuple):
        return value
    with _CopyingToHost():
        return copy.deepcopy(value)


class _CopyingToHost(TorchFunctionMode):
    """Lets `deepcopy`, which reaches a tensor in any kind of row, copy only that tensor's values, and to the CPU."""

    def __torch_function__(self, function: Any, _types: Any, arguments: Any = (), options: Any = None) -> Any:
        if function is torch.Tensor.__deepcopy__:
            return arguments[0].detach().to("cpu", copy=True)
        return function(*arguments, **(options or {}))


def _gather(value: Any, group: dist.ProcessGroup | None) -> list[Any]:
    values = [value] * (dist.get_world_size(group) if dist.is_initialized() else 1)
    if len(values) > 1:
        dist.all_gather_object(values, value, group=group)
    return values


set_public_module("raylaunch.state", evaluate)
