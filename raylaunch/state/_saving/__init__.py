"""Saves the entries of a `State` in snapshots and checkpoints, and restores them. Begin with `saver.py`.

The package has these parts:

    saver.py       restores the state, takes snapshots, and writes checkpoints
    schedule.py    lets the ranks agree on when a snapshot or a checkpoint is due
    pacing.py      computes the interval between snapshots, and between the checkpoints of the integrations' fallback
    loading.py     loads some entries of a checkpoint, for `State.load`
    sources.py     lists the available snapshots and checkpoints
    contents.py    owns the entries, and applies the checks to each capture and each load
    snapshots/     keeps the saved data in the memory of the nodes
    checkpoints/   keeps the saved data on storage
    retention.py   decides which checkpoints stay
    candidates.py  decides which snapshot or checkpoint to load, and which snapshots to free
"""
