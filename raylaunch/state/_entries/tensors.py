"""Describes, allocates and compares tensors, for the modules that capture and restore a `State`.

Many saved tensors don't exist yet in a restarted process. For example, a new optimizer's state is empty. Each saved
tensor is therefore described by a `Leaf`, which contains enough information to allocate the tensor.
"""

from __future__ import annotations

import cmath
import ctypes
import hashlib
import math
import sys
import zlib
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, TypeGuard

import torch
import torch.distributed as dist
import xxhash

from raylaunch._internal.failures.errors import StateError
from raylaunch._internal.private_apis import torch_private
from raylaunch.state._format import Leaf, Mesh, Sharding

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor, Placement

PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)
#: The width of the matrix that `digest` sums, in 64-bit words. The width is prime, so that the rows of the matrix
#: rarely coincide with the rows of the tensor.
_DIGEST_COLUMNS = 1021
#: `element_sum` converts this many elements to int64 at a time, which limits its temporary memory to 32 MB.
_SUM_BLOCK = 1 << 22
_MAX_CACHED_LAYOUTS = 10_000
_INTEGER_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


class Chunk(NamedTuple):
    """One rank's data for a tensor: either the full tensor or the local shard of a DTensor."""

    leaf: Leaf
    #: The index in the full tensor at which the chunk starts.
    offsets: tuple[int, ...]
    tensor: torch.Tensor
    #: True for trained parameters and optimizer state. Other tensors, such as masks, may legitimately be infinite.
    must_be_finite: bool = False
    #: True if the tensor contained infinity before the first step, as a partly masked parameter does. Only NaN then
    #: violates `must_be_finite`.
    has_deliberate_infinity: bool = False


class Overlap(NamedTuple):
    """The elements that a saved chunk and a local tensor have in common, as an index into each of the two."""

    in_saved: tuple[slice, ...]
    in_local: tuple[slice, ...]
    #: Whether these are all elements of both.
    is_whole: bool


class TensorLayout:
    """A tensor's metadata, without its values or address. Layouts are cached, and are compared by identity."""

    def __init__(self, tensor: torch.Tensor, sharding: Sharding | None) -> None:
        local = local_shard(tensor)
        self.dtype = tensor.dtype
        self.shape = tuple(tensor.shape)
        self.strides = dense_strides(local.shape, local.stride())
        self.sharding = sharding
        self.on_gpu = local.is_cuda
        self.is_empty = local.numel() == 0
        #: The index in the full tensor at which this rank's shard starts.
        self.offsets = (0,) * len(self.shape) if sharding is None else torch_private.shard_offsets(tensor)

    def leaf(
        self, key: str, *, is_parameter: bool = False, requires_grad: bool = False, origin: str | None = None
    ) -> Leaf:
        return Leaf(
            key=key,
            dtype=self.dtype,
            shape=self.shape,
            strides=self.strides,
            sharding=self.sharding,
            on_gpu=self.on_gpu,
            is_parameter=is_parameter,
            requires_grad=requires_grad,
            origin=origin,
        )


class TensorDescriber:
    """Describes tensors, and allocates tensors from their descriptions.

    A snapshot may describe thousands of tensors while training is blocked. Most of these tensors share a few layouts,
    so the layouts are cached.
    """

    def __init__(self) -> None:
        self._meshes: dict[dist.DeviceMesh, Mesh] = {}
        self._placements: dict[int | str | None, Placement] = {}
        self._layouts: dict[Hashable, TensorLayout] = {}

    def layout(self, tensor: torch.Tensor, local: torch.Tensor) -> TensorLayout:
        """Return the layout of a dense tensor or a DTensor. `local` must be `local_shard(tensor)`."""
        distribution = (tensor.placements, tensor.device_mesh) if is_sharded(tensor) else None
        cache_key = (local.dtype, tensor.shape, local.stride(), local.device, local.is_conj(), distribution)
        layout = self._layouts.get(cache_key)
        if layout is None:
            sharding = self._sharding(tensor) if is_sharded(tensor) else None
            layout = TensorLayout(tensor, sharding)
            self._layouts[cache_key] = layout
        return layout

    def trim_cache(self) -> None:
        """Clear the layout cache if it is too large, which happens if a tensor changes its shape in every step.

        Don't call this method during a traversal, which relies on equal layouts being the same object.
        """
        if len(self._layouts) > _MAX_CACHED_LAYOUTS:
            self._layouts.clear()

    def offsets(self, tensor: torch.Tensor) -> tuple[int, ...]:
        """Return the index in the full tensor at which this rank's shard starts."""
        return self.layout(tensor, local_shard(tensor)).offsets

    def allocate(self, leaf: Leaf, *, may_shard: bool, on_host: bool) -> torch.Tensor:
        """Return an uninitialized tensor for a leaf. All ranks must allocate their DTensors in the same order.

        Args:
            leaf: The description of the saved tensor.
            may_shard: If False, a saved DTensor becomes a plain tensor.
            on_host: If True, the values are in host memory even if they were saved from a GPU.

        Raises:
            StateError: The program has no mesh on which the DTensor could be placed.
        """
        training_device = "cuda" if leaf.on_gpu and torch.cuda.is_available() else "cpu"
        device = "cpu" if on_host else training_device
        if leaf.sharding is None or not may_shard:
            strides = dense_strides(leaf.shape, leaf.strides)
            return torch.empty_strided(leaf.shape, strides, dtype=leaf.dtype, device=device)

        from torch.distributed import tensor as dtensor

        mesh = self._find_mesh(leaf.key, leaf.sharding.mesh, training_device)
        placements = [self._find_placement(leaf.key, placement) for placement in leaf.sharding.placements]

        shard = dtensor.empty(leaf.shape, dtype=leaf.dtype, device_mesh=mesh, placements=placements).to_local()
        shard_strides = dense_strides(shard.shape, leaf.strides)
        shard = torch.empty_strided(shard.shape, shard_strides, dtype=leaf.dtype, device=device)

        strides = dense_strides(leaf.shape, leaf.strides)
        tensor = dtensor.DTensor.from_local(shard, mesh, placements, shape=torch.Size(leaf.shape), stride=strides)
        return tensor.to(device)  # `from_local` has moved an offloaded shard to the device of the mesh.

    def _sharding(self, tensor: DTensor) -> Sharding:
        """Describe a DTensor's sharding, and remember its mesh and placements for later calls of `allocate`."""
        from torch.distributed.tensor import Replicate, Shard

        mesh = tensor.device_mesh
        if mesh not in self._meshes:
            ranks = tuple(mesh.mesh.flatten().tolist())
            self._meshes[mesh] = Mesh(shape=tuple(mesh.shape), dim_names=mesh.mesh_dim_names, ranks=ranks)

        descriptions = []
        for placement in tensor.placements:
            description: int | str | None
            if type(placement) is Shard:
                description = placement.dim
            elif type(placement) is Replicate:
                description = None
            else:
                description = repr(placement)
                self._placements[description] = placement
            descriptions.append(description)
        return Sharding(mesh=self._meshes[mesh], placements=tuple(descriptions))

    def _find_mesh(self, key: str, saved: Mesh, device: str) -> dist.DeviceMesh:
        """Return the program's mesh that best matches a saved mesh. Create a mesh if the program has no match."""
        similar_meshes = [
            mesh
            for mesh, description in self._meshes.items()
            if description.dim_names == saved.dim_names and len(description.shape) == len(saved.shape)
        ]
        if similar_meshes:  # Prefer a mesh that also has the saved ranks.
            return max(similar_meshes, key=lambda mesh: self._meshes[mesh] == saved)

        world_size = dist.get_world_size()
        if len(saved.ranks) == world_size:
            ranks = torch.tensor(saved.ranks, device="cpu").view(saved.shape)
        elif len(saved.shape) == 1:
            ranks = torch.arange(world_size, device="cpu")
        else:
            raise StateError(
                f"{key} was sharded on a mesh of the shape {saved.shape}, and no tensor of this State has such a mesh."
                f" Continue with {len(saved.ranks)} ranks"
            )
        mesh = dist.DeviceMesh(device, ranks, mesh_dim_names=saved.dim_names)
        self._meshes[mesh] = saved
        return mesh

    def _find_placement(self, key: str, description: int | str | None) -> Placement:
        from torch.distributed.tensor import Replicate, Shard

        if description is None:
            return Replicate()
        if isinstance(description, int):
            return Shard(description)
        if description not in self._placements:
            raise StateError(f"{key} had the placement {description}, which no tensor of this State has")
        return self._placements[description]


def is_sharded(tensor: object) -> TypeGuard[DTensor]:
    """Return whether an object is a DTensor."""
    if type(tensor) in PLAIN_TYPES:
        return False
    # Avoid the slow import. If the program hasn't imported the module, no DTensor can exist.
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor itself. The result is detached from autograd."""
    if not is_sharded(tensor):
        return tensor.detach()
    with torch.no_grad():  # In torch 2.13, `to_local` then skips autograd. Detaching the DTensor would be far slower.
        return tensor.to_local().detach()


def shard_coordinates(sharding: Sharding, rank: int) -> tuple[int, ...]:
    """Return a rank's coordinates in the sharded dimensions of a mesh. Ranks with equal coordinates are replicas."""
    position = sharding.mesh.ranks.index(rank)
    coordinates: list[int] = []
    for size, placement in zip(reversed(sharding.mesh.shape), reversed(sharding.placements), strict=True):
        position, coordinate = divmod(position, size)
        if placement is not None:
            coordinates.insert(0, coordinate)
    return tuple(coordinates)


def find_overlap(
    saved_offsets: Sequence[int], saved_sizes: Sequence[int], offsets: Sequence[int], sizes: Sequence[int]
) -> Overlap | None:
    """Intersect a saved chunk with the local shard that has these offsets and sizes. Return None if disjoint."""
    saved_slices = []
    local_slices = []
    for saved_start, saved_size, local_start, local_size in zip(
        saved_offsets, saved_sizes, offsets, sizes, strict=True
    ):
        start = max(saved_start, local_start)
        end = min(saved_start + saved_size, local_start + local_size)
        if start >= end:
            return None
        saved_slices.append(slice(start - saved_start, end - saved_start))
        local_slices.append(slice(start - local_start, end - local_start))
    is_whole = saved_offsets == offsets and saved_sizes == sizes
    return Overlap(in_saved=tuple(saved_slices), in_local=tuple(local_slices), is_whole=is_whole)


def memory_key(tensor: torch.Tensor) -> Hashable | None:
    """Return a key that is equal for identical views of the same memory. Return None for an empty tensor."""
    local = local_shard(tensor)
    if not local.numel():
        return None
    return (
        local.device,
        local.data_ptr(),
        local.dtype,
        tensor.shape,
        local.stride(),
        local.is_conj(),
        is_sharded(tensor),
    )


def dense_strides(shape: Sequence[int], strides: Sequence[int]) -> tuple[int, ...]:
    """Return gap-free strides for `shape` that keep the dimensions in the same memory order as `strides`.

    Strides that are already dense are returned unchanged. The strides of dimensions of size 1 are always preserved,
    because torch uses them to distinguish a `channels_last` 1x1 convolution weight from a contiguous weight.
    """
    result = list(strides)
    elements = 1
    for dim in sorted(range(len(shape)), key=lambda dim: (strides[dim], -dim)):
        if shape[dim] != 1:
            result[dim] = elements
            elements *= max(shape[dim], 1)
    return tuple(result)


def raw_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes of a plain tensor in the order of its memory. For a dense tensor, the result is a view."""
    strides = dense_strides(tensor.shape, tensor.stride())
    if strides != tensor.stride() or tensor.is_conj():
        tensor = torch.empty_strided(tensor.shape, strides, dtype=tensor.dtype, device=tensor.device).copy_(tensor)
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Return the memory of a dense tensor on the CPU. The caller must keep the tensor alive.

    `Tensor.numpy` is slower, and would forbid all later resizing of the tensor's storage.
    """
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")


def digest(tensor: torch.Tensor) -> int:
    """Return a 32-bit checksum of a plain tensor's memory."""
    return digest_all({"tensor": tensor})["tensor"]


def digest_all(tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
    """Return the `digest` of each tensor, and wait only once for each GPU."""
    summaries = {key: _summarize(tensor).to("cpu", non_blocking=tensor.is_cuda) for key, tensor in tensors.items()}
    for gpu in {tensor.device for tensor in tensors.values() if tensor.is_cuda}:
        torch.cuda.current_stream(gpu).synchronize()
    return {key: zlib.crc32(ctypes.string_at(data.data_ptr(), data.nbytes)) for key, data in summaries.items()}


def checksum_all(tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
    """Like `digest_all`, but faster in host memory. The result depends on the device, so it must not be stored."""
    checksums = {}
    for key, tensor in tensors.items():
        if tensor.is_cpu and tensor.numel():
            data = tensor if tensor.is_contiguous() and not tensor.is_conj() else raw_bytes(tensor)
            checksums[key] = xxhash.xxh3_64_intdigest(memory_of(data))
    return checksums | digest_all({key: tensor for key, tensor in tensors.items() if key not in checksums})


def _summarize(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes from which a tensor's digest is computed, on the tensor's device.

    Copying a large tensor from the GPU would be too slow. Instead, the memory is viewed as a matrix whose rows and
    columns are summed on the device, and only the sums are copied. Unlike a single sum, they detect swapped values.
    """
    data = raw_bytes(tensor)
    if data.storage_offset() % 8:
        data = data.clone()

    rows = len(data) // (8 * _DIGEST_COLUMNS)
    if not rows:
        return data

    matrix_bytes = rows * 8 * _DIGEST_COLUMNS
    matrix = data[:matrix_bytes].view(torch.int64).view(rows, _DIGEST_COLUMNS)
    return torch.cat([data[matrix_bytes:], raw_bytes(matrix.sum(dim=1)), raw_bytes(matrix.sum(dim=0))])


def text_digest(value: object) -> str:
    """Return a short hash of a value's `repr`, with which ranks can compare long lists without exchanging the lists."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def element_sum(tensor: torch.Tensor) -> int:
    """Sum a plain tensor's bit patterns as integers. The sums of all shards add up to the sum of the full tensor."""
    integer_size = math.gcd(tensor.element_size(), 4)
    integers = raw_bytes(tensor).view(_INTEGER_TYPES[integer_size])
    return sum(int(block.sum(dtype=torch.int64)) for block in integers.split(_SUM_BLOCK))


def first_non_finite(chunks: Iterable[Chunk]) -> str | None:
    """Return the key of the first chunk that must be finite but contains NaN or infinity, or None."""
    for chunk in chunks:
        if not chunk.must_be_finite or _is_finite(chunk.tensor):
            continue
        if not chunk.has_deliberate_infinity or chunk.tensor.isnan().any():
            return chunk.leaf.key
    return None


def _is_finite(tensor: torch.Tensor) -> bool:
    can_hold_nan = tensor.is_floating_point() or tensor.is_complex()
    if not can_hold_nan or tensor.numel() == 0:
        return True
    if tensor.element_size() == 1:  # The fp8 types support neither `sum` nor `isfinite`.
        tensor = tensor.float()
    # Try the sum first, because it needs no temporary memory. A sum of finite values may overflow, so a non-finite sum
    # must be confirmed element by element.
    return cmath.isfinite(tensor.sum().item()) or bool(tensor.isfinite().all())
