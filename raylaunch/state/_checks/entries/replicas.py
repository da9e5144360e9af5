"""Finds the replicated tensors that differ between the ranks, of which State would save only one copy."""

from __future__ import annotations

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries.tensors import Chunk, checksum_all, digest_all, text_digest
from raylaunch.state._run.peers import PeerGroup

PER_RANK_ADVICE = (
    ". In a pipeline, pass pipeline_stage to State, and give the layers of different stages different names. If the"
    " difference is otherwise intended, move the entry to per_rank"
)
ROUNDING_ADVICE = (
    ". If the copies differ only by rounding, as when the ranks autotune different kernels, pass check_replicas=False"
    " to State, or to the integration's train or Snapshots. A resume then uses any one of the copies"
)


def find_mismatch(chunks: list[Chunk], peers: PeerGroup) -> tuple[str, str] | None:
    """Return the key of a tensor that differs, and a description of two ranks. All ranks must call this function."""
    tensors = {chunk.leaf.key: chunk.tensor for chunk in chunks}
    # With hundreds of ranks, gathering all digests would block training, so compare a summary first. Its checksums are
    # faster than digests in host memory, but differ if the ranks keep a tensor on different kinds of device.
    if len(set(peers.gather(text_digest(checksum_all(tensors))))) > 1:
        rank_0_digests, *other_digests = peers.gather(digest_all(tensors))
        for rank, rank_digests in enumerate(other_digests, start=1):
            mismatches = rank_0_digests.items() ^ rank_digests.items()
            if mismatches:
                return min(mismatches)[0], f"rank 0 and rank {rank}"
    return None


def replica_mismatch_error(key: str, ranks: str, *, advice: str) -> StateError:
    return StateError(
        f"{key} differs between {ranks}, but State would save only one of them. Synchronize the tensor, as DDP does"
        f" for parameters{advice}{ROUNDING_ADVICE}"
    )
