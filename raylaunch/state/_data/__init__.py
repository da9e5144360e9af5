"""Selects and loads the batches of `State.loader` (ADR 35). Begin with `batches.py`.

The package has these modules:

    batches.py      loads one rank's slice of each global batch, and tracks the position
    sampling.py     draws the order of an epoch
    permutation.py  shuffles the samples
    shards.py       takes the place of the loading modules for a shard of Ray Data
    row_ids.py      reads a shard's batches together with the ids of their rows
    discarding.py   follows how a resumed epoch of a shard discards its trained rows
"""
