"""A small ext4 file system that a test can fill, make read-only or freeze. Without root, the test is skipped."""

from __future__ import annotations

import contextlib
import errno
import itertools
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest


class Disk:
    def __init__(self, path: Path) -> None:
        self.path = path

    def use_up_inodes(self) -> None:
        with pytest.raises(OSError, match="No space"):  # noqa: PT012 - the loop ends with the error
            for number in itertools.count():
                (self.path / f"empty-{number}").touch()

    def use_up_blocks(self) -> None:
        with open(self.path / "large", "wb", buffering=0) as file, pytest.raises(OSError) as full:  # noqa: PT012
            while True:
                file.write(bytes(1024))
        assert full.value.errno == errno.ENOSPC

    def make_read_only(self) -> None:
        """Cover the disk with a read-only view of itself, because Linux doesn't remount a disk with open logs."""
        subprocess.check_call(["mount", "--bind", "-o", "ro", self.path, self.path])

    def freeze(self) -> None:
        """Make every change of the disk wait. Not even SIGKILL ends that wait."""
        subprocess.check_call(["fsfreeze", "--freeze", self.path])

    def thaw(self) -> None:
        subprocess.call(["fsfreeze", "--unfreeze", self.path], stderr=subprocess.DEVNULL)


@contextlib.contextmanager
def mounted_disk(folder: Path) -> Iterator[Disk]:
    image = folder / "disk.img"
    disk = Disk(folder / "disk")
    disk.path.mkdir()
    if not (shutil.which("mkfs.ext4") and shutil.which("fsfreeze")):
        pytest.skip("needs mkfs.ext4 and fsfreeze")
    subprocess.check_call(["mkfs.ext4", "-q", "-N", "128", "-m", "0", image, "8M"])
    if subprocess.call(["mount", "-o", "loop", image, disk.path]):
        pytest.skip("needs the permission to mount a file")
    try:
        yield disk
    finally:
        disk.thaw()
        while disk.path.is_mount():
            subprocess.check_call(["umount", "--lazy", disk.path])
