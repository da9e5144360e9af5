"""Records the stages of a pipeline, and checks the tensors that only some of the ranks have.

A *stage* is the set of ranks that pass the same `pipeline_stage`. Most programs have a single stage. With several
stages, no tensor is replicated on all ranks, so each rank saves all of its tensors. The tensors of modules keep their
keys, as they do in `torch.distributed.checkpoint`. All other keys get the stage as a prefix, because the optimizer of
each stage numbers its parameters from 0.
"""

from __future__ import annotations

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries.tensors import Chunk, digest
from raylaunch.state._format import Structure
from raylaunch.state._run.peers import PeerGroup


class Stages:
    """The stages of the ranks. All ranks must call the constructor together.

    Args:
        stage: The argument `pipeline_stage` of this rank's State.
        peers: The process group of the training thread.

    Attributes:
        first_ranks: The first rank of each stage, by the stage's number. It is empty without a pipeline.
        first_rank: The first rank of this rank's stage, or None without a pipeline.
    """

    def __init__(self, stage: int | None, peers: PeerGroup) -> None:
        self._peers = peers
        self._stage = str(stage)
        self._stages_by_rank = peers.gather(self._stage)
        first_ranks = {stage: self._stages_by_rank.index(stage) for stage in set(self._stages_by_rank)}
        self.first_ranks = first_ranks if len(first_ranks) > 1 else {}
        self.first_rank = self.first_ranks.get(self._stage)

    def saved_rank(self, structure: Structure) -> int:
        """Return a rank that had this rank's stage when a pipeline was saved."""
        if self._stage not in structure.stages:
            raise StateError(
                f"it was saved by a pipeline of {len(structure.stages)} stages, none of which was the stage of"
                f" rank {self._peers.rank}. Use the same stages and the same values of pipeline_stage as before"
            )
        return structure.stages[self._stage]

    def check_loader_group(self, group: object) -> None:
        """Raise `StateError` if the loader would, by default, give each stage of a pipeline different samples."""
        if self.first_ranks and group is None:
            raise StateError(
                "in a pipeline, state.loader needs the data-parallel group."
                " Otherwise, the labels of the last stage wouldn't belong to the inputs of the first stage. Pass"
                " group=mesh['dp'].get_group(), even if that group has a single rank. If each rank should receive"
                " different samples, pass group=dist.group.WORLD"
            )

    def find_mismatch(self, chunks: list[Chunk], *, replicas_may_differ: bool) -> str | None:
        """Return the key of a rank-local tensor whose copies are missing or differ. All ranks must call this method.

        A checkpoint has only one copy of the chunks with the same key and offsets. Such copies exist in a pipeline with
        data parallelism. They also exist if FSDP2 is combined with tensor parallelism, where a parameter that the
        tensor-parallel plan doesn't cover is sharded separately on each data-parallel mesh. With
        `replicas_may_differ`, only the copies of different stages must have equal values.

        Raises:
            StateError: A DTensor is distributed over several stages.
        """
        if self.first_ranks:
            self._reject_meshes_across_stages(chunks)
        else:
            size = self._peers.size
            chunks = [chunk for chunk in chunks if chunk.leaf.sharding and len(chunk.leaf.sharding.mesh.ranks) < size]
        sharded_keys = {chunk.leaf.key for chunk in chunks if chunk.leaf.sharding}
        digests = {(chunk.leaf.key, chunk.offsets): digest(chunk.tensor) for chunk in chunks if chunk.tensor.numel()}

        keys_by_stage: dict[str, set[str]] = {}
        first_copies: dict[tuple[str, tuple[int, ...]], tuple[str, int]] = {}
        mismatches = set()
        reports = self._peers.gather((sharded_keys, digests))
        for stage, (rank_keys, rank_digests) in zip(self._stages_by_rank, reports, strict=True):
            mismatches |= rank_keys ^ keys_by_stage.setdefault(stage, rank_keys)
            for (key, offsets), checksum in rank_digests.items():
                first_stage, first_checksum = first_copies.setdefault((key, offsets), (stage, checksum))
                may_differ = replicas_may_differ and stage == first_stage
                if checksum != first_checksum and not may_differ:
                    mismatches.add(key)
        return min(mismatches, default=None)

    def _reject_meshes_across_stages(self, chunks: list[Chunk]) -> None:
        ranks = {rank for rank, stage in enumerate(self._stages_by_rank) if stage == self._stage}
        for chunk in chunks:
            if chunk.leaf.sharding and not ranks.issuperset(chunk.leaf.sharding.mesh.ranks):
                raise StateError(
                    f"{chunk.leaf.key} is distributed over the ranks of several stages. Give these"
                    " ranks the same pipeline_stage"
                )
