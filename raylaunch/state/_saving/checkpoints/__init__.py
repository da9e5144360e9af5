"""Stores checkpoints, which are directories in the format of `torch.distributed.checkpoint` (DCP).

A checkpoint is on storage that all nodes share, either at a path or at an fsspec URL. Begin with `storage.py`:

    storage.py      writes and loads checkpoints
    planning.py     divides the chunks among the ranks, and assembles DCP's metadata
    directories.py  names, commits and deletes checkpoint directories
    ownership.py    decides whose checkpoints count if several runs use one path
    reader.py       finds and reads the saved chunks that a rank needs
    files.py        writes and opens the files of one checkpoint
    records.py      converts between a tensor and its bytes in a file
    root.py         file operations under the path, and their retries
    s3.py           what S3 needs beyond these operations
    checksums.py    detects damaged files
    hints.py        lets Linux write to the disk and map memory ahead of time
    room.py         keeps an integration's own checkpoints from taking the space for the program's results
"""
