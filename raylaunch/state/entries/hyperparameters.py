"""Compares the program's settings with the settings of the saved training, and decides which of them apply.

*Settings* are the plain values with which a training began, such as the initial learning rate. Loading overwrites them,
so an edit of the program would have no effect. The settings of optimizers and schedulers are the *hyperparameters*. If
they differ, the user must choose between the saved values and the program's values. Other settings cause a warning.

A scheduler may be constructed after the State has restored its optimizer, and the constructor reads and overwrites the
optimizer's rates. The optimizer therefore has the program's rates until the last saved entry has been added. So the
set-up behaves as it did at the first start, and the settings of both starts are comparable.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Collection, Iterable
from typing import Any, Literal

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from raylaunch.errors import StateError
from raylaunch.state import tree
from raylaunch.state.entries import objects
from raylaunch.state.entries.capture import EntryTraversal
from raylaunch.state.entries.restore import is_comparable, is_same, short_repr
from raylaunch.state.format import Leaf, Position, Property, SavedContainer, Structure
from raylaunch.state.messages import Messages, summarize

#: The argument `hyperparameters` of `State`.
Choice = Literal["saved", "program"] | None

#: A sequence with more items than this counts as data, and not as a setting.
MAX_SETTING_LENGTH = 64
#: The items of a parameter group that schedulers read or write. Some optimizers keep their state in other items.
_RATES = ("lr", "initial_lr", "max_lr", "min_lr", "betas", "momentum", "max_momentum", "base_momentum", "weight_decay")
#: The items of a scheduler's state that describe its progress (torch 2.13).
_PROGRESS = ("last_epoch", "_last_lr", "_step_count")
#: The items of a parameter group that only select an implementation, and often depend on the device.
_IMPLEMENTATION = ("foreach", "fused", "capturable")
_NEW_TRAINING_ADVICE = "load the model with State.load, and train in a new directory"


class Hyperparameters:
    """The settings of one State.

    Attributes:
        settings: The program's settings until `resolve` is called, and afterwards the settings that apply.
        world_size: The world size at which the program has computed `settings`.
        has_applied_program: Whether the program's hyperparameters have replaced other saved values.
    """

    def __init__(self, choice: Choice, *, world_size: int, messages: Messages) -> None:
        self.settings: dict[str, Any] = {}
        self.world_size = world_size
        self.has_applied_program = False
        self._choice = choice
        self._messages = messages
        #: Copies of the parameter groups and the schedulers' state dicts, by the object's key.
        self._program_groups: dict[str, list[dict[str, Any]]] = {}
        self._saved_groups: dict[str, list[dict[str, Any]]] = {}
        self._program_schedules: dict[str, dict[str, Any]] = {}

    def record_program(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        """Record the values of the new entries with the given names, before these entries are restored."""
        rate_keys: set[str] = set()
        if any(tree.belongs_to(key, names) for key in traversal.stateful):
            for key, optimizer in _optimizers(traversal).items():
                groups = self._program_groups.setdefault(key, _copy_groups(optimizer))
                # A late scheduler may have changed the rates. The other items already have their saved values.
                for index, (group, current) in enumerate(zip(groups, optimizer.param_groups, strict=False)):
                    _set_items(group, current, names=_RATES)
                    rate_keys |= {f"{key}.param_groups.{index}.{name}" for name in _RATES}
        for key, value in settings_of(traversal).items():
            if key in rate_keys or tree.belongs_to(key, names):
                self.settings[key] = value
        for key, scheduler in _schedulers(traversal).items():
            if tree.belongs_to(key, names):
                self._program_schedules[key] = _copy(scheduler.state_dict())

    def postpone_rates(self, traversal: EntryTraversal) -> None:
        """Set the rates of the restored optimizers aside until `resolve`, and put the program's rates back."""
        for key, optimizer in _optimizers(traversal).items():
            self._saved_groups.setdefault(key, _copy_groups(optimizer))
            _set_rates(optimizer, self._program_groups[key])

    def resolve(self, traversal: EntryTraversal, saved: Structure, *, is_restart: bool) -> None:
        """Apply the saved hyperparameters or the program's, once all saved entries have been restored.

        Args:
            traversal: A traversal of the restored entries.
            saved: The loaded state.
            is_restart: Whether an earlier generation of this run has saved the state, so the program is unchanged.

        Raises:
            StateError: The hyperparameters differ and the user hasn't chosen, or the choice can't be carried out.
        """
        for key, groups in self._saved_groups.items():
            _set_rates(traversal.stateful[key], groups)

        saved_world_size = saved.settings_world_size or saved.world_size
        is_resized = saved_world_size != self.world_size
        owners = _owners(traversal)
        if is_resized or not is_restart:
            self._warn_about_other_settings(traversal, saved)

        # A state dict restores neither an object's class nor the function of a `LambdaLR`.
        code_changes = _changed_code(traversal, saved)
        changes = {key: self._describe(key, saved) for key in self._changed_keys(saved, owners)} | code_changes
        if changes and self._choice == "program":
            self._apply_program(traversal, changes, position=saved.position)
            self.has_applied_program = True
            self._messages.warn(f"the program's hyperparameters apply from now on: {summarize(changes.values())}")
            self.settings |= {key: value for key, value in saved.settings.items() if not tree.belongs_to(key, owners)}
            return

        problem = f"the hyperparameters have changed: {summarize(changes.values(), limit=8)}"
        advice = 'pass hyperparameters="program" to continue with the new values'
        if code_changes.keys() & _optimizers(traversal).keys():
            advice = _NEW_TRAINING_ADVICE
        is_edited = not (is_resized or is_restart)
        if code_changes and is_edited:
            raise StateError(f"{problem}. State can't restore code, so undo the change, or {advice}")
        if changes and self._choice is None:
            if is_edited:
                raise StateError(f'{problem}. Pass hyperparameters="saved" to continue the old training, or {advice}')
            self._messages.warn(f"{problem}. Training continues with the saved values. Alternatively, {advice}")
        new_settings = {key: value for key, value in self.settings.items() if key not in changes}
        self.settings = new_settings | saved.settings
        self.world_size = saved_world_size

    def _changed_keys(self, saved: Structure, owners: Collection[str]) -> list[str]:
        changed_keys = []
        for key in self.settings | saved.settings:
            parent, _, name = key.rpartition(".")
            # A release of torch may add or remove an option. However, the milestones of `MultiStepLR` are keys too.
            is_known_to_both = (key in self.settings and key in saved.settings) or parent.endswith(".milestones")
            is_scheduled = name == "lr" and f"{parent}.initial_lr" in self.settings
            is_relevant = is_known_to_both and not is_scheduled and name not in (*_PROGRESS, *_IMPLEMENTATION)
            has_changed = not is_same(self.settings.get(key), saved.settings.get(key))
            if is_relevant and has_changed and tree.belongs_to(key, owners):
                changed_keys.append(key)
        return changed_keys

    def _describe(self, key: str, saved: Structure) -> str:
        now = short_repr(self.settings[key]) if key in self.settings else "absent"
        before = short_repr(saved.settings[key]) if key in saved.settings else "absent"
        return f"{key} is {now} in the program, but was {before}"

    def _warn_about_other_settings(self, traversal: EntryTraversal, saved: Structure) -> None:
        loaded = settings_of(traversal)
        owners = _owners(traversal)
        overridden = []
        for key, value in self.settings.items():
            is_kept = is_same(value, saved.settings.get(key)) or is_same(value, loaded.get(key))
            if not is_kept and not tree.belongs_to(key, owners):
                overridden.append(self._describe(key, saved))
        if overridden:
            self._messages.warn(
                f"the saved state overrides values that the program has changed: {summarize(overridden, limit=8)}. To"
                " train with the new values from the beginning, save in another directory. In your own loop, you can"
                f" also assign a new value after you have created the State, under `if state.step == {saved.step}:`"
            )

    def _apply_program(self, traversal: EntryTraversal, changed_keys: Collection[str], *, position: Position) -> None:
        """Give each optimizer and its scheduler the program's values, if any of their values has changed."""
        unhandled_keys = set(changed_keys)
        for optimizer_key, optimizer in _optimizers(traversal).items():
            schedulers = {
                key: scheduler
                for key, scheduler in _schedulers(traversal).items()
                if scheduler.optimizer.param_groups is optimizer.param_groups
            }
            keys = {key for key in changed_keys if tree.belongs_to(key, [optimizer_key, *schedulers])}
            unhandled_keys -= keys
            if not keys:
                continue
            if optimizer_key in keys:
                raise _cannot_apply_error(f"{optimizer_key} has another class, which needs another state")

            program_groups = self._program_groups[optimizer_key]
            for index, (group, program_group) in enumerate(zip(optimizer.param_groups, program_groups, strict=True)):
                names = [name for name in program_group if f"{optimizer_key}.param_groups.{index}.{name}" in keys]
                _set_items(group, program_group, names=names)

            if all(isinstance(scheduler, ReduceLROnPlateau) for scheduler in schedulers.values()):
                # The rate depends on past metrics, so only the changed values are replaced.
                for key, scheduler in schedulers.items():
                    program_state = self._program_schedules[key]
                    names = [name for name in program_state if f"{key}.{name}" in keys]
                    _set_items(vars(scheduler), program_state, names=names)
            elif all(map(_is_stateless, schedulers.values())):
                for key, scheduler in schedulers.items():
                    scheduler.load_state_dict(self._program_schedules[key])
                    _advance_stateless(key, scheduler, position)
            else:
                # Start from the program's rates, because `CosineAnnealingLR` computes each rate from the last rate.
                _set_rates(optimizer, program_groups)
                self._replay(schedulers, outer_keys=schedulers.keys() & traversal.required_object_keys)
        if unhandled_keys:
            raise _cannot_apply_error(f"the optimizer of {min(unhandled_keys)} isn't an entry")

    def _replay(self, schedulers: dict[str, Any], *, outer_keys: set[str]) -> None:
        """Return one optimizer's schedulers to the program's state, and advance the outermost to its saved position."""
        key = min(outer_keys or schedulers)
        scheduler = schedulers[key]
        saved_epoch = _last_epoch(scheduler.state_dict())
        program_epoch = _last_epoch(self._program_schedules[key])
        if len(outer_keys) > 1:
            raise _cannot_apply_error(f"State doesn't know in which order {sorted(outer_keys)} have stepped")
        if not isinstance(scheduler, LRScheduler) or saved_epoch is None or program_epoch is None:
            raise _cannot_apply_error(f"{key} doesn't count its steps as the schedulers of torch do")

        for inner_key, inner_scheduler in schedulers.items():
            inner_scheduler.load_state_dict(self._program_schedules[inner_key])
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch warns that the optimizer hasn't stepped.
                for _ in range(program_epoch, saved_epoch):
                    scheduler.step()
        except Exception as error:  # The user's scheduler may raise anything.
            raise _cannot_apply_error(f"{key} can't advance to its step {saved_epoch}: {error!r}") from error


def settings_of(traversal: EntryTraversal) -> dict[str, Any]:
    """Return the possible settings in the entries, by key. From `per_rank`, only the hyperparameters are included.

    The result also describes the dtype and shape of each tensor, except for module parameters and optimizer state.
    """
    owners = _owners(traversal)
    per_rank_values = [(key, value) for key, value in tree.flatten(traversal.per_rank) if tree.belongs_to(key, owners)]
    settings = {}
    for key, value in (*tree.flatten(traversal.entries), *per_rank_values):
        if isinstance(value, Leaf):
            is_learning_rate = ".param_groups." in key and not value.shape and key in traversal.tensors
            if is_learning_rate:
                settings[key] = traversal.tensors[key].item()
            elif key not in traversal.parameter_keys and ".state." not in key:
                settings[key] = f"{value.dtype} {list(value.shape)}"
            continue
        is_top_level_value = key in traversal.entries and not isinstance(traversal.entries[key], SavedContainer)
        # `SequentialLR` and `OneCycleLR` keep their arguments in private attributes.
        is_private = "._" in key and not tree.belongs_to(key, owners)
        is_internal = is_private or key.endswith((".params", ".param_names"))
        is_data = isinstance(value, (list, tuple)) and len(value) > MAX_SETTING_LENGTH
        if is_comparable(value) and not (is_top_level_value or is_internal or is_data):
            settings[key] = value
    return settings


def _optimizers(traversal: EntryTraversal) -> dict[str, Optimizer]:
    return _without_duplicates((key, value) for key, value in traversal.stateful.items() if objects.is_optimizer(value))


def _schedulers(traversal: EntryTraversal) -> dict[str, Any]:
    pairs = [(key, objects.as_scheduler(value)) for key, value in traversal.stateful.items()]
    return _without_duplicates((key, scheduler) for key, scheduler in pairs if scheduler is not None)


def _without_duplicates(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Keep only the first key of an object that occurs several times in the entries."""
    first_pairs: dict[int, tuple[str, Any]] = {}
    for key, value in pairs:
        first_pairs.setdefault(id(value), (key, value))
    return dict(first_pairs.values())


def _owners(traversal: EntryTraversal) -> list[str]:
    """Return the keys below which all settings are hyperparameters."""
    return [*(f"{key}.param_groups" for key in _optimizers(traversal)), *_schedulers(traversal)]


def _changed_code(traversal: EntryTraversal, saved: Structure) -> dict[str, str]:
    """Describe each restored optimizer or scheduler whose class or function has changed, by the object's key."""
    changes = {}
    for key, value in (_optimizers(traversal) | _schedulers(traversal)).items():
        current_class = traversal.properties.get(Property("class", key))
        saved_class = saved.properties.get(Property("class", key), current_class)
        # Older checkpoints name only the wrapper.
        if saved_class not in (current_class, "AcceleratedOptimizer", "AcceleratedScheduler"):
            changes[key] = f"{key} has the class {current_class} in the program, but had {saved_class}"
        elif type(value) is LambdaLR and not _reads_other_counter(value.lr_lambdas[0]):
            try:
                rate = float(value.base_lrs[0] * value.lr_lambdas[0](value.last_epoch))
            except Exception:  # noqa: S112 - the function may use variables that the program assigns later
                continue
            saved_rate = float(value.get_last_lr()[0])
            if not math.isclose(rate, saved_rate, rel_tol=1e-5):
                changes[key] = f"{key} gives the rate {rate:g} at its step {value.last_epoch}, but gave {saved_rate:g}"
    return changes


def _reads_other_counter(function: Any) -> bool:
    """Return whether a `LambdaLR` ignores its step, and reads a variable instead, which may not be restored yet."""
    try:
        function(None)
        return bool(function.__code__.co_names or function.__code__.co_freevars)
    except Exception:  # A function that computes with its step fails for None.
        return False


def _is_stateless(scheduler: Any) -> bool:
    """Return whether a scheduler has timm's interface, in which the program passes the position to each call."""
    return hasattr(scheduler, "step_update") and "t_in_epochs" in scheduler.state_dict()


def _advance_stateless(key: str, scheduler: Any, position: Position) -> None:
    """Set the rates for a position, with the arguments that timm's train.py passes after an epoch or a step."""
    if not scheduler.t_in_epochs:
        scheduler.step_update(position.step)
    elif position.loaders:
        scheduler.step(position.epoch)
    else:
        raise _cannot_apply_error(f"{key} counts epochs, which State knows only with state.loader")


def _last_epoch(state: dict[str, Any]) -> int | None:
    if "last_epoch" in state:
        return int(state["last_epoch"])
    chained_states = state.get("_schedulers")  # `ChainedScheduler` doesn't count its own steps.
    return _last_epoch(chained_states[0]) if chained_states else None


def _copy(value: Any) -> Any:
    """Copy nested lists, dicts and scalar tensors. A deep copy could include the optimizer and its parameters."""
    if type(value) is dict:
        return {name: _copy(item) for name, item in value.items()}
    if type(value) is list:
        return [_copy(item) for item in value]
    is_scalar_tensor = isinstance(value, torch.Tensor) and value.numel() == 1
    return value.detach().clone() if is_scalar_tensor else value


def _copy_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    return [_copy({**group, "params": None}) for group in optimizer.param_groups]


def _set_rates(optimizer: Optimizer, groups: list[dict[str, Any]]) -> None:
    for group, source in zip(optimizer.param_groups, groups, strict=False):
        _set_items(group, source, names=_RATES)


def _set_items(target: dict[str, Any], source: dict[str, Any], *, names: Iterable[str]) -> None:
    for name in names:
        if name not in source:
            target.pop(name, None)
        elif isinstance(target.get(name), torch.Tensor):  # A compiled step or a CUDA graph may read this tensor.
            target[name].fill_(float(source[name]))
        else:
            target[name] = _copy(source[name])


def _cannot_apply_error(reason: str) -> StateError:
    return StateError(
        f'hyperparameters="program" is impossible, because {reason}. To keep the weights, {_NEW_TRAINING_ADVICE}'
    )
