"""Turns a path as a user writes it into a path for the operating system. Every option that takes a path uses this."""

from __future__ import annotations

import os
import re
from urllib.parse import unquote

#: The start of a URL on this machine. "local" is fsspec's second name for "file".
LOCAL_PROTOCOL = re.compile(r"(file|local):(//)?")


def local_path(path: str | os.PathLike[str]) -> str:
    """Return a path with "~" expanded, or the path of a `file://` URL. Any other text is returned unchanged.

    A shell leaves the "~" in `--option=~/x` alone. In a URL, "?" and "#" count as part of the path, because programs
    often write f"file://{directory}".
    """
    text = os.fsdecode(path)
    if protocol := LOCAL_PROTOCOL.match(text):
        text = re.sub(r"^file://localhost/", "file:///", text)[protocol.end() :]
        text = unquote(text, errors="surrogateescape")
    return os.path.expanduser(text)
