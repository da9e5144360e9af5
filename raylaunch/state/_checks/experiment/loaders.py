"""Compares the global batch and the data of each `State.loader` with the saved training, and records them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raylaunch._deadlines import Deadline
from raylaunch._internal.failures.errors import StateError
from raylaunch.state._checks.entries.classes import ClassCheck
from raylaunch.state._checks.experiment import data
from raylaunch.state._checks.experiment.digest import dataset_digest, find_subsets, subset_indices
from raylaunch.state._checks.experiment.table import Table, describe_difference, refuses
from raylaunch.state._entries.places import find_places
from raylaunch.state._entries.walker import nested_attributes
from raylaunch.state._format import LoaderPosition, Structure
from raylaunch.state._run.messages import FRESH_START_ADVICE, Messages
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.run_link import is_new_run

#: The number of rank 0's indices that the other ranks look for in their subsets.
_COMPARED_INDICES = 1000


class LoaderComparison:
    """Checks the loaders of one State, whose loaded state is `saved`. All ranks must call each method."""

    def __init__(
        self,
        saved: Structure | None,
        *,
        entries: list[dict[str, Any]],
        classes: ClassCheck,
        policy: str,
        has_path: bool,
        peers: PeerGroup,
        messages: Messages,
    ) -> None:
        self._saved_world_size = peers.size if saved is None else saved.world_size
        self._is_finished = saved is not None and saved.position.completed_total is not None
        #: Whether this run or a later one may compare its data with that of an earlier run.
        self._spans_runs = has_path or saved is not None
        self._entries = entries
        self._classes = classes
        self._policy = policy
        self._peers = peers
        self._messages = messages
        #: The time that the loaders may still spend on their samples.
        self._seconds = data.SAMPLE_SECONDS

    def choose_batch_size(self, size: int, *, saved: LoaderPosition | None) -> int:
        """Return the `global_batch_size` with which training continues, or refuse the program's `size`."""
        if saved is None or saved.order.sampler == "batch_sampler":
            return size
        saved_size = saved.order.global_batch_size
        follows_world_size = size * self._saved_world_size == saved_size * self._peers.size
        if size == saved_size or follows_world_size:
            return size

        if refuses("batch", policy=self._policy, ignored=self._messages.ignored):
            raise StateError(
                f"{describe_difference('global_batch_size', saved=saved_size, program=size)}. {FRESH_START_ADVICE}. To"
                ' continue the saved training, pass hyperparameter_policy="saved" for the old size, or "program" for'
                " the new size"
            )
        return saved_size if self._policy == "saved" and "data" not in self._messages.ignored else size

    def compare_data(
        self, position: LoaderPosition, dataset: Any, *, arguments: Table, is_divided: bool
    ) -> LoaderPosition:
        """Refuse other data than the previous run began with, and return a position that records the present data.

        `arguments` has the loader's rows. `is_divided` says that the loader divides the samples among several ranks.
        """
        if position.initial_data is not None and not is_new_run():
            return position
        subsets = find_subsets(dataset)
        splits, *other_splits = self._peers.gather([*map(dataset_digest, [dataset, *subsets])])
        is_sharded = any(rank_splits != splits for rank_splits in other_splits)
        # With another hash seed, a set of strings has another order. A second rank's samples are enough to show that.
        may_differ = len(set(self._peers.gather(hash("raylaunch")))) > 1 and self._messages.is_first_start
        compares_ranks = may_differ and is_divided and not is_sharded
        needs_samples = compares_ranks or (self._spans_runs and not is_sharded)
        describes = self._peers.rank < (2 if compares_ranks else 1)
        own_table = self._describe(dataset, needs_samples=needs_samples) | arguments if describes else {}
        table, *other_tables = self._peers.gather(own_table)
        if is_sharded and is_new_run():
            self._require_disjoint_subsets(subsets, rank_0_splits=splits[1:], is_divided=is_divided)
        if compares_ranks:
            self._require_same_order(table, of_rank_1=other_tables[0])

        # Rank 0's shard depends on the world size, so it says nothing about the whole data.
        saved_length, saved_split = position.initial_data or (None, None)
        has_grown_in_loop = len(dataset) == position.last_length != saved_length
        if saved_split is not None and not (is_sharded or has_grown_in_loop):
            saved = {data.LENGTH: saved_length, data.SPLIT: saved_split, **(position.initial_parts or {})}
            difference = data.find_other_data(table, saved=saved, is_finished=self._is_finished)
            if difference is not None:
                self.refuse_change(f"the saved training run had other data: {difference}. {data.SAME_DATA_ADVICE}")
        return replace(position, initial_data=(len(dataset), None if is_sharded else splits[0]), initial_parts=table)

    def refuse_change(self, problem: str) -> None:
        """Raise `StateError` if this is a new run that doesn't accept other data."""
        if refuses("data", ignored=self._messages.ignored):
            harmless_if = "the saved training should be kept despite this change"
            self._messages.refuse_at_once("data", f"{problem}. {FRESH_START_ADVICE}", harmless_if=harmless_if)

    def _describe(self, dataset: Any, *, needs_samples: bool) -> Table:
        """Return the rows of a data set, except those that a resume changes, because an entry is part of it."""
        restored_ids = {id(place.value) for group in self._entries for place in find_places(group).values()}
        if id(dataset) in restored_ids or id(getattr(dataset, "indices", dataset)) in restored_ids:
            return {data.LENGTH: len(dataset)}
        has_entry = any(id(place.value) in restored_ids for place in nested_attributes(dataset))
        deadline = Deadline(self._seconds)
        table = data.describe_data(
            dataset,
            seconds=self._seconds if needs_samples and not has_entry else 0,
            may_be_restored=self._classes.has_shown_progress,
            ignored=self._messages.ignored,
        )
        self._seconds = deadline.remaining
        return table

    def _require_same_order(self, table: Table, *, of_rank_1: Table) -> None:
        if data.find_other_data(of_rank_1, saved=table, is_finished=False) is not None:
            self._messages.refuse_at_once(
                "data",
                "rank 0 and rank 1 have other samples at the same indices, so an epoch would repeat some samples and"
                " miss others. Give all ranks the whole data set in one order: sort any set or list of files, as in"
                " sorted(set(ids)), and seed any shuffle or random data",
                harmless_if="each rank has its own data on purpose",
            )

    def _require_disjoint_subsets(self, subsets: list[Any], *, rank_0_splits: list[str], is_divided: bool) -> None:
        """Refuse subsets that differ between the ranks, unless they are shards, which have no sample in common."""
        indices = [subset_indices(subset) for subset in subsets]
        rank_0_indices = self._peers.gather([own[:_COMPARED_INDICES] for own in indices])[0]
        overlaps = any(
            dataset_digest(subset) != split and not set(of_rank_0).isdisjoint(own)
            for subset, split, own, of_rank_0 in zip(subsets, rank_0_splits, indices, rank_0_indices, strict=False)
        )
        if any(self._peers.gather(overlaps and is_divided)):
            self._messages.refuse_at_once(
                "data",
                "the ranks have different Subsets, so one rank would train on the held-out samples of another. Call"
                " torch.manual_seed(0) inside the rank's function or script, before the split",
                harmless_if="each rank has its own data on purpose",
            )
