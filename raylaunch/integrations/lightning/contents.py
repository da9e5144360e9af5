"""The parts of a training that State saves, and their restoration.

State saves the module and the optimizers itself. This module has the rest of a Lightning checkpoint, and the facts that
Lightning's checkpoints lack, such as the parameters that a callback has unfrozen.
"""

from __future__ import annotations

import collections
import copy
import sys
from collections.abc import Callable, Collection
from typing import Any

import torch

from raylaunch.integrations.lightning.support import CHECKPOINT_ATTRIBUTES, is_a
from raylaunch.state.objects import unwrapped_names
from raylaunch.state.tensors import local_part

#: Tensors up to this size are saved by each rank. Scores and statistics often differ between the ranks, which State
#: doesn't allow for the tensors that it saves only once.
_SMALL_BYTES = 8192
#: The hooks that run again before the first step of a resumed training.
_REPEATED_HOOKS = ("on_fit_start", "on_train_start", "on_train_epoch_start")
#: The attributes of submodules that freezing changes.
_MODES = ("training", "track_running_stats")
#: State's names of the facts that `load_structure` restores.
RESTORED_PROPERTIES = ("requires_grad", "sizes of the groups")


class ComputedEntry:
    """An entry of State that is computed for each snapshot. The caller applies the loaded contents itself."""

    def __init__(self, compute: Callable[[], dict[str, Any]]) -> None:
        self._compute = compute
        #: The contents until training runs, or else None. Before that, a callback may be unable to give its state.
        self.held: dict[str, Any] | None = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the contents."""
        return self._compute() if self.held is None else self.held

    def load_state_dict(self, contents: dict[str, Any]) -> None:
        """Hold the loaded contents."""
        self.held = contents


class SmallTensor:
    """A copy of a tensor that State saves as a plain value."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.values = tensor.reshape(-1).tolist()
        self.shape = tuple(tensor.shape)
        self.dtype = tensor.dtype
        self.is_on_cpu = tensor.is_cpu


def _map_values(value: Any, convert: Callable[[Any], Any]) -> Any:
    if type(value) in (dict, collections.OrderedDict):
        return type(value)((key, _map_values(item, convert)) for key, item in value.items())
    if type(value) in (list, tuple):
        return type(value)(_map_values(item, convert) for item in value)
    return convert(value)


def _pack(value: Any) -> Any:
    is_small = type(value) is torch.Tensor and value.layout is torch.strided and value.nbytes <= _SMALL_BYTES
    return SmallTensor(value) if is_small else value


def _unpacked_copy(value: Any, device: torch.device) -> Any:
    if isinstance(value, SmallTensor):
        tensor = torch.tensor(value.values, dtype=value.dtype, device="cpu" if value.is_on_cpu else device)
        return tensor.reshape(value.shape)
    return value.detach().clone() if isinstance(value, torch.Tensor) else copy.deepcopy(value)


# -- callbacks, schedulers, the data module and the hooks ------------------------------------------------------------


def _stateful_objects(trainer: Any) -> dict[str, Any]:
    """Return the objects whose state dicts belong to a checkpoint, under the keys that Lightning uses."""
    owners = [owner for owner in (trainer.precision_plugin, trainer.datamodule) if owner is not None]
    return {type(owner).__qualname__: owner for owner in owners}


def _checkpoint_writers(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.callbacks if is_a(callback, "ModelCheckpoint")]


def _recomputed_items(trainer: Any) -> dict[str, Any]:
    """Return the items of a checkpoint that hooks may expect, but that needn't be saved."""
    package = next(cls for cls in type(trainer).__mro__ if cls.__name__ == "Trainer" and "lightning" in cls.__module__)
    return {
        "pytorch-lightning_version": sys.modules[package.__module__.partition(".")[0]].__version__,
        "hyper_parameters": dict(trainer.lightning_module.hparams),
        "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
    }


def save_extras(trainer: Any) -> dict[str, Any]:
    """Return what a Lightning checkpoint has beside the module's weights and the optimizers."""
    module = trainer.lightning_module
    weights = module.state_dict()
    recomputed = _recomputed_items(trainer)
    checkpoint = {
        **recomputed,
        "epoch": trainer.current_epoch,
        "global_step": trainer.global_step,
        "state_dict": dict(weights),
        "loops": {"fit_loop": trainer.fit_loop.state_dict()},
        "callbacks": {callback.state_key: state for callback in trainer.callbacks if (state := callback.state_dict())},
        "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
        **{key: state for key, owner in _stateful_objects(trainer).items() if (state := owner.state_dict())},
    }
    for callback in trainer.callbacks:
        callback.on_save_checkpoint(trainer, module, checkpoint)
    module.on_save_checkpoint(checkpoint)

    for key in recomputed:
        checkpoint.pop(key, None)
    # A hook may have replaced weights, for example by their average. Unchanged weights are saved as None.
    checkpoint["state_dict"] = {
        name: None if value is weights.get(name) else value for name, value in checkpoint.get("state_dict", {}).items()
    }
    extras = {
        "checkpoint": checkpoint,
        "callback_metrics": dict(trainer.callback_metrics),
        "logged_metrics": dict(trainer.logged_metrics),
        "writers": {
            writer.state_key: {name: getattr(writer, name) for name in CHECKPOINT_ATTRIBUTES if hasattr(writer, name)}
            for writer in _checkpoint_writers(trainer)
        },
    }
    return dict(_map_values(extras, _pack))


def load_extras(trainer: Any, saved: dict[str, Any], *, default_writers: Collection[Any]) -> None:
    """Load a copy of the result of `save_extras`, in Lightning's order. The loop's counters aren't loaded.

    Args:
        trainer: The `Trainer`.
        saved: The result of `save_extras`.
        default_writers: The instances of `ModelCheckpoint` for which the user has chosen no folder.
    """
    module = trainer.lightning_module
    extras = _map_values(saved, lambda value: _unpacked_copy(value, trainer.strategy.root_device))
    checkpoint = {**_recomputed_items(trainer), **extras["checkpoint"]}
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
        if state := checkpoint.get("callbacks", {}).get(callback.state_key):
            # The default folder contains the logger's version, which is new in each process. In another folder,
            # `ModelCheckpoint` would forget its best score.
            if callback in default_writers:
                callback.dirpath = state.get("dirpath", callback.dirpath)
            callback.load_state_dict(state)
    for writer in _checkpoint_writers(trainer):
        vars(writer).update(extras["writers"].get(writer.state_key, {}))
    for config, state in zip(trainer.lr_scheduler_configs, checkpoint.get("lr_schedulers", ()), strict=False):
        config.scheduler.load_state_dict(state)
    trainer.callback_metrics.update(extras["callback_metrics"])
    trainer.logged_metrics.update(extras["logged_metrics"])


# -- the module and the optimizers -----------------------------------------------------------------------------------


def _parameters(module: torch.nn.Module) -> dict[str, Any]:
    return dict(module.named_parameters())


def save_structure(trainer: Any, *, first_group_counts: list[int]) -> dict[str, Any]:
    """Return the frozen parameters, the modes of the submodules, and the groups that were added to the optimizers."""
    module = trainer.lightning_module
    parameters = _parameters(module)
    names = {id(parameter): name for name, parameter in parameters.items()}
    added_groups = [
        [
            {**_map_values(group, _pack), "params": [names.get(id(parameter)) for parameter in group["params"]]}
            for group in optimizer.param_groups[count:]
        ]
        for optimizer, count in zip(trainer.optimizers, first_group_counts, strict=True)
    ]
    return {
        "requires_grad": {name: parameter.requires_grad for name, parameter in parameters.items()},
        "modes": {
            name: {mode: vars(child)[mode] for mode in _MODES if mode in vars(child)}
            for name, child in module.named_modules()
        },
        "first_group_counts": first_group_counts,
        "added_groups": added_groups,
    }


def load_structure(trainer: Any, structure: dict[str, Any]) -> None:
    """Apply the result of `save_structure`. State then finds the groups for which it has saved optimizer state."""
    module = trainer.lightning_module
    parameters = _parameters(module)
    for name, parameter in parameters.items():
        parameter.requires_grad_(structure["requires_grad"].get(name, parameter.requires_grad))
    for name, child in module.named_modules():
        vars(child).update(structure["modes"].get(name, {}))
    saved_groups = zip(structure["first_group_counts"], structure["added_groups"], strict=True)
    for optimizer, (count, groups) in zip(trainer.optimizers, saved_groups, strict=False):
        for group in groups[max(0, len(optimizer.param_groups) - count) :]:
            options = _map_values(group, lambda value: _unpacked_copy(value, trainer.strategy.root_device))
            options["params"] = [parameters[name] for name in group["params"] if name in parameters]
            optimizer.param_groups.append(options)


def peft_keys(module: torch.nn.Module) -> list[str]:
    """Return State's keys of the PEFT models that are being trained. A PEFT model that is all frozen may be an EMA."""
    unwrapped = unwrapped_names(module)
    return [
        unwrapped(f"model.{name}.").strip(".")
        for name, child in module.named_modules()
        if "peft_config" in vars(child) and any(parameter.requires_grad for parameter in child.parameters())
    ]


class Backup:
    """The loaded weights and hyperparameters, which are restored again after the hooks that a resume repeats."""

    def __init__(self, trainer: Any, *, skip_frozen: Collection[str]) -> None:
        self._trainer = trainer
        self._groups = [[(group, dict(group)) for group in optimizer.param_groups] for optimizer in trainer.optimizers]
        self._weights: dict[str, torch.Tensor] = {}
        module = trainer.lightning_module
        if not any(_has_own_start_hook(owner) for owner in (module, *trainer.callbacks)):
            return
        unwrapped = unwrapped_names(module)
        prefixes = tuple(f"{key}." for key in skip_frozen)
        for name, value in module.state_dict(keep_vars=True).items():
            is_frozen = isinstance(value, torch.nn.Parameter) and not value.requires_grad
            is_skipped = is_frozen and f"model.{unwrapped(name)}".startswith(prefixes)
            if isinstance(value, torch.Tensor) and not is_skipped:
                self._weights[name] = local_part(value.detach()).to("cpu", copy=True)

    def restore(self) -> None:
        """Undo the changes since the backup was made."""
        for optimizer, groups in zip(self._trainer.optimizers, self._groups, strict=True):
            optimizer.param_groups[:] = [group for group, _ in groups]
            for group, items in groups:
                group.update(items)
        weights = self._trainer.lightning_module.state_dict()
        for name, value in self._weights.items():
            local_part(weights[name]).copy_(value)


def _has_own_start_hook(owner: Any) -> bool:
    """Return whether a module or a callback has code of the user that runs again after a resume."""
    modules = [getattr(getattr(owner, hook), "__module__", None) or "" for hook in _REPEATED_HOOKS]
    is_library = [name.startswith(("lightning.", "pytorch_lightning.", "raylaunch.")) for name in modules]
    return not all(is_library) or is_a(owner, "BaseFinetuning")
