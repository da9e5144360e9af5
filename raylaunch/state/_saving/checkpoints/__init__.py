"""Stores checkpoints, which are directories in the format of `torch.distributed.checkpoint` (DCP).

A checkpoint is on storage that all nodes share, either at a path or at an fsspec URL. Begin with `storage.py`:

    storage.py        writes and loads checkpoints
    path_checks.py    checks that the path is shared and usable, and that its checkpoints haven't vanished
    shared_path.py    calls the storage on one rank or on all, and raises its errors on all ranks
    chunk_planner.py  lists the values and the chunks that one rank can write
    planning.py       divides the chunks among the ranks, and assembles DCP's metadata
    directories.py    names, commits and deletes checkpoint directories
    ownership.py      decides whose checkpoints count if several runs use one path
    reader.py         finds and reads the saved chunks that a rank needs
    files.py          writes and opens the files of one checkpoint
    records.py        converts between a tensor and its bytes in a file
    root.py           file operations under the path, and their retries
    s3.py             what S3 needs beyond these operations
    checksums.py      detects damaged files
    hints.py          lets Linux write to the disk and map memory ahead of time
    room.py           keeps an integration's own checkpoints from taking the space for the program's results
"""
