"""Special cases in reading and loading the state dicts of modules and optimizers.

For most objects, `capture.py` and `restore.py` simply call `state_dict` and `load_state_dict`. Modules need more work,
because wrappers such as DDP and `torch.compile` add prefixes to the names in a state dict. State saves the *unwrapped*
names, so that a checkpoint can be loaded with different wrappers. Optimizers need more work because
`Optimizer.load_state_dict` doesn't restore exactly the state that was saved.
"""

from __future__ import annotations

import io
import itertools
import sys
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeGuard

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset, Sampler

from raylaunch._internal.failures.errors import StateError
from raylaunch._internal.private_apis import torch_private
from raylaunch.state._entries.tensors import PLAIN_TYPES, is_sharded
from raylaunch.state._entries.tree import UNNAMED_PARAMETER, attributes_of, is_immutable, named_items
from raylaunch.state._format import Leaf, Node, SavedObject

if TYPE_CHECKING:
    from torch.distributed.optim import ZeroRedundancyOptimizer

#: The attributes in which `torch.compile` and the activation checkpoint wrapper keep their module (torch 2.13).
_WRAPPED_MODULES = ("_orig_mod.", "_checkpoint_wrapped_module.")
#: The modules and the names of the loaders' classes that don't derive from torch's classes.
_OTHER_LOADERS = (("torchdata.nodes", "Loader"), ("datasets.iterable_dataset", "IterableDataset"))


def is_stateful(value: object) -> bool:
    # For a dict, inspect the class. A dict with attribute access may react to an unknown attribute by raising an
    # arbitrary error or by creating an item.
    owner = type(value) if isinstance(value, dict) else value
    try:
        has_methods = all(callable(getattr(owner, name, None)) for name in ("state_dict", "load_state_dict"))
    except KeyError:  # A configuration may look up its attributes in a dict.
        return False
    return has_methods and not isinstance(value, type)


def is_plain(value: object) -> bool:
    """Return whether an object keeps all of its state in its attributes, as a meter or a `SimpleNamespace` does."""
    cls: Any = type(value)
    base: Any = types.SimpleNamespace if issubclass(cls, types.SimpleNamespace) else object
    has_attributes = cls.__dictoffset__ != 0 or hasattr(cls, "__slots__")
    # A class that customizes its creation or its pickling may have state in C, or in another process.
    is_ordinary = cls.__new__ is base.__new__ and cls.__reduce__ is base.__reduce__ and not hasattr(cls, "__setstate__")
    has_hidden_position = issubclass(cls, DataLoader | io.IOBase) or cls.__module__.startswith("raylaunch.")
    return has_attributes and is_ordinary and not (has_hidden_position or is_immutable(value) or is_stateful(value))


def is_instance(value: object, module: str, *class_names: str) -> bool:
    """Return whether a value is an instance of one of a library's classes, without importing the library."""
    return any(isinstance(value, getattr(sys.modules.get(module), name, ())) for name in class_names)


def is_loader(value: object) -> bool:
    """Return whether a stateful object is a loader, a sampler or a stream, or an iterable wrapper of such an object."""
    if isinstance(value, (nn.Module, Mapping)) or not isinstance(value, Iterable):
        return False
    return any(_has_loader_type(item) and is_stateful(item) for item in _with_attributes(value))


def is_global_loader(value: Any) -> bool:
    """Return whether a loader's state is a position of all ranks together, which is valid at any world size.

    That holds for the loaders of litdata 0.2.78 and of Mosaic's streaming 0.13, whose classes have the same names.
    With litdata's combined and parallel data sets, the same loader counts the samples of its own rank.
    """
    return any(
        is_instance(value, library, "StreamingDataLoader") and is_instance(value.dataset, library, "StreamingDataset")
        for library in ("litdata", "streaming")
    )


def _has_loader_type(value: object) -> bool:
    is_from_torch = isinstance(value, (DataLoader, IterableDataset, Sampler))
    return is_from_torch or any(is_instance(value, module, name) for module, name in _OTHER_LOADERS)


def _with_attributes(value: object) -> list[Any]:
    return [value, *attributes_of(value).values()]


def reject_deepspeed(key: str, value: object) -> None:
    """Raise `StateError` for one of DeepSpeed's optimizers, and for an engine or a wrapper that has one."""
    for item in _with_attributes(value):
        if is_instance(item, "deepspeed.runtime.base_optimizer", "DeepSpeedOptimizer"):
            raise StateError(
                f"{key} uses DeepSpeed's {type(item).__name__}, which only DeepSpeed's engine can restore. Use the"
                " engine's save_checkpoint and load_checkpoint instead of State, or shard the model with fully_shard"
            )


def is_optimizer(value: object) -> bool:
    """Return whether a value is an optimizer with parameter groups, which a wrapper of several optimizers may lack."""
    return isinstance(value, Optimizer) and hasattr(value, "param_groups")


def parameters_of(optimizer: object) -> list[torch.Tensor]:
    """Return the parameters of all groups of an optimizer, or none for an object without groups."""
    return [parameter for group in getattr(optimizer, "param_groups", ()) for parameter in group["params"]]


def optimizers_of(value: Any) -> list[Optimizer]:
    """Return a stateful object if it is an optimizer, and otherwise the optimizers in the object's attributes."""
    if is_optimizer(value):
        return [value]
    optimizers: list[Optimizer] = []
    for attribute in getattr(value, "__dict__", {}).values():
        items: Iterable[Any] = attribute if isinstance(attribute, (list, tuple)) else [attribute]
        if isinstance(attribute, dict):
            items = attribute.values()
        # Stop at the first other item, because the container may be a large data set.
        optimizers += itertools.takewhile(is_optimizer, items)
    return optimizers


def without_accelerate(value: object) -> Any:
    """Remove Accelerate's wrappers from an optimizer or a scheduler. A wrapper has the state dict of its object."""
    attribute = {"AcceleratedOptimizer": "optimizer", "AcceleratedScheduler": "scheduler"}.get(type(value).__name__)
    return value if attribute is None else without_accelerate(getattr(value, attribute))


def as_scheduler(value: object) -> Any:
    """Return a stateful object if it is a scheduler, which need not derive from torch's class, and otherwise None."""
    value = without_accelerate(value)
    if isinstance(value, (Optimizer, nn.Module, Mapping)):
        return None
    steps_optimizer = callable(getattr(value, "step", None)) and is_optimizer(getattr(value, "optimizer", None))
    # A class that bundles a whole training run may have these attributes too, but it also has the model.
    if steps_optimizer and (isinstance(value, LRScheduler) or next(wrapped_parameters(value), None) is None):
        return value
    return None


def is_zero_optimizer(value: object) -> TypeGuard[ZeroRedundancyOptimizer]:
    return is_instance(value, "torch.distributed.optim", "ZeroRedundancyOptimizer")


# -- modules ---------------------------------------------------------------------------------------------------------


def wrapped_parameters(wrapper: object) -> Iterator[nn.Parameter]:
    """Yield the dense parameters of the modules in an object's attributes, as in DCP's `AppState` recipe."""
    for attribute in getattr(wrapper, "__dict__", {}).values():
        items = attribute if isinstance(attribute, (list, tuple)) else [attribute]
        # Stop at the first other item, because the list may be a large data set.
        for module in itertools.takewhile(lambda item: isinstance(item, nn.Module), items):
            for parameter in module.parameters():
                is_dense = type(parameter) in PLAIN_TYPES and parameter.layout is torch.strided
                if is_dense or is_sharded(parameter):
                    yield parameter


def make_name_unwrapper(module: nn.Module) -> Callable[[str], str]:
    """Return a function that strips the prefixes of wrappers, such as DDP, from the name of a module's tensor."""
    wrappers = (nn.parallel.DistributedDataParallel, nn.DataParallel)
    prefixes = []
    for path, child in module.named_modules(remove_duplicate=False):
        if isinstance(child, wrappers):
            prefixes.append(f"{path}." if path else "")

    def unwrap(name: str) -> str:
        for prefix in reversed(prefixes):  # Inner wrappers come first, because their prefixes contain the outer ones.
            if name.startswith(f"{prefix}module."):
                name = prefix + name.removeprefix(f"{prefix}module.")
        for attribute in _WRAPPED_MODULES:
            name = name.replace(attribute, "")
        return name

    return unwrap


def find_owner(module: nn.Module, name: str) -> tuple[nn.Module | None, str]:
    """Resolve a tensor's unwrapped name to its submodule and attribute. The submodule is None if it doesn't exist."""
    unwrap = make_name_unwrapper(module)
    # A wrapper and the wrapped module have the same unwrapped name. The wrapped module is listed later, so it wins.
    owners = {unwrap(f"{path}.").strip("."): child for path, child in module.named_modules(remove_duplicate=False)}
    path, _, attribute = name.rpartition(".")
    return owners.get(path), attribute


def self_casting_parameter_ids(module: nn.Module) -> set[int]:
    """Return the ids of the frozen biases that the layers of bitsandbytes 0.51 cast in place in their forward pass."""
    library = sys.modules.get("bitsandbytes.nn")
    if library is None:
        return set()
    layers = [layer for layer in module.modules() if isinstance(layer, (library.Linear4bit, library.Linear8bitLt))]
    return {id(layer.bias) for layer in layers if layer.bias is not None and not layer.bias.requires_grad}


def load_module(module: nn.Module, state: Mapping[str, Any]) -> None:
    """Load a state dict with unwrapped names. Frozen parameters that `state` omits keep their current values."""
    state_dict = module.state_dict()
    unwrap = make_name_unwrapper(module)
    for name, value in state_dict.items():
        state_dict[name] = state.get(unwrap(name), value)
    try:
        module.load_state_dict(state_dict)
    except RuntimeError:
        # The layers of bitsandbytes 0.51 call keys of their own state dict unexpected. Any other error is raised again.
        if module.load_state_dict(state_dict, strict=False).missing_keys:
            raise


# -- optimizers ------------------------------------------------------------------------------------------------------


def zero_state_dict(optimizer: ZeroRedundancyOptimizer) -> dict[str, Any]:
    """Return this rank's state of a `ZeroRedundancyOptimizer`, whose own `state_dict` needs a slow consolidation."""
    groups = [{name: value for name, value in group.items() if name != "params"} for group in optimizer.param_groups]
    return {"param_groups": groups, "local": optimizer.optim}


def load_zero_optimizer(optimizer: ZeroRedundancyOptimizer, state: Mapping[str, Any]) -> None:
    """Load the result of `zero_state_dict`. The caller has already restored the local optimizer separately."""
    for group, saved in zip(optimizer.param_groups, state["param_groups"], strict=True):
        group.update(saved)


def parameter_states(saved: SavedObject) -> dict[Any, Node]:
    """Return an optimizer's saved per-parameter states by index, or an empty dict if its format is non-standard."""
    state_dict = named_items(saved.state)
    return named_items(state_dict.get("state")) if "param_groups" in state_dict else {}


def align_parameters(saved: SavedObject, current_groups: list[list[Leaf]]) -> None:
    """Renumber an optimizer's saved states in place, to match the current order of its parameters.

    torch matches states to parameters by position. The positions can differ between processes, for example if the
    program iterates over a set of parameter names.

    Raises:
        StateError: The optimizer's parameters differ from the saved parameters.
    """
    assert saved.parameters is not None
    saved_sizes = [len(group) for group in saved.parameters]
    current_sizes = [len(group) for group in current_groups]
    if saved_sizes != current_sizes:
        raise StateError(
            f"{saved.key} had groups of {saved_sizes} parameters, and has groups of {current_sizes} now."
            " Give the optimizer all of its groups before you create the State"
        )

    saved_indices: list[int] = []
    for group_index, (saved_group, current_group) in enumerate(zip(saved.parameters, current_groups, strict=True)):
        order = _saved_positions(saved.key, saved_group, current_group)
        saved_indices += [len(saved_indices) + position for position in order]
        if order != sorted(order):
            saved_group[:] = [saved_group[position] for position in order]
            groups: Any = named_items(saved.state)["param_groups"]
            names = groups.items[group_index].items.get("param_names")
            if names is not None:
                names.items = [names.items[position] for position in order]

    states = parameter_states(saved)
    current_indices = {saved_index: current_index for current_index, saved_index in enumerate(saved_indices)}
    renumbered = {current_indices.get(index, index): state for index, state in states.items()}
    _replace_items(states, renumbered)


def _saved_positions(key: str, saved_group: list[Leaf], current_group: list[Leaf]) -> list[int]:
    """Return, for each parameter of a group, its position in the saved group."""
    positions = {leaf.key: position for position, leaf in enumerate(saved_group)}
    current_names = [leaf.key for leaf in current_group]
    has_unnamed_parameter = UNNAMED_PARAMETER in positions or UNNAMED_PARAMETER in current_names
    has_duplicate_names = len(positions) < len(saved_group)
    if has_unnamed_parameter or has_duplicate_names:
        return list(range(len(current_group)))  # Match by position, as torch does.

    mismatches = positions.keys() ^ set(current_names)
    if mismatches:
        raise StateError(f"the groups of {key} differ from the saved groups in the parameter {min(mismatches)}")
    return [positions[name] for name in current_names]


def load_optimizer(
    optimizer: Optimizer, state: dict[str, Any], saved_parameters: list[list[Leaf]], *, fills_tensors: bool
) -> None:
    """Load the state dict of an optimizer, and undo the changes that torch (2.13) makes to it while loading.

    With `fills_tensors`, a group's tensor receives the value that an earlier job has had as a plain number.
    """
    groups = optimizer.param_groups
    states: Any = getattr(optimizer, "state", {})  # A wrapper around several optimizers may lack this attribute.
    groups_before = [dict(group) for group in groups]
    has_standard_loading = type(optimizer).load_state_dict is Optimizer.load_state_dict
    _load_beside_host_tensors(optimizer, state, saved_parameters)

    # torch replaces `param_groups` and `state` with new containers. Put the original containers back, because the
    # program or a wrapping optimizer may refer to them. Skip this for a subclass that overrides `load_state_dict`,
    # because the subclass may have kept references to the new containers.
    if has_standard_loading:
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            _replace_items(group, loaded)
        _replace_items(states, optimizer.state)
        optimizer.param_groups = groups
        optimizer.state = states

    # If the learning rate is a tensor, torch replaces it with a copy. Put the original tensor back, because a compiled
    # step or a CUDA graph reads it. A group may also have a buffer and a list of its views, which must stay together.
    for group, original_group, saved_group in zip(
        optimizer.param_groups, groups_before, state.get("param_groups", ()), strict=False
    ):
        for name, value in saved_group.items():
            original = original_group.get(name)
            if _has_same_tensors(value, original):
                group[name] = original
            elif fills_tensors and isinstance(value, float) and isinstance(original, torch.Tensor):
                group[name] = original.fill_(value)

    # torch casts all state to the dtype of its parameter, which would destroy fp32 master weights.
    loaded_states: Any = getattr(optimizer, "state", {})
    saved_dtypes = [leaf.dtype for group in saved_parameters for leaf in group]
    for index, (parameter, saved_dtype) in enumerate(zip(parameters_of(optimizer), saved_dtypes, strict=True)):
        saved_state = state.get("state", {}).get(index)
        if isinstance(saved_state, dict) and parameter.dtype == saved_dtype:
            _undo_casts(loaded_states.get(parameter, {}), saved_state)


def _load_beside_host_tensors(optimizer: Optimizer, state: dict[str, Any], saved_parameters: list[list[Leaf]]) -> None:
    """Call `load_state_dict`, but leave the tensors in host memory that the optimizer has kept there.

    torch (2.13) would move all state to the GPU of its parameter, where offloaded state may not even fit. An optimizer
    that changes its state dict may have put copies into host memory, so that optimizer chooses the devices itself.
    """
    host_tensors = []
    if torch_private.has_standard_state_dict(without_accelerate(optimizer)):
        state = {**state, "state": dict(state["state"])}
        leaves = itertools.chain(*saved_parameters)
        for index, (parameter, leaf) in enumerate(zip(parameters_of(optimizer), leaves, strict=True)):
            saved_state = state["state"].get(index)
            if parameter.is_cuda and leaf.on_gpu and isinstance(saved_state, dict):
                tensors = {name: value for name, value in saved_state.items() if getattr(value, "is_cpu", False)}
                state["state"][index] = saved_state | dict.fromkeys(tensors, torch.zeros(()))
                host_tensors.append((parameter, tensors))

    optimizer.load_state_dict(state)
    for parameter, tensors in host_tensors:
        optimizer.state[parameter].update(tensors)


def _has_same_tensors(loaded: object, original: object) -> bool:
    """Return whether a tensor, or each tensor in a list, has been loaded in place."""
    if isinstance(loaded, (list, tuple)) and isinstance(original, (list, tuple)):
        return 0 < len(loaded) == len(original) and all(map(_has_same_tensors, loaded, original))
    return isinstance(loaded, torch.Tensor) and loaded is original


def _replace_items(target: dict[Any, Any], source: dict[Any, Any]) -> None:
    items = dict(source)
    target.clear()
    target.update(items)


def _undo_casts(loaded: dict[str, Any], saved: dict[str, Any]) -> None:
    for name, value in saved.items():
        if name in loaded and _was_cast(loaded[name], value):
            loaded[name] = value


def _was_cast(loaded: object, saved: object) -> bool:
    """Return whether loading has changed the dtype of a tensor, or corrupted a string, anywhere in a value."""
    if isinstance(saved, torch.Tensor) and isinstance(loaded, torch.Tensor):
        return bool(loaded.dtype != saved.dtype)
    if isinstance(saved, dict) and isinstance(loaded, dict):
        return any(_was_cast(loaded.get(name), value) for name, value in saved.items())
    if isinstance(saved, (list, tuple)) and isinstance(loaded, (list, tuple)):
        return any(map(_was_cast, loaded, saved))
    return isinstance(saved, str) and loaded != saved  # torch treats a string as a sequence, which corrupts it.
