"""Reads and loads the state dicts of modules, optimizers and other objects.

Most objects need nothing but their own `state_dict` and `load_state_dict`. This module has the exceptions: the names in
a module's state dict depend on its wrappers, and `Optimizer.load_state_dict` doesn't restore exactly what was saved.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from raylaunch.errors import StateError
from raylaunch.state.tensors import Leaf
from raylaunch.state.tree import SavedContainer, SavedObject

#: The attributes in which `torch.compile` and the activation checkpoint wrapper keep their module (torch 2.13).
_WRAPPED_MODULES = ("_orig_mod.", "_checkpoint_wrapped_module.")


def is_stateful(value: Any) -> bool:
    """Return whether a value has the methods `state_dict` and `load_state_dict`."""
    # A dict with attribute access may raise any error for an unknown name, or create an item.
    owner = type(value) if isinstance(value, dict) else value
    has_methods = all(callable(getattr(owner, name, None)) for name in ("state_dict", "load_state_dict"))
    return has_methods and not isinstance(value, type)


def is_loader(value: Any) -> bool:
    """Return whether a stateful object is a source of data, such as a `StatefulDataLoader`, a sampler or a stream."""
    return hasattr(type(value), "__iter__") and not isinstance(
        value, (nn.Module, Optimizer, LRScheduler, Mapping, Sequence)
    )


def is_zero_optimizer(value: Any) -> bool:
    """Return whether a value is a `ZeroRedundancyOptimizer`."""
    module = sys.modules.get("torch.distributed.optim")
    return module is not None and isinstance(value, module.ZeroRedundancyOptimizer)


# -- modules ---------------------------------------------------------------------------------------------------------


def unwrapped_names(module: nn.Module) -> Callable[[str], str]:
    """Return a function that removes the traces of DDP and `torch.compile` from the name of a module's tensor."""
    wrappers = (nn.parallel.DistributedDataParallel, nn.DataParallel)
    modules = module.named_modules(remove_duplicate=False)
    prefixes = [f"{name}." if name else "" for name, child in modules if isinstance(child, wrappers)]

    def unwrapped(name: str) -> str:
        for prefix in reversed(prefixes):  # Inner wrappers come first, because their prefixes contain the outer ones.
            if name.startswith(f"{prefix}module."):
                name = prefix + name.removeprefix(f"{prefix}module.")
        for attribute in _WRAPPED_MODULES:
            name = name.replace(attribute, "")
        return name

    return unwrapped


def find_owner(module: nn.Module, name: str) -> tuple[nn.Module | None, str]:
    """Return the submodule that has the tensor with this unwrapped name, or None, and the tensor's attribute."""
    unwrapped = unwrapped_names(module)
    # A wrapper and its module have the same unwrapped name, and the module comes later.
    owners = {unwrapped(f"{path}.").strip("."): child for path, child in module.named_modules(remove_duplicate=False)}
    path, _, attribute = name.rpartition(".")
    return owners.get(path), attribute


def replace_tensor(module: nn.Module, name: str, tensor: torch.Tensor) -> None:
    """Give a parameter or a buffer new memory, as a program does that assigns to `.data` or to the buffer."""
    owner, attribute = find_owner(module, name)
    current = getattr(owner, attribute, None)
    if isinstance(current, nn.Parameter):
        current.data = tensor
    elif owner is not None and hasattr(owner, attribute):
        setattr(owner, attribute, tensor)


def unsaved_metrics(module: nn.Module) -> list[str]:
    """Return the names of the metrics of torchmetrics in a module whose state isn't in their state dict."""
    metrics = [(name, child) for name, child in module.named_modules() if hasattr(type(child), "metric_state")]
    return [name for name, metric in metrics if metric.metric_state.keys() - metric.state_dict().keys()]


def load_module(module: nn.Module, state: Mapping[str, Any]) -> None:
    """Load a state dict with unwrapped names. The tensors that it lacks, which are frozen, keep their values."""
    own = module.state_dict()
    unwrapped = unwrapped_names(module)
    for name, value in own.items():
        own[name] = state.get(unwrapped(name), value)
    module.load_state_dict(own)


# -- optimizers ------------------------------------------------------------------------------------------------------


def zero_state_dict(optimizer: Any) -> dict[str, Any]:
    """Return this rank's state of a `ZeroRedundancyOptimizer`, whose own `state_dict` needs a slow consolidation."""
    groups = [{name: value for name, value in group.items() if name != "params"} for group in optimizer.param_groups]
    return {"param_groups": groups, "local": optimizer.optim}


def load_zero_optimizer(optimizer: Any, state: Mapping[str, Any]) -> None:
    """Load the result of `zero_state_dict`. The local optimizer has been restored as an object of its own."""
    for group, saved in zip(optimizer.param_groups, state["param_groups"], strict=True):
        group.update(saved)


def parameter_states(saved: SavedObject) -> dict[Any, Any]:
    """Return the saved states of an optimizer by the index of their parameter, or nothing for another format."""
    state = saved.state.items if isinstance(saved.state, SavedContainer) else None
    by_index = state.get("state") if isinstance(state, dict) and "param_groups" in state else None
    return by_index.items if isinstance(by_index, SavedContainer) and isinstance(by_index.items, dict) else {}


def align_parameters(saved: SavedObject, own_groups: list[list[Leaf]]) -> None:
    """Renumber the saved states of an optimizer, so that each parameter gets its own state.

    torch pairs states and parameters by their positions. These differ if the program has taken the names of the
    parameters from a set, for example.

    Raises:
        StateError: The optimizer has other parameters than the saved one.
    """
    assert saved.parameters is not None
    saved_sizes = [len(group) for group in saved.parameters]
    own_sizes = [len(group) for group in own_groups]
    if saved_sizes != own_sizes:
        raise StateError(
            f"{saved.key} had groups of {saved_sizes} parameters, and has groups of {own_sizes} now. Give the optimizer"
            " all of its groups before you create the State"
        )
    saved_indices: list[int] = []
    for number, (saved_group, own_group) in enumerate(zip(saved.parameters, own_groups, strict=True)):
        order = _saved_positions(saved.key, saved_group, own_group)
        saved_indices += [len(saved_indices) + position for position in order]
        if order != sorted(order):
            saved_group[:] = [saved_group[position] for position in order]
            names = saved.state.items["param_groups"].items[number].items.get("param_names")
            if names is not None:
                names.items = [names.items[position] for position in order]
    states = parameter_states(saved)
    own_indices = {saved_index: own_index for own_index, saved_index in enumerate(saved_indices)}
    renumbered = {own_indices.get(index, index): state for index, state in states.items()}
    states.clear()
    states.update(renumbered)


def _saved_positions(key: str, saved_group: list[Leaf], own_group: list[Leaf]) -> list[int]:
    """Return, for each parameter of a group, its position in the saved group."""
    positions = {leaf.key: position for position, leaf in enumerate(saved_group)}
    own_names = [leaf.key for leaf in own_group]
    if "" in positions or "" in own_names or len(positions) < len(saved_group):
        return list(range(len(own_group)))
    if different := positions.keys() ^ set(own_names):
        raise StateError(f"the groups of {key} differ from the saved groups in the parameter {min(different)}")
    return [positions[name] for name in own_names]


def load_optimizer(optimizer: Optimizer, state: dict[str, Any], saved_parameters: list[list[Leaf]]) -> None:
    """Load the state dict of an optimizer, and undo the changes that torch (2.13) makes to it while loading."""
    groups = optimizer.param_groups
    states = getattr(optimizer, "state", {})  # A wrapper of several optimizers may have none.
    groups_before = [dict(group) for group in groups]
    # An object that overrides the method may link its own attributes to the new containers.
    has_standard_loading = type(optimizer).load_state_dict is Optimizer.load_state_dict
    optimizer.load_state_dict(state)

    # torch replaces the containers, although the program or a wrapping optimizer may refer to them.
    if has_standard_loading:
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            _replace_items(group, loaded)
        _replace_items(states, optimizer.state)
        optimizer.param_groups = groups
        optimizer.state = states

    # torch copies a learning rate that is a tensor, although a compiled step or a CUDA graph reads the original.
    for group, before, saved in zip(optimizer.param_groups, groups_before, state.get("param_groups", ()), strict=False):
        for name, value in saved.items():
            if isinstance(value, torch.Tensor) and value is before.get(name):
                group[name] = value

    # torch casts all state to the dtype of its parameter, which would destroy fp32 master weights.
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    loaded_states = getattr(optimizer, "state", {})
    saved_dtypes = [leaf.dtype for group in saved_parameters for leaf in group]
    for index, (parameter, saved_dtype) in enumerate(zip(parameters, saved_dtypes, strict=True)):
        saved_state = state.get("state", {}).get(index)
        if isinstance(saved_state, dict) and parameter.dtype == saved_dtype:
            _undo_casts(loaded_states.get(parameter, {}), saved_state)


def _replace_items(target: dict[Any, Any], source: dict[Any, Any]) -> None:
    items = dict(source)
    target.clear()
    target.update(items)


def _undo_casts(loaded: dict[str, Any], saved: dict[str, Any]) -> None:
    for name, value in saved.items():
        if name in loaded and _was_cast(loaded[name], value):
            loaded[name] = value


def _was_cast(loaded: Any, saved: Any) -> bool:
    if isinstance(saved, torch.Tensor) and isinstance(loaded, torch.Tensor):
        return bool(loaded.dtype != saved.dtype)
    if isinstance(saved, dict) and isinstance(loaded, dict):
        return any(_was_cast(loaded.get(name), value) for name, value in saved.items())
    if isinstance(saved, (list, tuple)) and isinstance(loaded, (list, tuple)):
        return any(map(_was_cast, loaded, saved))
    return isinstance(saved, str) and loaded != saved  # torch takes a string for a sequence, and garbles it.
