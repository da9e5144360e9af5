"""The version of raylaunch, and the versions that must be the same on the driver and on every node."""

from __future__ import annotations

import functools
import sys

__version__ = "0.1.0"


@functools.cache  # it takes 15 ms
def versions() -> dict[str, str]:
    """Return the versions in this process, by package. Doesn't import torch."""
    from importlib import metadata  # keeps `import raylaunch` fast

    found = {"python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    found["raylaunch"] = __version__
    for name in ("torch", "ray"):
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "none"
    return found
