"""Saves and restores the parts of a Lightning training run other than the weights and the optimizer state.

State handles the module and the optimizers directly. `FitHandler` and `PendingResume` use this module for the rest:

- The *extras* are the remaining contents of a Lightning checkpoint, such as the states of callbacks and schedulers,
  together with the logged metrics.
- The *structure* consists of settings that fine-tuning changes: which parameters are frozen, which submodules are in
  training mode, and which parameter groups were added to the optimizers.
"""

from __future__ import annotations

import collections
import copy
import functools
import sys
from collections.abc import Callable, Collection, Iterable
from typing import Any

import torch

from raylaunch.integrations._attributes import is_instance_by_name
from raylaunch.integrations._metrics import find_metrics, save_metrics
from raylaunch.integrations.lightning._support import CHECKPOINT_ATTRIBUTES, find_callbacks
from raylaunch.state._framework import (
    GpuTensor,
    SmallTensor,
    as_scheduler,
    compute_state_dict,
    local_shard,
    make_name_unwrapper,
)

#: Tensors up to this size, such as scores, are converted to plain values, which every rank saves for itself. State
#: compares larger tensors between the ranks at each save, and saves equal tensors only once.
_SMALL_TENSOR_BYTES = 8192
#: The hooks that run again before the first step of a resumed training run.
_REPEATED_HOOKS = ("on_fit_start", "on_train_start", "on_train_epoch_start")
#: The attributes that change when a submodule is frozen.
_MODE_ATTRIBUTES = ("training", "track_running_stats")
#: State normally checks that these properties of the model and the optimizers match the saved state. The integration
#: turns that check off, because `load_structure` restores the properties.
RESTORED_PROPERTIES = ("requires_grad", "sizes of the groups")


class ComputedEntry:
    """A State entry whose contents are computed by a function at each snapshot.

    Loading the entry only stores the contents in `pinned_contents`. The caller applies them to the Trainer.
    """

    def __init__(self, compute: Callable[[], dict[str, Any]]) -> None:
        self._compute = compute
        #: Until training starts, `state_dict` returns these contents, because a callback may be unable to provide its
        #: state that early. The caller then sets this attribute to None.
        self.pinned_contents: dict[str, Any] | None = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the pinned contents, if there are any, or else compute the current contents."""
        return compute_state_dict(self._compute) if self.pinned_contents is None else self.pinned_contents

    def load_state_dict(self, contents: dict[str, Any]) -> None:
        """Store the loaded contents without applying them."""
        self.pinned_contents = contents


def _map_values(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Apply `convert` to each leaf of nested dicts, lists and tuples, and return the results in the same structure."""
    if type(value) in (dict, collections.OrderedDict):
        return type(value)((key, _map_values(item, convert)) for key, item in value.items())
    if type(value) in (list, tuple):
        return type(value)(_map_values(item, convert) for item in value)
    return convert(value)


def _pack(value: Any) -> Any:
    is_small = type(value) is torch.Tensor and value.layout is torch.strided and value.nbytes <= _SMALL_TENSOR_BYTES
    if is_small:
        return SmallTensor(value)
    return GpuTensor(value) if torch.is_tensor(value) and value.is_cuda else value


def _unpacked_copy(value: Any, device: torch.device) -> Any:
    """Return a copy of a value, and undo `_pack`. A tensor that was saved from a GPU is copied to `device`."""
    if isinstance(value, GpuTensor):
        return value.tensor.detach().to(device, copy=True)
    if isinstance(value, SmallTensor):
        tensor = torch.tensor(value.values, dtype=value.dtype, device="cpu" if value.is_on_cpu else device)
        return tensor.reshape(value.shape)
    if as_scheduler(value) is not None:  # A copy of a nested scheduler would change only a copy of the optimizer.
        return value
    return value.detach().clone() if isinstance(value, torch.Tensor) else copy.deepcopy(value)


def _on_host(value: Any) -> Any:
    unpacked = value.tensor if isinstance(value, GpuTensor) else value
    return unpacked.cpu() if torch.is_tensor(unpacked) else unpacked


# -- the extras ------------------------------------------------------------------------------------------------------


def _stateful_objects(trainer: Any) -> dict[str, Any]:
    """Return the precision plugin and the data module, by their keys in a Lightning checkpoint."""
    owners = [owner for owner in (trainer.precision_plugin, trainer.datamodule) if owner is not None]
    return {type(owner).__qualname__: owner for owner in owners}


def _recomputed_items(trainer: Any) -> dict[str, Any]:
    """Return the items of a checkpoint that hooks may expect, but that needn't be saved."""
    # The Trainer comes from either `lightning` or `pytorch_lightning`, and the user may have subclassed it.
    trainer_class = next(
        cls for cls in type(trainer).__mro__ if cls.__name__ == "Trainer" and "lightning" in cls.__module__
    )
    package_name = trainer_class.__module__.partition(".")[0]
    return {
        "pytorch-lightning_version": sys.modules[package_name].__version__,
        "hyper_parameters": dict(trainer.lightning_module.hparams),
        "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
    }


def _nonempty_states(owners: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the state dict of each object under its key. Empty states are omitted, as in Lightning."""
    states = {}
    for key, owner in owners:
        state = owner.state_dict()
        if state:
            states[key] = state
    return states


def _checkpoint_attributes(callback: Any) -> dict[str, Any]:
    """Return the attributes of a `ModelCheckpoint` that its state dict doesn't restore."""
    return {name: getattr(callback, name) for name in CHECKPOINT_ATTRIBUTES if hasattr(callback, name)}


def scheduler_states(trainer: Any) -> list[Any]:
    """Return the state dicts of the schedulers, in containers that later steps don't change."""
    return [_map_values(config.scheduler.state_dict(), lambda value: value) for config in trainer.lr_scheduler_configs]


def save_extras(trainer: Any) -> dict[str, Any]:
    """Return the logged metrics and the contents of a Lightning checkpoint, without the weights and the optimizers."""
    module = trainer.lightning_module
    weights = module.state_dict()
    recomputed = _recomputed_items(trainer)

    # Build a complete checkpoint first, because the `on_save_checkpoint` hooks may read or change any item.
    checkpoint = {
        **recomputed,
        "epoch": trainer.current_epoch,
        "global_step": trainer.global_step,
        "state_dict": dict(weights),
        "loops": {"fit_loop": trainer.fit_loop.state_dict()},
        "callbacks": _nonempty_states((callback.state_key, callback) for callback in trainer.callbacks),
        "lr_schedulers": scheduler_states(trainer),
        **_nonempty_states(_stateful_objects(trainer).items()),
    }
    for callback in trainer.callbacks:
        callback.on_save_checkpoint(trainer, module, checkpoint)
    module.on_save_checkpoint(checkpoint)

    for key in recomputed:
        checkpoint.pop(key, None)
    # Keep only the weights that a hook has replaced, for example with an average. None marks an unchanged weight.
    checkpoint["state_dict"] = {
        name: None if value is weights.get(name) else value for name, value in checkpoint.get("state_dict", {}).items()
    }

    extras = {
        "checkpoint": checkpoint,
        "callback_metrics": dict(trainer.callback_metrics),
        "logged_metrics": dict(trainer.logged_metrics),
        "metrics": save_metrics(find_metrics(module, owners=trainer.callbacks)),
        # The writers are the `ModelCheckpoint` callbacks.
        "writers": {
            callback.state_key: _checkpoint_attributes(callback)
            for callback in find_callbacks(trainer, "ModelCheckpoint")
        },
    }
    return dict(_map_values(extras, _pack))


def share_items_of_rank_0(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Add the items that only rank 0 has saved. Hooks may expect them, because Lightning gives them to all ranks."""
    strategy = trainer.strategy
    for key in strategy.broadcast(list(checkpoint)):
        if not strategy.reduce_boolean_decision(key in checkpoint, all=True):
            item = _map_values(checkpoint.get(key), _on_host)
            checkpoint.setdefault(key, strategy.broadcast(item))


def load_extras(trainer: Any, saved: dict[str, Any], *, callbacks_without_dirpath: Collection[Any]) -> None:
    """Restore the extras, in the order in which Lightning loads a checkpoint. The loop's counters aren't restored.

    Args:
        trainer: The `Trainer`.
        saved: The result of `save_extras`. It is copied, so it can be loaded more than once.
        callbacks_without_dirpath: The `ModelCheckpoint` callbacks that the user created without a `dirpath`.
    """
    module = trainer.lightning_module
    unpack = functools.partial(_unpacked_copy, device=trainer.strategy.root_device)
    unpack_on_host = functools.partial(_unpacked_copy, device=torch.device("cpu"))
    extras = {key: _map_values(item, unpack) for key, item in saved.items() if key != "checkpoint"}

    # A hook may keep the tensors that it receives, so they must be on their original device. `WeightAveraging` only
    # copies from its two sets of weights, which therefore need no GPU memory (Lightning 2.6).
    is_averaging = bool(find_callbacks(trainer, "WeightAveraging"))
    host_keys = ("state_dict", "current_model_state") if is_averaging else ()
    checkpoint = _recomputed_items(trainer) | {
        key: _map_values(item, unpack_on_host if key in host_keys else unpack)
        for key, item in saved["checkpoint"].items()
    }
    weights = module.state_dict()
    checkpoint["state_dict"] = {
        name: weights.get(name) if value is None else value for name, value in checkpoint["state_dict"].items()
    }

    module.on_load_checkpoint(checkpoint)
    for key, owner in _stateful_objects(trainer).items():
        if key in checkpoint:
            owner.load_state_dict(checkpoint[key])

    for callback in trainer.callbacks:
        callback.on_load_checkpoint(trainer, module, checkpoint)
    for callback in trainer.callbacks:
        state = checkpoint.get("callbacks", {}).get(callback.state_key)
        if state:
            # The default directory contains the logger's version number, which changes with each restart. Keep the
            # saved directory, because `ModelCheckpoint` forgets its best score when its directory changes.
            if callback in callbacks_without_dirpath:
                callback.dirpath = state.get("dirpath", callback.dirpath)
            callback.load_state_dict(state)
    for callback in find_callbacks(trainer, "ModelCheckpoint"):
        vars(callback).update(extras["writers"].get(callback.state_key, {}))

    for config, state in zip(trainer.lr_scheduler_configs, checkpoint.get("lr_schedulers", ()), strict=False):
        config.scheduler.load_state_dict(state)
    trainer.callback_metrics.update(extras["callback_metrics"])
    trainer.logged_metrics.update(extras["logged_metrics"])


# -- the structure ---------------------------------------------------------------------------------------------------


def save_structure(trainer: Any, *, first_group_counts: list[int]) -> dict[str, Any]:
    """Return which parameters are frozen, the modes of the submodules, and the added parameter groups.

    `first_group_counts` contains the number of parameter groups that each optimizer had when training began.
    """
    module = trainer.lightning_module
    parameters = dict(module.named_parameters())
    names = {id(parameter): name for name, parameter in parameters.items()}

    added_groups = []
    for optimizer, initial_count in zip(trainer.optimizers, first_group_counts, strict=True):
        groups = []
        for group in optimizer.param_groups[initial_count:]:
            parameter_names = [names.get(id(parameter)) for parameter in group["params"]]
            groups.append({**_map_values(group, _pack), "params": parameter_names})
        added_groups.append(groups)

    modes = {}
    for name, child in module.named_modules():
        attributes = vars(child)
        modes[name] = {mode: attributes[mode] for mode in _MODE_ATTRIBUTES if mode in attributes}

    return {
        "requires_grad": {name: parameter.requires_grad for name, parameter in parameters.items()},
        "modes": modes,
        "first_group_counts": first_group_counts,
        "added_groups": added_groups,
    }


def load_structure(trainer: Any, structure: dict[str, Any]) -> None:
    """Restore the result of `save_structure`. The parameter groups must exist before State loads the optimizers."""
    module = trainer.lightning_module
    parameters = dict(module.named_parameters())
    for name, parameter in parameters.items():
        parameter.requires_grad_(structure["requires_grad"].get(name, parameter.requires_grad))
    for name, child in module.named_modules():
        vars(child).update(structure["modes"].get(name, {}))

    saved_groups = zip(structure["first_group_counts"], structure["added_groups"], strict=True)
    for optimizer, (initial_count, added_groups) in zip(trainer.optimizers, saved_groups, strict=False):
        already_added_count = max(0, len(optimizer.param_groups) - initial_count)
        for group in added_groups[already_added_count:]:
            options = _map_values(group, lambda value: _unpacked_copy(value, trainer.strategy.root_device))
            options["params"] = [parameters[name] for name in group["params"] if name in parameters]
            optimizer.param_groups.append(options)


class ModelBackup:
    """A copy of the weights and the optimizers' parameter groups, taken just after State has loaded them.

    A resume runs hooks such as `on_train_start` a second time, and `restore` undoes their changes. The weights are
    copied only if the program has a hook that might change them.
    """

    def __init__(self, trainer: Any, *, skip_frozen: Collection[str]) -> None:
        self._trainer = trainer
        self._groups = [[(group, dict(group)) for group in optimizer.param_groups] for optimizer in trainer.optimizers]
        self._weights: dict[str, torch.Tensor] = {}

        module = trainer.lightning_module
        if not any(_has_custom_start_hook(owner) for owner in (module, *trainer.callbacks)):
            return

        unwrap_name = make_name_unwrapper(module)
        prefixes = tuple(f"{key}." for key in skip_frozen)
        for name, value in module.state_dict(keep_vars=True).items():
            is_frozen = isinstance(value, torch.nn.Parameter) and not value.requires_grad
            is_skipped = is_frozen and f"model.{unwrap_name(name)}".startswith(prefixes)
            if isinstance(value, torch.Tensor) and not is_skipped:
                self._weights[name] = local_shard(value.detach()).to("cpu", copy=True)

    def restore(self) -> None:
        for optimizer, groups in zip(self._trainer.optimizers, self._groups, strict=True):
            optimizer.param_groups[:] = [group for group, _ in groups]
            for group, saved_options in groups:
                group.update(saved_options)

        weights = self._trainer.lightning_module.state_dict()
        for name, value in self._weights.items():
            local_shard(weights[name]).copy_(value)


def _has_custom_start_hook(owner: Any) -> bool:
    """Return whether a module or callback runs user code in one of the hooks that a resume repeats."""
    for hook_name in _REPEATED_HOOKS:
        defining_module = getattr(getattr(owner, hook_name), "__module__", None) or ""
        if not defining_module.startswith(("lightning.", "pytorch_lightning.", "raylaunch.")):
            return True
    return is_instance_by_name(owner, "BaseFinetuning")  # Its hooks belong to Lightning, but call the user's methods.
