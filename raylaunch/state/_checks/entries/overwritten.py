"""Refuses a set-up that overwrites trained parameters below the State, as by loading pretrained weights there.

A resume runs that code again, after State has restored the parameters, so the training would continue from the initial
weights. A program that has read the saved progress may skip that code, so the check ends at the first such read.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import NamedTuple

import torch

from raylaunch.state._entries import tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.tensors import checksum_all, local_shard
from raylaunch.state._run.messages import Messages


class _WatchedParameter(NamedTuple):
    reference: weakref.ref[torch.Tensor]
    #: A cast, a tie or a move to another device changes the address. All of these keep the restored values.
    address: int
    checksum: int


class OverwriteCheck:
    """Compares values instead of counting writes, because a search for a learning rate puts the weights back."""

    def __init__(self, messages: Messages) -> None:
        self._messages = messages
        self._watched: dict[str, _WatchedParameter] = {}
        self._overwritten_keys: set[str] = set()

    def watch(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        """Record the trained parameters of the entries with these names."""
        shards = {}
        for key, parameter in traversal.trainable.items():
            if parameter.requires_grad and tree.belongs_to(key, names) and key in traversal.tensors:
                # A wrapper may have freed a parameter's memory, so only the memory in the state dict is safe to read.
                address = local_shard(traversal.tensors[key]).data_ptr()
                if _is_at(parameter, address):
                    shards[key] = local_shard(parameter)
        for key, checksum in checksum_all(shards).items():
            reference = weakref.ref(traversal.trainable[key])
            self._watched[key] = _WatchedParameter(reference, address=shards[key].data_ptr(), checksum=checksum)

    def stop_watching(self) -> None:
        """Note the parameters that have changed in place so far. This method uses no collectives."""
        shards = {}
        for key, watched in self._watched.items():
            parameter = watched.reference()
            if parameter is not None and _is_at(parameter, watched.address):
                shards[key] = local_shard(parameter)
        checksums = checksum_all(shards)
        self._overwritten_keys |= {key for key in shards if checksums[key] != self._watched[key].checksum}
        self._watched = {}

    def finish_set_up(self, traversal: EntryTraversal) -> None:
        """Refuse the changes. A parameter that the set-up has frozen afterwards has no training to lose."""
        self.stop_watching()
        trained_keys = [key for key, parameter in traversal.trainable.items() if parameter.requires_grad]
        keys = [key for key in trained_keys if key in self._overwritten_keys]
        if keys:
            self._messages.refuse_mistake(
                "initial_weights",
                f"{keys[0]} has changed between the creation of the State and its loop. A resume"
                " would run that code again, on the restored weights. Move it above the State",
                harmless_if="a resume skips that code, or repeating it changes nothing",
            )


def _is_at(parameter: torch.Tensor, address: int) -> bool:
    shard = local_shard(parameter)
    return type(shard) is torch.Tensor and shard.data_ptr() == address
