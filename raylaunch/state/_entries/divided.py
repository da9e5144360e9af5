"""Finds the *divided* optimizers, whose state differs between the ranks although their parameters are equal.

Distributed Muon is an example. It updates the momentum of each matrix on only one rank. Depending on its version and
its history, the other ranks have no such tensor, zeros, or an outdated copy.

`_saving/contents.py` looks for such optimizers at each save. Each rank then saves its own state. Only the optimizer
knows which rank would need which part at another world size, so State refuses to load the state at another size.
An optimizer that presents its parts as DTensors isn't divided in this sense (see docs/how-to/divided-optimizers.md).
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.tensors import PLAIN_TYPES, digest_all, is_sharded
from raylaunch.state._run.peers import PeerGroup

#: If the replicas may differ by rounding, about this many elements of each tensor are compared.
_SAMPLE_LENGTH = 16
#: A larger relative difference of two samples can't be due to rounding, even in bfloat16.
_TOLERANCE = 0.05


class _Checksums(NamedTuple):
    """Describes an optimizer on one rank. The last two fields are None once values are no longer compared."""

    shapes: int
    #: A checksum of the optimizer's state, or a sample of each tensor in the order of their names.
    state: int | list[list[complex]] | None = None
    parameters: int | None = None


class DividedOptimizers:
    """Compares the optimizers of the ranks within each stage.

    The keys and shapes of the state are always compared. Its values are compared only until training has changed them
    and no tensor is all zeros, as a momentum is behind a layer that begins at zero. That saves time, and leaves a later
    difference to the check of the replicas, which reports it.
    Without `is_exact`, the replicas may differ by rounding, so the ranks compare samples with a tolerance.

    Attributes:
        keys: The keys of the divided optimizers, or of the objects that wrap them. All ranks have the same keys.
    """

    def __init__(self, *, stage: int | None, peers: PeerGroup, is_exact: bool) -> None:
        self.keys: set[str] = set()
        self._stage = stage
        self._peers = peers
        self._is_exact = is_exact
        self._last_checksums: dict[str, _Checksums] = {}
        self._updated_keys: set[str] = set()

    def update(self, traversal: EntryTraversal, *, has_stepped: bool) -> set[str]:
        """Update `keys`, and return the keys of these optimizers' tensors. All ranks must call this method."""
        states = {}
        checksums = {}
        for key, owner in traversal.stateful.items():
            optimizers = objects.optimizers_of(owner)
            if optimizers and tree.belongs_to(key, traversal.entries):
                states[key] = _state_tensors(traversal, key, optimizers)
                checksums[key] = self._summarize(key, states[key], optimizers, has_stepped=has_stepped)

        # Usually all ranks agree, which a single all-reduce can show.
        minimum, maximum = self._peers.extremes([_checksum(checksums)])
        if minimum != maximum:
            reports = self._peers.gather((self._stage, checksums))
            first_copies: dict[tuple[int | None, str], _Checksums] = {}
            for stage, rank_checksums in reports:
                for key, copy in rank_checksums.items():
                    first = first_copies.setdefault((stage, key), copy)
                    # If the parameters differ too, the cause is rounding, or a model that isn't synchronized.
                    has_own_values = _differs(copy.state, first.state) and copy.parameters == first.parameters
                    if copy.shapes != first.shapes or has_own_values:
                        self.keys.add(key)
        return {tensor_key for key in self.keys for tensor_key in states.get(key, ())}

    def _summarize(
        self, key: str, state: Mapping[str, torch.Tensor], optimizers: list[Any], *, has_stepped: bool
    ) -> _Checksums:
        shapes = _checksum({name: tensor.shape for name, tensor in state.items()})
        if not state or key in self.keys or key in self._updated_keys:
            return _Checksums(shapes=shapes)

        parameters = [item for optimizer in optimizers for item in objects.parameters_of(optimizer)]
        plain_parameters = {
            str(index): parameter.detach()
            for index, parameter in enumerate(parameters)
            if type(parameter) in PLAIN_TYPES and parameter.layout is torch.strided
        }
        values = _checksum(digest_all(state)) if self._is_exact else [_sample(state[name]) for name in sorted(state)]
        checksums = _Checksums(shapes=shapes, state=values, parameters=_checksum(digest_all(plain_parameters)))
        # A step needn't include an update, for example if a scaler has skipped the update.
        if has_stepped and checksums != self._last_checksums.get(key) and not any(map(_is_zero, state.values())):
            self._updated_keys.add(key)
        self._last_checksums[key] = checksums
        return checksums


def _state_tensors(traversal: EntryTraversal, key: str, optimizers: list[Any]) -> dict[str, torch.Tensor]:
    """Return the plain tensors of an optimizer's state dict, or the optimizers' part of a wrapper's state dict."""
    states = [state for optimizer in optimizers for state in getattr(optimizer, "state", {}).values()]
    state_ids = {id(value) for state in states if isinstance(state, Mapping) for value in state.values()}
    is_wrapper = key not in traversal.optimizer_parameters
    return {
        name: tensor
        for name, tensor in traversal.tensors.items()
        if name.startswith(f"{key}.") and not is_sharded(tensor) and (id(tensor) in state_ids or not is_wrapper)
    }


def _is_zero(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in PLAIN_TYPES and tensor.layout is torch.strided
    # The sample spares most tensors the conversion, which takes longer than two copies.
    return is_plain and tensor.numel() > 0 and not any(_sample(tensor)) and not tensor.bool().any()


def _sample(tensor: torch.Tensor) -> list[complex]:
    # Without the added 1, the stride would often be a multiple of a row's length, and select only the first column.
    stride = tensor.numel() // _SAMPLE_LENGTH + 1
    return tensor.flatten()[::stride].tolist()


def _differs(first: object, second: object) -> bool:
    """Return whether two values of `_Checksums.state` differ. Samples must differ by more than rounding."""
    if not isinstance(first, list) or not isinstance(second, list):
        return bool(first != second)
    for first_sample, second_sample in zip(first, second, strict=False):
        pairs = list(zip(first_sample, second_sample, strict=False))
        distance = sum(abs(first_value - second_value) for first_value, second_value in pairs)
        magnitude = sum(abs(first_value) for first_value, _ in pairs)
        if distance > _TOLERANCE * magnitude:
            return True
    return False


def _checksum(values: Mapping[str, Any]) -> int:
    return zlib.crc32(repr(sorted(values.items())).encode())
