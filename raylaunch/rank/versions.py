"""The versions that must be the same on the driver and on every node."""

from __future__ import annotations

import functools
import sys
from importlib import metadata

from raylaunch.version import __version__


@functools.cache  # it takes 15 ms
def versions() -> dict[str, str]:
    """Return the versions in this process, by package. Doesn't import torch."""
    found = {"python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    found["raylaunch"] = __version__
    for name in ("torch", "ray"):
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "none"
    return found
