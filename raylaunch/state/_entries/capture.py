"""Traverses the entries of a `State`, and converts them to a tree (see `tree.py`) and a list of chunks.

`_saving/contents.py` runs a traversal whenever it needs the current state, such as for each snapshot and checkpoint.

`State` restores objects in place, because the program keeps using its own references to them. The traversal rejects
types that can't be restored in place. Values inside a state dict are an exception and may have any picklable type,
because `load_state_dict` expects copies, just as it would receive them from `torch.load`.

The objects that the entries contain when the program gives them to the State form the `InitialInventory`. A
restarted process runs the same setup code, so it will have equivalent objects under the same keys. Later traversals
record the *origin* of each object: its key in the inventory. An object with an origin is restored into the new
process's object with that key. An object without an origin was created during training, so restoring creates it anew.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import random
import types
import weakref
from collections.abc import Callable, Collection, Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries import objects, tree, walker
from raylaunch.state._entries.tensors import (
    PLAIN_TYPES,
    Chunk,
    TensorDescriber,
    is_sharded,
    local_shard,
    memory_key,
)
from raylaunch.state._format import Leaf, Node, Property, SavedContainer, SavedObject, SavedValue, Verbatim


@dataclass(frozen=True)
class VisitScope:
    """Describes where in the entries a value was found, which affects how the value is saved."""

    per_rank: bool = False
    in_state_dict: bool = False
    in_optimizer: bool = False
    in_module: bool = False


class InitialInventory:
    """Remembers which objects the entries contained when they were added, without keeping them alive."""

    def __init__(self, traversal: EntryTraversal) -> None:
        #: The keys of all objects that have a state dict.
        self.stateful_keys = frozenset[str]()
        #: The keys of the stateful objects that aren't part of another object's state dict.
        self.required_object_keys = frozenset[str]()
        self.definitions = traversal.definitions
        #: The names of each container's attributes, by the container's key.
        self.attribute_names: dict[str | None, frozenset[str]] = {}
        self._keys: dict[tuple[int, type], str] = {}

        # Python may reuse the id of a freed object, and the weak references detect that. Without them, a new tensor
        # could inherit the origin of a freed tensor. If the freed tensor was a view, restoring would write into that
        # view and corrupt its base tensor. Lists and dicts don't support weak references, but a mix-up is harmless for
        # them: the contents are restored into a container that the program no longer uses.
        self._references: dict[str, weakref.ref[object]] = {}
        #: The origins of each optimizer's tensors, by the optimizer's key and the tensor's key.
        self.optimizer_origins: dict[str, dict[str, str | None]] = {}

    def add(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        self.stateful_keys |= {key for key in traversal.stateful if tree.belongs_to(key, names)}
        self.required_object_keys |= {key for key in traversal.required_object_keys if tree.belongs_to(key, names)}
        first_keys = {(id(value), type(value)): key for key, value in reversed(traversal.mutable.items())}
        for identity, key in first_keys.items():
            if tree.belongs_to(key, names):
                self._keys[identity] = key
                self.attribute_names[key] = frozenset(tree.attributes_of(traversal.mutable[key]))
                with contextlib.suppress(TypeError):
                    self._references[key] = weakref.ref(traversal.mutable[key])
        for _, node in traversal.optimizers:
            if tree.belongs_to(node.key, names):
                keys = [key for key, _ in tree.flatten({node.key: node.state}) if key in traversal.tensors]
                self.optimizer_origins[node.key] = {key: self.origin_of(traversal.tensors[key]) for key in keys}

    def origin_of(self, value: object) -> str | None:
        """Return the key that an object had when the State was created, or None if the object is newer."""
        key = self._keys.get((id(value), type(value)))
        if key in self._references and self._references[key]() is not value:
            return None
        return key


def new_object_error(key: str, value: object) -> StateError:
    return StateError(
        f"{key} is a {type(value).__name__} that was added during training, so a new process has no object to load its"
        " state into. Make it an entry before the loop, or add only a copy of its state_dict()"
    )


class EntryTraversal:
    """A single traversal of a rank's entries. Call `visit_entries`, and then read the results from the attributes.

    Args:
        rank: The rank of this process.
        stage: The first rank of this rank's stage, or None without a pipeline (see `_entries/stages.py`).
        describer: Computes and caches the layouts of the tensors.
        inventory: The objects of the set-up, or None if this traversal looks for such objects.
        skipped: The keys of the parameters that are omitted as long as they are frozen.
        read_loader: Returns the state dict of a stateful loader, given its key and the loader (see `loaders.py`).
        differing: The keys of further tensors that are saved like buffers (see `_entries/differing.py`).
    """

    def __init__(
        self,
        *,
        rank: int,
        stage: int | None,
        describer: TensorDescriber,
        inventory: InitialInventory | None,
        skipped: Collection[str],
        read_loader: Callable[[str, Any], Any] = lambda _key, _loader: None,
        differing: Collection[str] = (),
    ) -> None:
        self._rank = rank
        self._stage = stage
        self._describer = describer
        self._inventory = inventory
        self._skipped = skipped
        self._differing = differing
        self._read_loader = read_loader

        #: The trees of the entries, by name.
        self.entries: dict[str, Node] = {}
        self.per_rank: dict[str, Node] = {}
        #: The tensors that are equal on all ranks.
        self.replicated: list[Chunk] = []
        #: The tensors that may differ between the ranks: shards, module buffers, and the tensors in `per_rank`.
        self.rank_local: list[Chunk] = []
        #: All of the program's tensors, by key.
        self.tensors: dict[str, torch.Tensor] = {}
        #: The objects that have a state dict, by key.
        self.stateful: dict[str, Any] = {}
        #: The objects that can be restored in place, by key.
        self.mutable: dict[str, object] = {}
        #: The keys of the stateful objects that aren't part of another object's state dict.
        self.required_object_keys: set[str] = set()
        #: The keys in the state dict of each module.
        self.module_keys: dict[str, set[str]] = {}
        #: The keys of all module parameters.
        self.parameter_keys: set[str] = set()
        #: The tensors whose `requires_grad` the program may change: parameters, and tensors outside of state dicts.
        self.trainable: dict[str, torch.Tensor] = {}
        #: The module parameters that don't require gradients, by key.
        self.frozen: dict[str, torch.Tensor] = {}
        #: The optimizers, each with its node.
        self.optimizers: list[tuple[Optimizer, SavedObject]] = []
        #: The parameter groups of each optimizer, by the optimizer's key.
        self.optimizer_parameters: dict[str, list[list[Leaf]]] = {}
        #: See `Structure.properties`.
        self.properties: dict[Property, str] = {}
        #: The classes and functions in the entries that can't be imported.
        self.definitions: dict[tuple[str, str], object] = {}

        #: Maps the id of each visited object to the object and its tree node. The reference prevents reuse of the id.
        self._visited: dict[int, tuple[object, Node]] = {}
        #: The ids of the objects on the current path, for detecting cycles.
        self._visiting: set[int] = set()
        #: Maps the address and layout of each stored tensor to the key under which it is stored.
        self._stored_keys: dict[Hashable, str] = {}
        self._parameter_names: dict[int, str] = {}
        #: Without an inventory, an object's origin is the first key under which this traversal finds it.
        self._first_keys: dict[int, str] = {}
        self._checked_definitions: set[object] = set()
        self._deferred_state_dicts: list[tuple[SavedObject, object, VisitScope]] = []
        #: The parameters inside other stateful objects, whose state dicts detach them, by memory key.
        self._wrapped_parameters: dict[Hashable, nn.Parameter] = {}

    def visit_entries(self, entries: tree.Entries, per_rank: tree.Entries) -> None:
        """Visit all entries. Raise `StateError` for a value that can't be restored exactly."""
        # A tensor that occurs twice is stored only at its first occurrence. Visit the modules first, so that their
        # tensors are stored under the module's keys and are recognized as parameters or buffers.
        parts_of = walker.once(walker.saved_parts)
        for name, value in entries.items():
            with tree.refusing_deep_nesting(name):
                for place in walker.walk({name: value}, parts_of):
                    if isinstance(place.value, nn.Module):
                        self._visit(place.key(), place.value, VisitScope())

        self.entries = self._visit_group(entries, VisitScope())
        self.per_rank = self._visit_group(per_rank, VisitScope(per_rank=True))

        # Each rank computes its own share of this list, but the ranks may have added their tensors in any order.
        self.replicated.sort(key=lambda chunk: chunk.leaf.key)
        for optimizer, node in self.optimizers:
            node.parameters = [self._describe_group(group) for group in optimizer.param_groups]
            self.optimizer_parameters[node.key] = node.parameters

        if self._inventory is None:
            return
        for _, node in self.optimizers:
            origins = self._inventory.optimizer_origins.get(node.key, {})
            node.keeps_initial_tensors = all(
                self._inventory.origin_of(self.tensors.get(key)) == origin for key, origin in origins.items()
            )
        missing_keys = self._inventory.required_object_keys - self.stateful.keys()
        if missing_keys:
            raise StateError(
                f"the object {min(missing_keys)} has been removed from the State, but a new process would have it"
                " again. Leave the object in the State, and record in another entry that it is no longer used"
            )

    def _visit_group(self, entries: tree.Entries, scope: VisitScope) -> dict[str, Node]:
        """Return the tree of each entry in one group: the shared entries or the per-rank entries."""
        nodes = {}
        for name, value in entries.items():
            with tree.refusing_deep_nesting(name):
                nodes[name] = self._visit(name, value, scope)
        self._visit_state_dicts()
        return nodes

    def _visit(self, key: str, value: object, scope: VisitScope) -> Node:
        """Return the tree node for a value. An object that occurs several times has a single node."""
        if type(value) in tree.SCALAR_TYPES:
            return Verbatim(value)
        if isinstance(value, torch.Tensor):
            return self._visit_tensor(key, value, scope)

        if id(value) in self._visiting:
            raise StateError(f"{key} contains itself, which State can't save")
        if id(value) not in self._visited:
            self._visiting.add(id(value))
            self._visited[id(value)] = (value, self._visit_new(key, value, scope))
            self._visiting.remove(id(value))

        _, node = self._visited[id(value)]
        if isinstance(node, SavedObject):
            self.stateful[key] = value
            if not scope.in_state_dict:
                self.required_object_keys.add(key)
        return node

    def _visit_new(self, key: str, value: object, scope: VisitScope) -> Node:
        if type(value) in tree.BUILTIN_CONTAINERS:
            return self._visit_container(key, value, scope)
        if objects.is_stateful(value):
            return self._visit_stateful(key, value, scope)
        if tree.is_container(value) or (not scope.in_state_dict and objects.is_plain(value)):
            return self._visit_container(key, value, scope)
        if scope.in_state_dict:
            if self._inventory is None and tree.is_immutable(value):
                self._check_definition(key, type(value))
            return Verbatim(value)
        if type(value) is set or is_array(value) or is_random_generator(value):
            if type(value) is set:
                for item in value:
                    self._check_immutable(key, item)
            self.mutable[key] = value
            return SavedValue(copy=value, origin=self._origin_of(key, value))
        self._check_immutable(key, value)
        return Verbatim(value)

    def _visit_container(self, key: str, container: object, scope: VisitScope) -> SavedContainer:
        origin = None
        if not scope.in_state_dict or self._inventory is None:
            self._check_definition(key, type(container))
        if not scope.in_state_dict:
            self.mutable[key] = container
            origin = self._origin_of(key, container)

        items = tree.items_of(container)
        if isinstance(items, dict):
            for name in items:
                if type(name) not in tree.SCALAR_TYPES:
                    self._check_immutable(f"a key of {key}", name, advice="Use names or numbers as keys")
            items = {name: self._visit(f"{key}.{name}", item, scope) for name, item in items.items()}
        elif not tree.are_scalars(items):
            items = [self._visit(f"{key}.{index}", item, scope) for index, item in enumerate(items)]

        attributes = tree.attributes_of(container)
        attributes = {name: self._visit(f"{key}.{name}", item, scope) for name, item in attributes.items()}
        initial_names = self._inventory.attribute_names.get(origin) if self._inventory else None

        option: int | Callable[[], object] | None = None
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
            deleted_attributes=initial_names.difference(attributes) if initial_names else frozenset(),
        )

    # -- objects with a state dict -----------------------------------------------------------------------------------

    def _visit_stateful(self, key: str, value: Any, scope: VisitScope) -> Node:
        """Build the tree node for a stateful object. Except for modules, its state dict is visited later."""
        if self._inventory is not None and key not in self._inventory.stateful_keys:
            if scope.in_state_dict:
                return Verbatim(value)
            raise new_object_error(key, value)

        if not scope.in_state_dict:
            self.mutable[key] = value
            origin = self._origin_of(key, value)
            if origin is not None and origin != key:
                raise StateError(
                    f"the object {origin} has moved to {key}, but a new process would have it in its old place. Leave"
                    " the objects where they are, and record their roles in another entry"
                )

        if isinstance(value, nn.Module):
            return SavedObject(key=key, state=self._visit_module(key, value, scope))

        self.properties[Property("class", key)] = type(objects.without_accelerate(value)).__name__
        is_local_loader = objects.is_loader(value) and not objects.is_global_loader(value)
        differs_between_ranks = is_local_loader or objects.is_zero_optimizer(value)
        if differs_between_ranks and not (scope.per_rank or scope.in_state_dict):
            raise StateError(
                f"{key} is a {type(value).__name__}, whose state differs between the ranks. Move it to per_rank"
            )

        is_optimizer = isinstance(value, Optimizer) and not objects.is_zero_optimizer(value)
        inner_scope = replace(scope, in_state_dict=True, in_optimizer=is_optimizer)
        node = SavedObject(key=key, state=Verbatim(None))
        self._deferred_state_dicts.append((node, value, inner_scope))
        if is_optimizer:
            self.optimizers.append((value, node))
            sizes = [len(group["params"]) for group in value.param_groups]
            self.properties[Property("sizes of the groups", key)] = str(sizes)
        return node

    def _visit_state_dicts(self) -> None:
        """Visit the state dicts that `_visit_stateful` has deferred.

        They are deferred because a container in a state dict may also be an entry. Such a container must be visited as
        an entry first, so that it is restored in place.
        """
        while self._deferred_state_dicts:
            node, value, scope = self._deferred_state_dicts.pop(0)
            self._visiting.add(id(value))
            state = self._state_dict(node.key, value)
            for parameter in objects.wrapped_parameters(value):
                self._wrapped_parameters[memory_key(parameter)] = parameter
            self._wrapped_parameters.pop(None, None)
            with tree.refusing_deep_nesting(node.key):
                node.state = self._visit(node.key, state, scope)
            self._visiting.remove(id(value))

    def _state_dict(self, key: str, value: Any) -> Any:
        if objects.is_zero_optimizer(value):
            return objects.zero_state_dict(value)
        try:
            state = self._read_loader(key, value) if objects.is_loader(value) else value.state_dict()
        except (AttributeError, TypeError, NotImplementedError) as error:
            raise StateError(f"the state_dict of {key} has raised {error!r}") from error
        return dict(state) if state is value else state  # A subclass of dict may return itself.

    def _visit_module(self, key: str, module: nn.Module, scope: VisitScope) -> SavedContainer:
        # Call `state_dict` before listing the parameters, because FSDP2 re-registers its sharded parameters in a hook.
        state = module.state_dict()
        unwrap = objects.make_name_unwrapper(module)
        parameters = {unwrap(name): value for name, value in module.named_parameters(remove_duplicate=False)}
        buffers = {unwrap(name) for name, _ in module.named_buffers(remove_duplicate=False)}
        # These parameters aren't recorded. Like buffers, they are always saved, and return with their saved dtype.
        self_casting_ids = objects.self_casting_parameter_ids(module)
        inner_scope = replace(scope, in_state_dict=True, in_module=True)
        self.module_keys[key] = set()

        items = {}
        for wrapped_name, value in state.items():
            name = unwrap(wrapped_name)
            child_key = f"{key}.{name}"
            self.module_keys[key].add(child_key)
            if not isinstance(value, torch.Tensor):
                items[name] = self._visit(child_key, value, inner_scope)
                continue

            self._check_tensor(child_key, value, scope)
            parameter = parameters.get(name)
            is_trained = parameter is not None and parameter.requires_grad
            if parameter is not None and id(parameter) not in self_casting_ids:
                self._record_parameter(child_key, parameter, value)
            if child_key in self.frozen and child_key in self._skipped:
                self.tensors[child_key] = value
                continue
            items[name] = self._store(
                child_key, value, inner_scope, origin=child_key, is_buffer=name in buffers, must_be_finite=is_trained
            )
        return SavedContainer(cls=dict, items=items, attributes={}, option=None, origin=None)

    def _record_parameter(self, key: str, parameter: nn.Parameter, tensor: torch.Tensor) -> None:
        """Record the properties of a module parameter. `tensor` is the parameter's value in the state dict."""
        self.parameter_keys.add(key)
        self.trainable[key] = parameter
        first_key = self._parameter_names.setdefault(id(parameter), key)
        self.properties[Property("requires_grad", key)] = str(parameter.requires_grad)
        self._record_format(key, tensor)
        if first_key != key:
            self.properties[Property("tie", key)] = first_key
        if not parameter.requires_grad:
            self.frozen[key] = tensor

    def _record_format(self, key: str, tensor: torch.Tensor) -> None:
        self.properties[Property("shape", key)] = str(tuple(tensor.shape))
        self.properties[Property("dtype", key)] = str(tensor.dtype)

    def idle_parameter_keys(self) -> set[str]:
        """Return the keys of the parameters that no optimizer trains, for example in a deep copy of the model.

        The result is empty unless an optimizer outside of `per_rank` trains some parameter of the entries.
        """
        trained_ids = {
            id(parameter)
            for optimizer, node in self.optimizers
            if tree.belongs_to(node.key, self.entries)
            for parameter in objects.parameters_of(optimizer)
        }
        keys = {key for key, parameter in self.trainable.items() if id(parameter) not in trained_ids}
        return keys if len(keys) < len(self.trainable) else set()

    def buffer_layouts(self) -> dict[str, str]:
        """Describe the dtype and the shape of each module buffer, by key."""
        keys = [key for key in itertools.chain(*self.module_keys.values()) if key not in self.parameter_keys]
        buffers = {key: self.tensors[key] for key in sorted(keys) if key in self.tensors}
        return {key: f"{buffer.dtype} {list(buffer.shape)}" for key, buffer in buffers.items()}

    def claimed_key(self, later: EntryTraversal) -> str | None:
        """Return the key of a late object that a state dict of this traversal refers to, or None.

        `later` is a traversal that includes a late entry. A resume would load the state dict before that entry exists.
        """
        known_ids = {id(value) for value in self.mutable.values()}
        for key, value in later.mutable.items():
            if id(value) in self._visited and id(value) not in known_ids and not isinstance(value, tuple):
                return key
        for optimizer_key, groups in self.optimizer_parameters.items():
            later_leaves = itertools.chain(*later.optimizer_parameters[optimizer_key])
            for leaf, later_leaf in zip(itertools.chain(*groups), later_leaves, strict=True):
                if leaf.key not in (tree.UNNAMED_PARAMETER, later_leaf.key):
                    return later_leaf.key
        return None

    def unsaved_parameters(self) -> list[tuple[str, torch.Tensor]]:
        """Return the unsaved parameters of the optimizers that also have saved ones, each with its optimizer's key."""
        found = []
        for optimizer, node in self.optimizers:
            parameters = objects.parameters_of(optimizer)
            unsaved = [item for item in parameters if not (id(item) in self._parameter_names or self._is_stored(item))]
            if len(unsaved) < len(parameters):
                found += [(node.key, parameter) for parameter in unsaved]
        return found

    def _describe_group(self, group: Mapping[str, Any]) -> list[Leaf]:
        """Return a `Leaf` for each parameter in an optimizer's parameter group, with the parameter's name as key."""
        given_names = group.get("param_names") or [tree.UNNAMED_PARAMETER] * len(group["params"])
        leaves = []
        for parameter, given_name in zip(group["params"], given_names, strict=True):
            name = self._parameter_names.get(id(parameter), given_name)
            layout = self._describer.layout(parameter, local_shard(parameter))
            leaves.append(layout.leaf(name))
        return leaves

    # -- tensors -----------------------------------------------------------------------------------------------------

    def _visit_tensor(self, key: str, tensor: torch.Tensor, scope: VisitScope) -> Leaf:
        self._check_tensor(key, tensor, scope)
        self.mutable[key] = tensor
        is_trained = tensor.requires_grad and tensor.is_leaf
        is_parameter = False
        if not scope.in_optimizer:
            self._parameter_names.setdefault(id(tensor), key)
            is_parameter = isinstance(tensor, nn.Parameter)
        wrapped_parameter = self._wrapped_parameters.get(memory_key(tensor)) if self._wrapped_parameters else None
        is_wrapped_parameter = wrapped_parameter is not None and wrapped_parameter.requires_grad
        if wrapped_parameter is not None:
            self.trainable[key] = wrapped_parameter
        elif is_parameter or (tensor.is_leaf and not scope.in_state_dict):
            self.trainable[key] = tensor
        if is_trained or is_parameter or is_wrapped_parameter:
            self.properties[Property("requires_grad", key)] = str(is_trained or is_wrapped_parameter)

        origin = self._origin_of(key, tensor)
        if origin is None and wrapped_parameter is not None and scope.in_state_dict:
            origin = key  # Each state dict has a new view of the parameter, through which a resume can load in place.
        is_from_set_up = self._inventory is None or origin == key
        if wrapped_parameter is not None or (is_parameter and is_from_set_up):
            self._record_format(key, tensor)

        # A parameter group may have an uninitialized buffer, as in some versions of distributed Muon.
        is_optimizer_state = scope.in_optimizer and ".param_groups." not in key
        must_be_finite = is_trained or is_wrapped_parameter or is_optimizer_state
        # The ranks of a stage aren't searched for tensors that differ, so each saves its own untrained tensors.
        is_buffer = self._stage is not None and not must_be_finite
        return self._store(
            key,
            tensor,
            scope,
            origin=origin,
            is_buffer=is_buffer,
            must_be_finite=must_be_finite,
            is_parameter=is_parameter,
            requires_grad=is_trained,
        )

    def _store(
        self,
        key: str,
        tensor: torch.Tensor,
        scope: VisitScope,
        *,
        origin: str | None,
        is_buffer: bool,
        must_be_finite: bool,
        is_parameter: bool = False,
        requires_grad: bool = False,
    ) -> Leaf:
        """Return a tensor's leaf, and create a chunk unless another tensor with the same memory already has one."""
        if self.tensors.setdefault(key, tensor) is not tensor:
            raise StateError(f"two tensors have the same dotted name, {key}. Rename one of them")

        local = local_shard(tensor)
        layout = self._describer.layout(tensor, local)
        memory = (local.data_ptr(), layout)
        if memory in self._stored_keys:
            stored_key = self._stored_keys[memory]
            return layout.leaf(stored_key, is_parameter=is_parameter, requires_grad=requires_grad, origin=origin)

        is_buffer = is_buffer or key in self._differing
        is_plain = layout.sharding is None
        is_pipeline = self._stage is not None
        # The first rank stores its buffers under their plain keys, so that `dcp.load` finds them.
        is_first_rank = self._rank in (0, self._stage)
        if scope.per_rank or (is_buffer and is_plain and not is_first_rank):
            stored_key = rank_key(self._rank, key)
        elif is_pipeline and not scope.in_module:
            stored_key = f"raylaunch.stage{self._stage}.{key}"
        else:
            stored_key = key
        if not layout.is_empty:
            self._stored_keys[memory] = stored_key

        is_replicated = is_plain and not (scope.per_rank or is_buffer or is_pipeline)
        chunks = self.replicated if is_replicated else self.rank_local
        leaf = layout.leaf(stored_key, is_parameter=is_parameter, requires_grad=requires_grad, origin=origin)
        chunks.append(Chunk(leaf=leaf, offsets=layout.offsets, tensor=local, must_be_finite=must_be_finite))
        return leaf

    def _is_stored(self, tensor: torch.Tensor) -> bool:
        local = local_shard(tensor)
        return (local.data_ptr(), self._describer.layout(tensor, local)) in self._stored_keys

    def _check_tensor(self, key: str, tensor: torch.Tensor, scope: VisitScope) -> None:
        """Raise `StateError` if State can't save this kind of tensor."""
        is_plain_and_dense = type(tensor) in PLAIN_TYPES and tensor.layout is torch.strided
        if is_plain_and_dense and not (tensor.is_meta or tensor.is_quantized):
            return

        if nn.parameter.is_lazy(tensor) or tensor.is_meta:
            raise StateError(f"{key} has no values yet. Initialize the module before you create the State")
        local = local_shard(tensor)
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

    def _check_immutable(self, key: str, value: object, advice: str | None = None) -> None:
        """Raise `StateError` unless a value is immutable, so that a copy can replace it."""
        if isinstance(value, (tuple, frozenset)):
            self._check_definition(key, type(value))
            for item in value:
                self._check_immutable(key, item, advice)
        elif isinstance(value, (type, types.FunctionType)):
            self._check_definition(key, value)
        elif isinstance(value, types.BuiltinFunctionType):
            if not isinstance(value.__self__, (types.ModuleType, type(None))):
                _raise_unsupported_type(key, value, advice)
        elif not tree.is_immutable(value):
            _raise_unsupported_type(key, value, advice)
        elif type(value) not in tree.SCALAR_TYPES:
            self._check_definition(key, type(value))

    def _check_definition(self, key: str, definition: Any) -> None:
        """Raise `StateError` unless a new process can import a class or function, or find it in its initial entries."""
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

    def _origin_of(self, key: str, value: object) -> str | None:
        if self._inventory is None:
            return self._first_keys.setdefault(id(value), key)
        return self._inventory.origin_of(value)


def rank_key(rank: int, key: str) -> str:
    """Return the storage key for a value of one rank. If ranks shared a key, DCP would merge their values."""
    return f"raylaunch.rank{rank}.{key}"


def is_array(value: Any) -> bool:
    """Return whether a value is a numpy array without Python objects."""
    return type(value) is np.ndarray and not value.dtype.hasobject


def is_random_generator(value: object) -> bool:
    is_from_numpy = objects.is_instance(value, "numpy.random", "Generator", "RandomState")
    return is_from_numpy or isinstance(value, torch.Generator) or type(value) is random.Random


def _raise_unsupported_type(key: str, value: object, advice: str | None) -> NoReturn:
    if objects.is_instance(value, "ray", "ObjectRef"):
        advice = "A reference ends with its run. Keep it outside the entries, or save the result of ray.get() instead"
    elif isinstance(value, DataLoader):
        advice = "Replace it with state.loader, whose position State saves without an entry"
    advice = advice or (
        "Keep it outside the entries. Or give your own class, or the class that holds this object, the methods"
        " state_dict and load_state_dict"
    )
    raise StateError(f"{key} has the type {type(value).__name__}, which State can't restore in place. {advice}")
