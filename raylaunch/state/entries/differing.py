"""Finds the untrained tensors that differ between the ranks, such as a moving average that only rank 0 updates.

A program that uses an integration can't declare such tensors in `per_rank`. `contents.py` therefore compares them at
each save. A tensor that differs is saved like a module's buffer: each rank saves its own copy, and at another world
size all ranks load rank 0's copy. Equal tensors are still saved only once.
"""

from __future__ import annotations

import zlib

from raylaunch.state.entries.capture import EntryTraversal, rank_key
from raylaunch.state.peers import PeerGroup
from raylaunch.state.tensors import digest


def find_differing_keys(traversal: EntryTraversal, *, previous_keys: set[str], peers: PeerGroup) -> set[str]:
    """Return the keys of the untrained tensors that differ or that some rank lacks. All ranks must call this function.

    `previous_keys` is the previous result, with which the traversal was made. These tensors may have become equal.
    """
    tensors = {chunk.leaf.key: chunk.tensor for chunk in traversal.replicated if not chunk.must_be_finite}
    for chunk in traversal.rank_local:
        key = chunk.leaf.key.removeprefix(rank_key(peers.rank, ""))
        if key in previous_keys and not chunk.must_be_finite:
            tensors[key] = chunk.tensor
    digests = {(key, tuple(tensor.shape), digest(tensor)) for key, tensor in tensors.items()}

    # Usually all tensors are equal, which a single all-reduce can show.
    minimum, maximum = peers.extremes([zlib.crc32(repr(sorted(digests)).encode())])
    if minimum == maximum:
        return set()
    return {key for rank_digests in peers.gather(digests) for key, _, _ in rank_digests ^ digests}
