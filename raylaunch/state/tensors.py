"""Describes, allocates and compares the tensors of a `State`.

A snapshot must be loadable without a template in the program, because a new process lacks many of the saved tensors:
the state of a new optimizer is empty, for example. So each saved tensor has a `Leaf`, which says how to allocate it.
"""

from __future__ import annotations

import ctypes
import math
import sys
import zlib
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from raylaunch import torch_private
from raylaunch.errors import StateError

PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)
#: The width of the matrix that `digest` sums, in 64-bit words. It is a prime, so that it divides few tensors' rows.
_DIGEST_COLUMNS = 1021
#: `element_sum` widens this many elements at a time, which limits its temporary memory to 32 MB.
_SUM_BLOCK = 1 << 22
_CACHED_LAYOUTS = 10_000
_INTEGER_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


class Mesh(NamedTuple):
    """A description of a `DeviceMesh` that is independent of the process."""

    shape: tuple[int, ...]
    dim_names: tuple[str, ...] | None
    #: The ranks of the mesh, in row-major order.
    ranks: tuple[int, ...]


class Sharding(NamedTuple):
    """A description of the distribution of a DTensor."""

    mesh: Mesh
    #: For each dimension of the mesh: the sharded dimension of the tensor, None for a replica, or else the `repr` of
    #: the placement. The placements themselves aren't saved, because their pickles depend on the release of torch.
    placements: tuple[int | str | None, ...]


class Leaf(NamedTuple):
    """The description of a tensor, which replaces the tensor in the saved tree."""

    #: The name under which the values are stored. Tensors that share their memory have the same key.
    key: str
    dtype: torch.dtype
    #: The shape of the whole tensor, also if the tensor is sharded.
    shape: tuple[int, ...]
    #: The strides of a dense tensor that has the same order of dimensions in memory as this rank's part.
    strides: tuple[int, ...]
    sharding: Sharding | None
    on_gpu: bool
    is_parameter: bool = False
    requires_grad: bool = False
    #: The key that the tensor had when the State was created, or None if the program has added the tensor since.
    origin: str | None = None


class Chunk(NamedTuple):
    """The part of a tensor that one rank has."""

    leaf: Leaf
    offsets: tuple[int, ...]
    tensor: torch.Tensor
    #: True for trained parameters and optimizer state. Masks and a best loss may well be infinite.
    must_be_finite: bool = False


class TensorLayout:
    """The facts about a tensor that don't depend on its values or its address. Equal layouts are the same object."""

    def __init__(self, tensor: torch.Tensor, sharding: Sharding | None) -> None:
        local = local_part(tensor)
        self.dtype = tensor.dtype
        self.shape = tuple(tensor.shape)
        self.strides = dense_strides(local.shape, local.stride())
        self.sharding = sharding
        self.on_gpu = local.is_cuda
        self.is_empty = local.numel() == 0
        #: The index in the whole tensor at which this rank's part begins.
        self.offsets = (0,) * len(self.shape) if sharding is None else torch_private.shard_offsets(tensor)

    def leaf(
        self, key: str, *, is_parameter: bool = False, requires_grad: bool = False, origin: str | None = None
    ) -> Leaf:
        """Return the description of a tensor that has this layout."""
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


class Describer:
    """Describes tensors, and allocates tensors by their descriptions.

    Training waits while a snapshot describes thousands of tensors. These have few different layouts, which are cached.
    """

    def __init__(self) -> None:
        self._meshes: dict[Any, Mesh] = {}
        self._placements: dict[int | str | None, Any] = {}
        self._layouts: dict[Hashable, TensorLayout] = {}

    def layout(self, tensor: torch.Tensor, local: torch.Tensor) -> TensorLayout:
        """Return the layout of a dense tensor or a DTensor. `local` is this rank's part of the tensor."""
        sharded = is_sharded(tensor)
        distribution = (tensor.placements, tensor.device_mesh) if sharded else None
        facts = (local.dtype, tensor.shape, local.stride(), local.device, local.is_conj(), distribution)
        layout = self._layouts.get(facts)
        if layout is None:
            layout = self._layouts[facts] = TensorLayout(tensor, self._sharding(tensor) if sharded else None)
        return layout

    def trim_cache(self) -> None:
        """Limit the cache, which a tensor that grows in every step would fill. Call this only between two walks."""
        if len(self._layouts) > _CACHED_LAYOUTS:
            self._layouts.clear()

    def offsets(self, tensor: torch.Tensor) -> tuple[int, ...]:
        """Return the index in the whole tensor at which this rank's part begins."""
        return self.layout(tensor, local_part(tensor)).offsets

    def allocate(self, leaf: Leaf, *, may_shard: bool) -> torch.Tensor:
        """Return an uninitialized tensor for a leaf. All ranks must allocate their DTensors in the same order.

        Args:
            leaf: The description of the saved tensor.
            may_shard: If False, a saved DTensor becomes a plain tensor.

        Raises:
            StateError: The program has no mesh on which the DTensor could be placed.
        """
        device = "cuda" if leaf.on_gpu and torch.cuda.is_available() else "cpu"
        if leaf.sharding is None or not may_shard:
            strides = dense_strides(leaf.shape, leaf.strides)
            return torch.empty_strided(leaf.shape, strides, dtype=leaf.dtype, device=device)

        from torch.distributed import tensor as dtensor

        mesh = self._find_mesh(leaf.key, leaf.sharding.mesh, device)
        placements = [self._find_placement(leaf.key, placement) for placement in leaf.sharding.placements]
        shard = dtensor.empty(leaf.shape, dtype=leaf.dtype, device_mesh=mesh, placements=placements).to_local()
        shard = torch.empty_strided(
            shard.shape, dense_strides(shard.shape, leaf.strides), dtype=leaf.dtype, device=device
        )
        strides = dense_strides(leaf.shape, leaf.strides)
        tensor = dtensor.DTensor.from_local(shard, mesh, placements, shape=torch.Size(leaf.shape), stride=strides)
        return tensor.to(device)  # `from_local` has moved an offloaded shard to the device of the mesh.

    def _sharding(self, tensor: torch.Tensor) -> Sharding:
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

    def _find_mesh(self, key: str, saved: Mesh, device: str) -> Any:
        """Return the mesh of the program that corresponds to a saved mesh, or else a new mesh."""
        similar = [
            mesh
            for mesh, description in self._meshes.items()
            if description.dim_names == saved.dim_names and len(description.shape) == len(saved.shape)
        ]
        identical = [mesh for mesh in similar if self._meshes[mesh] == saved]
        if identical or similar:
            return (identical or similar)[0]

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

    def _find_placement(self, key: str, description: int | str | None) -> Any:
        from torch.distributed.tensor import Replicate, Shard

        if description is None:
            return Replicate()
        if isinstance(description, int):
            return Shard(description)
        if description not in self._placements:
            raise StateError(f"{key} had the placement {description}, which no tensor of this State has")
        return self._placements[description]


def is_sharded(tensor: Any) -> bool:
    """Return whether an object is a DTensor."""
    if type(tensor) in PLAIN_TYPES:
        return False
    module = sys.modules.get("torch.distributed.tensor")  # Importing it takes long, and without it no DTensor exists.
    return module is not None and isinstance(tensor, module.DTensor)


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor itself. The result is detached from autograd."""
    return tensor.detach().to_local() if is_sharded(tensor) else tensor.detach()


def memory_of(tensor: torch.Tensor) -> Hashable | None:
    """Return a value that is equal for tensors that are the same view of the same memory, or None if it is empty."""
    local = local_part(tensor)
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
    """Return the strides of a tensor of this shape without gaps, whose dimensions are ordered as `strides` are.

    The strides of a dense tensor are returned unchanged. That includes those of dimensions of size 1, by which torch
    tells a 1x1 convolution in the format `channels_last` from a contiguous one.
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


def digest(tensor: torch.Tensor) -> int:
    """Return a 32-bit checksum of a plain tensor's memory.

    Copying a large tensor from its GPU would take too long. So the tensor's device views the memory as a matrix and
    sums its rows and its columns. Unlike a single sum, these sums change when values swap their places.
    """
    data = raw_bytes(tensor)
    if data.storage_offset() % 8:
        data = data.clone()
    rows = len(data) // (8 * _DIGEST_COLUMNS)
    matrix_bytes = rows * 8 * _DIGEST_COLUMNS
    checksum = _crc32(data[matrix_bytes:])
    if not rows:
        return checksum
    matrix = data[:matrix_bytes].view(torch.int64).view(rows, _DIGEST_COLUMNS)
    sums = torch.zeros(rows + _DIGEST_COLUMNS, dtype=torch.int64, device="cpu").to(data.device)
    torch.sum(matrix, dim=1, out=sums[:rows])
    torch.sum(matrix, dim=0, out=sums[rows:])
    return _crc32(sums, checksum)


def element_sum(tensor: torch.Tensor) -> int:
    """Return the sum of a plain tensor's bit patterns. The sums of a tensor's shards add up to that of the whole."""
    integers = raw_bytes(tensor).view(_INTEGER_TYPES[math.gcd(tensor.element_size(), 4)])
    return sum(int(block.sum(dtype=torch.int64)) for block in integers.split(_SUM_BLOCK))


def first_non_finite(chunks: Iterable[Chunk]) -> str:
    """Return the key of a trained parameter or of optimizer state that contains NaN or infinity, or ""."""
    for chunk in chunks:
        tensor = chunk.tensor
        if chunk.must_be_finite and tensor.numel() and (tensor.is_floating_point() or tensor.is_complex()):
            if tensor.element_size() == 1:  # The fp8 types have neither of the following operations.
                tensor = tensor.float()
            # A sum needs no memory. It may overflow, so only the second test is conclusive.
            if not tensor.sum().isfinite() and not tensor.isfinite().all():
                return chunk.leaf.key
    return ""


def _crc32(tensor: torch.Tensor, start: int = 0) -> int:
    on_cpu = tensor.cpu()
    return zlib.crc32(ctypes.string_at(on_cpu.data_ptr(), on_cpu.nbytes), start)
