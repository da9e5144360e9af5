"""Refuses optimizers, schedulers and other objects that the training uses, but that no entry contains.

Such an object would begin again after each resume. The training loop reports each optimizer that steps. torch has no
hook for schedulers, so this module looks for them among Python's objects when it checks their optimizer. The same
search finds the objects that `unsaved.py` judges.

An optimizer has nothing to save if it has no state, or if that state lives within one step, as in the inner loop of
meta-learning. An optimizer outside the entries is therefore refused only when it carries state into a second step, or
when a saved scheduler changes its learning rate.

A scheduler outside the entries may be left over, as from a search for the learning rate, so it is refused when it
steps. That may take a night, so an optimizer's only scheduler is refused at the first start, unless it has stepped
before the loop.
"""

from __future__ import annotations

import contextlib
import gc
import inspect
import types
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from raylaunch.state._checks.updates import unsaved
from raylaunch.state._checks.updates.gradients import LeftGradient, PendingGradients
from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.walker import NO_PARTS, Parts, once, saved_parts, walk
from raylaunch.state._run.messages import Messages
from raylaunch.state._run.run_link import is_new_run

_HARMLESS_IF = {
    "optimizer": "the program restores it, or it may begin again",
    "scheduler": "it is unused, or is set from state.step",
    "average": "the program restores it, or this training doesn't update it",
    "scaler": "the program restores it, or its scale may begin again",
    "plain_loader": "the program skips ahead by state.step, draws random batches, or doesn't train on these batches",
}
#: The types of the objects that may be omitted, and that `saved_objects_of` therefore reports.
_SAVED_TYPES = (Optimizer, LRScheduler, Tensor, *unsaved.WATCHED_TYPES, *unsaved.DATA_TYPES)
#: The checks of the open States. One loop may use several States, of which only one has the optimizer.
_open_checks: weakref.WeakSet[OmissionCheck] = weakref.WeakSet()


class OmissionCheck:
    """Checks each optimizer once.

    Args:
        entries: The live dicts of the entries.
        messages: Records the refusal.
        is_enabled: Whether to check anything. Otherwise, the object only notes that an optimizer has stepped.
        searches: Whether to search Python's objects, which can take a few tenths of a second.
        after_update: Receives each optimizer that has updated the entries.
    """

    def __init__(
        self,
        entries: list[dict[str, object]],
        *,
        messages: Messages,
        is_enabled: bool,
        searches: bool,
        after_update: Callable[[Optimizer], None],
    ) -> None:
        self._is_enabled = is_enabled
        #: Whether any optimizer has stepped in the current step.
        self.optimizer_has_stepped = False
        #: Whether an optimizer has updated the entries in the current step.
        self.has_updated_entries = False
        #: How often an optimizer has updated the entries in this process.
        self.update_count = 0
        self.entries = entries
        self._messages = messages
        self._searches = searches
        self._after_update = after_update
        #: The `last_epoch` of each scheduler that is in no entry, and that hasn't been seen to step.
        self._idle_schedulers: list[tuple[weakref.ref[LRScheduler], int]] = []
        self._checked_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._first_steps: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        #: One parameter's state of each unsaved optimizer. Resetting an optimizer replaces this dict.
        self._first_states: weakref.WeakKeyDictionary[Optimizer, Any] = weakref.WeakKeyDictionary()
        self._searched_classes: set[type] = set()
        self._saved_ids: set[int] | None = None
        #: The ids at the beginning of the loop. The program's dict of entries keeps a replaced scheduler alive.
        self._first_ids: set[int] = set()
        #: The result of this step's search. A program may have an optimizer for each parameter.
        self._found: list[weakref.ref[Any]] | None = None
        #: The watched objects, each with the values of `unsaved.progress_of` so far.
        self._histories: list[tuple[weakref.ref[Any], list[Any]]] = []
        self._step = 0
        self._left_gradient: LeftGradient | None = None
        # A loop may close during the interpreter's shutdown, when this module's variables are already gone.
        self._leave_open_checks = _open_checks.discard
        _open_checks.add(self)

    def begin(self) -> None:
        if self._is_enabled and self._searches:
            self._first_ids = saved_ids_of(self.entries)

    def watch_gradient(self, pending: PendingGradients) -> None:
        """Watch a gradient that this step has left behind, unless the gradient of an earlier step is still watched."""
        is_watching = self._left_gradient is not None and self._left_gradient.is_watched
        if not is_watching and (parameter := pending.find()) is not None:
            self._left_gradient = LeftGradient(parameter)

    def close(self) -> None:
        self._leave_open_checks(self)
        if self._left_gradient is not None:
            self._left_gradient.close()

    def finish_step(self, *, may_save_position: bool) -> None:
        """Check the step. `may_save_position` says whether the State has a loader, or an entry in `per_rank`."""
        # `_first_ids` is empty unless this rank searches.
        if self._step < unsaved.WATCHED_STEPS and self._first_ids and self._messages.is_first_start:
            self._watch_objects(may_save_position=may_save_position)
        for reference, last_epoch in self._idle_schedulers.copy():
            if getattr(reference(), "last_epoch", last_epoch) != last_epoch:
                self._idle_schedulers.remove((reference, last_epoch))
                self._refuse("scheduler", reference())
        if self._left_gradient is not None and self._left_gradient.may_be_accumulated:
            self._messages.warn_about_mistake(
                "gradients",
                "a step has left gradients behind, because it didn't end with an optimizer's step. Gradients"
                " aren't saved, so a resume would lose them. Accumulate within one iteration of state.steps, or"
                " pass micro_batch_size to state.loader, and step after every loader.batches_per_step batches",
                harmless_if="the gradients are zeroed before their next use, as after a skipped update",
            )
        self._step += 1
        self._found = None
        self.optimizer_has_stepped = False
        self.has_updated_entries = False

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """Record a refusal if the optimizer or one of its schedulers isn't saved."""
        self.optimizer_has_stepped = True
        if not self._is_enabled:
            self.has_updated_entries = True
            return
        if self._left_gradient is not None and self._left_gradient.is_used_by(optimizer) and is_new_run():
            self._messages.refuse_mistake(
                "gradients",
                "an update has used the gradients of an earlier step. State saves between steps, and a resume would"
                " lose these gradients. Accumulate within one iteration of state.steps, or pass micro_batch_size to"
                " state.loader, and step after every loader.batches_per_step batches",
                harmless_if="a resume may lose a part of one update",
            )
        is_due = self._first_steps.setdefault(optimizer, self._step) < self._step
        is_checked = optimizer in self._checked_optimizers
        if self._saved_ids is None or (is_due and not is_checked):  # The loop may have replaced an entry.
            self._saved_ids = saved_ids_of(self.entries)

        is_saved = id(optimizer) in self._saved_ids
        updates_entries = is_optimizer_of_entries(optimizer, self._saved_ids)
        self.has_updated_entries |= updates_entries
        self.update_count += updates_entries
        if updates_entries:
            self._after_update(optimizer)
        if not is_saved and not is_due:
            self._first_states[optimizer] = next(iter(_states_of(optimizer)), None)
        if is_checked or not (is_saved or is_due):
            return

        self._checked_optimizers.add(optimizer)
        first_state = self._first_states.pop(optimizer, None)
        if not is_saved:
            if any(first_state is None or state is first_state for state in _states_of(optimizer)):
                self._refuse("optimizer", optimizer)
            if type(optimizer) in self._searched_classes:  # The program may create a new optimizer in every epoch.
                return
            self._searched_classes.add(type(optimizer))
        if self._searches:
            self._check_schedulers(optimizer, self._saved_ids | self._first_ids)

    def _search(self) -> list[weakref.ref[Any]]:
        """Return the process's schedulers. The first step's search also begins to watch the other objects."""
        if self._found is None:
            # Unlike `isinstance`, this test doesn't wake lazy modules and proxies.
            self._found = [
                weakref.ref(item)
                for item in gc.get_objects()
                if issubclass(type(item), (LRScheduler, unsaved.WATCHED_TYPES))
            ]
            self._histories += [
                (reference, [unsaved.progress_of(reference())])
                for reference in self._found
                if self._step == 0 and isinstance(reference(), unsaved.WATCHED_TYPES)
            ]
        return [reference for reference in self._found if isinstance(reference(), LRScheduler)]

    def _watch_objects(self, *, may_save_position: bool) -> None:
        # A scaler may skip the optimizer's first steps. A loop without any optimizer doesn't pay for the search.
        if self._step == 0 and (self.optimizer_has_stepped or _has_optimizer(self.entries)):
            self._search()
        for reference, history in self._histories:
            history.append(unsaved.progress_of(reference()))
        if self._step + 1 == unsaved.WATCHED_STEPS:
            saved = saved_objects_of([group for check in _open_checks for group in check.entries])
            for reference, history in self._histories:
                if name := unsaved.name_mistake(reference(), history, saved=saved, may_save_position=may_save_position):
                    self._refuse_if_reachable(name, reference)

    def _check_schedulers(self, optimizer: Optimizer, saved_ids: set[int]) -> None:
        own = [reference for reference in self._search() if getattr(reference(), "optimizer", None) is optimizer]
        omitted = [reference for reference in own if id(reference()) not in saved_ids]
        has_saved_scheduler = len(omitted) < len(own)
        if has_saved_scheduler and id(optimizer) not in saved_ids:  # Many schedulers compute a rate from the last one.
            self._refuse("optimizer", optimizer)
        for reference in omitted:
            last_epoch = getattr(reference(), "last_epoch", 0)
            self._idle_schedulers.append((reference, last_epoch))
            if self._messages.is_first_start and not has_saved_scheduler and last_epoch <= 0:
                self._refuse_if_reachable("scheduler", reference)

    def _refuse_if_reachable(self, name: str, reference: weakref.ref[Any]) -> None:
        gc.collect()  # An object that the program has dropped may remain in a reference cycle.
        if reference() is not None:
            self._refuse(name, reference())

    def _refuse(self, name: str, value: object) -> None:
        if any(id(value) in saved_ids_of(check.entries) for check in _open_checks):
            return
        self._messages.refuse_mistake(
            name,
            "the steps read a DataLoader whose position is in no entry, so each resume would begin its epoch again,"
            " repeating some samples and missing others. Take the batches from state.loader(dataset,"
            " global_batch_size).endless(), or pass a StatefulDataLoader in per_rank"
            if name == "plain_loader"
            else f"the {name} of class {type(value).__name__} is in no entry, and would begin again after a resume."
            f' Add it before the loop, as in state["{name}"] = {name}, and choose another path if this one has'
            " checkpoints",
            harmless_if=_HARMLESS_IF[name],
        )


def _has_optimizer(entries: list[dict[str, object]]) -> bool:
    return any(isinstance(item, Optimizer) for item in saved_objects_of(entries).values())


def _states_of(optimizer: Optimizer) -> list[Any]:
    """Return the states of the optimizer's parameters, except those that are empty or contain only None."""
    states = getattr(optimizer, "state", {}).values()
    return [
        state for state in states if not isinstance(state, dict) or any(item is not None for item in state.values())
    ]


def is_optimizer_of_entries(optimizer: Optimizer, saved_ids: set[int]) -> bool:
    """Return whether the entries contain the optimizer or one of its parameters."""
    return id(optimizer) in saved_ids or not saved_ids.isdisjoint(map(id, objects.parameters_of(optimizer)))


def saved_ids_of(entries: list[dict[str, object]]) -> set[int]:
    return set(saved_objects_of(entries))


def saved_objects_of(entries: list[dict[str, object]]) -> dict[int, Any]:
    """Return the objects of the `_SAVED_TYPES` in the entries and in the attributes of wrappers, by their ids."""
    values = [place.value for place in walk(entries, once(saved_parts))]
    stateful = [value for value in values if type(value) not in tree.BUILTIN_CONTAINERS and objects.is_stateful(value)]
    values += [place.value for place in walk(stateful, once(_parts_in_stateful_object))]
    return {id(value): value for value in values if issubclass(type(value), _SAVED_TYPES)}


def _parts_in_stateful_object(value: object) -> Parts:
    """Follow containers and stateful objects, but no plain objects, which may lead to anything."""
    if type(value) in tree.BUILTIN_CONTAINERS:
        return saved_parts(value)
    with contextlib.suppress(ReferenceError):  # An attribute may be the weak proxy of a dead object.
        if objects.is_stateful(value) or tree.is_container(value):
            return _saved_children(value), {}
    return NO_PARTS


def _saved_children(value: Any) -> list[Any]:
    attributes = list(tree.attributes_of(value).values())
    state_dict = getattr(type(value), "state_dict", None)
    if state_dict is nn.Module.state_dict:
        return [*value.parameters(), *(module for module in value.modules() if isinstance(module, AveragedModel))]
    if state_dict is Optimizer.state_dict:  # SAM's inner optimizer isn't saved, unless both share their state.
        return [inner for inner in attributes if isinstance(inner, Optimizer) and inner.state is value.state]
    if isinstance(value, LRScheduler):
        return [inner for inner in attributes if not isinstance(inner, Optimizer)]
    if isinstance(state_dict, types.FunctionType):  # The method may name a script's global optimizer.
        with contextlib.suppress(ValueError):  # A variable of the closure has no value yet.
            variables = inspect.getclosurevars(state_dict)
            named = (*variables.nonlocals.values(), *variables.globals.values())
            attributes += [item for item in named if issubclass(type(item), _SAVED_TYPES)]
    return [*attributes, *(item for _, item in tree.without_scalars(tree.items_of(value)))]
