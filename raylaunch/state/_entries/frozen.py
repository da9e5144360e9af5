"""Verifies the frozen parameters that `skip_frozen` omits.

The program loads these parameters itself, so State saves only their checksums. The checksums are verified at each
checkpoint and at each resume.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries.capture import EntryTraversal
from raylaunch.state._entries.tensors import TensorDescriber, element_sum, is_sharded, local_shard
from raylaunch.state._format import Structure
from raylaunch.state._run.peers import PeerGroup


class SkippedParameters:
    """The parameters that one State omits. Computing checksums is a collective, so all ranks must make the same calls.

    Attributes:
        checksums: The checksum of each omitted parameter, by key.
    """

    def __init__(self, *, describer: TensorDescriber, peers: PeerGroup) -> None:
        self.checksums: dict[str, int] = {}
        self._describer = describer
        self._peers = peers

    def select(self, initial: EntryTraversal, *, names: Collection[str]) -> None:
        """Omit the frozen parameters of the entries or submodules with the given names."""
        prefixes = tuple(f"{name}." for name in names)
        skipped = {key: tensor for key, tensor in initial.frozen.items() if key.startswith(prefixes)}
        self.checksums = self._compute_checksums(skipped)

    def exclude_unfrozen(self, traversal: EntryTraversal) -> None:
        """Never omit an unfrozen parameter again, because the parameter may then differ from its initial value."""
        self.checksums = {key: checksum for key, checksum in self.checksums.items() if key in traversal.frozen}

    def exclude_overwritten(self, structure: Structure, initial: EntryTraversal) -> None:
        """Continue to save the parameters that loading has changed, because the set-up doesn't reproduce them.

        The saved state contains such parameters if, for example, the user has added `skip_frozen` only afterwards.
        """
        loaded_parameters = {key: initial.tensors[key] for key in self.checksums if key not in structure.frozen}
        for key, checksum in self._compute_checksums(loaded_parameters).items():
            if checksum != self.checksums[key]:
                del self.checksums[key]

    def require_unchanged(self, skipped: Mapping[str, torch.Tensor]) -> None:
        """Raise `StateError` if the training has changed an omitted parameter."""
        changed_checksums = self._compute_checksums(skipped).items() - self.checksums.items()
        if changed_checksums:
            key, _ = min(changed_checksums)
            raise StateError(
                f"{key} has changed although it is frozen, so State must save it. Remove its entry from skip_frozen,"
                " or pass skip_frozen=[]"
            )

    def require_saved_values(self, structure: Structure, initial: EntryTraversal) -> None:
        """Raise `StateError` unless the parameters that the saved state omits have the same values in this process."""
        missing_keys = structure.frozen.keys() - initial.tensors.keys()
        if missing_keys:
            raise StateError(f"it was saved from another model: the program's model lacks {min(missing_keys)}")

        unchecked_tensors = {key: initial.tensors[key] for key in structure.frozen if key not in self.checksums}
        checksums = self.checksums | self._compute_checksums(unchecked_tensors)
        mismatches = structure.frozen.items() - checksums.items()
        if mismatches:
            key, _ = min(mismatches)
            raise StateError(
                f"the frozen parameter {key} was left out by skip_frozen, and has other values now. Load the original"
                " weights before you create the State"
            )

    def _compute_checksums(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """Return each full tensor's checksum, which doesn't depend on the sharding."""
        checksums = {key: element_sum(local_shard(tensor)) for key, tensor in tensors.items()}
        sharded = {key: tensor for key, tensor in tensors.items() if is_sharded(tensor)}
        if not self._peers.is_true_on_any_rank(bool(sharded)):
            return checksums

        local_shards = {
            (key, self._describer.offsets(tensor)): checksums[key]
            for key, tensor in sharded.items()
            if local_shard(tensor).numel()
        }
        # Replicas of a shard have the same offsets, so they count once.
        all_shards = {}
        for rank_shards in self._peers.gather(local_shards):
            all_shards.update(rank_shards)
        checksums.update(dict.fromkeys(sharded, 0))
        for (key, _), value in all_shards.items():
            if key in sharded:  # The other keys belong to other stages of a pipeline.
                checksums[key] += value
        return checksums
