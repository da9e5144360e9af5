"""Seeds and checks the loaders that are entries, such as torchdata's `StatefulDataLoader`.

Unlike `State.loader`, such a loader saves its own position. That position is incomplete in three cases. A random
sampler without a state is refused, the shuffle buffer of a Hugging Face stream is refused too, and `streams.py`
corrects the position that such a stream reports and loads.

The loaders of litdata and Mosaic have one position for all ranks, so they are ordinary entries.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries import objects, tree
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.generators import derive_seed
from raylaunch.state._entries.walker import nested_attributes
from raylaunch.state._run.messages import Messages

#: A subclass that overrides `__iter__` may have a repeatable order.
_RANDOM_ITERATIONS = (RandomSampler.__iter__, SubsetRandomSampler.__iter__, WeightedRandomSampler.__iter__)
_STREAM_MODULE = "datasets.iterable_dataset"


class StatefulLoaders:
    """The loaders in the entries of one State.

    Attributes:
        states: See `Restoration.loader_states`.
    """

    def __init__(self, *, rank: int, messages: Messages) -> None:
        self.states: dict[str, Any] = {}
        self._rank = rank
        self._messages = messages
        self._generator: torch.Generator | None = None

    def register(self, traversal: EntryTraversal, names: Collection[str]) -> None:
        """Prepare the loaders in the new entries with the given names. Raise `StateError` for a random sampler."""
        for key, value in traversal.stateful.items():
            if not (objects.is_loader(value) and tree.belongs_to(key, names)):
                continue
            streams = [place.value for place in nested_attributes(value) if _is_hugging_face_stream(place.value)]
            for stream in streams:
                from raylaunch.state._entries.streams import make_resumable  # This module needs datasets.

                make_resumable(stream)
            if any(map(_has_shuffle_buffer, streams)):
                self._messages.refuse_at_first_start(
                    "shuffle_buffer",
                    f"{key} has a shuffle buffer, which Hugging Face doesn't save, so each resume skips the samples in"
                    " that buffer. Shuffle in a batched map, as the guide 'Recipes for State' shows under"
                    " 'Shuffle a stream'",
                    harmless_if="the training can do without these samples",
                )
            if not isinstance(value, DataLoader):
                continue
            if _has_unsaved_random_order(value):
                raise StateError(
                    f"{key} has a random sampler without a state_dict, so a resume would repeat and skip samples."
                    " Pass the data set and the sampler to state.loader instead"
                )
            # A DataLoader draws a seed whenever it creates an iterator, and a resume creates one extra iterator. Give
            # the loaders their own generator, so that the extra draw doesn't shift the training's random numbers.
            if value.generator is None:
                self._generator = self._generator or torch.Generator(torch.get_default_device())
                value.generator = self._generator
        self.seed(step=0)

    def state_dict(self, key: str, loader: Any, *, has_stepped: bool) -> Any:
        """Return the state to save for a loader."""
        # The `state_dict` of a StatefulDataLoader (torchdata 0.11) starts its iterator. Before the first step, that
        # would lock in the order of the samples before the program has called `set_epoch`.
        return loader.state_dict() if has_stepped else self.states.get(key)

    def seed(self, step: int) -> None:
        """Make the seed that a loader draws for a new epoch depend only on the step and on torch's saved seed."""
        if self._generator is not None:
            self._generator.manual_seed(derive_seed(torch.initial_seed(), step, self._rank))


def move_global_loaders(
    entries: tree.Entries, per_rank: tree.Entries, messages: Messages
) -> tuple[tree.Entries, tree.Entries]:
    """Return `entries` and `per_rank` with the loaders of litdata and Mosaic in `entries`, which survive a resize."""
    loaders = {name: value for name, value in per_rank.items() if objects.is_global_loader(value)}
    if loaders:
        messages.warn_once_per_run(
            f"the loaders {sorted(loaders)} in per_rank have one position for all ranks, which is valid at any world"
            " size, so State treats them as ordinary entries. Move them from per_rank to the entries",
            topic="global loader",
        )
    return {**entries, **loaders}, {name: value for name, value in per_rank.items() if name not in loaders}


def load_state(loader: Any, state: Any) -> None:
    """Load a loader's state. In an epoch with a resize, make litdata use only the position of all ranks together.

    If litdata 0.2.78 resumes at the same size after a resize, it mixes up that position with the number of samples that
    the rank has read since the resize, and repeats samples. With workers, it also forgets that there was a resize.
    """
    is_litdata = objects.is_instance(loader, "litdata", "StreamingDataLoader") and objects.is_global_loader(loader)
    position = state.get("dataset", {}) if is_litdata else {}
    has_known_layout = position.get("state_version") == 2 and "world_size" in position
    if has_known_layout and hasattr(loader.dataset, "distributed_env"):
        is_resized_now = position["world_size"] != loader.dataset.distributed_env.world_size
        if is_resized_now or position.get("resume_mode") == "elastic":
            position.update(resume_mode="elastic", num_samples_yielded=0)
    loader.load_state_dict(state)
    if "current_epoch" in position:
        # litdata gives the epoch only to the workers' copies, so its next state would name the first epoch.
        loader.dataset.current_epoch = position["current_epoch"]


def _has_unsaved_random_order(loader: DataLoader[Any]) -> bool:
    """Return whether a loader has one of torch's random samplers, whose order torchdata 0.11 would draw anew."""
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if isinstance(sampler, BatchSampler) and not objects.is_stateful(sampler):
        hides_inner_state = type(sampler).__iter__ is BatchSampler.__iter__  # torchdata's subclass saves that state.
        sampler = getattr(sampler, "sampler", None)
        if hides_inner_state and objects.is_instance(sampler, "torchdata.stateful_dataloader.sampler", "RandomSampler"):
            return True
    return getattr(type(sampler), "__iter__", None) in _RANDOM_ITERATIONS and not objects.is_stateful(sampler)


def _is_hugging_face_stream(value: object) -> bool:
    return objects.is_instance(value, _STREAM_MODULE, "IterableDataset") and objects.is_stateful(value)


def _has_shuffle_buffer(stream: object) -> bool:
    """Return whether a Hugging Face stream or any of its sources shuffles, by the classes of datasets 4.0 to 5.3."""
    if type(stream).__name__ == "BufferShuffledExamplesIterable" and getattr(stream, "buffer_size", 0) > 1:
        return True
    values = []
    for attribute in vars(stream).values():
        values += attribute if isinstance(attribute, list) else [attribute]
    sources = [value for value in values if objects.is_instance(value, _STREAM_MODULE, "_BaseExamplesIterable")]
    return any(map(_has_shuffle_buffer, sources))
