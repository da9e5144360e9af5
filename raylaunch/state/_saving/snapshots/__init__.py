"""Stores snapshots, which are copies of the training state in the memory of the nodes.

The ranks write and read the snapshots with this package. The node agents only keep the memory open, so that a snapshot
outlives the ranks (`plugins/snapshots/agent.py`). Begin with `memory.py`:

    memory.py   writes, mirrors and frees snapshots
    reader.py   loads a snapshot
    parts.py    the format of the in-memory files that make up a snapshot
    gpus.py     copies tensors from a GPU into those files
    forks.py    keeps forked children from holding those files, or the tensors of a checkpoint
"""
