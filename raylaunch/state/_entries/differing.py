"""Finds the untrained tensors that differ between the ranks, such as a moving average that only rank 0 updates.

`_saving/contents.py` compares the ranks at each save. A tensor that differs is saved like a module's buffer: each rank
saves its own copy, and at another world size all ranks load rank 0's copy. Equal tensors are saved only once.
"""

from __future__ import annotations

import zlib

from raylaunch._internal.failures.errors import StateError
from raylaunch.state._entries.capture import EntryTraversal, rank_key
from raylaunch.state._entries.tensors import digest_all
from raylaunch.state._run.peers import PeerGroup

#: Replaces the digest of a tensor that all ranks must have. Another check compares the values of trained tensors.
_REQUIRED = -1


def find_differing_keys(
    traversal: EntryTraversal, *, previous_keys: set[str], divided_keys: set[str], peers: PeerGroup, advice: str
) -> set[str]:
    """Return the keys of the untrained tensors that differ or that some rank lacks. All ranks must call this function.

    `previous_keys` is the previous result, with which the traversal was made. These tensors may have become equal.
    `divided_keys` are the tensors of divided optimizers (see `divided.py`), which count as untrained here.

    Raises:
        StateError: Some rank lacks a trained tensor or a DTensor. The message ends with `advice`.
    """
    chunks = {chunk.leaf.key: chunk for chunk in traversal.replicated}
    for chunk in traversal.rank_local:
        key = chunk.leaf.key.removeprefix(rank_key(peers.rank, ""))
        if key in previous_keys or chunk.leaf.sharding:
            chunks[key] = chunk

    exempt_keys = traversal.idle_parameter_keys() | divided_keys
    trained_keys = {key for key, chunk in chunks.items() if chunk.must_be_finite and key not in exempt_keys}
    untrained_digests = digest_all(
        {key: chunk.tensor for key, chunk in chunks.items() if key not in trained_keys and not chunk.leaf.sharding}
    )
    digests = set()
    for key, chunk in chunks.items():
        checksum = _REQUIRED
        if key in untrained_digests:  # A tensor and its transpose have the same digest.
            checksum = zlib.crc32(repr(chunk.leaf.strides).encode(), untrained_digests[key])
        digests.add((key, chunk.leaf.shape, str(chunk.leaf.dtype), checksum))

    # Usually all tensors are equal, which a single all-reduce can show.
    minimum, maximum = peers.extremes([zlib.crc32(repr(sorted(digests)).encode())])
    if minimum == maximum:
        return set()
    mismatches = {item for rank_digests in peers.gather(digests) for item in rank_digests ^ digests}
    required_keys = [key for key, _, _, checksum in mismatches if checksum == _REQUIRED]
    if required_keys:
        raise StateError(
            f"{min(required_keys)} is trained or sharded, so all ranks must have it, with the same shape and dtype."
            f" Create it on all ranks{advice}"
        )
    return {key for key, _, _, _ in mismatches}
