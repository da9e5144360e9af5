"""`State`: what training needs in order to continue after a failure (ADR 32). It runs in the ranks.

    state.py        the public class: restores, and decides when to take a snapshot or write a checkpoint
    contents.py     turns the user's objects into tensors and a pickled structure, and back
    generators.py   the random generators
    batches.py      the position in the data
    memory.py       snapshots in the memory of this node and of the next one
    parts.py        the layout of a snapshot's memfds
    pace.py         how many steps lie between two snapshots
    storage.py      checkpoints in a folder or at a URL
    peers.py        collectives that don't touch the training's process group

The node's agent holds the memfds (`node/snapshots.py`). `coordinator/snapshots.py` chooses among the snapshots.
"""

from raylaunch.state.state import State

__all__ = ["State"]
