"""Applies a saved tree to the objects of the program.

Restoring has three phases, because the values of all tensors are read in one operation, which may fail:

1. The constructor of `Restoration` chooses a target for each saved tensor: the program's own tensor, or a new one.
2. The caller fills `targets` from a snapshot or a checkpoint.
3. `apply` updates the containers, and calls each object's `load_state_dict`.
"""

from __future__ import annotations

import collections
import copy
import random
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from raylaunch.errors import StateError
from raylaunch.state import objects, tree
from raylaunch.state.capture import Walk, is_array
from raylaunch.state.tensors import Describer, Leaf, digest, is_sharded, local_part, memory_of
from raylaunch.state.tree import Property, SavedContainer, SavedObject, SavedValue, Structure


class Restoration:
    """The restoring of one snapshot or checkpoint on one rank.

    Args:
        structure: The saved tree.
        initial: The first walk through the program's entries.
        describer: The describer of that walk, which knows the program's meshes.
        settings: The program's counterpart of `Structure.settings`.

    Attributes:
        targets: The tensors to fill, by their keys in the snapshot or the checkpoint.
        loader_states: A copy of the state dict that each loader has got, by key.

    Raises:
        StateError: The saved state doesn't fit the program.
    """

    def __init__(self, structure: Structure, initial: Walk, describer: Describer, settings: Mapping[str, Any]) -> None:
        self.structure = structure
        self.targets: dict[str, torch.Tensor] = {}
        self.loader_states: dict[str, Any] = {}
        self._initial = initial
        self._describer = describer
        self._settings = settings
        #: All leaves, and the program's object for each node that has one. The keys are the nodes' ids.
        self._leaves: dict[int, Leaf] = {}
        self._restored: dict[int, Any] = {}
        self._prepared: set[int] = set()
        #: For optimizer state that had the layout of its parameter, the program's parameter, by the leaf's id.
        self._templates: dict[int, torch.Tensor] = {}
        #: For each leaf of a module, the module and the tensor's name, by the leaf's id.
        self._in_module: dict[int, tuple[nn.Module, str]] = {}
        self._digests: dict[str, int] = {}
        for node in (*structure.entries.values(), *structure.per_rank.values()):
            self._prepare(node)
        self._choose_targets()

    # -- phase 1 -----------------------------------------------------------------------------------------------------

    def _prepare(self, node: Any) -> None:
        if isinstance(node, Leaf):
            self._leaves[id(node)] = node
        elif isinstance(node, (SavedObject, SavedContainer, SavedValue)) and id(node) not in self._prepared:
            self._prepared.add(id(node))
            if isinstance(node, SavedObject):
                self._prepare_object(node)
                self._prepare(node.state)
                return
            self._check_original(node)
            for _, child in tree.children(node) if isinstance(node, SavedContainer) else ():
                self._prepare(child)

    def _prepare_object(self, node: SavedObject) -> None:
        own = self._initial.stateful.get(node.key)
        if own is None:
            raise StateError(f"it has the object {node.key}, but this State doesn't")
        if isinstance(own, nn.Module):
            self._prepare_module(node, own)
        elif node.parameters is not None and node.key in self._initial.optimizer_parameters:
            objects.align_parameters(node, self._initial.optimizer_parameters[node.key])
            self._find_templates(node, own)

    def _prepare_module(self, node: SavedObject, module: nn.Module) -> None:
        items = dict(node.state.items) if isinstance(node.state, SavedContainer) else {}
        own_keys = self._initial.module_keys[node.key]
        unsaved = own_keys - {f"{node.key}.{name}" for name in items} - self.structure.frozen.keys()
        if unsaved:
            raise StateError(f"it is of another model: it lacks {min(unsaved)}")
        for name, leaf in items.items():
            key = f"{node.key}.{name}"
            was_parameter = Property("shape", key) in self.structure.properties
            if key not in own_keys:
                owner, attribute = objects.find_owner(module, name)
                is_empty_buffer = not was_parameter and getattr(owner, attribute, False) is None
                if not is_empty_buffer:
                    raise StateError(f"it is of another model: the program's model lacks {key}")
            if not isinstance(leaf, Leaf):
                continue
            self._in_module[id(leaf)] = (module, name)
            if key in self._initial.parameter_keys and leaf.shape != tuple(self._initial.tensors[key].shape):
                own_shape = tuple(self._initial.tensors[key].shape)
                raise StateError(f"it is of another model: {key} had the shape {leaf.shape}, and has {own_shape} now")

    def _find_templates(self, node: SavedObject, optimizer: torch.optim.Optimizer) -> None:
        """Let optimizer state follow its parameter, which may have another memory format, device or sharding now."""
        saved_parameters = [leaf for group in node.parameters or () for leaf in group]
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        states = objects.parameter_states(node)
        for index, (saved, parameter) in enumerate(zip(saved_parameters, parameters, strict=True)):
            for _, leaf in tree.flatten({"state": states.get(index)}):
                if isinstance(leaf, Leaf) and _layout(leaf) == _layout(saved) and leaf.shape == tuple(parameter.shape):
                    self._templates[id(leaf)] = parameter

    def _check_original(self, node: SavedContainer | SavedValue) -> None:
        """Raise `StateError` if the program's object can't take the saved contents."""
        own = self._original(node)
        if own is None:
            return
        saved_class = node.cls if isinstance(node, SavedContainer) else type(node.copy)
        if type(own) is not saved_class:
            raise StateError(f"{node.origin} was a {saved_class.__name__}, and is a {type(own).__name__} now")
        if isinstance(node, SavedValue) and is_array(node.copy):
            array: Any = own
            before = f"{node.copy.dtype} and {node.copy.shape}"
            now = f"{array.dtype} and {array.shape}"
            if before != now:
                raise StateError(f"the dtype and the shape of {node.origin} were {before}, and are {now} now")

    def _original(self, node: SavedContainer | SavedValue | Leaf) -> Any:
        """Return the program's object into which a node is restored, or None."""
        if node.origin is None:
            return None
        in_module = id(node) in self._in_module
        return (self._initial.tensors if in_module else self._initial.mutable).get(node.origin)

    def _choose_targets(self) -> None:
        leaves = list(self._leaves.values())
        originals = {id(leaf): self._original(leaf) for leaf in leaves}
        saved_shards = [originals[id(leaf)] for leaf in leaves if leaf.sharding is not None]
        is_unsharded_now = any(isinstance(own, torch.Tensor) and not is_sharded(own) for own in saved_shards)
        may_shard = torch.distributed.is_initialized() and not is_unsharded_now

        # The program's own tensors come first, so that an alias of such a tensor becomes an alias again.
        keys_by_memory: dict[Any, str] = {}
        for leaf in sorted(leaves, key=lambda leaf: id(leaf) not in self._in_module):
            own = originals[id(leaf)]
            if not self._fits(leaf, own):
                continue
            # Two tensors may share their memory in the set-up and be separated later, as in `teacher.data = student`.
            memory = memory_of(own)
            if memory is None or keys_by_memory.setdefault(memory, leaf.key) == leaf.key:
                self._restored[id(leaf)] = own
                self.targets.setdefault(leaf.key, own.detach())
        for leaf in leaves:
            if leaf.key in self.targets:
                continue
            if id(leaf) in self._templates:
                self.targets[leaf.key] = torch.empty_like(self._templates[id(leaf)].detach(), dtype=leaf.dtype)
            else:
                self.targets[leaf.key] = self._describer.allocate(leaf, may_shard=may_shard)

    def _fits(self, leaf: Leaf, own: Any) -> bool:
        if not isinstance(own, torch.Tensor) or tuple(own.shape) != leaf.shape:
            return False
        # As in `load_state_dict`, a module keeps the dtype that the program has chosen. `differences` reports that.
        keeps_dtype = id(leaf) in self._in_module and not self._is_replaceable(leaf)
        return own.dtype == leaf.dtype or keeps_dtype

    def _is_replaceable(self, leaf: Leaf) -> bool:
        """Return whether the program begins with the same kind of tensor as before, which training may have changed."""
        assert leaf.origin is not None
        is_parameter = leaf.origin in self._initial.parameter_keys
        return not is_parameter and self._settings.get(leaf.origin) == self.structure.settings.get(leaf.origin)

    # -- phase 3 -----------------------------------------------------------------------------------------------------

    def apply(self, entries: dict[str, Any], per_rank: dict[str, Any]) -> None:
        """Restore the entries, after the targets have been filled. Raises `StateError`."""
        self._digests = {key: digest(local_part(target)) for key, target in self.targets.items()}
        with torch.no_grad():
            for leaf in self._leaves.values():
                self._restored[id(leaf)] = self._restore_tensor(leaf)
            entries.update({name: self._restore(node) for name, node in self.structure.entries.items()})
            per_rank.update({name: self._restore(node) for name, node in self.structure.per_rank.items()})

    def _restore_tensor(self, leaf: Leaf) -> torch.Tensor:
        target = self.targets[leaf.key]
        if id(leaf) in self._restored:
            own = self._restored[id(leaf)]
            if memory_of(own) != memory_of(target):  # The saved tensors shared their memory, but these don't.
                own.copy_(target)
            return own
        if id(leaf) in self._in_module:
            if leaf.origin in self._initial.parameter_keys or self._is_replaceable(leaf):
                objects.replace_tensor(*self._in_module[id(leaf)], target)
            return target
        own = self._original(leaf)
        if isinstance(own, torch.Tensor) and not (is_sharded(own) or is_sharded(target)):
            own.data = target.to(own.device)  # The program has changed the shape or the dtype in the same way.
            return own
        if leaf.is_parameter:
            return nn.Parameter(target, requires_grad=leaf.requires_grad)
        return target.detach().requires_grad_(leaf.requires_grad)

    def _restore(self, node: Any) -> Any:
        if not isinstance(node, (Leaf, SavedObject, SavedContainer, SavedValue)):
            return node
        if id(node) not in self._restored:
            if isinstance(node, SavedObject):
                self._restored[id(node)] = self._restore_object(node)
            elif isinstance(node, SavedContainer):
                self._restored[id(node)] = self._restore_container(node)
            elif isinstance(node, SavedValue):
                self._restored[id(node)] = _restore_value(self._original(node), node.copy)
        return self._restored[id(node)]

    def _restore_object(self, node: SavedObject) -> Any:
        own = self._initial.stateful[node.key]
        state = self._restore(node.state)
        try:
            if isinstance(own, nn.Module):
                objects.load_module(own, state)
            elif objects.is_zero_optimizer(own):
                objects.load_zero_optimizer(own, state)
            elif node.parameters is not None and isinstance(own, torch.optim.Optimizer) and isinstance(state, dict):
                objects.load_optimizer(own, state, node.parameters)
            elif not objects.is_loader(own):
                own.load_state_dict(state)
            elif state is not None:  # Otherwise, the loader hadn't been used yet.
                self.loader_states[node.key] = copy.deepcopy(state)
                own.load_state_dict(state)
        except (torch.AcceleratorError, torch.OutOfMemoryError):  # Another node may cure these errors.
            raise
        except Exception as error:  # The user's `load_state_dict` may raise anything.
            raise StateError(f"{node.key} doesn't accept its saved state: {error!r}") from error
        return own

    def _restore_container(self, node: SavedContainer) -> Any:
        cls: Any = node.cls
        if issubclass(cls, tuple):
            items = [self._restore(item) for item in node.items]
            is_named_tuple = hasattr(cls, "_make")
            container = cls._make(items) if is_named_tuple else cls(items)
        else:
            is_frozen = hasattr(cls, "__dataclass_params__") and cls.__dataclass_params__.frozen
            container = None if is_frozen else self._original(node)
            if container is None:
                container = _empty_container(node)
            self._restore_items(container, node)
        for name, value in node.attributes.items():
            object.__setattr__(container, name, self._restore(value))
        return container

    def _restore_items(self, container: Any, node: SavedContainer) -> None:
        base: Any
        if isinstance(container, dict):
            base = tree.dict_base(container)
            base.clear(container)
            for name, item in dict(node.items).items():
                base.__setitem__(container, name, self._restore(item))
        elif isinstance(container, (list, collections.deque)):
            base = list if isinstance(container, list) else collections.deque
            base.clear(container)
            base.extend(container, [self._restore(item) for item in node.items])

    # -- verification ------------------------------------------------------------------------------------------------

    def differences(self, walk: Walk) -> list[str]:
        """Compare a walk through the restored entries with the saved tree. Return a description of each difference."""
        saved_values = tree.flatten({**self.structure.entries, **self.structure.per_rank})
        values = dict(tree.flatten({**walk.entries, **walk.per_rank}))
        differences = []
        for key, saved in saved_values:
            if isinstance(saved, Leaf):
                difference = self._tensor_difference(saved, walk.tensors.get(key), key in values)
            elif key not in values:
                difference = "is missing"
            elif is_comparable(saved) and not is_same(saved, values[key]):
                difference = f"was {brief(saved)}, and is {brief(values[key])}"
            else:
                difference = ""
            if difference:
                differences.append(f"{key} {difference}")
        return differences

    def _tensor_difference(self, saved: Leaf, own: torch.Tensor | None, has_key: bool) -> str:
        if own is None:  # A tensor in a container that occurs twice is compared under its first key.
            return "" if has_key else "is missing"
        if own.dtype != saved.dtype:
            return f"had the dtype {saved.dtype}, and has {own.dtype}"
        if tuple(own.shape) != saved.shape:
            return f"had the shape {saved.shape}, and has {tuple(own.shape)}"
        local = local_part(own)
        target = local_part(self.targets[saved.key])
        if local.shape != target.shape:
            return "is sharded differently"
        if local.stride() != target.stride():
            local = torch.empty_like(target).copy_(local)
        return "" if digest(local) == self._digests[saved.key] else "has other values"


def is_comparable(value: Any) -> bool:
    """Return whether `==` tells if a plain value from `tree.flatten` has changed."""
    if type(value) in (list, tuple):
        return all(map(is_comparable, value))
    return tree.is_immutable(value)


def is_same(first: Any, second: Any) -> bool:
    """Return whether a comparable value equals another value. NaN equals NaN."""
    return is_comparable(second) and (repr(first) == repr(second) or (first == second) is True)


def brief(value: Any) -> str:
    """Return the `repr` of a value, shortened for a message."""
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."


def _layout(leaf: Leaf) -> tuple[Any, ...]:
    return leaf.shape, leaf.strides, leaf.sharding, leaf.on_gpu


def _empty_container(node: SavedContainer) -> Any:
    """Create a container without calling its constructor, whose arguments are unknown."""
    cls: Any = node.cls
    container = cls.__new__(cls)
    if node.is_own_namespace:
        object.__setattr__(container, "__dict__", container)
    if isinstance(container, collections.deque):
        collections.deque.__init__(container, (), node.option)
    elif isinstance(container, collections.defaultdict):
        collections.defaultdict.__init__(container, node.option)
    return container


def _restore_value(own: Any, saved: Any) -> Any:
    """Give the program's set, array or random generator the contents of its saved copy."""
    if own is None:
        return saved
    if isinstance(own, set):
        own.clear()
        own.update(saved)
    elif is_array(own):
        if own.flags.writeable:
            own[...] = saved
    elif isinstance(own, torch.Generator):
        own.set_state(saved.get_state())
    elif isinstance(own, random.Random):
        own.setstate(saved.getstate())
    elif hasattr(own, "bit_generator"):  # Unlike the attribute `state`, this includes the counter of `spawn`.
        own.bit_generator.__setstate__(saved.bit_generator.__getstate__())
    else:
        own.set_state(saved.get_state(legacy=False))
    return own
