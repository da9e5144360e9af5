"""Lets the digest of a data set (samples.py) recognize a list of the same files in another directory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass

from xxhash import xxh3_64_hexdigest

from raylaunch.state._tensors import text_digest

#: The number of strings that are looked up in the file system, at each end of a container.
_LOOKUPS = 8
#: The number of bytes that are read from the middle of a file.
_READ_BYTES = 2**14


@dataclass(repr=False)
class FileName:
    """A path in the summary of a data set. Its `repr` omits the directory, which may be temporary."""

    path: str

    def __repr__(self) -> str:
        return repr(os.path.basename(self.path))


def digest_of_files(summary: object) -> str | None:
    """Return a digest that stays equal if the files in a summary are moved together, or None if it names no file.

    The contents of a few files replace the common directory, so other files with the same names have another digest.
    """
    values = list(_flatten(summary))
    texts = [value for value in values if isinstance(value, str)]
    files = [text for text in texts[:_LOOKUPS] + texts[_LOOKUPS:][-_LOOKUPS:] if os.path.isfile(text)]
    if files:
        # `commonpath` would normalize the paths, and the result might not be their prefix.
        directory = "".join(os.path.commonprefix(files).rpartition("/")[:2])  # noqa: RUF071
        values = [value.removeprefix(directory) if isinstance(value, str) else value for value in values]
        with contextlib.suppress(OSError):
            return text_digest([values, *map(_sample_file, files)])
    return None


def _flatten(summary: object) -> Iterator[object]:
    for item in summary if isinstance(summary, list) else [summary]:
        if isinstance(item, list):
            yield from _flatten(item)
        else:
            yield item.path if isinstance(item, FileName) else item


def _sample_file(path: str) -> tuple[int, str]:
    """Return a file's size, and a hash of its middle, because different files often have the same header."""
    size = os.path.getsize(path)
    with open(path, "rb") as file:
        file.seek(max(size - _READ_BYTES, 0) // 2)
        return size, xxh3_64_hexdigest(file.read(_READ_BYTES))
