"""`State` saves and restores the state of a training run (ADR 32). This package runs in the ranks.

    state.py        the public class
    loop.py         counts steps, epochs and samples, and finds the points at which the state can be saved
    driven.py       a State for an integration whose framework ends the loop
    loader.py       the public loader
    data.py         chooses and loads the batches
    saver.py        loads the state, and decides when to take a snapshot or write a checkpoint
    sources.py      finds the snapshots and checkpoints, and looks into them without loading tensors
    pace.py         the number of steps between two snapshots

    contents.py     the user's entries, and the checks that they are restored exactly
    capture.py      turns the entries into a tree and a list of tensors
    restore.py      applies a tree to the entries
    tree.py         the nodes of that tree, and its pickling
    objects.py      the special cases of modules and optimizers
    tensors.py      describes, allocates and compares tensors
    generators.py   the global random generators

    memory.py       snapshots in the memory of this node and of the next node
    parts.py        the layout of a snapshot's memfds
    gpus.py         copies from a GPU into those memfds
    storage.py      checkpoints in a folder or at a URL
    files.py        the file system of the checkpoints
    peers.py        collectives that don't touch the training's process group

The node's agent holds the memfds (`plugins/snapshots/agent.py`). `state/candidates.py` chooses among the snapshots.
"""

from raylaunch.state.loader import Loader
from raylaunch.state.sources import SavedState
from raylaunch.state.state import State

__all__ = ["Loader", "SavedState", "State"]
