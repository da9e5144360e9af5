"""Saves the entries of a `State` in snapshots and checkpoints, and restores them. Begin with `saver.py`.

Each file uses only the files below it. The objects form no reference cycle, so an abandoned State is freed at once.

    saver.py         creates the next four objects, and orders the snapshots and the checkpoints
    restorer.py      loads the newest intact snapshot or checkpoint
    checkpointer.py  writes checkpoints in a thread, and chooses their kinds
    snapshotter.py   takes snapshots, and holds their votes in a thread
    capturer.py      captures and checks the state for both kinds of save
    staging.py       holds the copy from which a checkpoint is written
    job.py           runs a function in a thread
    pages.py         maps and unmaps large copies without blocking the training
    schedule.py      lets the ranks agree on what their clocks say
    due.py           decides, purely, whether a snapshot or a checkpoint is due at a step
    pacing.py        computes the interval between snapshots, and between the checkpoints of the integrations' fallback
    loading.py       loads some entries of a checkpoint, for `State.load`
    sources.py       lists the available snapshots and checkpoints
    contents.py      owns the entries, and applies the checks to each capture and each load
    snapshots/       keeps the saved data in the memory of the nodes
    checkpoints/     keeps the saved data on storage
    micro_batch_limit.py  keeps the micro-batch size that fits into a GPU
    retention.py     decides which checkpoints stay
    candidates.py    decides which snapshot or checkpoint to load, and which snapshots to free
"""
