"""Refuses entries that can't be resized: a divided optimizer, training in `per_rank`, and a prepared scheduler."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from raylaunch._client import Client, StateAction, can_resize
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._format import Property, Structure
from raylaunch.state._run.messages import Messages, Refusal
from raylaunch.state._run.peers import PeerGroup

_FRAMEWORK_LOSS = (
    ". The framework's own checkpoints have only the part of rank 0, so a training that has begun at such a checkpoint"
    " has lost the other parts"
)
_RESIZE_ADVICE = ". To allow other sizes, follow the guide 'Resize a divided optimizer'"


class ResizeCheck:
    """The checks of one State. `is_driven` says that an integration drives that State."""

    def __init__(self, *, peers: PeerGroup, messages: Messages, is_driven: bool) -> None:
        self._peers = peers
        self._messages = messages
        #: The user of an integration can't replace the optimizer's entry, as that guide does.
        self._resize_advice = "" if is_driven else _RESIZE_ADVICE
        self._framework_loss = _FRAMEWORK_LOSS if is_driven else ""
        self._announced_keys: set[str] = set()

    def announce_divided_optimizers(self, keys: set[str]) -> None:
        """Refuse an elastic run with a newly found divided optimizer at its first start. Later, fix the run's size."""
        for key in sorted(keys - self._announced_keys):
            self._announced_keys.add(key)
            is_refused = self._messages.is_first_start and "resize" not in self._messages.ignored
            if can_resize() and not is_refused:
                Client().announce(StateAction.NEEDS_FIXED_SIZE)
            elif can_resize():
                self._messages.refuse_mistake(
                    "resize",
                    f"the state of {key} is divided among the ranks, so it can't be resized. Give the run a fixed size"
                    f"{self._resize_advice}",
                    harmless_if="the run should keep its present size",
                )
            self._messages.warn_once_per_run(
                f"the state of {key} differs between the ranks, as with distributed Muon, so each rank saves its own"
                f" part. The training can resume only with {self._peers.size} ranks. This run keeps that size, and"
                f" a later run needs it as its fixed size{self._resize_advice}{self._framework_loss}",
                topic=f"divided {key}",
            )

    def reject_training_in_per_rank(self, traversal: EntryTraversal) -> None:
        """Raise `StateError` if resetting `per_rank` would discard training. All ranks must call this method."""
        keys = _trained_keys(traversal.properties, traversal.per_rank)
        keys += [
            key
            for key, value in traversal.stateful.items()
            if isinstance(value, torch.optim.Optimizer) and tree.belongs_to(key, traversal.per_rank)
        ]
        keys = self._peers.gather_texts(min(keys, default=None))
        if keys:
            raise StateError(
                f"{keys[0]} in per_rank is a trained parameter or an optimizer, and a resize would reset it. Give the"
                " run a fixed size, or shard the parameters as DTensors, for example with fully_shard, and move them"
                " and their optimizer out of per_rank. For a ZeroRedundancyOptimizer, follow the guide 'Resize a"
                " divided optimizer'"
            )

    def adapt(self, structure: Structure) -> None:
        """Remove `per_rank` from a structure of another world size, or raise `StateError` if it can't be loaded."""
        if structure.divided_optimizers:
            raise StateError(
                f"the state of {min(structure.divided_optimizers)} is divided among {structure.world_size} ranks, and"
                f" there are {self._peers.size} now, so a part of that state would be lost. Continue with a fixed size"
                f" of {structure.world_size} ranks. To keep only the weights, read them with State.load"
                f"{self._resize_advice}"
            )

        if structure.per_rank:
            problem = (
                f"the state was saved by {structure.world_size} ranks, and there are {self._peers.size} now, so the"
                f" entries {sorted(structure.per_rank)} of per_rank can't be restored"
            )
            # The program may have unfrozen or added a parameter since `reject_training_in_per_rank` was called.
            has_trained_parameters = bool(_trained_keys(structure.properties, structure.per_rank))
            if has_trained_parameters or not can_resize():  # Only an elastic run resets these entries.
                raise StateError(f"{problem}. Continue with {structure.world_size} ranks")
            self._messages.warn(f"{problem}. They keep their initial values, and all other entries are loaded")
            structure.per_rank = {}


def find_prepared_schedulers(stateful: Mapping[str, Any]) -> Iterator[Refusal]:
    """Refuse an elastic run with a scheduler that Accelerate steps once for each rank (Accelerate 1.15)."""
    accelerate = sys.modules.get("accelerate.scheduler")
    if accelerate is None or not can_resize():
        return
    for key, value in stateful.items():
        if type(value) is accelerate.AcceleratedScheduler and value.step_with_optimizer and not value.split_batches:
            yield Refusal(
                "resize",
                f"the scheduler {key} has passed through accelerator.prepare, so it advances once for each rank, and a"
                " resize would change the schedule. Leave it out of prepare, and don't multiply its lengths by"
                " num_processes. Or give the run a fixed size",
                harmless_if="the rate is constant",
                record=Messages.refuse_at_first_start,
            )


def _trained_keys(properties: Mapping[Property, str], names: Collection[str]) -> list[str]:
    """Return the keys of the tensors that require gradients, within the entries with the given names."""
    return [
        property_id.key
        for property_id, value in properties.items()
        if property_id.name == "requires_grad" and value == "True" and tree.belongs_to(property_id.key, names)
    ]
