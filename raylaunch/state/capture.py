"""Walks through the entries of a `State`, and turns them into a tree and a list of tensors.

`State` restores objects in place, because the program keeps using its own references to them. A type for which that is
impossible is refused here. Only the values inside of a state dict may have any type that can be pickled: the object's
`load_state_dict` expects a copy of them, as it would get from `torch.load`.

The first walk happens when the State is created. Its result, the `Inventory`, is what a new process will have as well.
Later walks record for each object whether it is in the inventory. If it is, a new process restores the saved contents
into its own object. If the program has put another object in its place, a new process creates that object.
"""

from __future__ import annotations

import collections
import contextlib
import random
import sys
import types
import weakref
from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import torch
from torch import nn
from torch.optim import Optimizer

from raylaunch.errors import StateError
from raylaunch.state import objects, tree
from raylaunch.state.tensors import PLAIN_TYPES, Chunk, Describer, Leaf, TensorLayout, is_sharded, local_part
from raylaunch.state.tree import Property, SavedContainer, SavedObject, SavedValue


@dataclass(frozen=True)
class Scope:
    """The facts about a value that follow from its place in the entries."""

    per_rank: bool = False
    in_state_dict: bool = False
    in_optimizer: bool = False


class Inventory:
    """The objects that the entries had when the State was created. It doesn't keep them alive."""

    def __init__(self, walk: Walk) -> None:
        self.object_keys = frozenset(walk.stateful)
        #: The keys of the stateful objects that aren't part of another object's state dict.
        self.required_keys = frozenset(walk.required_keys)
        self.definitions = walk.definitions
        self._keys = {(id(value), type(value)): key for key, value in reversed(walk.mutable.items())}
        # Lists and dicts can't have weak references. If a new container gets the id of a freed one, it is restored into
        # an object that the program no longer uses, which is harmless. A freed tensor may be a view of data in use.
        self._references: dict[str, weakref.ref[Any]] = {}
        for key in self._keys.values():
            with contextlib.suppress(TypeError):
                self._references[key] = weakref.ref(walk.mutable[key])

    def origin_of(self, value: Any) -> str | None:
        """Return the key that an object had when the State was created, or None if the object is newer."""
        key = self._keys.get((id(value), type(value)))
        if key in self._references and self._references[key]() is not value:
            return None
        return key


class Walk:
    """One walk through a rank's entries. The attributes are its results.

    Args:
        rank: The rank of this process.
        describer: Describes the tensors.
        inventory: The result of the first walk, or None if this is the first walk.
        skipped: The keys of the parameters that are left out as long as they are frozen.
        loader_states: If not None, the state dicts to use for loaders, by key, instead of asking the loaders.
    """

    def __init__(
        self,
        *,
        rank: int,
        describer: Describer,
        inventory: Inventory | None,
        skipped: Collection[str],
        loader_states: Mapping[str, Any] | None,
    ) -> None:
        self._rank = rank
        self._describer = describer
        self._inventory = inventory
        self._skipped = skipped
        self._loader_states = loader_states

        #: The trees of the entries, by name.
        self.entries: dict[str, Any] = {}
        self.per_rank: dict[str, Any] = {}
        #: The tensors that are equal on all ranks.
        self.replicated: list[Chunk] = []
        #: The shards, the buffers, and the tensors of `per_rank`.
        self.own: list[Chunk] = []
        #: The program's objects by key: all tensors, those with a state dict, and the others that change in place.
        self.tensors: dict[str, torch.Tensor] = {}
        self.stateful: dict[str, Any] = {}
        self.mutable: dict[str, Any] = {}
        self.required_keys: set[str] = set()
        #: The keys in the state dict of each module.
        self.module_keys: dict[str, set[str]] = {}
        #: The keys of the parameters of modules, and those of these parameters that don't require gradients.
        self.parameter_keys: set[str] = set()
        self.frozen: dict[str, torch.Tensor] = {}
        #: The parameters of each group of each optimizer.
        self.optimizer_parameters: dict[str, list[list[Leaf]]] = {}
        #: See `Structure.properties`.
        self.properties: dict[Property, str] = {}
        #: The classes and functions in the entries that can't be imported.
        self.definitions: dict[tuple[str, str], Any] = {}

        #: The node of each visited object, by id. The object is kept, so that its id isn't reused.
        self._visited: dict[int, tuple[Any, Any]] = {}
        self._visiting: set[int] = set()
        self._stored: dict[Hashable, str] = {}
        self._parameter_names: dict[int, str] = {}
        self._optimizers: list[tuple[Optimizer, SavedObject]] = []
        self._checked_definitions: set[Any] = set()
        self._unvisited_states: list[tuple[SavedObject, Any, Scope]] = []
        #: The ends of the names of the modules' buffers, such as "norm.running_mean".
        self._buffer_endings: set[str] = set()

    def visit_entries(self, entries: Mapping[str, Any], per_rank: Mapping[str, Any]) -> None:
        """Visit all entries. Raises `StateError` for a value that can't be restored exactly."""
        # Modules come first, because a tensor that occurs twice is stored under its first key, and in its first role.
        seen: set[int] = set()
        for name, value in entries.items():
            self._visit_modules(name, value, seen)
        self.entries = {name: self._visit(name, value, Scope()) for name, value in entries.items()}
        self._visit_states()
        self.per_rank = {name: self._visit(name, value, Scope(per_rank=True)) for name, value in per_rank.items()}
        self._visit_states()
        for optimizer, node in self._optimizers:
            node.parameters = [self._describe_group(group) for group in optimizer.param_groups]
            self.optimizer_parameters[node.key] = node.parameters
        if self._inventory is not None and (missing := self._inventory.required_keys - self.stateful.keys()):
            raise StateError(
                f"the object {min(missing)} has been removed from the State, but a new process would have it again."
                " Leave the object in the State, and record in another entry that it is no longer used"
            )

    def _visit_modules(self, key: str, value: Any, seen: set[int]) -> None:
        if isinstance(value, nn.Module):
            self._visit(key, value, Scope())
        elif tree.is_container(value) and not objects.is_stateful(value) and id(value) not in seen:
            seen.add(id(value))
            items = tree.items_of(value)
            pairs = items.items() if isinstance(items, dict) else enumerate(items)
            for name, child in (*pairs, *tree.attributes_of(value).items()):
                if type(child) not in tree.SCALAR_TYPES:
                    self._visit_modules(f"{key}.{name}", child, seen)

    def _visit(self, key: str, value: Any, scope: Scope) -> Any:
        """Return the node of a value."""
        if type(value) in tree.SCALAR_TYPES:
            return value
        if isinstance(value, torch.Tensor):
            return self._visit_tensor(key, value, scope)
        if id(value) in self._visiting:
            raise StateError(f"{key} contains itself, which State can't save")
        if id(value) not in self._visited:
            self._visiting.add(id(value))
            self._visited[id(value)] = (value, self._visit_new(key, value, scope))
            self._visiting.remove(id(value))
        node = self._visited[id(value)][1]
        if isinstance(node, SavedObject):
            self.stateful[key] = value
            if not scope.in_state_dict:
                self.required_keys.add(key)
        return node

    def _visit_new(self, key: str, value: Any, scope: Scope) -> Any:
        if type(value) in (dict, list, tuple):
            return self._visit_container(key, value, scope)
        if objects.is_stateful(value):
            return self._visit_stateful(key, value, scope)
        if tree.is_container(value):
            return self._visit_container(key, value, scope)
        if scope.in_state_dict:
            if self._inventory is None and tree.is_immutable(value):
                self._check_definition(key, type(value))
            return value
        if type(value) is set or is_array(value) or is_generator(value):
            for item in value if type(value) is set else ():
                self._check_immutable(key, item)
            self.mutable[key] = value
            return SavedValue(copy=value, origin=self._origin_of(value))
        self._check_immutable(key, value)
        return value

    def _visit_container(self, key: str, container: Any, scope: Scope) -> SavedContainer:
        origin = None
        if not scope.in_state_dict or self._inventory is None:
            self._check_definition(key, type(container))
        if not scope.in_state_dict:
            self.mutable[key] = container
            origin = self._origin_of(container)
        items = tree.items_of(container)
        if isinstance(items, dict):
            for name in items:
                if type(name) not in tree.SCALAR_TYPES:
                    self._check_immutable(f"a key of {key}", name, advice="Use names or numbers as keys")
            items = {name: self._visit(f"{key}.{name}", item, scope) for name, item in items.items()}
        elif not set(map(type, items)) <= tree.SCALAR_TYPES:
            items = [self._visit(f"{key}.{index}", item, scope) for index, item in enumerate(items)]
        attributes = tree.attributes_of(container)
        attributes = {name: self._visit(f"{key}.{name}", item, scope) for name, item in attributes.items()}
        option: Any = None
        if isinstance(container, collections.deque):
            option = container.maxlen
        elif isinstance(container, collections.defaultdict):
            option = container.default_factory
        return SavedContainer(
            cls=type(container),
            items=items,
            attributes=attributes,
            option=option,
            origin=origin,
            is_own_namespace=tree.is_own_namespace(container),
        )

    # -- objects with a state dict -----------------------------------------------------------------------------------

    def _visit_stateful(self, key: str, value: Any, scope: Scope) -> Any:
        if self._inventory is not None and key not in self._inventory.object_keys:
            if scope.in_state_dict:
                return value
            raise StateError(
                f"{key} is a {type(value).__name__} that was added after the State was created, so a new process has no"
                " object to load its state into. Create the object before the State, or add only its state_dict()"
            )
        if not scope.in_state_dict:
            self.mutable[key] = value
            if (origin := self._origin_of(value)) not in (None, key):
                raise StateError(
                    f"the object {origin} has moved to {key}, but a new process would have it in its old place. Leave"
                    " the objects where they are, and record their roles in another entry"
                )
        if isinstance(value, nn.Module):
            return SavedObject(key=key, state=self._visit_module(key, value, scope))

        self.properties[Property("class", key)] = type(value).__name__
        differs_between_ranks = objects.is_loader(value) or objects.is_zero_optimizer(value)
        if differs_between_ranks and not (scope.per_rank or scope.in_state_dict):
            raise StateError(
                f"{key} is a {type(value).__name__}, whose state differs between the ranks. Move it to per_rank"
            )
        is_optimizer = isinstance(value, Optimizer) and not objects.is_zero_optimizer(value)
        inner_scope = replace(scope, in_state_dict=True, in_optimizer=is_optimizer)
        node = SavedObject(key=key, state=None)
        self._unvisited_states.append((node, value, inner_scope))
        if is_optimizer:
            self._optimizers.append((value, node))
            sizes = [len(group["params"]) for group in value.param_groups]
            self.properties[Property("sizes of the groups", key)] = str(sizes)
        return node

    def _visit_states(self) -> None:
        """Visit the state dicts. They come last, because a container in a state dict may also be an entry itself."""
        while self._unvisited_states:
            node, value, scope = self._unvisited_states.pop(0)
            self._visiting.add(id(value))
            node.state = self._visit(node.key, self._state_dict(node.key, value), scope)
            self._visiting.remove(id(value))

    def _state_dict(self, key: str, value: Any) -> Any:
        if objects.is_zero_optimizer(value):
            return objects.zero_state_dict(value)
        if self._loader_states is not None and objects.is_loader(value):
            return self._loader_states.get(key)
        try:
            state = value.state_dict()
        except (AttributeError, TypeError, NotImplementedError) as error:
            raise StateError(f"the state_dict of {key} has raised {error!r}") from error
        return dict(state) if state is value else state  # A subclass of dict may return itself.

    def _visit_module(self, key: str, module: nn.Module, scope: Scope) -> SavedContainer:
        # The state dict comes first, because its hook lets FSDP2 register the sharded parameters again.
        state = module.state_dict()
        unwrapped = objects.unwrapped_names(module)
        parameters = {unwrapped(name): value for name, value in module.named_parameters(remove_duplicate=False)}
        buffers = {unwrapped(name) for name, _ in module.named_buffers(remove_duplicate=False)}
        inner_scope = replace(scope, in_state_dict=True)
        self.module_keys[key] = set()
        self._buffer_endings |= {_ending(name) for name in buffers} - {"weight", "bias"}
        items = {}
        for wrapped_name, value in state.items():
            name = unwrapped(wrapped_name)
            child_key = f"{key}.{name}"
            self.module_keys[key].add(child_key)
            if not isinstance(value, torch.Tensor):
                items[name] = self._visit(child_key, value, inner_scope)
                continue
            self._check_tensor(child_key, value, scope)
            parameter = parameters.get(name)
            is_trained = parameter is not None and parameter.requires_grad
            if parameter is not None:
                self.parameter_keys.add(child_key)
                first_name = self._parameter_names.setdefault(id(parameter), child_key)
                self.properties[Property("requires_grad", child_key)] = str(is_trained)
                self.properties[Property("shape", child_key)] = str(tuple(value.shape))
                if first_name != child_key:
                    self.properties[Property("tie", child_key)] = first_name
                if not is_trained:
                    self.frozen[child_key] = value
            if child_key in self.frozen and child_key in self._skipped:
                self.tensors[child_key] = value
                continue
            stored_key, layout = self._store(
                child_key, value, scope, is_buffer=name in buffers, must_be_finite=is_trained
            )
            items[name] = layout.leaf(stored_key, origin=child_key)
        return SavedContainer(cls=dict, items=items, attributes={}, option=None, origin=None)

    def unsaved_parameters(self) -> list[str]:
        """Return the keys of the optimizers of which some parameters, but not all, are in the entries."""
        keys = []
        for optimizer, node in self._optimizers:
            parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            saved = {id(parameter) in self._parameter_names or self._is_stored(parameter) for parameter in parameters}
            if saved == {True, False}:
                keys.append(node.key)
        return keys

    def _describe_group(self, group: Mapping[str, Any]) -> list[Leaf]:
        given_names = group.get("param_names") or [""] * len(group["params"])
        leaves = []
        for parameter, given_name in zip(group["params"], given_names, strict=True):
            name = self._parameter_names.get(id(parameter), given_name)
            leaves.append(self._describer.layout(parameter, local_part(parameter)).leaf(name))
        return leaves

    # -- tensors -----------------------------------------------------------------------------------------------------

    def _visit_tensor(self, key: str, tensor: torch.Tensor, scope: Scope) -> Leaf:
        self._check_tensor(key, tensor, scope)
        self.mutable[key] = tensor
        is_trained = tensor.requires_grad and tensor.is_leaf
        is_parameter = False
        is_buffer = False
        if not scope.in_optimizer:
            self._parameter_names.setdefault(id(tensor), key)
            is_parameter = isinstance(tensor, nn.Parameter)
            # The best weights and a moving average contain copies of the buffers, which differ between DDP's ranks.
            is_buffer = not self._buffer_endings.isdisjoint((_ending(key), key.rpartition(".")[2]))
        if is_trained or is_parameter:
            self.properties[Property("requires_grad", key)] = str(is_trained)
        must_be_finite = is_trained or scope.in_optimizer
        stored_key, layout = self._store(key, tensor, scope, is_buffer=is_buffer, must_be_finite=must_be_finite)
        origin = self._origin_of(tensor)
        return layout.leaf(stored_key, is_parameter=is_parameter, requires_grad=is_trained, origin=origin)

    def _store(
        self, key: str, tensor: torch.Tensor, scope: Scope, *, is_buffer: bool, must_be_finite: bool
    ) -> tuple[str, TensorLayout]:
        """Add a tensor to the chunks, unless a tensor with the same memory has been added.

        Returns:
            The key under which the values are stored, and the tensor's layout.
        """
        if self.tensors.setdefault(key, tensor) is not tensor:
            raise StateError(f"two tensors have the key {key}, which joins their names by dots. Rename one of them")
        local = local_part(tensor)
        layout = self._describer.layout(tensor, local)
        memory = (local.data_ptr(), layout)
        if memory in self._stored:
            return self._stored[memory], layout
        is_plain = layout.sharding is None
        # Rank 0 stores its buffers under their plain keys, so that `dcp.load` finds them.
        belongs_to_rank = scope.per_rank or (is_buffer and is_plain and self._rank > 0)
        stored_key = rank_key(self._rank, key) if belongs_to_rank else key
        if not layout.is_empty:
            self._stored[memory] = stored_key
        is_replicated = is_plain and not (scope.per_rank or is_buffer)
        chunks = self.replicated if is_replicated else self.own
        chunks.append(Chunk(layout.leaf(stored_key), layout.offsets, local, must_be_finite))
        return stored_key, layout

    def _is_stored(self, tensor: torch.Tensor) -> bool:
        local = local_part(tensor)
        return (local.data_ptr(), self._describer.layout(tensor, local)) in self._stored

    def _check_tensor(self, key: str, tensor: torch.Tensor, scope: Scope) -> None:
        if (
            type(tensor) in PLAIN_TYPES
            and tensor.layout is torch.strided
            and not (tensor.is_meta or tensor.is_quantized)
        ):
            return
        if nn.parameter.is_lazy(tensor) or tensor.is_meta:
            raise StateError(f"{key} has no values yet. Initialize the module before you create the State")
        local = local_part(tensor)
        if type(local) is not torch.Tensor or local.layout is not torch.strided or local.is_quantized:
            raise StateError(
                f"{key} is a {type(local).__name__} ({local.layout}), but State saves only dense tensors and DTensors"
            )
        if not is_sharded(tensor):
            return
        if scope.per_rank:
            raise StateError(f"{key} is a DTensor. Move it from per_rank to the entries")
        if any(placement.is_partial() for placement in tensor.placements):
            raise StateError(f"{key} is a DTensor with a pending reduction. Call its redistribute() or full_tensor()")
        if tensor.device_mesh.get_coordinate() is None:
            raise StateError(f"{key} is a DTensor of which this rank has no part, which State can't save")

    # -- other values ------------------------------------------------------------------------------------------------

    def _check_immutable(self, key: str, value: Any, advice: str = "") -> None:
        if isinstance(value, (tuple, frozenset)):
            self._check_definition(key, type(value))
            for item in value:
                self._check_immutable(key, item, advice)
        elif isinstance(value, (type, types.FunctionType)):
            self._check_definition(key, value)
        elif isinstance(value, types.BuiltinFunctionType):
            if not isinstance(value.__self__, (types.ModuleType, type(None))):
                _refuse(key, value, advice)
        elif not tree.is_immutable(value):
            _refuse(key, value, advice)
        elif type(value) not in tree.SCALAR_TYPES:
            self._check_definition(key, type(value))

    def _check_definition(self, key: str, definition: Any) -> None:
        """Raise `StateError` unless a new process can find a class or a function, by its name or in its entries."""
        if definition in self._checked_definitions:
            return
        self._checked_definitions.add(definition)
        if tree.is_importable(definition):
            return
        name = tree.name_of(definition)
        is_new = self._inventory is not None and self._inventory.definitions.get(name) is not definition
        if is_new or self.definitions.setdefault(name, definition) is not definition:
            raise StateError(
                f"{key} uses {definition.__qualname__}, which a new process can't find by its name. Define it at the"
                " top level of a module"
            )

    def _origin_of(self, value: Any) -> str | None:
        return None if self._inventory is None else self._inventory.origin_of(value)


def rank_key(rank: int, key: str) -> str:
    """Return the key of a value that belongs to one rank. Under a common key, DCP would merge the ranks' values."""
    return f"raylaunch.rank{rank}.{key}"


def is_array(value: Any) -> bool:
    """Return whether a value is a numpy array without Python objects."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) is numpy.ndarray and not value.dtype.hasobject


def is_generator(value: Any) -> bool:
    """Return whether a value is a random generator of Python, numpy or torch."""
    numpy_random = sys.modules.get("numpy.random")
    if numpy_random is not None and isinstance(value, (numpy_random.Generator, numpy_random.RandomState)):
        return True
    return isinstance(value, torch.Generator) or type(value) is random.Random


def _ending(name: str) -> str:
    """Return the last two parts of a tensor's name, without those of wrappers."""
    return ".".join(name.replace("_orig_mod.", "").split(".")[-2:])


def _refuse(key: str, value: Any, advice: str) -> NoReturn:
    advice = advice or "Give its class the methods state_dict and load_state_dict, or use a dataclass or a dict"
    raise StateError(f"{key} is a {type(value).__name__}, which State can't restore in place. {advice}")
