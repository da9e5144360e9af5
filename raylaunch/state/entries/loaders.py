"""Seeds and checks the loaders that are entries, such as torchdata's `StatefulDataLoader`.

Unlike `State.loader`, such a loader saves its own position. That position is incomplete in three cases. A random
sampler without a state is refused, the shuffle buffer of a Hugging Face stream gets a warning, and the position that
such a stream omits just after a resume is filled in.
"""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader

from raylaunch.errors import StateError
from raylaunch.state import tree
from raylaunch.state.data.seeding import seeded_generators
from raylaunch.state.entries import objects
from raylaunch.state.entries.capture import EntryTraversal
from raylaunch.state.entries.generators import derive_seed
from raylaunch.state.messages import Messages

#: The number of indices that are drawn to find out whether a sampler is random (chosen).
PROBED_INDICES = 16


class StatefulLoaders:
    """The loaders in the entries of one State.

    Attributes:
        states: See `Restoration.loader_states`.
    """

    def __init__(self, *, rank: int, messages: Messages) -> None:
        self.states: dict[str, Any] = {}
        #: The state of each loader's Hugging Face stream before its first read, by the loader's key.
        self._unread_streams: dict[str, Any] = {}
        self._rank = rank
        self._messages = messages
        self._seed = torch.initial_seed()
        self._generator: torch.Generator | None = None

    def register(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        """Prepare the loaders in the new entries with the given names. Raise `StateError` for a random sampler."""
        for key, value in traversal.stateful.items():
            if not tree.belongs_to(key, names):
                continue
            is_data_loader = isinstance(value, DataLoader)
            dataset = value.dataset if is_data_loader else value
            if _is_hugging_face_stream(dataset) and _has_shuffle_buffer(dataset):
                self._messages.warn_once_per_run(
                    f"{key} has a shuffle buffer, which Hugging Face doesn't save, so each resume skips the samples in"
                    " that buffer. Shuffle in a batched map, as the guide to State shows under 'Shuffle a stream'",
                    topic="shuffle buffer",
                )
            if not is_data_loader:
                continue
            if _has_unsaved_random_order(value):
                raise StateError(
                    f"{key} has a random sampler without a state_dict, so a resume would repeat and skip samples."
                    " Pass the data set and the sampler to state.loader instead"
                )
            if _is_hugging_face_stream(dataset):
                self._unread_streams[key] = dataset.state_dict()
            # A DataLoader draws a seed whenever it creates an iterator, and a resume creates one extra iterator. Give
            # the loaders their own generator, so that the extra draw doesn't shift the training's random numbers.
            if value.generator is None:
                self._generator = self._generator or torch.Generator(torch.get_default_device())
                value.generator = self._generator
        self.seed(step=0)

    def state_dict(self, key: str, loader: Any, *, has_stepped: bool) -> Any:
        """Return the state to save for a loader."""
        loaded_state = self.states.get(key)
        # The `state_dict` of a StatefulDataLoader (torchdata 0.11) starts its iterator. Before the first step, that
        # would lock in the order of the samples before the program has called `set_epoch`.
        if not has_stepped:
            return loaded_state
        state = loader.state_dict()
        if loaded_state is None or key not in self._unread_streams:
            return state

        # Until its first read, a stream of datasets 5.2 reports its beginning instead of the position that it has
        # loaded. The workers deliver in turns, so some of them haven't been read in the first steps after a resume.
        state = copy.deepcopy(state)
        batch_count, readers = _readers(state)
        loaded_batch_count, loaded_readers = _readers(loaded_state)
        is_later_epoch = batch_count < loaded_batch_count
        for name in readers.keys() & loaded_readers.keys():
            is_unread = readers[name].get("dataset_state") == self._unread_streams[key]
            if is_unread and not is_later_epoch:
                readers[name].update(loaded_readers[name])
        return state

    def seed(self, step: int) -> None:
        """Make the seed that a loader draws for a new epoch depend only on the step."""
        if self._generator is not None:
            self._generator.manual_seed(derive_seed(self._seed, step, self._rank))


def _readers(state: dict[str, Any]) -> tuple[int, dict[str, Any]]:
    """Return the epoch's number of batches, and the state of each reading process, in the layout of torchdata 0.11."""
    if "_snapshot" not in state:
        return state.get("_num_yielded", 0), {"rank": state}
    snapshot = state["_snapshot"]
    return snapshot.get("_snapshot_step", 0), snapshot.get("_worker_snapshots", {})


def _has_unsaved_random_order(loader: DataLoader[Any]) -> bool:
    """Return whether a sampler has no state and depends on generators. torchdata 0.11 would draw its order anew."""
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if isinstance(sampler, BatchSampler) and getattr(sampler, "sampler", None) is loader.sampler:
        sampler = loader.sampler  # The loader has built this batch sampler itself.
    if objects.is_stateful(sampler) or isinstance(sampler, Iterator):  # The probe would consume an iterator.
        return False

    orders = set()
    for seed in (0, 1):
        with seeded_generators(sampler, seed):
            indices = iter(copy.copy(sampler))  # The sampler may count its iterations.
            if objects.is_stateful(indices):
                return False
            orders.add(repr(list(itertools.islice(indices, PROBED_INDICES))))
    return len(orders) > 1


def _is_hugging_face_stream(value: Any) -> bool:
    # A program may have its own package with this name.
    stream_class = getattr(sys.modules.get("datasets.iterable_dataset"), "IterableDataset", None)
    return stream_class is not None and isinstance(value, stream_class) and objects.is_stateful(value)


def _has_shuffle_buffer(stream: Any) -> bool:
    """Return whether a Hugging Face stream or any of its sources shuffles, by the class names of datasets 5.2."""
    if type(stream).__name__ == "BufferShuffledExamplesIterable" and getattr(stream, "buffer_size", 0) > 1:
        return True
    values = []
    for attribute in vars(stream).values():
        values += attribute if isinstance(attribute, list) else [attribute]
    sources = [value for value in values if type(value).__name__.endswith("ExamplesIterable")]
    return any(map(_has_shuffle_buffer, sources))
