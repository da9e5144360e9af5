"""Pickles the memory of tensors once, however many views refer to that memory.

torch 2.13 pickles each tensor with a temporary `TypedStorage`, which contains a copy of the whole storage. The rows of
a tensor would therefore grow with the square of their number. This module pickles the underlying `UntypedStorage`
instead. All views return the same object for that storage, so the memo of `pickle` recognizes the storage.
"""

from __future__ import annotations

import ctypes
import pickle
import sys
from typing import TYPE_CHECKING, Any

from raylaunch._internal.private_apis import torch_private

if TYPE_CHECKING:
    from torch import TypedStorage, UntypedStorage

#: A storage of at least this size is passed to the pickler without a copy, and may become an out-of-band buffer.
LARGE_BYTES = 2**20


class StorageMixin:
    """A pickler mixin that keeps storages shared between views. The receiver gets a private, writable copy."""

    #: Whether the receiver gets all storages on the CPU, instead of on their original devices.
    moves_to_cpu = False
    #: The pickled storages that are in shared memory.
    shared_storages: tuple[UntypedStorage, ...] = ()

    def reducer_override(self, value: Any) -> Any:
        is_storage = type(value) is getattr(sys.modules.get("torch"), "UntypedStorage", None)
        if is_storage and value.device.type == "cpu" and value.is_shared():
            self.shared_storages += (value,)
        reduce_tuple = reduce_storage(value, moves_to_cpu=self.moves_to_cpu)
        if reduce_tuple is None:
            return super().reducer_override(value)  # type: ignore[misc]
        return reduce_tuple


def reduce_storage(value: Any, *, moves_to_cpu: bool = False) -> Any:
    """Return the reduce tuple for a storage, and None for any other object."""
    torch = sys.modules.get("torch")
    if type(value) is getattr(torch, "TypedStorage", None):
        return torch_private.reduce_typed_storage(value)
    if type(value) is getattr(torch, "UntypedStorage", None):
        memory = _memory_of(value.cpu())
        data = pickle.PickleBuffer(memory) if memory.nbytes >= LARGE_BYTES else bytes(memory)
        return _load_storage, (data, "cpu" if moves_to_cpu else str(value.device))
    return None


def is_storage_buffer(buffer: pickle.PickleBuffer) -> bool:
    """Return whether a buffer comes from `reduce_storage`. The receiver only copies such a buffer."""
    owner = memoryview(buffer).obj
    return isinstance(owner, memoryview) and isinstance(owner.obj, ctypes.Array)


def _load_storage(data: Any, device: str) -> TypedStorage:
    import torch

    memory = memoryview(data).cast("B")
    storage = torch.UntypedStorage(memory.nbytes, device="cpu")
    _memory_of(storage)[:] = memory
    if device != "cpu":
        storage = storage.to(device=torch.device(device))
    # torch 2.13 can rebuild a tensor only from this class, which `torch.load` returns too.
    return torch_private.with_dtype(storage, torch.uint8)


def _memory_of(storage: UntypedStorage) -> memoryview:
    """Return a view of a storage on the CPU. A view through `Tensor.numpy` would forbid resizing the storage."""
    array: Any = (ctypes.c_ubyte * storage.nbytes()).from_address(storage.data_ptr())
    array.owner = storage  # The view must keep the memory alive.
    return memoryview(array).cast("B")
